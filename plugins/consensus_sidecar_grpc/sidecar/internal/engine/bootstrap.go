package engine

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"sort"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/config"
	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/peerpb"
	"raftkv/sidecar/internal/peers"
	"raftkv/sidecar/internal/state"
)

const (
	bootstrapRetryInterval = 200 * time.Millisecond
	bootstrapLogInterval   = 5 * time.Second
)

// currentTermKey is the key under which Raft stores its term.
var currentTermKey = []byte("CurrentTerm")

// bootstrapState holds the state that is needed before bootstrap, while there is no log.
type bootstrapState struct {
	mu             sync.Mutex
	initialMembers []*pb.Member      // members to bootstrap with
	directories    map[string]string // data directory ids of the members that have responded
}

// isBootstrapped reports whether there is a log, or was one.
func (e *Engine) isBootstrapped() bool {
	_, last, err := e.logBounds()
	return err != nil || last > 0 || e.stateFile.Get().Base.Index > 0
}

// Hello describes the log in the directory.
func (e *Engine) Hello() (*pb.HelloResponse, error) {
	first, last, err := e.logBounds()
	if err != nil {
		return nil, err
	}
	base := e.stateFile.Get().Base
	if last == 0 {
		last = base.Index
	}
	return &pb.HelloResponse{
		Protocol: config.Protocol, Begun: e.isBootstrapped(), Membership: peers.Membership(e.servers()),
		First: e.position(first), Last: e.position(last), Base: &pb.Position{Index: base.Index, Term: base.Term},
	}, nil
}

// CheckBeforeBootstrap reports whether this node may bootstrap a cluster of the given members. It queries the other
// members until each has confirmed that it is in no cluster. False without an error means that this node's cluster
// exists already.
func (e *Engine) CheckBeforeBootstrap(ctx context.Context, members []*pb.Member) (bool, error) {
	if e.isBootstrapped() {
		return false, nil
	}
	e.setInitialMembers(members)
	// pending has the members that have yet to respond, each with the last error of its query for the log.
	pending := map[string]string{}
	for _, member := range members {
		if member.GetNodeId() != e.config.NodeID {
			pending[member.GetNodeId()] = ""
		}
	}
	if len(pending) == 0 {
		return true, e.listenForExistingCluster(ctx)
	}
	return e.waitForBootstrapConsent(ctx, members, pending)
}

// waitForBootstrapConsent repeats the bootstrap query until every pending member has responded, and reports whether all
// of them allow a bootstrap. It returns at the first objection.
func (e *Engine) waitForBootstrapConsent(ctx context.Context, members []*pb.Member, pending map[string]string,
) (bool, error) {
	nextLogAt := time.Now().Add(bootstrapLogInterval)
	for {
		if isAllowed, err := e.queryPendingMembers(ctx, members, pending); err != nil || !isAllowed {
			return false, err
		}
		if len(pending) == 0 {
			return true, nil
		}
		if time.Now().After(nextLogAt) {
			nextLogAt = time.Now().Add(bootstrapLogInterval)
			e.logger.Info("waiting for all nodes in cluster.members to respond before bootstrapping",
				"waiting_for", pending,
				"remedy", "start them; if one was replaced or removed, correct cluster.members in every node's file and restart")
		}
		select {
		case <-ctx.Done():
			return false, ctx.Err()
		case <-e.ctx.Done():
			return false, unavailable("the node is stopped")
		case <-time.After(bootstrapRetryInterval):
		}
	}
}

// queryPendingMembers asks each pending member once whether it is in a cluster, and returns false if a response rules
// out a bootstrap. Members that respond are deleted from pending; for the others, pending gets the error's text.
func (e *Engine) queryPendingMembers(ctx context.Context, members []*pb.Member, pending map[string]string) (bool, error) {
	for _, member := range members {
		nodeID := member.GetNodeId()
		if _, isPending := pending[nodeID]; !isPending {
			continue
		}
		peerStatus, err := e.mux.QueryBootstrap(ctx, peers.Address{HostPort: member.GetAddress(), NodeID: nodeID})
		if err != nil {
			pending[nodeID] = err.Error()
			continue
		}
		delete(pending, nodeID)
		if isAllowed, err := e.allowsBootstrap(member, peerStatus, members); err != nil || !isAllowed {
			return false, err
		}
		e.logger.Info("bootstrap check: peer is not in a cluster yet", "peer", nodeID, "still_asked", len(pending))
	}
	return true, nil
}

// listenForExistingCluster waits one heartbeat timeout, and returns an error if a member that knows this node has
// connected. A leader dials an unreachable member twice within that time. A cluster of one has no peer to query, so
// without this check, a node that bootstrapped alone and later lost its disk would bootstrap a second cluster.
func (e *Engine) listenForExistingCluster(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-e.ctx.Done():
		return unavailable("the node is stopped")
	case <-time.After(config.Milliseconds(e.config.HeartbeatTimeoutMS)):
	}
	if caller := e.mux.ContactedBy(); caller != "" {
		return refused("cannot bootstrap: %s knows this node, and %v", caller, peers.LostDiskError(e.config.NodeID))
	}
	return nil
}

func (e *Engine) setInitialMembers(members []*pb.Member) {
	e.bootstrap.mu.Lock()
	defer e.bootstrap.mu.Unlock()
	e.bootstrap.initialMembers = members
	e.bootstrap.directories = map[string]string{e.config.NodeID: e.config.DirectoryID}
}

// allowsBootstrap reports whether a peer's status lets this node bootstrap a cluster of the wanted members. If so, it
// records the id of the peer's data directory for the first membership entry. False without an error means that the
// peer has bootstrapped this cluster already, and this node only has to wait.
func (e *Engine) allowsBootstrap(peer *pb.Member, peerStatus *peerpb.StandResponse, wanted []*pb.Member) (bool, error) {
	peerID := peer.GetNodeId()
	peerMembers := peerStatus.GetMembership().GetMembers()
	if isInCluster := peerStatus.GetBegun(); isInCluster {
		return false, e.checkListedInCluster(peerID, peerMembers)
	}
	theirs, ours := addressesByID(peerMembers), addressesByID(wanted)
	peerPlansToBootstrap := len(theirs) > 0
	if peerPlansToBootstrap && !maps.Equal(theirs, ours) {
		return false, refused("%s is set to bootstrap with different members than this node: there %s, here %s; "+
			"give every node the same cluster.members", peerID, formatMembers(theirs), formatMembers(ours))
	}
	e.bootstrap.mu.Lock()
	defer e.bootstrap.mu.Unlock()
	e.bootstrap.directories[peerID] = peerStatus.GetDirectoryId()
	return true, nil
}

// checkListedInCluster returns an error unless the members of a peer's existing cluster include this node. If they have
// it with another data directory, this node has lost its disk. An empty directory id means that none was recorded.
func (e *Engine) checkListedInCluster(peerID string, members []*pb.Member) error {
	for _, member := range members {
		if member.GetNodeId() != e.config.NodeID {
			continue
		}
		if member.GetDirectoryId() == "" || member.GetDirectoryId() == e.config.DirectoryID {
			e.logger.Info("a peer has already bootstrapped this cluster; waiting to join", "peer", peerID)
			return nil
		}
		return refused("cannot bootstrap: according to %s, %v", peerID, peers.LostDiskError(e.config.NodeID))
	}
	return refused("cannot bootstrap: %s is already in a cluster, whose members are %s; to join it, set "+
		"node.bootstrap = false, and node.join_addr (JOIN_ADDR) to the management address of a member",
		peerID, formatMembers(addressesByID(members)))
}

func addressesByID(members []*pb.Member) map[string]string {
	found := map[string]string{}
	for _, member := range members {
		found[member.GetNodeId()] = member.GetAddress()
	}
	return found
}

func formatMembers(members map[string]string) string {
	var parts []string
	for nodeID, address := range members {
		parts = append(parts, fmt.Sprintf("%s (%s)", nodeID, address))
	}
	sort.Strings(parts)
	return strings.Join(parts, ", ")
}

// bootstrapStatus reports this node's cluster membership to a peer that is about to bootstrap.
func (e *Engine) bootstrapStatus() *peerpb.StandResponse {
	response := &peerpb.StandResponse{Begun: e.isBootstrapped() || len(e.servers()) > 0, DirectoryId: e.config.DirectoryID}
	if response.Begun {
		response.Membership = peers.Membership(e.servers())
		return response
	}
	e.bootstrap.mu.Lock()
	defer e.bootstrap.mu.Unlock()
	response.Membership = &pb.Membership{Members: e.bootstrap.initialMembers}
	return response
}

// Bootstrap creates a cluster in an empty log, and does nothing if there is one already. base is the position before
// the log's first entry: zero for a new store, or where the previous log ended after a change of consensus engine.
func (e *Engine) Bootstrap(members []*pb.Member, base *pb.Position) error {
	if e.isBootstrapped() {
		return nil
	}
	if _, err := e.requireRunning(); err == nil {
		return refused("cannot bootstrap: Raft is already running")
	}
	isNewStore := base.GetIndex() == 0
	servers := e.initialServers(members, isNewStore)
	if isNewStore {
		return e.writeFirstEntry(servers)
	}
	return e.writeInitialBase(servers, base)
}

// initialServers makes all members voters, in place, and converts them for Raft. For a new store, it fills in the
// ids of their data directories. After a change of engine, each member writes the membership itself, so the ids stay
// as all of them were given.
func (e *Engine) initialServers(members []*pb.Member, isNewStore bool) []raft.Server {
	e.bootstrap.mu.Lock()
	for _, member := range members {
		member.Learner = false
		if !isNewStore {
			continue
		}
		member.DirectoryId = e.bootstrap.directories[member.GetNodeId()]
		if member.GetNodeId() == e.config.NodeID {
			member.DirectoryId = e.config.DirectoryID
		}
	}
	e.bootstrap.mu.Unlock()
	return peers.Servers(members)
}

// writeFirstEntry writes the membership as entry 1. Given the same members, every node writes the same entry.
func (e *Engine) writeFirstEntry(servers []raft.Server) error {
	// Raft writes its first term before the first entry. After a crash between the two, it would refuse to bootstrap.
	if term, err := e.store.GetUint64(currentTermKey); err == nil && term == 1 {
		// The store exits the process if the write fails.
		_ = e.store.SetUint64(currentTermKey, 0)
	}
	err := raft.BootstrapCluster(e.raftConfig(), e.store, e.store, raft.NewDiscardSnapshotStore(), nil,
		raft.Configuration{Servers: servers})
	if err != nil {
		return refused("%v", err)
	}
	return nil
}

// writeInitialBase records the membership as that of a snapshot at base, so that the log continues after base.
func (e *Engine) writeInitialBase(servers []raft.Server, base *pb.Position) error {
	// Write the term first, because the base marks the log as bootstrapped.
	return errors.Join(
		e.store.SetUint64(currentTermKey, base.GetTerm()),
		e.stateFile.Update(func(r *state.Data) {
			r.Base = state.Base{
				Index: base.GetIndex(), Term: base.GetTerm(), Servers: servers, ConfigurationIndex: base.GetIndex(),
			}
		}))
}

// ReadLog calls send for each entry from an index to the end of the log. It works only before Start.
func (e *Engine) ReadLog(from uint64, send func(*raft.Log) error) error {
	if _, err := e.requireRunning(); err == nil {
		return refused("the Raft log can only be read before Raft starts")
	}
	first, last, err := e.logBounds()
	if err != nil {
		return err
	}
	if isEmpty := last == 0; isEmpty {
		// An empty log continues after the last snapshot.
		first = e.stateFile.Get().Base.Index + 1
	}
	if from < first {
		return fmt.Errorf("%w: the Raft log begins at index %d", ErrOutOfRange, first)
	}
	for index := from; index <= last && index > 0; index++ {
		var entry raft.Log
		if err := e.store.GetLog(index, &entry); err != nil {
			return err
		}
		if err := send(&entry); err != nil {
			return err
		}
	}
	return nil
}

// ErrOutOfRange reports an index that the log no longer has.
var ErrOutOfRange = errors.New("the index is outside the Raft log")
