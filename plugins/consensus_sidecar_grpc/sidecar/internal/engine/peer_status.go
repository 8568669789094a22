package engine

import (
	"cmp"
	"context"
	"runtime"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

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

// probe is the result of probing one member.
type probe struct {
	response      *peerpb.ProbeResponse // nil if the member did not respond
	lastRunning   *peerpb.ProbeResponse // its last response as a running member; nil if there was none
	lastRunningAt time.Time             // time of that response
}

// isRunning reports whether the member responded and had started Raft. Before that, it reports an empty log.
func (p probe) isRunning() bool { return p.response.GetLast().GetIndex() != 0 }

// record replaces the probe results. A member that is not running keeps its last response as a running member.
func (p *probes) record(results map[raft.ServerID]probe) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for id, result := range results {
		if result.isRunning() {
			result.lastRunning, result.lastRunningAt = result.response, time.Now()
		} else {
			result.lastRunning, result.lastRunningAt = p.all[id].lastRunning, p.all[id].lastRunningAt
		}
		results[id] = result
	}
	p.all = results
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

// isBehind reports whether this member's log is older than a log whose last entry has the given index and term.
func (e *Engine) isBehind(index, term uint64) bool {
	last, err := e.rollback.LastIndex()
	return err == nil && cmp.Or(cmp.Compare(term, e.termAt(last)), cmp.Compare(index, last)) > 0
}

// hasEntry reports whether the log has a committed entry, or had it before trimming.
func (e *Engine) hasEntry(index, term uint64) bool {
	return index < e.stateFile.Get().Base.Index || e.termAt(index) == term
}

// rebase rewrites an AppendEntries request whose preceding entry was already trimmed from this follower's log. Raft
// would not find that entry, so it would reject the request, and the leader would send snapshots again and again.
func (e *Engine) rebase(request *raft.AppendEntriesRequest) {
	first, err := e.store.FirstIndex()
	if first == 0 {
		// An empty log continues after the last snapshot.
		first = e.stateFile.Get().Base.Index + 1
	}
	previous := request.PrevLogEntry
	isPreviousTrimmed := previous > 0 && previous < first
	// hasEntry also recognizes entries that were committed and then trimmed.
	if err != nil || !isPreviousTrimmed || !e.hasEntry(previous, request.PrevLogTerm) {
		return
	}
	// With zeros, Raft skips its check of the preceding entry.
	request.PrevLogEntry, request.PrevLogTerm = 0, 0
	// Entries that were trimmed here must not be appended again.
	for len(request.Entries) > 0 && request.Entries[0].Index < first {
		request.Entries = request.Entries[1:]
	}
}

// probeAll asks all other members for their state in parallel, and records the results. Then it closes the connections
// to nodes that are no longer members.
func (e *Engine) probeAll(ctx context.Context, timeout time.Duration) {
	servers := e.servers()
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	results := make(map[raft.ServerID]probe, len(servers))
	memberAddresses := make(map[peers.Address]bool, len(servers))
	var resultsMu sync.Mutex
	var inFlight sync.WaitGroup
	for _, server := range servers {
		address, err := peers.Decode(server.Address)
		if err != nil || server.ID == e.me {
			continue
		}
		memberAddresses[address] = true
		inFlight.Go(func() {
			response := e.probeMember(ctx, address)
			resultsMu.Lock()
			defer resultsMu.Unlock()
			results[server.ID] = probe{response: response}
		})
	}
	inFlight.Wait()
	e.probes.record(results)
	e.closeUnusedConnections(memberAddresses, len(servers) > 0)
}

// probeMember probes one member, measures the round trip, and passes the response's marks to the rollback detector. It
// returns nil if the member does not respond.
func (e *Engine) probeMember(ctx context.Context, address peers.Address) *peerpb.ProbeResponse {
	began := time.Now()
	wasUnlisted := e.mux.IsAtUnlistedAddress(address.NodeID)
	response, err := e.probe(ctx, address)
	if err != nil {
		return nil
	}
	roundTrip := time.Since(began)
	e.counters.roundTrips.Add(1)
	e.counters.roundTripsNS.Add(roundTrip.Nanoseconds())
	e.rollback.merge(address.NodeID, response.GetMarks(), wasUnlisted || e.mux.IsAtUnlistedAddress(address.NodeID))
	if roundTrip >= preconnectRTT {
		e.mux.Preconnect(address)
	}
	return response
}

// closeUnusedConnections closes the spare Raft connections and the gRPC clients for all addresses but those in keep.
// The leader's client stays open too, and its address is added to keep. No client is closed until the membership is
// known.
func (e *Engine) closeUnusedConnections(keep map[peers.Address]bool, isMembershipKnown bool) {
	e.mux.PrunePool(keep)
	if running, err := e.requireRunning(); err == nil {
		// The leader announces its own address, which may differ from the one in the membership.
		if leader, hasLeader := e.currentLeader(running.raft); hasLeader {
			keep[leader.address] = true
		}
	}
	// A membership change in progress may need a connection to a node that is not a member yet.
	if isMembershipKnown && e.confChangeMu.TryLock() {
		e.clients.CloseExcept(keep)
		e.confChangeMu.Unlock()
	}
}

// sortByProgress sorts servers by how much of the log they had when last probed; those without a response come last.
func (e *Engine) sortByProgress(servers []raft.Server) {
	e.probes.mu.Lock()
	defer e.probes.mu.Unlock()
	matched := func(server raft.Server) int64 {
		if response := e.probes.all[server.ID].response; response != nil {
			return int64(e.matchIndex(response))
		}
		return -1
	}
	// Among equal logs, the applied index decides. Otherwise two members whose nodes hang would choose each other.
	applied := func(server raft.Server) uint64 { return e.probes.all[server.ID].response.GetAppliedIndex() }
	slices.SortStableFunc(servers, func(a, b raft.Server) int {
		return cmp.Or(cmp.Compare(matched(b), matched(a)), cmp.Compare(applied(b), applied(a)))
	})
}

// Members returns the status of each member as this member sees it: voters first, then non-voters, each by node id.
func (e *Engine) Members() []*pb.MemberStatus {
	running, err := e.requireRunning()
	if err != nil {
		return e.membersWithoutRaft()
	}
	isLeader := running.raft.State() == raft.Leader
	_, leader := running.raft.LeaderWithID()
	last := running.raft.LastIndex()
	e.probes.mu.Lock()
	defer e.probes.mu.Unlock()
	var voting, nonVoting []*pb.MemberStatus
	for _, member := range peers.Membership(e.committedServers(running)).GetMembers() {
		status := &pb.MemberStatus{Member: member, Role: memberRole(member, string(leader))}
		e.addProbeResult(status, isLeader, last)
		if member.GetLearner() {
			nonVoting = append(nonVoting, status)
		} else {
			voting = append(voting, status)
		}
	}
	return append(voting, nonVoting...)
}

// membersWithoutRaft returns the members while Raft is not running, when neither leader nor reachability is known.
func (e *Engine) membersWithoutRaft() []*pb.MemberStatus {
	var statuses []*pb.MemberStatus
	for _, member := range peers.Membership(e.servers()).GetMembers() {
		statuses = append(statuses, &pb.MemberStatus{Member: member, Role: memberRole(member, "")})
	}
	return statuses
}

// addProbeResult fills in whether a member is reachable and, on the leader, how far it lags behind the leader's last
// index. Unknown values stay unset. The caller holds e.probes.mu.
func (e *Engine) addProbeResult(status *pb.MemberStatus, isLeader bool, last uint64) {
	nodeID := status.GetMember().GetNodeId()
	isSelf := nodeID == e.config.NodeID
	result, wasProbed := e.probes.all[raft.ServerID(nodeID)]
	if !isSelf && !wasProbed {
		return
	}
	isReachable := isSelf || result.response != nil
	status.Reachable = new(isReachable)
	if !isLeader || !isReachable {
		return
	}
	match := last
	if !isSelf {
		match = min(last, e.matchIndex(result.response))
	}
	status.MatchIndex = new(match)
	status.Lag = new(last - match)
}

// matchIndex returns the index up to which a probed member's log is known to equal this member's. That is its last
// index if this log has the same entry there, and otherwise its commit index.
func (e *Engine) matchIndex(response *peerpb.ProbeResponse) uint64 {
	last := response.GetLast()
	if last.GetTerm() > 0 && e.termAt(last.GetIndex()) == last.GetTerm() {
		return last.GetIndex()
	}
	return response.GetCommitIndex()
}

// memberRole returns a member's role, given the leader's id. If that is "" because no leader is known, a voter's role
// is unspecified.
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
	_, leader, err := e.waitForLeader(ctx)
	if err != nil {
		return e.Members()
	}
	if leader.isLocal {
		// Members reports the latest probe results, so they are refreshed first.
		e.probeAll(ctx, listTimeout)
		return e.Members()
	}
	members, err := e.requestMembers(ctx, leader.address)
	if err != nil {
		return e.Members()
	}
	return members
}

// requestMembers asks the leader for the status of all members.
func (e *Engine) requestMembers(ctx context.Context, leader peers.Address) ([]*pb.MemberStatus, error) {
	peer, err := e.clients.Peer(leader)
	if err != nil {
		return nil, err
	}
	ctx, stop := e.untilLeaderChanges(ctx, leader, noGracePeriod)
	defer stop()
	response, err := peer.ListMembers(ctx, &pb.ListMembersRequest{TimeoutMs: uint64(timeLeft(ctx).Milliseconds())})
	return response.GetMembers(), err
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
		status.Role = ownRole(running.raft.State(), status.GetMembership(), e.config.NodeID)
		// If the term changed between these reads, they are repeated. Otherwise this member could seem to lead in the
		// wrong term.
		if running.raft.CurrentTerm() == status.GetTerm() {
			return status
		}
	}
}

// ownRole returns the role of this member, whose id is me. Raft calls learners and observers followers too, so the
// membership tells them apart.
func ownRole(state raft.RaftState, membership *pb.Membership, me string) pb.Role {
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
