package engine

import (
	"cmp"
	"context"
	"runtime"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"

	"raftkv/sidecar/internal/config"
	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/peerpb"
	"raftkv/sidecar/internal/peers"
)

const (
	probeInterval = time.Second
	// preconnectRTT is the round trip from which connections to a member are opened in advance.
	preconnectRTT = 10 * time.Millisecond
	// listTimeout is the time for a member to respond before it is listed as unreachable.
	listTimeout = 500 * time.Millisecond
)

// probes holds the newest responses of the other members.
type probes struct {
	mu  sync.Mutex
	all map[raft.ServerID]probe
}

type probe struct {
	response      *peerpb.ProbeResponse // nil: no response
	lastRunning   *peerpb.ProbeResponse // its last response as a running member; nil if there was none
	lastRunningAt time.Time             // time of that response
}

// record stores new probe responses. A member that did not respond keeps its last response.
func (p *probes) record(found map[raft.ServerID]probe) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for id, now := range found {
		now.lastRunning, now.lastRunningAt = now.response, time.Now()
		if now.response.GetLast().GetIndex() == 0 { // the member is unreachable, or has not started
			now.lastRunning, now.lastRunningAt = p.all[id].lastRunning, p.all[id].lastRunningAt
		}
		found[id] = now
	}
	p.all = found
}

func (e *Engine) probe(ctx context.Context, address peers.Address) (*peerpb.ProbeResponse, error) {
	return e.probeWithin(ctx, address, config.Milliseconds(e.config.PeerTimeoutMS))
}

func (e *Engine) probeWithin(ctx context.Context, address peers.Address, timeout time.Duration,
) (*peerpb.ProbeResponse, error) {
	peer, err := e.clients.Peer(address)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return peer.Probe(ctx, &peerpb.ProbeRequest{})
}

// probeResponse returns this member's response to a probe.
func (e *Engine) probeResponse() *peerpb.ProbeResponse {
	response := &peerpb.ProbeResponse{Last: &pb.Position{}, DirectoryId: e.config.DirectoryID}
	running, err := e.requireRunning()
	if err != nil {
		return response
	}
	response.Last = e.position(running.raft.LastIndex())
	response.CommitIndex = running.raft.CommitIndex()
	response.AppliedIndex = running.applier.AppliedIndex()
	response.Marks = e.rollback.Marks()
	return response
}

// termAt returns the term at an index of the log or its base; 0 if the log no longer has it.
func (e *Engine) termAt(index uint64) uint64 {
	var entry raft.Log
	if index > 0 && e.store.GetLog(index, &entry) == nil {
		return entry.Term
	}
	if base := e.stateFile.Get().Base; base.Index == index {
		return base.Term
	}
	return 0
}

func (e *Engine) position(index uint64) *pb.Position {
	return &pb.Position{Index: index, Term: e.termAt(index)}
}

// isBehind reports whether a log with the given last entry is newer than this member's log.
func (e *Engine) isBehind(index, term uint64) bool {
	last, err := e.rollback.LastIndex()
	return err == nil && cmp.Or(cmp.Compare(term, e.termAt(last)), cmp.Compare(index, last)) > 0
}

// hasEntry reports whether the log has a committed entry, or had it before trimming.
func (e *Engine) hasEntry(index, term uint64) bool {
	return index < e.stateFile.Get().Base.Index || e.termAt(index) == term
}

// rebase adapts an append to a log that was trimmed up to the preceding entry. Raft looks for that entry in the log.
// Without it, Raft would refuse all that follows and be sent the whole store, again and again.
func (e *Engine) rebase(request *raft.AppendEntriesRequest) {
	first, err := e.store.FirstIndex()
	if first == 0 { // an empty log continues after its base
		first = e.stateFile.Get().Base.Index + 1
	}
	previous := request.PrevLogEntry
	if err != nil || previous == 0 || previous >= first || !e.hasEntry(previous, request.PrevLogTerm) {
		return
	}
	request.PrevLogEntry, request.PrevLogTerm = 0, 0
	for len(request.Entries) > 0 && request.Entries[0].Index < first {
		request.Entries = request.Entries[1:]
	}
}

// probeAll asks all other members for their state, and forgets nodes that are no longer members.
func (e *Engine) probeAll(ctx context.Context, wait time.Duration) {
	servers := e.servers()
	ctx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	found := make(map[raft.ServerID]probe, len(servers))
	wanted := make(map[peers.Address]bool, len(servers))
	var mu sync.Mutex
	var asked sync.WaitGroup
	for _, server := range servers {
		address, err := peers.Decode(server.Address)
		if err != nil || server.ID == e.me {
			continue
		}
		wanted[address] = true
		asked.Add(1)
		go func() {
			defer asked.Done()
			began, wasUnlisted := time.Now(), e.mux.IsAtUnlistedAddress(address.NodeID)
			response, err := e.probe(ctx, address)
			if err != nil {
				response = nil
			} else {
				roundTrip := time.Since(began)
				e.counters.roundTrips.Add(1)
				e.counters.roundTripsNS.Add(roundTrip.Nanoseconds())
				e.rollback.merge(address.NodeID, response.GetMarks(), wasUnlisted || e.mux.IsAtUnlistedAddress(address.NodeID))
				if roundTrip >= preconnectRTT {
					e.mux.Preconnect(address)
				}
			}
			mu.Lock()
			defer mu.Unlock()
			found[server.ID] = probe{response: response}
		}()
	}
	asked.Wait()
	e.probes.record(found)
	e.mux.PrunePool(wanted)
	if running, err := e.requireRunning(); err == nil { // the leader gives its own address, which the membership may not know
		if leader, ok := e.currentLeader(running.raft); ok {
			wanted[leader.address] = true
		}
	}
	if len(servers) > 0 && e.confChangeMu.TryLock() { // a change may need a connection to a node that is not a member yet
		e.clients.CloseExcept(wanted)
		e.confChangeMu.Unlock()
	}
}

// sortByProgress sorts servers by how much of the log they had when last probed; those without a response come last.
func (e *Engine) sortByProgress(servers []raft.Server) {
	e.probes.mu.Lock()
	defer e.probes.mu.Unlock()
	has := func(server raft.Server) int64 {
		if response := e.probes.all[server.ID].response; response != nil {
			return int64(e.matchIndex(response))
		}
		return -1
	}
	// Among equal logs, the applied index decides. Otherwise two members whose nodes hang would choose each other.
	applied := func(server raft.Server) uint64 { return e.probes.all[server.ID].response.GetAppliedIndex() }
	slices.SortStableFunc(servers, func(a, b raft.Server) int {
		return cmp.Or(cmp.Compare(has(b), has(a)), cmp.Compare(applied(b), applied(a)))
	})
}

// Members returns the members as this one sees them: voters, then non-voters, each by node id.
func (e *Engine) Members() []*pb.MemberStatus {
	running, err := e.requireRunning()
	if err != nil {
		var found []*pb.MemberStatus
		for _, member := range peers.Membership(e.servers()).GetMembers() {
			found = append(found, &pb.MemberStatus{Member: member, Role: memberRole(member, "")})
		}
		return found
	}
	leads := running.raft.State() == raft.Leader
	_, leader := running.raft.LeaderWithID()
	last := running.raft.LastIndex()
	e.probes.mu.Lock()
	defer e.probes.mu.Unlock()
	var counting, learning []*pb.MemberStatus
	for _, member := range peers.Membership(e.committedServers(running)).GetMembers() {
		status := &pb.MemberStatus{Member: member, Role: memberRole(member, string(leader))}
		mine := member.GetNodeId() == e.config.NodeID
		found, isProbed := e.probes.all[raft.ServerID(member.GetNodeId())]
		if mine || isProbed {
			status.Reachable = proto.Bool(mine || found.response != nil)
		}
		if leads && (mine || found.response != nil) {
			match := last
			if !mine {
				match = min(last, e.matchIndex(found.response))
			}
			status.MatchIndex, status.Lag = proto.Uint64(match), proto.Uint64(last-match)
		}
		if member.GetLearner() {
			learning = append(learning, status)
		} else {
			counting = append(counting, status)
		}
	}
	return append(counting, learning...)
}

// matchIndex returns the index up to which a member's log equals the leader's: logs with one common entry are equal up
// to it.
func (e *Engine) matchIndex(response *peerpb.ProbeResponse) uint64 {
	last := response.GetLast()
	if last.GetTerm() > 0 && e.termAt(last.GetIndex()) == last.GetTerm() {
		return last.GetIndex()
	}
	return response.GetCommitIndex()
}

func memberRole(member *pb.Member, leader string) pb.Role {
	switch {
	case member.GetObserver():
		return pb.Role_ROLE_OBSERVER
	case member.GetLearner():
		return pb.Role_ROLE_LEARNER
	case leader == "":
		return pb.Role_ROLE_UNSPECIFIED
	case leader == member.GetNodeId():
		return pb.Role_ROLE_LEADER
	}
	return pb.Role_ROLE_FOLLOWER
}

// ListMembers returns the members as the leader sees them, or as this member does if no leader responds in time.
func (e *Engine) ListMembers(ctx context.Context, timeoutMS uint64) []*pb.MemberStatus {
	ctx, cancel := withTimeoutMS(ctx, timeoutMS)
	defer cancel()
	_, found, err := e.waitForLeader(ctx)
	if err == nil && found.isLocal {
		e.probeAll(ctx, listTimeout)
	} else if err == nil {
		if peer, err := e.clients.Peer(found.address); err == nil {
			ctx, stop := e.untilLeaderChanges(ctx, found.address, 0)
			defer stop()
			response, err := peer.ListMembers(ctx, &pb.ListMembersRequest{TimeoutMs: uint64(timeLeft(ctx).Milliseconds())})
			if err == nil {
				return response.GetMembers()
			}
		}
	}
	return e.Members()
}

// Status returns the current status, without asking other members.
func (e *Engine) Status() *pb.Status {
	status := e.BasicStatus()
	status.Members, status.Figures = e.Members(), e.metrics()
	status.Findings = append(e.rollback.findings(), e.mux.Findings()...)
	return status
}

// BasicStatus returns the cheap part of Status: leader, positions and members.
func (e *Engine) BasicStatus() *pb.Status {
	status := &pb.Status{Membership: peers.Membership(e.servers())}
	running, err := e.requireRunning()
	if err != nil {
		status.Role = pb.Role_ROLE_STARTING
		e.mu.Lock()
		defer e.mu.Unlock()
		if e.stopped {
			status.Role = pb.Role_ROLE_STOPPED
		}
		return status
	}
	status.CommitIndex = running.raft.CommitIndex()
	status.LastIndex = running.raft.LastIndex()
	for {
		status.Term = running.raft.CurrentTerm()
		_, leader := running.raft.LeaderWithID()
		status.Leader = string(leader)
		status.Role = role(running.raft.State(), status.GetMembership(), e.config.NodeID)
		if running.raft.CurrentTerm() == status.GetTerm() { // else this member could seem to lead in the wrong term
			return status
		}
	}
}

func role(state raft.RaftState, membership *pb.Membership, me string) pb.Role {
	switch state {
	case raft.Leader:
		return pb.Role_ROLE_LEADER
	case raft.Candidate:
		return pb.Role_ROLE_CANDIDATE
	case raft.Shutdown:
		return pb.Role_ROLE_STOPPED
	}
	for _, member := range membership.GetMembers() {
		if member.GetNodeId() == me && member.GetLearner() {
			return memberRole(member, "")
		}
	}
	return pb.Role_ROLE_FOLLOWER
}

func (e *Engine) metrics() map[string]float64 {
	log := e.store.Metrics()
	var memory runtime.MemStats
	runtime.ReadMemStats(&memory)
	metrics := map[string]float64{
		"elections":            float64(e.counters.elections.Load()),
		"terms_led":            float64(e.counters.termsLed.Load()),
		"forwarded":            float64(e.counters.forwarded.Load()),
		"read_rounds":          float64(e.counters.readRounds.Load()),
		"log_bytes":            float64(log.Bytes),
		"log_entries":          float64(log.Entries),
		"log_syncs":            float64(log.Syncs),
		"log_sync_seconds":     log.SyncSeconds,
		"log_sync_seconds_max": log.SyncSecondsMax,
		"waiting_s":            log.WaitingSeconds,
		"peer_probes":          float64(e.counters.peerProbes.Load()),
		"bulk_bytes_received":  float64(e.mux.BulkBytes.Load()),
		"memory_bytes":         float64(memory.Sys),
		"goroutines":           float64(runtime.NumGoroutine()),

		"peer_sent_bytes":         float64(e.mux.SentBytes.Load()),
		"peer_received_bytes":     float64(e.mux.ReceivedBytes.Load()),
		"peer_round_trips":        float64(e.counters.roundTrips.Load()),
		"peer_round_trip_seconds": time.Duration(e.counters.roundTripsNS.Load()).Seconds(),
	}
	if left, has := e.mux.CertificateLeft(); has {
		metrics["certificate_left_seconds"] = left.Truncate(time.Second).Seconds()
	}
	if running, err := e.requireRunning(); err == nil {
		calls := running.applier.Metrics()
		metrics["unrequested_term"] = float64(running.transport.UnrequestedTerm.Load())
		metrics["transfer_term"] = float64(running.transport.TransferTerm.Load())
		metrics["apply_calls"] = float64(calls.Calls)
		metrics["apply_seconds"] = calls.Seconds
		metrics["apply_seconds_max"] = calls.SecondsMax
		metrics["streams_sent"] = float64(running.snapshots.Sent.Load())
		metrics["streams_taken"] = float64(running.snapshots.Installed.Load())
		committed, applied := running.raft.CommitIndex(), running.applier.AppliedIndex()
		metrics["committed_unapplied"] = float64(committed - min(committed, applied))
	}
	return metrics
}

// Changed returns a channel that is closed when Raft reports a change. Raft does not report new members on a
// follower, nor a new term without a leader, so the channel is also closed every second.
func (e *Engine) Changed() <-chan struct{} { return e.changed.wait() }

// Done returns a channel that is closed when the sidecar stops.
func (e *Engine) Done() <-chan struct{} { return e.ctx.Done() }
