package engine_test

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/report"
	"raftkv/sidecar/internal/state"
	"raftkv/sidecar/internal/testnode"
)

const loss = "lacks committed entry"

// copied stops a member, and returns a clone with a copy of its directory. The clone's node replays the log.
func (m *member) copied() *member {
	m.t.Helper()
	m.stop()
	twin := &member{t: m.t, config: m.config, node: testnode.New(m.t), faults: testnode.NewFaults()}
	twin.config.Directory, twin.config.NodeAddress = m.t.TempDir(), twin.node.Address
	if err := os.CopyFS(twin.config.Directory, os.DirFS(m.config.Directory)); err != nil {
		m.t.Fatal(err)
	}
	return twin
}

func (m *member) finds(check string) bool {
	return slices.ContainsFunc(m.engine.Status().GetFindings(), func(f *pb.Finding) bool { return f.GetCheck() == check })
}

// endsForGood checks that the sidecar exits with an error containing `words`, and refuses to restart with that error.
func (m *member) endsForGood(words string) {
	m.t.Helper()
	waitFor(m.t, "the end of "+m.config.NodeID, func() bool { return len(m.faults.Found()) > 0 })
	if fault := m.faults.Found()[0]; fault.Status != report.ExitMismatch || !strings.Contains(fault.Reason, words) {
		m.t.Fatal(fault)
	}
	m.stop()
	m.refusesToStart(words)
}

func (m *member) refusesToStart(words string) {
	m.t.Helper()
	m.open()
	if err := m.engine.Start(m.node.State()); err == nil || !strings.Contains(err.Error(), words) {
		m.t.Fatal(err)
	}
	m.stop()
}

// A member that was rolled back is refused even if it lacks only one entry, because the leader records each
// acknowledgement at once.
func TestRolledBackMemberIsRefused(t *testing.T) {
	t.Parallel()
	c, leader := three(t, nil)
	member, other := c.others(leader)[0], c.others(leader)[1]
	old := member.copied()
	member.again()
	other.stop()
	leader.mustSubmit("newest")
	waitFor(t, "the commit", func() bool { return leader.has("newest") })
	member.stop()
	old.again()
	old.endsForGood(loss)
	old.refusesToStart("newer data directory elsewhere")
	waitFor(t, "the finding", func() bool { return leader.finds("rolled_back") })
	member.again()
	member.mustSubmit("the right disk is back")
	waitFor(t, "the end of the finding", func() bool { return !leader.finds("rolled_back") })
}

// Saved marks (each member's acknowledged position) keep a restarted follower from forming a majority with a
// rolled-back member. A member's own marks reveal that its log lost its tail. A corrupt marks file is ignored.
func TestRollbackIsDetectedAfterARestart(t *testing.T) {
	t.Parallel()
	c, leader := three(t, nil)
	member, other := c.others(leader)[0], c.others(leader)[1]
	old, cut := member.copied(), member.copied()
	member.again()
	index := member.mustSubmit("newest")[0].GetIndex()
	agree(t, c.members, "newest")
	waitFor(t, "the saved mark", func() bool {
		saved, _ := state.LoadMarks(other.config.Directory)
		return saved.GetMarks()[member.config.NodeID].GetIndex() >= index
	})
	for _, each := range c.members {
		each.stop()
	}
	other.again()
	old.again()
	old.endsForGood(loss)
	other.stop()

	marks, err := os.ReadFile(filepath.Join(member.config.Directory, "marks"))
	if err != nil {
		t.Fatal(err)
	}
	putMarks := func() {
		if err := os.WriteFile(filepath.Join(cut.config.Directory, "marks"), marks, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	putMarks()
	cut.refusesToStart(loss)
	if _, err := cut.forgetWitness(); err == nil || !strings.Contains(err.Error(), "detected the data loss itself") {
		t.Fatal(err)
	}
	marks[len(marks)-1] ^= 1
	putMarks()
	cut.again()
}

// The marks are saved at a stop even if it came while the loop was not waiting, as during a slow save.
func TestMarksAreSavedAtEveryStop(t *testing.T) {
	t.Parallel()
	leader := begin(t, 1, nil).leader()
	index := leader.mustSubmit("newest")[0].GetIndex()
	waitFor(t, "the commit", func() bool { return leader.has("newest") })
	stopped, stop := context.WithCancel(t.Context())
	stop()
	leader.engine.SaveMarksUntil(stopped)
	saved, err := state.LoadMarks(leader.config.Directory)
	if err != nil || saved.GetMarks()[leader.config.NodeID].GetIndex() < index {
		t.Fatal(saved, err)
	}
}

// A rollback that no running member can detect loses writes. The member that still has them exits with an error
// instead of discarding them.
func TestMemberWithTheOnlyCopyOfWritesExitsAndKeepsThem(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c, leader := three(t, nil)
	second, other := c.others(leader)[0], c.others(leader)[1]
	old := second.copied()
	second.again()
	other.stop()
	leader.mustSubmit("lost")
	agree(t, []*member{leader, second}, "lost")
	leader.stop()
	second.stop()
	old.again()
	other.again()
	other.mustSubmit("instead")
	agree(t, []*member{old, other}, "instead")
	leader.again()
	leader.endsForGood("only copy")
	leader.refusesToStart("The witness is n")
}

// A clone is excluded even if it starts first. The process at the member's listed address rejoins the cluster.
func TestCloneIsExcludedEvenIfItStartsFirst(t *testing.T) {
	t.Parallel()
	c, original := three(t, nil)
	clone, other := original.copied(), c.others(original)[0]
	clone.config.Bind = testnode.FreeAddress(t)
	clone.again()
	leaderOf(t, c.others(original)).mustSubmit("before")
	original.again()
	agree(t, c.members, "before")
	waitFor(t, "the finding", func() bool { return other.finds("cloned_member") })
	if leader := clone.engine.Status().GetLeader(); leader != "" || other.finds("rolled_back") {
		t.Fatal(leader, other.engine.Status().GetFindings())
	}
}
