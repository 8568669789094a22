package peers

import (
	"time"

	"github.com/hashicorp/raft"
)

// told is the newest message from the leader that a member has accepted.
type told struct {
	target  raft.ServerAddress
	said    raft.AppendEntriesRequest // without entries: how far its log matches the leader's, and the commit index within that
	at      time.Time
	beatAt  time.Time // when the member last accepted a heartbeat
	telling bool
	isAway  bool // the process that accepted it may be a clone, whose log says nothing about the member's

	trip     time.Duration // round-trip time of the quickest recent heartbeat
	pipeline *pipeline     // nil if the member has no pipeline
	pipedAt  time.Time     // when the member's last pipeline was closed
}

// summary returns a message without entries that says as much about the two logs as this one.
func summary(request *raft.AppendEntriesRequest) raft.AppendEntriesRequest {
	said := *request
	if count := len(said.Entries); count > 0 {
		last := said.Entries[count-1]
		said.PrevLogEntry, said.PrevLogTerm, said.Entries = last.Index, last.Term, nil
	}
	commitCompared(&said)
	return said
}

func (t *Transport) trip(id raft.ServerID) time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.told[id].trip
}

func (t *Transport) commitIndex() uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.committed
}

// HasDistant reports whether the round trip to any reachable voter takes at least trip.
func (t *Transport) HasDistant(trip time.Duration) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	for id, member := range t.told {
		if member.trip >= trip && time.Since(member.beatAt) < repeatFactor*t.Patience && t.standing.Load().Votes(id) {
			return true
		}
	}
	return false
}

// heard records that a member accepted a message.
func (t *Transport) heard(id raft.ServerID, target raft.ServerAddress, request *raft.AppendEntriesRequest, at time.Time) {
	said, isAway := summary(request), t.port.IsAway(string(id))
	t.mu.Lock()
	defer t.mu.Unlock()
	member := t.told[id]
	if member == nil {
		member = &told{}
		t.told[id] = member
	}
	if said.Term == member.said.Term {
		said.LeaderCommitIndex = max(said.LeaderCommitIndex, member.said.LeaderCommitIndex)
	}
	member.target, member.said, member.at, member.isAway = target, said, at, isAway
	t.tell(id, member)
}

// Heard is the last message from the leader of the highest term.
type Heard struct {
	Leader raft.ServerAddress
	Term   uint64
	At     time.Time
}

// LastHeard also knows the heartbeats that Raft's thread was too busy for.
func (t *Transport) LastHeard() Heard {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.lastHeard
}

// noteLeader records sender and commit index of an incoming message. A leader commits only what it has synced.
func (t *Transport) noteLeader(request *raft.AppendEntriesRequest) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if request.Term >= t.lastHeard.Term {
		t.lastHeard = Heard{t.DecodePeer(request.Addr), request.Term, time.Now()}
	}
	if request.LeaderCommitIndex > t.leaderCommitted && !t.port.IsAway(string(request.ID)) {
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
	for _, member := range t.told {
		if member.isAway {
			continue
		}
		committed := member.said.LeaderCommitIndex
		if t.leads(member.said.Term) {
			committed = max(committed, t.committed)
		}
		add(member.target, min(committed, member.said.PrevLogEntry))
	}
	return found
}

// Committed tells members that have all entries about a new commit index at once, as their clients wait for it. Raft
// would send it with the next entries, or after commit_timeout_ms.
func (t *Transport) Committed(index uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.committed = max(t.committed, index)
	for id, member := range t.told {
		t.tell(id, member)
	}
}

// tell sends a member the commit index, unless it knows it or a message is on its way; in that case it checks again
// afterwards. The check for leadership comes last: otherwise the commit index could be the next leader's, for other
// entries than those sent before.
func (t *Transport) tell(id raft.ServerID, member *told) {
	if member.pipeline != nil {
		poke(member.pipeline.committed)
		return
	}
	committed := min(t.committed, member.said.PrevLogEntry)
	if member.telling || committed <= member.said.LeaderCommitIndex || !t.leads(member.said.Term) ||
		t.standing.Load().Last() > member.said.PrevLogEntry {
		return
	}
	member.said.LeaderCommitIndex, member.telling = committed, true
	target, request := member.target, member.said
	request.Leader = []byte(notice)
	go func() {
		var answer raft.AppendEntriesResponse
		err := t.NetworkTransport.AppendEntries(id, target, &request, &answer)
		t.mu.Lock()
		defer t.mu.Unlock()
		member.telling = false
		if err != nil || !answer.Success {
			member.at = time.Time{} // so that Raft sends it again
			return
		}
		t.tell(id, member)
	}()
}

// notice marks the message of tell, in the same field as confirm. No entries wait for its response.
const notice = "notice"

// answerLate holds back the response to a notice while the node takes no entries. So a follower that gathers them
// gets one notice for each batch, and the next one as soon as a client waits.
func (t *Transport) answerLate(index uint64, answers chan<- raft.RPCResponse) chan<- raft.RPCResponse {
	held := make(chan raft.RPCResponse, 1)
	go func() {
		select {
		case answer := <-held:
			t.Taken(index, t.Patience)
			answers <- answer
		case <-t.ended:
		}
	}()
	return held
}

// isKnown reports whether a message contains nothing new and the last one is recent. Raft sends one after each
// commit_timeout_ms, even if nothing was committed. While heartbeats keep the leader's lease, it is seldom needed.
func (t *Transport) isKnown(id raft.ServerID, request *raft.AppendEntriesRequest) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	member := t.told[id]
	return member != nil && len(request.Entries) == 0 && request.Term == member.said.Term &&
		request.PrevLogEntry == member.said.PrevLogEntry &&
		min(request.LeaderCommitIndex, request.PrevLogEntry) <= member.said.LeaderCommitIndex &&
		(time.Since(member.at) < t.Patience ||
			!member.telling && time.Since(member.at) < repeatFactor*t.Patience && time.Since(member.beatAt) < 2*t.Patience)
}

// repeatFactor limits how long a member that restarted unnoticed lacks the commit index.
const repeatFactor = 16
