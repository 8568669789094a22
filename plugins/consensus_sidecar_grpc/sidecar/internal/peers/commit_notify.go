package peers

import (
	"time"

	"github.com/hashicorp/raft"
)

// progress is the newest message from the leader that a member has accepted.
type progress struct {
	target      raft.ServerAddress
	acked       raft.AppendEntriesRequest // without entries: how far its log matches the leader's, and the commit index within that
	ackedAt     time.Time
	heartbeatAt time.Time // when the member last accepted a heartbeat
	notifying   bool
	isUnlisted  bool // the process that accepted it may be a clone, whose log says nothing about the member's

	rtt      time.Duration // round-trip time of the quickest recent heartbeat
	pipeline *pipeline     // nil if the member has no pipeline
	pipedAt  time.Time     // when the member's last pipeline was closed
}

// withoutEntries returns a message without entries that says as much about the two logs as this one.
func withoutEntries(request *raft.AppendEntriesRequest) raft.AppendEntriesRequest {
	acked := *request
	if count := len(acked.Entries); count > 0 {
		last := acked.Entries[count-1]
		acked.PrevLogEntry, acked.PrevLogTerm, acked.Entries = last.Index, last.Term, nil
	}
	clampCommitIndex(&acked)
	return acked
}

func (t *Transport) rtt(id raft.ServerID) time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.progress[id].rtt
}

func (t *Transport) commitIndex() uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.committed
}

// HasDistantVoter reports whether the round trip to any reachable voter takes at least rtt.
func (t *Transport) HasDistantVoter(rtt time.Duration) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	for id, member := range t.progress {
		if member.rtt >= rtt && time.Since(member.heartbeatAt) < repeatFactor*t.HandlerTimeout && t.raftState.Load().IsVoter(id) {
			return true
		}
	}
	return false
}

// recordAck records that a member accepted a message.
func (t *Transport) recordAck(id raft.ServerID, target raft.ServerAddress, request *raft.AppendEntriesRequest, at time.Time) {
	acked, isUnlisted := withoutEntries(request), t.mux.IsAtUnlistedAddress(string(id))
	t.mu.Lock()
	defer t.mu.Unlock()
	member := t.progress[id]
	if member == nil {
		member = &progress{}
		t.progress[id] = member
	}
	if acked.Term == member.acked.Term {
		acked.LeaderCommitIndex = max(acked.LeaderCommitIndex, member.acked.LeaderCommitIndex)
	}
	member.target, member.acked, member.ackedAt, member.isUnlisted = target, acked, at, isUnlisted
	t.notifyCommit(id, member)
}

// HasAcknowledged reports whether a member has accepted the log up to an index, in the term that this member leads.
func (t *Transport) HasAcknowledged(id raft.ServerID, index uint64) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	member := t.progress[id]
	return member != nil && member.acked.PrevLogEntry >= index && t.raftState.Load().Leads(member.acked.Term)
}

// LeaderContact is the last message from the leader of the highest term.
type LeaderContact struct {
	Leader raft.ServerAddress
	Term   uint64
	At     time.Time
}

// LastContact also knows the heartbeats that Raft's thread was too busy for.
func (t *Transport) LastContact() LeaderContact {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.lastContact
}

// recordLeader records sender and commit index of an incoming message. A leader commits only what it has synced.
func (t *Transport) recordLeader(request *raft.AppendEntriesRequest) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if request.Term >= t.lastContact.Term {
		t.lastContact = LeaderContact{t.DecodePeer(request.Addr), request.Term, time.Now()}
	}
	if request.LeaderCommitIndex > t.leaderCommitted && !t.mux.IsAtUnlistedAddress(string(request.ID)) {
		t.leader, t.leaderCommitted = t.DecodePeer(request.Addr), request.LeaderCommitIndex
	}
}

// Synced returns the newest committed index that this member's leader, or each of its followers, is known to have
// synced. An acknowledgement counts only for entries that were committed in its term: after that, another leader may
// have replaced them.
func (t *Transport) Synced() map[Address]uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	found := map[Address]uint64{}
	add := func(member raft.ServerAddress, index uint64) {
		if address, err := Decode(member); err == nil {
			found[address] = max(found[address], index)
		}
	}
	add(t.leader, t.leaderCommitted)
	for _, member := range t.progress {
		if member.isUnlisted {
			continue
		}
		committed := member.acked.LeaderCommitIndex
		if t.leads(member.acked.Term) {
			committed = max(committed, t.committed)
		}
		add(member.target, min(committed, member.acked.PrevLogEntry))
	}
	return found
}

// SetCommitIndex tells members that have all entries about a new commit index at once, as their clients wait for it.
// Raft would send it with the next entries, or after commit_timeout_ms.
func (t *Transport) SetCommitIndex(index uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.committed = max(t.committed, index)
	for id, member := range t.progress {
		t.notifyCommit(id, member)
	}
}

// notifyCommit sends a member the commit index, unless it knows it or a message is on its way; in that case it checks
// again afterwards. The check for leadership comes last: otherwise the commit index could be the next leader's, for
// other entries than those sent before.
func (t *Transport) notifyCommit(id raft.ServerID, member *progress) {
	if member.pipeline != nil {
		notify(member.pipeline.committed)
		return
	}
	committed := min(t.committed, member.acked.PrevLogEntry)
	if member.notifying || committed <= member.acked.LeaderCommitIndex || !t.leads(member.acked.Term) ||
		t.raftState.Load().LastIndex() > member.acked.PrevLogEntry {
		return
	}
	member.acked.LeaderCommitIndex, member.notifying = committed, true
	target, request := member.target, member.acked
	request.Leader = []byte(commitNotice)
	go func() {
		var response raft.AppendEntriesResponse
		err := t.NetworkTransport.AppendEntries(id, target, &request, &response)
		t.mu.Lock()
		defer t.mu.Unlock()
		member.notifying = false
		if err != nil || !response.Success {
			member.ackedAt = time.Time{} // so that Raft sends it again
			return
		}
		t.notifyCommit(id, member)
	}()
}

// commitNotice marks the message of notifyCommit, in the same field as confirmTag. No entries wait for its response.
const commitNotice = "notice"

// delayResponse holds back the response to a notice while the node takes no entries. So a follower that gathers them
// gets one notice for each batch, and the next one as soon as a client waits.
func (t *Transport) delayResponse(index uint64, responses chan<- raft.RPCResponse) chan<- raft.RPCResponse {
	held := make(chan raft.RPCResponse, 1)
	go func() {
		select {
		case response := <-held:
			t.WaitForNode(index, t.HandlerTimeout)
			responses <- response
		case <-t.closed:
		}
	}()
	return held
}

// isRedundant reports whether a message contains nothing new and the last one is recent. Raft sends one after each
// commit_timeout_ms, even if nothing was committed. While heartbeats keep the leader's lease, it is seldom needed.
func (t *Transport) isRedundant(id raft.ServerID, request *raft.AppendEntriesRequest) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	member := t.progress[id]
	return member != nil && len(request.Entries) == 0 && request.Term == member.acked.Term &&
		request.PrevLogEntry == member.acked.PrevLogEntry &&
		min(request.LeaderCommitIndex, request.PrevLogEntry) <= member.acked.LeaderCommitIndex &&
		(time.Since(member.ackedAt) < t.HandlerTimeout ||
			!member.notifying && time.Since(member.ackedAt) < repeatFactor*t.HandlerTimeout && time.Since(member.heartbeatAt) < 2*t.HandlerTimeout)
}

// repeatFactor limits how long a member that restarted unnoticed lacks the commit index.
const repeatFactor = 16
