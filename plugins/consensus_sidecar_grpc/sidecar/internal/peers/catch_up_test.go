package peers_test

import (
	"fmt"
	"testing"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/peers"
)

// A message for a lagging member grows only by small, committed entries, and large ones are not even loaded.
func TestCatchUpMessageIsLimitedByCountAndSize(t *testing.T) {
	for name, c := range map[string]struct {
		first, committed, trimmed uint64
		bytes, sent, loaded       int
	}{
		"small entries":       {first: 8, committed: 5_000, bytes: 30, sent: 1_024, loaded: 1_023},
		"medium entries":      {first: 8, committed: 5_000, bytes: 1_000, sent: 32, loaded: 32},
		"large entries":       {first: 8, committed: 5_000, bytes: 1 << 20, sent: 1},
		"few are committed":   {first: 8, committed: 10, bytes: 100, sent: 3, loaded: 2},
		"the log was trimmed": {first: 8, committed: 5_000, trimmed: 10, bytes: 100, sent: 2, loaded: 2},
		"the logs may differ": {first: 20, committed: 5_000, bytes: 100, sent: 1},
	} {
		t.Run(name, func(t *testing.T) {
			l, loaded := near(t), 0
			l.caller.SetRaftState(peers.RaftState{
				Leads: func(uint64) bool { return true }, IsMember: func(raft.ServerID) bool { return true },
			})
			l.caller.CatchUpEntries = 1_024
			l.caller.GetLog = func(index uint64, into *raft.Log) error {
				if loaded++; index == c.trimmed {
					return raft.ErrLogNotFound
				}
				*into = *entry(index, c.bytes).Entries[0]
				return nil
			}
			request := entry(c.first, c.bytes)
			request.LeaderCommitIndex = c.committed
			go l.hear(fmt.Sprint(c.first-1, c.sent, c.first-1+uint64(c.sent)), true)
			must(t, l.caller.AppendEntries("n2", l.address, request, &raft.AppendEntriesResponse{}))
			if len(request.Entries) != c.sent || loaded != c.loaded {
				t.Fatal(len(request.Entries), loaded)
			}
		})
	}
}
