package peers

import (
	"time"

	"github.com/hashicorp/raft"
)

// progress is what the leader knows about the replication to one member.
type progress struct {
	target raft.ServerAddress
	// acked is the newest message that the member has accepted, without its entries. Its PrevLogEntry is the index up
	// to which the member's log matches the leader's, and its LeaderCommitIndex is the commit index within that.
	acked raft.AppendEntriesRequest
	// ackedAt and heartbeatAt are the times of the last accepted message and heartbeat. A failure sets them to zero.
	ackedAt     time.Time
	heartbeatAt time.Time
	// notifying is set while a message of notifyCommit is in flight.
	notifying bool
	// isUnlisted means that the process that accepted acked may be a clone, whose log says nothing about the member's.
	isUnlisted bool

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

// LastContact returns the leader's last message, even if that is a heartbeat for which Raft's thread was too busy.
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

// Synced returns, for this member's leader or for each of its followers, the newest committed index that it is known
// to have synced to disk.
func (t *Transport) Synced() map[Address]uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	synced := map[Address]uint64{}
	record := func(member raft.ServerAddress, index uint64) {
		if address, err := Decode(member); err == nil {
			synced[address] = max(synced[address], index)
		}
	}
	// A leader commits only what it has synced.
	record(t.leader, t.leaderCommitted)
	for _, follower := range t.progress {
		if follower.isUnlisted {
			// A process at an unlisted address may be a clone, whose log says nothing about the member's.
			continue
		}
		// An acknowledgement counts only for entries that were committed in its term. After that term, another leader
		// may have replaced them.
		committedInTerm := follower.acked.LeaderCommitIndex
		if t.leads(follower.acked.Term) {
			committedInTerm = max(committedInTerm, t.committed)
		}
		matchIndex := follower.acked.PrevLogEntry
		record(follower.target, min(committedInTerm, matchIndex))
	}
	return synced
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

// notifyCommit sends a follower a new commit index at once, in an AppendEntries message without entries.
// member.acked is the last message that the follower has accepted. The caller holds t.mu.
func (t *Transport) notifyCommit(id raft.ServerID, member *progress) {
	if member.pipeline != nil {
		// The pipeline sends the commit index itself, behind the entries that are in flight.
		notify(member.pipeline.committed)
		return
	}
	if member.notifying {
		// The notice that is in flight calls this function again when it is accepted.
		return
	}
	matchIndex := member.acked.PrevLogEntry
	committed := min(t.committed, matchIndex)
	if isKnownToMember := committed <= member.acked.LeaderCommitIndex; isKnownToMember {
		return
	}
	// Leadership is checked after the commit index was read, which could otherwise be that of the next leader.
	if !t.leads(member.acked.Term) {
		return
	}
	if t.raftState.Load().LastIndex() > matchIndex {
		// Raft has further entries for the follower, and their message carries the commit index.
		return
	}
	member.acked.LeaderCommitIndex = committed
	member.notifying = true
	notice := member.acked
	notice.Leader = []byte(commitNotice)
	go t.sendCommitNotice(id, member, member.target, &notice)
}

// sendCommitNotice sends the message of notifyCommit, and then checks whether the next one is due.
func (t *Transport) sendCommitNotice(id raft.ServerID, member *progress, target raft.ServerAddress,
	notice *raft.AppendEntriesRequest,
) {
	var response raft.AppendEntriesResponse
	err := t.NetworkTransport.AppendEntries(id, target, notice, &response)
	t.mu.Lock()
	defer t.mu.Unlock()
	member.notifying = false
	if err != nil || !response.Success {
		// Without a recent acknowledgement, isRedundant lets Raft's own next message deliver the commit index.
		member.ackedAt = time.Time{}
		return
	}
	t.notifyCommit(id, member)
}

// commitNotice marks the message of notifyCommit, in the same field as confirmTag. No entries wait for its response.
const commitNotice = "notice"

// delayResponse returns a channel that passes Raft's response to a commit notice on only once the node accepts entries.
// So a follower that batches entries gets one notice for each batch, and the next one as soon as a client waits.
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

// isRedundant reports whether a message can be skipped, because it tells a follower nothing new and the last one is
// recent. Raft sends one after each commit_timeout_ms, even if nothing was committed.
func (t *Transport) isRedundant(id raft.ServerID, request *raft.AppendEntriesRequest) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	member := t.progress[id]
	if member == nil || len(request.Entries) > 0 {
		return false
	}
	isSamePosition := request.Term == member.acked.Term && request.PrevLogEntry == member.acked.PrevLogEntry
	hasNewCommits := min(request.LeaderCommitIndex, request.PrevLogEntry) > member.acked.LeaderCommitIndex
	if !isSamePosition || hasNewCommits {
		return false
	}
	sinceAck := time.Since(member.ackedAt)
	if sinceAck < t.HandlerTimeout {
		return true
	}
	// While heartbeats keep the leader's lease, only a follower that restarted unnoticed needs a repetition.
	acceptsHeartbeats := time.Since(member.heartbeatAt) < 2*t.HandlerTimeout
	return acceptsHeartbeats && !member.notifying && sinceAck < repeatFactor*t.HandlerTimeout
}

// repeatFactor limits how long a member that restarted unnoticed lacks the commit index.
const repeatFactor = 16
