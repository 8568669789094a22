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

// CheckBeforeBootstrap queries all other members whether they belong to a cluster, until each has responded. It returns
// false if this node's cluster is already bootstrapped.
func (e *Engine) CheckBeforeBootstrap(ctx context.Context, members []*pb.Member) (bool, error) {
	if e.isBootstrapped() {
		return false, nil
	}
	e.setInitialMembers(members)
	waiting := map[string]string{}
	for _, member := range members {
		if member.GetNodeId() != e.config.NodeID {
			waiting[member.GetNodeId()] = ""
		}
	}
	if len(waiting) == 0 {
		return true, e.listenForExistingCluster(ctx)
	}
	logAt := time.Now().Add(bootstrapLogInterval)
	for len(waiting) > 0 {
		for _, member := range members {
			if _, ok := waiting[member.GetNodeId()]; !ok {
				continue
			}
			peerStatus, err := e.mux.QueryBootstrap(ctx, peers.Address{HostPort: member.GetAddress(), NodeID: member.GetNodeId()})
			if err != nil {
				waiting[member.GetNodeId()] = err.Error()
				continue
			}
			delete(waiting, member.GetNodeId())
			free, err := e.allowsBootstrap(member, peerStatus, members)
			if err != nil || !free {
				return false, err
			}
			e.logger.Info("bootstrap check: peer is not in a cluster yet",
				"peer", member.GetNodeId(), "still_asked", len(waiting))
		}
		if len(waiting) == 0 {
			break
		}
		if time.Now().After(logAt) {
			logAt = time.Now().Add(bootstrapLogInterval)
			e.logger.Info("waiting for all nodes in cluster.members to respond before bootstrapping",
				"waiting_for", waiting,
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
	return true, nil
}

// listenForExistingCluster waits for connections from members that know this node, as a cluster of one has no peer to
// query. Without this, a node that bootstrapped alone and lost its disk would bootstrap a second cluster. A leader
// dials an unreachable member twice within this time.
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

// allowsBootstrap reports whether a peer belongs to no cluster; false if it belongs to the one that this node is to
// join.
func (e *Engine) allowsBootstrap(member *pb.Member, peerStatus *peerpb.StandResponse, wanted []*pb.Member) (bool, error) {
	name, theirs := member.GetNodeId(), addressesByID(peerStatus.GetMembership().GetMembers())
	if !peerStatus.GetBegun() {
		if len(theirs) > 0 && !maps.Equal(theirs, addressesByID(wanted)) {
			return false, refused("%s is set to bootstrap with different members than this node: there %s, here %s; "+
				"give every node the same cluster.members", name, formatMembers(theirs), formatMembers(addressesByID(wanted)))
		}
		e.bootstrap.mu.Lock()
		defer e.bootstrap.mu.Unlock()
		e.bootstrap.directories[name] = peerStatus.GetDirectoryId()
		return true, nil
	}
	for _, there := range peerStatus.GetMembership().GetMembers() {
		if there.GetNodeId() != e.config.NodeID {
			continue
		}
		if there.GetDirectoryId() == "" || there.GetDirectoryId() == e.config.DirectoryID {
			e.logger.Info("a peer has already bootstrapped this cluster; waiting to join", "peer", name)
			return false, nil
		}
		return false, refused("cannot bootstrap: according to %s, %v", name, peers.LostDiskError(e.config.NodeID))
	}
	return false, refused("cannot bootstrap: %s is already in a cluster, whose members are %s; to join it, set "+
		"node.bootstrap = false, and node.join_addr (JOIN_ADDR) to the management address of a member",
		name, formatMembers(theirs))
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

// Bootstrap creates a cluster in an empty log. Given the same members, every node writes the same first entry.
func (e *Engine) Bootstrap(members []*pb.Member, base *pb.Position) error {
	if e.isBootstrapped() {
		return nil
	}
	if _, err := e.requireRunning(); err == nil {
		return refused("cannot bootstrap: Raft is already running")
	}
	e.bootstrap.mu.Lock()
	for _, member := range members {
		member.Learner = false
		if base.GetIndex() > 0 { // every member writes this entry itself, so it holds only what all were given
			continue
		}
		member.DirectoryId = e.bootstrap.directories[member.GetNodeId()]
		if member.GetNodeId() == e.config.NodeID {
			member.DirectoryId = e.config.DirectoryID
		}
	}
	e.bootstrap.mu.Unlock()
	servers := peers.Servers(members)
	if base.GetIndex() == 0 {
		// Raft writes its first term before the first entry. After a crash between the two, it would refuse to
		// bootstrap.
		if term, err := e.store.GetUint64(currentTermKey); err == nil && term == 1 {
			_ = e.store.SetUint64(currentTermKey, 0) // the process exits if the write fails
		}
		err := raft.BootstrapCluster(e.raftConfig(), e.store, e.store, raft.NewDiscardSnapshotStore(), nil,
			raft.Configuration{Servers: servers})
		if err != nil {
			return refused("%v", err)
		}
		return nil
	}
	// Write the term first, because the base marks the log as bootstrapped.
	return errors.Join(
		e.store.SetUint64(currentTermKey, base.GetTerm()),
		e.stateFile.Update(func(r *state.Data) {
			r.Base = state.Base{
				Index: base.GetIndex(), Term: base.GetTerm(), Servers: servers, ConfigurationIndex: base.GetIndex(),
			}
		}))
}

// ReadLog sends the whole log from an index on. Only before Start.
func (e *Engine) ReadLog(from uint64, send func(*raft.Log) error) error {
	if _, err := e.requireRunning(); err == nil {
		return refused("the Raft log can only be read before Raft starts")
	}
	first, last, err := e.logBounds()
	if err != nil {
		return err
	}
	if last == 0 {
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
