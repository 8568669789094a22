package peers

// In the library, a member stops campaigning once its log has the entry that removes its vote. If the leader fails
// before another member has that entry, the others still need this member's vote, which it refuses to their shorter
// logs (Ongaro's thesis, section 4.2.2). So the member gets the entry only once that is committed.

import (
	"slices"
	"time"

	"github.com/hashicorp/raft"
)

const commitPollInterval = 2 * time.Millisecond

// waitRemovalsCommitted holds back a request until each membership change in it that leaves the receiver without a
// vote is committed. The receiver stops campaigning once it has such an entry, so if the leader then failed, the
// others might need its vote and not get it. The wait ends with ErrNotLeader if this member stops leading.
func (t *Transport) waitRemovalsCommitted(receiver raft.ServerID, request *raft.AppendEntriesRequest) error {
	for _, entry := range request.Entries {
		if entry.Type != raft.LogConfiguration {
			continue
		}
		// If a later change has given the vote back, the commit may need the receiver, and waiting would deadlock.
		if t.mayNeedForCommit(receiver, entry, request.Term) || givesVote(entry, receiver) {
			continue
		}
		for t.raftState.Load().CommitIndex() < entry.Index {
			if !t.leads(request.Term) || t.ctx.Err() != nil {
				return raft.ErrNotLeader
			}
			time.Sleep(commitPollInterval)
		}
	}
	return nil
}

// mayNeedForCommit reports whether a later change may have given the receiver its vote back. A change of this term is
// the newest one until it is committed, even if the library does not list it yet.
func (t *Transport) mayNeedForCommit(receiver raft.ServerID, change *raft.Log, term uint64) bool {
	return change.Term != term && t.raftState.Load().IsVoter(receiver)
}

func givesVote(change *raft.Log, id raft.ServerID) bool {
	return slices.ContainsFunc(raft.DecodeConfiguration(change.Data).Servers, func(server raft.Server) bool {
		return server.ID == id && server.Suffrage == raft.Voter
	})
}
