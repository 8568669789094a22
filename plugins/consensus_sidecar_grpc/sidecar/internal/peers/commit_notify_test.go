package peers

import (
	"testing"
	"time"

	"github.com/hashicorp/raft"
)

// A repeated empty AppendEntries request is skipped only while heartbeats are accepted and recent, and no commit
// notification is in flight.
func TestEmptyAppendsAreSkippedWhileHeartbeatsSucceed(t *testing.T) {
	for _, each := range []struct {
		told, beat                 time.Duration // hours ago
		accepted, telling, dropped bool
	}{
		{8, 1, true, false, true},
		{8, 3, true, false, false},
		{17, 1, true, false, false},
		{8, 1, false, false, false},
		{8, 1, true, true, false},
	} {
		request := raft.AppendEntriesRequest{Term: 3, PrevLogEntry: 7, LeaderCommitIndex: 7}
		member := &progress{acked: request, ackedAt: time.Now().Add(-each.told * time.Hour), notifying: each.telling}
		leader := &Transport{HandlerTimeout: time.Hour, progress: map[raft.ServerID]*progress{"n2": member}}
		leader.recordHeartbeat("n2", true, each.accepted, 0)
		member.heartbeatAt = member.heartbeatAt.Add(-each.beat * time.Hour)
		if leader.isRedundant("n2", &request) != each.dropped {
			t.Fatal(each)
		}
	}
}
