package engine_test

import (
	"strings"
	"testing"
	"time"

	"raftkv/sidecar/internal/config"
	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/testnode"
)

// A leader that must not lead transfers leadership at once. It is never elected again, but votes for others, and
// declines leadership, whether a transfer names it or not.
func TestRefuseToLeadTransfersLeadershipPermanently(t *testing.T) {
	t.Parallel()
	c := begin(t, 3, nil)
	faulty := c.leader()
	faulty.mustSubmit("before")
	rest := c.others(faulty)
	faulty.engine.RefuseToLead("its data differs")
	faulty.engine.RefuseToLead("again")
	leader := leaderOf(t, rest)
	led := figure(faulty, "terms_led")
	response := leader.change(transferTo(faulty.config.NodeID))
	if response.GetOutcome() != pb.Outcome_OUTCOME_NOT_APPLIED || !strings.Contains(response.GetReason(), "declines") {
		t.Fatal(response)
	}
	for range 4 { // the leader may try either follower first
		before := c.leader()
		waitFor(t, "another one to lead", func() bool { // repeat this if the old leader was elected again
			before.mustChange(transferTo(""))
			return c.leader() != before
		})
	}
	leader = c.leader()
	leader.mustSubmit("goes on")
	agree(t, c.members, "before", "goes on")
	leader.stop()
	leaderOf(t, c.others(leader)).mustSubmit("with its vote")
	agree(t, c.others(leader), "with its vote")
	if figure(faulty, "terms_led") > led {
		t.Fatal("it led again")
	}
}

// A member that must not lead from startup is never elected, though its election timeout expires first. It requests
// no votes, so the term stays the same until another member campaigns.
func TestMemberThatRefusesToLeadNeverCampaigns(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c, _ := three(t, func(c *config.Config) {
		if c.NodeID != "n1" {
			c.HeartbeatTimeoutMS, c.ElectionTimeoutMS = 2_000, 2_000
		}
	})
	faulty, rest := c.members[0], c.members[1:]
	for _, m := range c.members {
		m.stop()
	}
	faulty.open()
	faulty.engine.RefuseToLead("its data differs")
	faulty.start()
	term := faulty.engine.Status().GetTerm()
	waitFor(t, "it to miss a leader", func() bool { return figure(faulty, "elections") > 0 })
	if now := faulty.engine.Status().GetTerm(); now != term {
		t.Fatalf("term %d after %d, and nobody else stood", now, term)
	}
	for _, m := range rest {
		m.again()
	}
	leader := leaderOf(t, rest)
	leader.mustSubmit("y")
	agree(t, c.members, "kept", "y")
	if figure(faulty, "terms_led") > 0 {
		t.Fatal(faulty.engine.Status())
	}
}

// A stopping leader tries the next member if the first declines leadership, which avoids an election timeout.
func TestStopTriesTheNextMemberIfOneDeclinesLeadership(t *testing.T) {
	t.Parallel()
	c, leader := three(t, func(c *config.Config) {
		if c.NodeID != "n1" {
			c.HeartbeatTimeoutMS, c.ElectionTimeoutMS, c.LeaderLeaseTimeoutMS = 120_000, 120_000, 120_000
		}
	})
	rest := c.members[1:]
	rest[0].engine.RefuseToLead("its data differs") // the leader tries this member first
	leader.engine.Stop(true, 10*time.Second)
	if leaderOf(t, rest) != rest[1] {
		t.Fatal("who must not lead does")
	}
	rest[0].mustSubmit("y")
	agree(t, rest, "kept", "y")
}

// A leader that steps down is replaced, and its vote elects a third leader while it still abstains.
func TestLeaderThatSteppedDownStillVotes(t *testing.T) {
	t.Parallel()
	c := begin(t, 3, nil)
	first := c.leader()
	first.mustSubmit("before")
	agree(t, c.members, "before") // an entry that only the old leader has appended may be lost
	first.engine.StepDown(time.Hour)
	second := leaderOf(t, c.others(first))
	second.mustSubmit("replaced")
	agree(t, c.members, "before", "replaced")
	second.stop()
	third := leaderOf(t, c.others(second))
	third.mustSubmit("with its vote")
	agree(t, c.others(second), "with its vote")
	if third == first {
		t.Fatal("it led while it abstained")
	}
}

// If no other member can lead, a leader that stepped down is elected again.
func TestLeaderThatSteppedDownCanBeElectedAgain(t *testing.T) {
	t.Parallel()
	c := begin(t, 3, nil)
	first := c.leader()
	for _, other := range c.others(first) {
		other.engine.RefuseToLead("its data differs")
	}
	term := first.engine.BasicStatus().GetTerm()
	waitFor(t, "it to step down", func() bool {
		first.engine.StepDown(time.Millisecond)
		return first.engine.BasicStatus().GetRole() != pb.Role_ROLE_LEADER
	})
	waitFor(t, "a new term", func() bool { return first.engine.BasicStatus().GetTerm() > term })
	leaderOf(t, []*member{first}).mustSubmit("again")
}
