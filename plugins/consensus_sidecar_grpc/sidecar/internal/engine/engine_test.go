package engine_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/config"
	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/engine"
	"raftkv/sidecar/internal/report"
	"raftkv/sidecar/internal/testnode"
)

// Entries submitted at any member reach every node in the same order, and the responses give their positions.
func TestThreeMembersReplicate(t *testing.T) {
	t.Parallel()
	c := begin(t, 3, nil)
	var texts []string
	for i, m := range append(c.members, c.members...) {
		batch := []string{fmt.Sprint("a", i), fmt.Sprint("b", i)}
		for j, at := range m.mustSubmit(batch...) {
			waitFor(t, "its entry", func() bool { return m.node.At(at.GetIndex()) != nil })
			found := m.node.At(at.GetIndex())
			if testnode.Text(found.GetData()) != batch[j] || found.GetTerm() != at.GetTerm() {
				t.Fatalf("at %v stands %v", at, found)
			}
		}
		texts = append(texts, batch...)
	}
	agree(t, c.members, texts...)
}

// Followers apply committed entries without waiting for further entries or for one of Raft's timers.
func TestCommitsReachFollowersAtOnce(t *testing.T) {
	t.Parallel()
	c := begin(t, 3, func(settings *config.Config) { settings.CommitTimeoutMS = 3_600_000 })
	for i := range 3 { // the first one may be lost if a member started late
		c.members[i].mustSubmit(fmt.Sprint(i))
	}
	agree(t, c.members, "0", "1", "2")
}

// A corrupt entry is refused without affecting the rest of its batch.
func TestCorruptEntryIsRefused(t *testing.T) {
	t.Parallel()
	c := begin(t, 3, nil)
	for _, m := range []*member{c.leader(), c.others(c.leader())[0]} {
		damaged := testnode.Entry("damaged")
		damaged[len(damaged)-1] ^= 1
		request := &pb.SubmitRequest{
			TimeoutMs: timeoutMS, Entries: [][]byte{damaged, testnode.Entry("whole " + m.config.NodeID)},
		}
		var results []*pb.SubmitResult
		waitFor(t, "an answer of a leader", func() bool {
			results = m.engine.Submit(context.Background(), request).GetResults()
			return !results[1].GetRetryable()
		})
		if results[0].GetOutcome() != pb.Outcome_OUTCOME_NOT_APPLIED || results[0].GetRetryable() ||
			results[1].GetOutcome() != pb.Outcome_OUTCOME_DONE {
			t.Fatal(results)
		}
		agree(t, c.members, "whole "+m.config.NodeID)
	}
}

// On every member, a read index covers everything acknowledged before, and is applied soon.
func TestReadIndexCoversAcknowledgedWrites(t *testing.T) {
	t.Parallel()
	c := begin(t, 3, nil)
	for i, m := range c.members {
		written := m.mustSubmit(fmt.Sprint("w", i))[0].GetIndex()
		waitFor(t, "its own write", func() bool { return m.has(fmt.Sprint("w", i)) })
		for _, reader := range c.members {
			response := reader.engine.ReadIndex(context.Background(), timeoutMS)
			if response.GetIndex() < written {
				t.Fatalf("%v is below %d", response, written)
			}
			waitFor(t, "the index to be applied", func() bool {
				return reader.node.State().GetApplied().GetIndex() >= response.GetIndex()
			})
		}
	}
}

// A follower's read-index request replaces the heartbeat round only if the follower is a voter in the leader's term,
// and the two form a majority.
func TestReadRequestOfAVoterConfirmsTheLeader(t *testing.T) {
	t.Parallel()
	c := begin(t, 3, nil)
	var leader, follower *member
	var term uint64
	waitFor(t, "a read without a round", func() bool {
		leader = c.leader()
		follower, term = c.others(leader)[0], leader.engine.BasicStatus().GetTerm()
		return leader.engine.IsConfirmedBy(follower.config.NodeID, term)
	})
	for name, isConfirmed := range map[string]bool{
		"an older release":  leader.engine.IsConfirmedBy("", 0),
		"a later term":      leader.engine.IsConfirmedBy(follower.config.NodeID, term+100),
		"no voter":          leader.engine.IsConfirmedBy("observer", term),
		"the leader itself": leader.engine.IsConfirmedBy(leader.config.NodeID, term),
		"at a follower":     follower.engine.IsConfirmedBy(leader.config.NodeID, term),
		"two of four":       engine.AreMajority([]raft.Server{{ID: "a"}, {ID: "b"}, {ID: "c"}, {ID: "d"}}, "a", "b"),
	} {
		if isConfirmed {
			t.Error(name)
		}
	}
}

// A read is served right after an election, even if nothing is written.
func TestReadSucceedsRightAfterAnElection(t *testing.T) {
	t.Parallel()
	c, first := three(t, nil)
	first.stop()
	rest := c.others(first)
	for _, m := range rest {
		response := m.engine.ReadIndex(context.Background(), timeoutMS)
		if response.GetIndex() == 0 {
			t.Fatal(response)
		}
		waitFor(t, "the index to be applied", func() bool {
			return m.node.State().GetApplied().GetIndex() >= response.GetIndex()
		})
	}
}

// Followers learn of new members too, and soon report the same status as the leader.
func TestFollowersReportTheLeadersStatus(t *testing.T) {
	t.Parallel()
	c := begin(t, 3, nil)
	for _, m := range c.members {
		waitFor(t, "the members", func() bool { return len(m.engine.BasicStatus().GetMembership().GetMembers()) == 3 })
		waitFor(t, "the leader's term", func() bool {
			return m.engine.BasicStatus().GetTerm() == c.leader().engine.BasicStatus().GetTerm()
		})
	}
}

// Without a majority, reads and new entries fail, and the entries are reported as not applied.
func TestReadsAndWritesFailWithoutAMajority(t *testing.T) {
	t.Parallel()
	c := begin(t, 3, nil)
	leader := c.leader()
	leader.mustSubmit("before")
	for _, m := range c.others(leader) {
		m.stop()
	}
	if response := leader.engine.ReadIndex(context.Background(), 1_000); response.GetIndex() != 0 || response.GetReason() == "" {
		t.Fatal(response)
	}
	waitFor(t, "it to step down", func() bool { return leader.engine.Status().GetRole() != pb.Role_ROLE_LEADER })
	request := &pb.SubmitRequest{Entries: [][]byte{testnode.Entry("lost")}, TimeoutMs: 500}
	result := leader.engine.Submit(context.Background(), request).GetResults()[0]
	if result.GetOutcome() != pb.Outcome_OUTCOME_NOT_APPLIED {
		t.Fatal(result)
	}
}

// A sidecar that was suspended does not append an entry whose deadline has passed.
func TestExpiredProposalIsNotAppended(t *testing.T) {
	t.Parallel()
	c := begin(t, 3, nil)
	c.leader().mustSubmit("before")
	for _, m := range c.members {
		request := &pb.SubmitRequest{Entries: [][]byte{testnode.Entry("late")}, TimeoutMs: timeoutMS, UntilNs: 1}
		result := m.engine.Submit(context.Background(), request).GetResults()[0]
		if result.GetOutcome() != pb.Outcome_OUTCOME_NOT_APPLIED || !strings.Contains(result.GetReason(), "timed out before") {
			t.Fatal(result)
		}
	}
	c.leader().mustSubmit("after")
	agree(t, c.members, "before", "after")
	if c.leader().has("late") {
		t.Fatal("it was carried out all the same")
	}
}

// An entry that only a leader has appended gets its position there. Once the next leader's entry is applied at that
// index, the first one is known to be lost.
func TestUnreplicatedEntryIsReplacedByTheNextLeader(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c, leader := three(t, patiently)
	rest := c.others(leader)
	result := appendAlone(t, c, leader, "replaced")[0]
	leaderOf(t, rest).mustSubmit("new")
	leader.again()
	agree(t, c.members, "kept", "new")
	at := result.GetPosition()
	found := leader.node.At(at.GetIndex())
	if found == nil || found.GetTerm() == at.GetTerm() || leader.has("replaced") {
		t.Fatalf("at %v stands %v", at, found)
	}
}

// After a failover, the old leader returns as a follower, and its log and node stay usable.
func TestOldLeaderRejoinsAsAFollower(t *testing.T) {
	t.Parallel()
	c := begin(t, 3, nil)
	for round := range 3 {
		leader := c.leader()
		leader.mustSubmit(fmt.Sprint("before", round))
		waitFor(t, "it to be applied", func() bool { return leader.has(fmt.Sprint("before", round)) })
		leader.stop()
		rest := c.others(leader)
		leaderOf(t, rest)
		for i, m := range rest {
			m.mustSubmit(fmt.Sprint("without", round, i))
		}
		leader.again()
		agree(t, c.members, fmt.Sprint("before", round), fmt.Sprint("without", round, 1))
	}
}

// A node that was killed with its sidecar receives the entries that its storage had not committed.
func TestRestartedNodeReceivesTheEntriesItLost(t *testing.T) {
	t.Parallel()
	c := begin(t, 3, nil)
	for i := range 30 {
		c.members[i%3].mustSubmit(fmt.Sprint(i))
	}
	agree(t, c.members, "29")
	for _, m := range c.members {
		m.stop()
		m.node.Forget(m.node.State().GetApplied().GetIndex() / 2)
		m.again()
	}
	agree(t, c.members, "0", "29")
}

// The sidecar waits while its node is unreachable, then delivers all entries.
func TestEntriesAreDeliveredAfterTheNodeReconnects(t *testing.T) {
	t.Parallel()
	c := begin(t, 3, nil)
	follower := c.others(c.leader())[0]
	follower.node.Close()
	follower.node.Forget(1)
	var texts []string
	for i := range 20 {
		texts = append(texts, fmt.Sprint(i))
	}
	c.leader().mustSubmit(texts...)
	follower.node.Serve()
	agree(t, c.members, "0", "19")
}

// A leader whose node accepts no entries first transfers leadership, and its sidecar exits later.
func TestStalledNodeCausesATransferAndThenAnExit(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c := begin(t, 3, func(c *config.Config) { c.NodePatienceMS, c.NodeTimeoutMS = 500, 15_000 })
	leader := c.leader()
	goOn := leader.node.Stall()
	defer goOn()
	rest := c.others(leader)
	leader.mustSubmit("stalls")
	waitFor(t, "another leader", func() bool { return leader.engine.Status().GetRole() != pb.Role_ROLE_LEADER })
	leaderOf(t, rest).mustSubmit("goes on")
	agree(t, rest, "stalls", "goes on")
	<-leader.faults.Seen()
	if found := leader.faults.Found()[0]; found.Status != report.ExitNode {
		t.Fatal(found)
	}
}

// A leader whose node is stuck for a moment does not delay the others, as Raft does not wait for the node.
func TestStalledLeaderNodeDoesNotDelayFollowers(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c := begin(t, 3, func(c *config.Config) {
		c.NodePatienceMS, c.NodeTimeoutMS = 120_000, 240_000
		c.HeartbeatTimeoutMS, c.ElectionTimeoutMS, c.LeaderLeaseTimeoutMS = 5_000, 5_000, 5_000
	})
	leader := c.leader()
	goOn := leader.node.Stall()
	defer goOn()
	rest := c.others(leader)
	const count = 160 // more than the queue between Raft and its state machine
	for i := range count {
		rest[i%2].mustSubmit(fmt.Sprint(i))
	}
	agree(t, rest, "0", fmt.Sprint(count-1))
	if leader.engine.Status().GetRole() != pb.Role_ROLE_LEADER {
		t.Fatal("it was not meant to hand over yet")
	}
	goOn()
	agree(t, c.members, "0", fmt.Sprint(count-1))
}

// A store that is inconsistent with the log is refused at startup, with the reason.
func TestInconsistentStoreIsRefusedAtStart(t *testing.T) {
	t.Parallel()
	c := begin(t, 1, nil)
	m := c.members[0]
	m.mustSubmit("one", "two")
	agree(t, c.members, "two")
	at := m.node.State().GetApplied()
	m.stop()
	for reason, lie := range map[string]*pb.Position{
		"replace the node": {Index: at.GetIndex() + 5, Term: at.GetTerm()},
		"have diverged":    {Index: at.GetIndex(), Term: at.GetTerm() + 1},
	} {
		m.open()
		err := m.engine.Start(&pb.NodeState{Applied: lie})
		if err == nil || !strings.Contains(err.Error(), reason) {
			t.Fatal(err)
		}
		m.stop()
	}
	m.again()
	m.mustSubmit("three")
	agree(t, c.members, "one", "three")
}

// After a restart, a single member leads in a new term.
func TestSingleMemberNeverLeadsATermTwice(t *testing.T) {
	t.Parallel()
	c := begin(t, 1, nil)
	m := c.members[0]
	terms := map[uint64]bool{}
	for range 3 {
		term := c.leader().engine.Status().GetTerm()
		if terms[term] {
			t.Fatalf("term %d again", term)
		}
		terms[term] = true
		m.stop()
		m.again()
	}
}

// All members submit many entries while leaders change. An entry with a position is either applied there, or replaced
// by one from another term and applied nowhere. An entry reported as not applied is applied nowhere.
func TestOutcomesStayCorrectDuringTransfersUnderLoad(t *testing.T) {
	t.Parallel()
	c := begin(t, 3, nil)
	const each = 60
	type told struct {
		text   string
		result *pb.SubmitResult
	}
	all := make(chan []told, len(c.members))
	for _, m := range c.members {
		go func() {
			var mine []told
			for i, taken := 0, 0; taken < each; i++ {
				text := fmt.Sprint(m.config.NodeID, " ", i)
				result := m.submit(text)[0]
				mine = append(mine, told{text, result})
				if result.GetOutcome() == pb.Outcome_OUTCOME_DONE {
					taken++
				} else {
					time.Sleep(5 * time.Millisecond)
				}
			}
			all <- mine
		}()
	}
	for range 5 {
		c.members[0].change(transferTo(""))
	}
	var results []told
	for range c.members {
		results = append(results, <-all...)
	}
	c.leader().mustSubmit("last")
	agree(t, c.members, "last")
	for _, one := range results {
		m := c.members[0]
		at := m.node.At(one.result.GetPosition().GetIndex())
		switch one.result.GetOutcome() {
		case pb.Outcome_OUTCOME_DONE:
			stands := at.GetTerm() == one.result.GetPosition().GetTerm()
			if stands != m.has(one.text) || (stands && testnode.Text(at.GetData()) != one.text) {
				t.Fatalf("%s: %v, and there stands %v", one.text, one.result, at)
			}
		case pb.Outcome_OUTCOME_NOT_APPLIED:
			if m.has(one.text) {
				t.Fatalf("%s: %v, and it was applied", one.text, one.result)
			}
		}
	}
}
