package peers

// In the library, a member stops standing for election once its log has the entry that takes its vote. If the leader
// fails before another member has that entry, the others still need this member's vote, which it refuses to their
// shorter logs (Ongaro's thesis, section 4.2.2). So the member gets the entry only once that is committed.

import (
	"slices"
	"time"

	"github.com/hashicorp/raft"
)

const commitPollInterval = 2 * time.Millisecond

// awaitChanges waits until the changes in a request that give its receiver no vote are committed. Only changes of this
// term count: such a change is the newest one until it is committed, so its commit cannot depend on the receiver.
func (t *Transport) awaitChanges(receiver raft.ServerID, request *raft.AppendEntriesRequest) error {
	for _, entry := range request.Entries {
		if entry.Type != raft.LogConfiguration || entry.Term != request.Term || givesVote(entry, receiver) {
			continue
		}
		for t.standing.Load().Committed() < entry.Index {
			if !t.leads(request.Term) || t.ctx.Err() != nil {
				return raft.ErrNotLeader
			}
			time.Sleep(commitPollInterval)
		}
	}
	return nil
}

func givesVote(change *raft.Log, id raft.ServerID) bool {
	return slices.ContainsFunc(raft.DecodeConfiguration(change.Data).Servers, func(server raft.Server) bool {
		return server.ID == id && server.Suffrage == raft.Voter
	})
}
