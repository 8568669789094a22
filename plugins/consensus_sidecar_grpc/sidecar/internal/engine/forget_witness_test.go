package engine_test

import (
	"testing"

	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/peerpb"
	"raftkv/sidecar/internal/state"
	"raftkv/sidecar/internal/testnode"
)

func (m *member) forgetWitness() (*pb.Refusal, error) {
	m.open()
	defer m.stop()
	return m.engine.ForgetWitness(true)
}

// rolledBack returns three stopped members. `old` has lost the entry "newest", of which only `witness` knows.
func rolledBack(t *testing.T) (witness, old, other *member) {
	t.Helper()
	c, witness := three(t, nil)
	second, other := c.others(witness)[0], c.others(witness)[1]
	old = second.copied()
	second.again()
	other.stop()
	witness.mustSubmit("newest")
	agree(t, []*member{witness, second}, "newest")
	witness.stop()
	second.stop()
	return witness, old, other
}

// A peer's report of a rollback stops a member only if that peer runs at its listed address.
func TestRollbackReportCountsOnlyFromAListedAddress(t *testing.T) {
	t.Parallel()
	witness, old, _ := rolledBack(t)
	twin := witness.copied()
	listsItself(t, twin)
	old.forgetMeetings()
	old.again()
	twin.again()
	waitFor(t, "the finding", func() bool { return old.finds("cloned_member") })
	if found := old.faults.Found(); len(found) > 0 {
		t.Fatal(found)
	}
	witness.again()
	old.endsForGood("The witness is " + witness.config.NodeID + " at " + witness.config.Advertise)
}

// A leader at an unlisted address whose log has diverged is refused, and the member keeps running.
func TestLeaderAtAnUnlistedAddressCannotStopAMember(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	original, one, two := rolledBack(t)
	if err := state.SaveMarks(original.config.Directory, &peerpb.SavedMarks{}); err != nil { // so it admits both
		t.Fatal(err)
	}
	move(t, one)
	move(t, two)
	for _, m := range []*member{one, two} {
		m.config.Members = map[string]string{one.config.NodeID: one.config.Bind, two.config.NodeID: two.config.Bind}
		m.again()
	}
	one.mustSubmit("instead")
	original.again()
	waitFor(t, "the finding", func() bool { return original.finds("cloned_member") })
	if found := original.faults.Found(); len(found) > 0 || original.has("instead") {
		t.Fatal(found)
	}
}

// Entries that a process at another address has acknowledged do not count against the member.
func TestAcknowledgementsOfACloneDoNotCountAgainstTheMember(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c, leader := three(t, nil)
	original := c.others(leader)[0]
	twin := original.copied()
	listsItself(t, twin)
	for _, m := range c.others(original) {
		m.stop()
		m.forgetMeetings()
		m.again()
	}
	twin.again()
	leader.mustSubmit("meanwhile")
	agree(t, []*member{leader, twin}, "meanwhile")
	twin.stop()
	original.again()
	agree(t, c.members, "meanwhile")
}

// After forget-witness, a member that really was rolled back does not vote, so the acknowledged write survives.
func TestRolledBackMemberDoesNotVoteAfterForgetWitness(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	witness, old, other := rolledBack(t)
	witness.again()
	old.again()
	old.endsForGood(loss)
	witness.stop()
	if refusal, err := old.forgetWitness(); err != nil || refusal.GetAddress() != witness.config.Advertise {
		t.Fatal(refusal, err)
	}
	old.faults = testnode.NewFaults()
	old.again()
	other.again()
	if result := other.submit("instead")[0]; result.GetOutcome() != pb.Outcome_OUTCOME_NOT_APPLIED || !old.finds("awaits_witness") {
		t.Fatal(result, old.engine.Status())
	}
	witness.again()
	old.endsForGood(loss)
	agree(t, []*member{witness, other}, "newest")
}

// A refusal stored by release 0.1.5 names no witness. After forget-witness, the member therefore votes only once
// every other member has been contacted or removed.
func TestAWitnessThatWasRemovedIsNotAwaited(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c := begin(t, 5, nil)
	leader := c.leader()
	leader.mustSubmit("kept")
	agree(t, c.members, "kept")
	refused, gone := c.others(leader)[0], c.others(leader)[1]
	refused.stop()
	gone.stop()
	if err := state.SaveMarks(refused.config.Directory, &peerpb.SavedMarks{Refusal: loss}); err != nil {
		t.Fatal(err)
	}
	refused.refusesToStart("raftkv forget-witness")
	if _, err := refused.forgetWitness(); err != nil {
		t.Fatal(err)
	}
	refused.again()
	refused.mustSubmit("served")
	if !refused.finds("awaits_witness") {
		t.Fatal("it votes")
	}
	leader.mustChange(removeOf(gone))
	waitFor(t, "the end of the wait", func() bool { return !refused.finds("awaits_witness") })
}
