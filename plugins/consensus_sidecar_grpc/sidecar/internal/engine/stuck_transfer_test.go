package engine_test

import (
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/config"
	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/logstore"
	"raftkv/sidecar/internal/report"
	"raftkv/sidecar/internal/testnode"
)

// stallLeadersSync starts two voters. The follower has synced the entry "unsynced", and the leader does so after resume.
func stallLeadersSync(t *testing.T, change func(*config.Config)) (leader, follower *member, resume func()) {
	t.Helper()
	c := &cluster{t: t, members: []*member{newMember(t, "n1", change), newMember(t, "n2", change)}}
	stalls := map[*member]*sync.Mutex{}
	for _, m := range c.members {
		m.open()
		stalls[m] = &sync.Mutex{}
		wrap := func(disk logstore.Disk) logstore.Disk { return stallingDisk{disk, stalls[m]} }
		if err := m.engine.WrapDisk(wrap); err != nil {
			t.Fatal(err)
		}
	}
	c.bootstrap(c.members[0])
	for _, m := range c.members {
		m.start()
	}
	leader = c.leader()
	follower, synced := c.others(leader)[0], leader.mustSubmit("synced")[0].GetIndex()
	agree(t, c.members, "synced")

	stalls[leader].Lock()
	resume = sync.OnceFunc(stalls[leader].Unlock)
	t.Cleanup(resume)
	go leader.submit("unsynced")
	waitFor(t, "the follower's sync", func() bool { return follower.engine.Status().GetLastIndex() > synced })
	return leader, follower, resume
}

func (m *member) refusesWritesForTransfer() bool {
	request := &pb.SubmitRequest{Entries: [][]byte{testnode.Entry(time.Now().String())}, TimeoutMs: 200}
	result := m.engine.Submit(m.t.Context(), request).GetResults()[0]
	return result.GetReason() == raft.ErrLeadershipTransferInProgress.Error()
}

// mustFailTransferOnOwnSync repeats a transfer that blames the follower, which may really be late on a slow machine.
func (m *member) mustFailTransferOnOwnSync(follower *member) {
	m.t.Helper()
	waitFor(m.t, "a failed transfer that names the leader's sync", func() bool {
		response := m.change(transferTo(follower.config.NodeID))
		m.t.Log(response)
		if response.GetOutcome() != pb.Outcome_OUTCOME_NOT_APPLIED {
			m.t.Fatal("the transfer was not refused")
		}
		return strings.Contains(response.GetReason(), "has not synced")
	})
}

// A transfer that times out on the leader's own fsync names that cause, and leaves Raft accepting writes and transfers.
func TestFailedTransferDoesNotBlockWrites(t *testing.T) {
	t.Parallel()
	leader, follower, resume := stallLeadersSync(t, nil)
	leader.mustFailTransferOnOwnSync(follower)
	if leader.refusesWritesForTransfer() {
		t.Fatal("the transfer is stuck")
	}
	resume()
	leader.mustChange(transferTo(follower.config.NodeID))
	follower.mustSubmit("later")
	agree(t, []*member{leader, follower}, "unsynced", "later")
}

// The last attempts before the deadline are shorter than a round trip, but the response does not blame the follower.
func TestFailedTransferDoesNotBlameDistantFollower(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	leader, follower, _ := stallLeadersSync(t, apart(t, func() { time.Sleep(100 * time.Millisecond) }))
	leader.mustFailTransferOnOwnSync(follower)
}

// If a second attempt blocks inside Raft, a refused write makes the sidecar exit for a restart.
func TestStuckTransferRestartsTheSidecar(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	leader, follower, _ := stallLeadersSync(t, nil)
	for timeouts := 0; timeouts < 2; {
		if err := leader.engine.AttemptTransfer(follower.config.NodeID); err != raft.ErrLeadershipTransferInProgress {
			timeouts++
		}
	}
	waitFor(t, "the exit", func() bool { return leader.refusesWritesForTransfer() && len(leader.faults.Found()) > 0 })
	if found := leader.faults.Found()[0]; found.Status != report.ExitRestart {
		t.Fatal(found)
	}
}

// Writes that are refused during an attempt cause no restart, and the attempt still succeeds.
func TestSlowTransferDoesNotRestartTheSidecar(t *testing.T) {
	t.Parallel()
	leader, follower, resume := stallLeadersSync(t, func(c *config.Config) { c.ElectionTimeoutMS = 20_000 })
	result := make(chan error, 1)
	go func() { result <- leader.engine.AttemptTransfer(follower.config.NodeID) }()
	waitFor(t, "a refused write", leader.refusesWritesForTransfer)
	resume()
	if err := <-result; err != nil {
		t.Fatal(err)
	}
	follower.mustSubmit("later")
	agree(t, []*member{leader, follower}, "unsynced", "later") // also checks that no sidecar has exited
}
