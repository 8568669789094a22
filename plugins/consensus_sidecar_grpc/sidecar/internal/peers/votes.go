package peers

// The library refuses a candidate that is no voter in this member's list. But that list may be older than the
// candidate's vote, so the logs must decide (Ongaro's thesis, section 4.1). Such a request is rewritten to pass the
// library's check of the list. Its other checks stay: a known leader, the term, one vote in each term, and the log.

import (
	"slices"

	"github.com/hashicorp/raft"
)

// adaptPreVote lets a pre-vote request pass the library's check of the member list, if its candidate may be a new
// voter.
func (t *Transport) adaptPreVote(request *raft.RequestPreVoteRequest) {
	voters, isOutsider := t.votersWithout(request.ID)
	if isOutsider && t.mayBeNewVoter(request.ID, request.LastLogIndex, request.LastLogTerm) {
		// The library only looks the id up, so any voter's will do. This member itself may have no vote in its list.
		request.ID = []byte(voters[0])
	}
}

// adaptVote lets a vote request pass the library's check of the member list, if its candidate may be a new voter.
func (t *Transport) adaptVote(request *raft.RequestVoteRequest) {
	if _, isOutsider := t.votersWithout(request.ID); !isOutsider {
		return
	}
	// With this flag set, a removed node would depose a healthy leader.
	request.LeadershipTransfer = false
	if t.mayBeNewVoter(request.ID, request.LastLogIndex, request.LastLogTerm) {
		// Without an id, the library skips its check of the list. It stores the vote by the candidate's address.
		request.ID = nil
	}
}

// recordElection updates UnrequestedTerm. An election after Campaign looks like a transfer, so the engine records it.
func (t *Transport) recordElection(request *raft.RequestVoteRequest) {
	if !request.LeadershipTransfer {
		t.UnrequestedTerm.Store(request.Term)
	}
}

// votersWithout returns the voters, and whether there are some and the candidate is none of them.
func (t *Transport) votersWithout(candidate []byte) ([]raft.ServerID, bool) {
	raftState := t.raftState.Load()
	if raftState == nil {
		return nil, false
	}
	voters := raftState.Voters()
	return voters, len(voters) > 0 && !slices.Contains(voters, raft.ServerID(candidate))
}

// mayBeNewVoter reports whether a candidate has entries that this member lacks, and is no clone.
func (t *Transport) mayBeNewVoter(candidate []byte, lastIndex, lastTerm uint64) bool {
	if !t.IsBehind(lastIndex, lastTerm) {
		return false
	}
	return t.raftState.Load().IsMember(raft.ServerID(candidate)) || t.mux.checkCandidate(string(candidate))
}
