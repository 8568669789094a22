package engine_test

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/testnode"
)

// startAdding returns once the leader lists a new member as a learner. The channel delivers the leader's response.
func startAdding(t *testing.T, leader, newcomer *member) <-chan *pb.ChangeResponse {
	t.Helper()
	request := addOf(newcomer)
	request.TimeoutMs = uint64(5 * patience.Milliseconds())
	added := make(chan *pb.ChangeResponse, 1)
	go func() { added <- leader.engine.Change(context.Background(), request) }()
	waitFor(t, "a learner", func() bool { return len(leader.engine.Status().GetMembership().GetMembers()) == 2 })
	return added
}

// The leader removes a new member that dies during its copy, so that other changes can proceed.
func TestLeaderGivesUpOnALearnerThatDied(t *testing.T) {
	t.Parallel()
	leader := begin(t, 1, nil).members[0]
	leader.engine.SetLearnerSilenceMax(time.Second)
	leader.mustSubmit("before")
	dying := newMember(t, "n2", nil)
	dying.again()
	defer dying.node.Stall()()
	added := startAdding(t, leader, dying)

	dying.stop()
	waitFor(t, "the leader to give up", func() bool { return len(added) > 0 })
	response := <-added
	if response.GetOutcome() != pb.Outcome_OUTCOME_NOT_APPLIED || !strings.Contains(response.GetReason(), "stopped responding") {
		t.Fatal(response)
	}
	if members := leader.engine.Status().GetMembership().GetMembers(); len(members) != 1 {
		t.Fatal(members)
	}

	withEmptyDisk := newMember(t, "n2", nil)
	withEmptyDisk.again()
	leader.mustChange(addOf(withEmptyDisk))
	agree(t, []*member{leader, withEmptyDisk}, "before")
}

// A new member whose probes all time out is kept while its snapshot is flowing, and no longer.
func TestLeaderKeepsALearnerOnlyWhileItsSnapshotFlows(t *testing.T) {
	t.Parallel()
	leader := begin(t, 1, nil).members[0]
	// No probe is this fast.
	leader.engine.SetLearnerSilenceMax(time.Nanosecond)
	var failedProbes atomic.Int64
	var hasStalled atomic.Bool
	leader.engine.SetIsReceiving(func(nodeID string) bool {
		failedProbes.Add(1)
		return nodeID == "n2" && !hasStalled.Load()
	})
	leader.mustSubmit("before")
	distant := newMember(t, "n2", nil)
	distant.again()
	added := startAdding(t, leader, distant)

	waitFor(t, "three failed probes", func() bool { return failedProbes.Load() >= 3 || len(added) > 0 })
	if len(added) > 0 {
		t.Fatal(<-added)
	}

	hasStalled.Store(true)
	waitFor(t, "the leader to give up", func() bool { return len(added) > 0 })
	if response := <-added; !strings.Contains(response.GetReason(), "stopped responding") {
		t.Fatal(response)
	}
}

// A new member whose node is busy with the snapshot is not silent, however long the installation takes.
func TestLeaderWaitsForALearnerThatIsBusyInstalling(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	const silenceMax = 3 * time.Second
	leader := begin(t, 1, nil).members[0]
	leader.engine.SetLearnerSilenceMax(silenceMax)
	leader.mustSubmit("before")
	busy := newMember(t, "n2", nil)
	busy.again()
	finishInstalling := busy.node.Stall()
	added := startAdding(t, leader, busy)

	time.Sleep(2 * silenceMax)
	finishInstalling()
	if response := <-added; response.GetOutcome() != pb.Outcome_OUTCOME_DONE {
		t.Fatal(response)
	}
}
