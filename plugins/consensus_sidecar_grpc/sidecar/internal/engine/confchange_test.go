package engine_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/config"
	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/engine"
	"raftkv/sidecar/internal/logstore"
	"raftkv/sidecar/internal/report"
	"raftkv/sidecar/internal/testnode"
)

// join opens a new member, starts it without data, and has a member add it.
func join(t *testing.T, c *cluster, nodeID string, change func(*config.Config)) *member {
	t.Helper()
	m := newMember(t, nodeID, change)
	m.open()
	m.start()
	c.members[len(c.members)-1].mustChange(addOf(m))
	c.members = append(c.members, m)
	return m
}

func figure(m *member, name string) float64 { return m.engine.Status().GetFigures()[name] }

// A new member receives a snapshot, even if the log still has entry 1, and becomes a voter afterwards.
func TestNewMemberReceivesASnapshot(t *testing.T) {
	t.Parallel()
	c := begin(t, 1, nil)
	c.members[0].mustSubmit("before")
	c.members[0].node.SetHistory([]byte("sixteen bytes xx"))
	c.members[0].mustSubmit("more")
	agree(t, c.members, "more")
	second := join(t, c, "n2", nil)
	waitFor(t, "a stream", func() bool { return figure(second, "streams_taken") == 1 })
	third := join(t, c, "n3", nil)
	third.mustSubmit("by the third")
	agree(t, c.members, "before", "more", "by the third")
	c.members[0].stop()
	leaderOf(t, c.members[1:])
	second.mustSubmit("without the first")
	agree(t, c.members[1:], "without the first")
	for _, m := range c.members[1:] {
		if history := m.node.State().GetHistoryId(); string(history) != "sixteen bytes xx" {
			t.Fatalf("the history is %q", history)
		}
	}
}

// A new member keeps as much of its log for others as every other member.
func TestNewMemberRetainsItsLog(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c := begin(t, 1, nil)
	c.members[0].mustSubmit("before")
	second := join(t, c, "n2", nil)
	for i := range 20 {
		second.mustSubmit(fmt.Sprint(i))
	}
	agree(t, c.members, "19")
	at := second.node.State().GetApplied().GetIndex()
	if first, err := second.engine.Trim(context.Background(), at-5); err != nil || first != at-4 {
		t.Fatal(first, at, err)
	}
}

// A member whose missing entries were trimmed receives a snapshot, and continues after restarts too.
func TestLaggingMemberReceivesASnapshot(t *testing.T) {
	t.Parallel()
	c, leader := three(t, nil)
	laggard := c.others(leader)[0]
	laggard.stop()
	var missed []string
	for i := range 2 * leader.config.MaxAppendEntries { // more than one message that was prepared before the trimming
		missed = append(missed, fmt.Sprint(i))
	}
	leader.mustSubmit(missed...)
	rest := c.others(laggard)
	agree(t, rest, missed...)
	for _, m := range rest {
		at := m.node.State().GetApplied().GetIndex()
		first, err := m.engine.Trim(context.Background(), at-5)
		if err != nil || first != at-4 {
			t.Fatal(first, at, err)
		}
	}
	laggard.again()
	agree(t, c.members, missed...)
	waitFor(t, "a stream", func() bool { return figure(laggard, "streams_taken") == 1 })
	laggard.mustSubmit("after the stream")
	agree(t, c.members, "after the stream")
	laggard.stop()
	laggard.again()
	c.leader()
	laggard.mustSubmit("after a restart")
	agree(t, c.members, "after a restart")
}

// An old leader needs only one snapshot, even if its long uncommitted tail extends past the index at which the other
// members trimmed their logs.
func TestLongUncommittedTailNeedsOnlyOneSnapshot(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c, leader := three(t, patiently)
	rest := c.others(leader)
	var alone []string
	for i := range 100 {
		alone = append(alone, fmt.Sprint("alone", i))
	}
	appendAlone(t, c, leader, alone...)
	leaderOf(t, rest)
	for i := range 20 {
		rest[0].mustSubmit(fmt.Sprint(i))
	}
	agree(t, rest, "19")
	for _, m := range rest {
		at := m.node.State().GetApplied().GetIndex()
		if first, err := m.engine.Trim(context.Background(), at-5); err != nil || first != at-4 {
			t.Fatal(first, at, err)
		}
	}
	// The current leader has already read enough entries for the stopped member. Change the leader to force a
	// snapshot.
	leaderOf(t, rest).mustChange(transferTo(""))
	leader.again()
	<-leader.faults.Seen()
	if found := leader.faults.Found()[0]; found.Status != report.ExitRestart {
		t.Fatal(found)
	}
	leader.stop()
	leader.faults = testnode.NewFaults()
	leader.again()
	leaderOf(t, rest).mustSubmit("after the stream")
	agree(t, c.members, "19", "after the stream")
	leaderOf(t, rest).mustSubmit("and on")
	agree(t, c.members, "and on")
	if taken := figure(leader, "streams_taken"); taken != 1 {
		t.Fatalf("%v streams were taken", taken)
	}
}

// An old leader whose log diverges at its first entry catches up without a snapshot, although the preceding entry
// exists only in its store.
func TestLogDivergingAtItsFirstEntryNeedsNoSnapshot(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c, leader := three(t, patiently)
	for _, m := range c.members {
		if first, err := m.engine.Trim(context.Background(), m.node.State().GetApplied().GetIndex()); first != 0 || err != nil {
			t.Fatal(first, err)
		}
	}
	rest := c.others(leader)
	appendAlone(t, c, leader, "alone", "and again")
	leaderOf(t, rest).mustSubmit("together")
	leader.again()
	leaderOf(t, rest).mustSubmit("and on")
	agree(t, c.members, "together", "and on")
	if taken := figure(leader, "streams_taken"); taken != 0 || len(leader.faults.Found()) != 0 {
		t.Fatalf("%v streams were taken, %v", taken, leader.faults.Found())
	}
}

// patiently raises the timeouts, so that a leader without a quorum steps down later.
func patiently(c *config.Config) {
	c.HeartbeatTimeoutMS, c.ElectionTimeoutMS, c.LeaderLeaseTimeoutMS = 4_000, 4_000, 4_000
}

// appendAlone has the leader append entries while the others are stopped; then they continue without it.
func appendAlone(t *testing.T, c *cluster, leader *member, texts ...string) []*pb.SubmitResult {
	t.Helper()
	rest := c.others(leader)
	for _, m := range rest {
		m.stop()
	}
	results := leader.submit(texts...)
	for _, result := range results {
		if result.GetOutcome() != pb.Outcome_OUTCOME_DONE {
			t.Fatal(result)
		}
	}
	leader.stop()
	for _, m := range rest {
		m.again()
	}
	return results
}

// leaveBehind stops one of three members while the others append 20 entries.
func leaveBehind(t *testing.T, change func(*config.Config)) (c *cluster, leader, laggard *member) {
	t.Helper()
	c, leader = three(t, change)
	laggard = c.others(leader)[0]
	laggard.stop()
	for i := range 20 {
		leader.mustSubmit(fmt.Sprint(i))
	}
	agree(t, c.others(laggard), "19")
	return c, leader, laggard
}

// After a snapshot, the log still has the entries that follow it, however much is written and trimmed meanwhile.
func TestLogIsRetainedForASnapshotReceiver(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	_, leader, laggard := leaveBehind(t, func(c *config.Config) {
		patiently(c) // keep this leader, so that it sends the snapshot
		c.MaxAppendEntries = 1
	})
	trim := func() { _, _ = leader.engine.Trim(context.Background(), leader.node.State().GetApplied().GetIndex()) }
	trim()
	begun, goOn := make(chan struct{}, 100), make(chan struct{})
	leader.node.OnStream = func() (int, error) {
		begun <- struct{}{}
		<-goOn
		return 0, nil
	}
	laggard.again()
	waitFor(t, "a stream", func() bool { return len(begun) > 0 })
	for i := range 500 {
		leader.mustSubmit(fmt.Sprint("meanwhile ", i))
	}
	close(goOn)
	waitFor(t, "the rest", func() bool {
		trim()
		return laggard.has("meanwhile 499")
	})
	if sent := figure(leader, "streams_sent"); sent != 1 {
		t.Fatalf("%v streams were sent", sent)
	}
}

// The log stays bounded while a snapshot is sent, however long that takes.
func TestLogIsBoundedWhileASnapshotIsSent(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c, leader, laggard := leaveBehind(t, patiently)
	leader.engine.SetLogBudget(&pb.LogBudget{CopyBytes: 1 << 20})
	trim := func() (uint64, error) {
		return leader.engine.Trim(context.Background(), leader.node.State().GetApplied().GetIndex())
	}
	if _, err := trim(); err != nil {
		t.Fatal(err)
	}
	begun, goOn := make(chan struct{}, 100), make(chan struct{})
	leader.node.OnStream = func() (int, error) {
		begun <- struct{}{}
		<-goOn
		return 0, nil
	}
	laggard.again()
	waitFor(t, "a stream", func() bool { return len(begun) > 0 })
	leader.mustSubmit("little")
	waitFor(t, "a log that the follower needs", func() bool {
		_, err := trim()
		return errors.Is(err, engine.ErrUnavailable)
	})
	large := strings.Repeat("x", 100<<10)
	for i := range 30 {
		leader.mustSubmit(fmt.Sprint(i, large))
	}
	waitFor(t, "a short log", func() bool {
		_, err := trim()
		return err == nil && figure(leader, "log_bytes") <= 2<<20
	})
	close(goOn)
	leader.mustSubmit("at last")
	agree(t, c.members, "little", "at last")
}

// Every member retains log entries for a member that is down, within the budget, and trims them once it has caught
// up.
func TestLogIsRetainedForADownMember(t *testing.T) {
	t.Parallel()
	c, leader := three(t, func(c *config.Config) { c.KeepEntries, c.MaxAppendEntries = 10, 4 })
	for _, m := range c.members {
		m.engine.SetLogBudget(&pb.LogBudget{AwayEntries: 150, AwayBytes: 1 << 20, CopyBytes: 1 << 20})
	}
	away := c.others(leader)[0]
	rest := c.others(away)
	miss := func(name string, count int) {
		away.stop()
		for i := range count {
			leaderOf(t, rest).mustSubmit(fmt.Sprint(name, i))
		}
		agree(t, rest, fmt.Sprint(name, count-1))
		for _, m := range rest {
			if _, err := m.engine.Trim(context.Background(), m.node.State().GetApplied().GetIndex()); err != nil {
				t.Fatal(err)
			}
		}
	}
	miss("short ", 100)
	for _, m := range rest {
		if kept := figure(m, "log_entries"); kept < 100 {
			t.Fatalf("%s has %v entries", m.config.NodeID, kept)
		}
	}
	away.again()
	agree(t, c.members, "short 99")
	if taken := figure(away, "streams_taken"); taken != 0 {
		t.Fatalf("%v streams were taken", taken)
	}
	waitFor(t, "a short log", func() bool { return figure(leader, "log_entries") <= 20 })
	miss("long ", 200)
	if kept := figure(leader, "log_entries"); kept > 150 {
		t.Fatalf("%v entries were kept", kept)
	}
}

// A new member whose snapshot took long votes only once it has the entries that were written meanwhile.
func TestNewMemberVotesOnlyAfterCatchingUp(t *testing.T) {
	t.Parallel()
	c := begin(t, 1, func(c *config.Config) { c.MaxAppendEntries = 1 })
	leader, newcomer := c.members[0], newMember(t, "n2", nil)
	leader.mustSubmit("before")
	begun, goOn := make(chan struct{}, 100), make(chan struct{})
	leader.node.OnStream = func() (int, error) {
		begun <- struct{}{}
		<-goOn
		return 0, nil
	}
	var wasLearner atomic.Bool
	newcomer.node.BeforeApply = func(request *pb.ApplyEntriesRequest) (*pb.NodeState, error) {
		for _, entry := range request.GetEntries() {
			if strings.HasSuffix(string(entry.GetData()), "last") {
				time.Sleep(500 * time.Millisecond) // time for a premature promotion to happen
				wasLearner.Store(leader.engine.BasicStatus().GetMembership().GetMembers()[1].GetLearner())
			}
		}
		return nil, nil
	}
	newcomer.again()
	added := make(chan *pb.ChangeResponse, 1)
	go func() { added <- leader.change(addOf(newcomer)) }()
	waitFor(t, "a stream", func() bool { return len(begun) > 0 })
	for i, began := 0, time.Now(); time.Since(began) < 1500*time.Millisecond; i++ { // longer than a catch-up round
		leader.mustSubmit(fmt.Sprint("meanwhile ", i))
		time.Sleep(10 * time.Millisecond)
	}
	leader.mustSubmit("last")
	close(goOn)
	if response := <-added; response.GetOutcome() != pb.Outcome_OUTCOME_DONE || !wasLearner.Load() {
		t.Fatal(response, wasLearner.Load())
	}
}

// A snapshot that is interrupted or has the wrong length is not installed; the next one is.
func TestIncompleteSnapshotIsNotInstalled(t *testing.T) {
	t.Parallel()
	c := begin(t, 1, nil)
	m := c.members[0]
	for i := range 50 {
		m.mustSubmit(fmt.Sprint(i))
	}
	agree(t, c.members, "49")
	var made atomic.Int64
	m.node.OnStream = func() (int, error) {
		switch made.Add(1) {
		case 1:
			return 0, errors.New("the node's disk failed")
		case 2:
			return 10, nil
		case 3:
			return -10, nil
		}
		return 0, nil
	}
	second := join(t, c, "n2", nil)
	if made.Load() < 4 {
		t.Fatalf("%d streams were made", made.Load())
	}
	waitFor(t, "a stream", func() bool { return figure(second, "streams_taken") == 1 })
	second.mustSubmit("goes on")
	agree(t, c.members, "0", "goes on")
}

// A member starts again after a crash between the replacement of its store and that of its log.
func TestMemberRestartsAfterACrashDuringSnapshotInstall(t *testing.T) {
	t.Parallel()
	c, leader, laggard := leaveBehind(t, nil)
	// The node has installed the snapshot, and both processes died before the sidecar knew.
	ahead := leader.node.State().GetApplied()
	laggard.open()
	if err := laggard.engine.Start(&pb.NodeState{Applied: ahead}); err == nil {
		t.Fatal("a store that is ahead for no reason was taken")
	}
	laggard.stop()
	install(t, laggard)
	for index := laggard.node.State().GetApplied().GetIndex() + 1; index <= ahead.GetIndex(); index++ {
		laggard.node.Take(leader.node.At(index))
	}
	laggard.again()
	laggard.mustSubmit("goes on")
	agree(t, c.members, "goes on")
}

// The log is never trimmed above the store's durable index.
func TestTrimStopsAtTheDurableIndex(t *testing.T) {
	t.Parallel()
	c := begin(t, 1, nil)
	m := c.members[0]
	for i := range 20 {
		m.mustSubmit(fmt.Sprint(i))
	}
	agree(t, c.members, "19")
	m.node.SetDurable(func() uint64 { return 3 })
	if first, err := m.engine.Trim(context.Background(), 10); err == nil {
		t.Fatalf("the log begins at %d", first)
	}
	goOn := m.node.Stall()
	short, cancel := context.WithTimeout(context.Background(), 100*time.Millisecond)
	defer cancel()
	if _, err := m.engine.Trim(short, 10); err == nil || !strings.Contains(err.Error(), "timed out waiting") {
		t.Fatal(err)
	}
	goOn()
	m.node.SetDurable(nil)
	if first, err := m.engine.Trim(context.Background(), 10); err != nil || first != 11 {
		t.Fatal(first, err)
	}
	m.stop()
	m.node.Forget(9)
	m.open()
	if err := m.engine.Start(m.node.State()); err == nil || !strings.Contains(err.Error(), "older copy") {
		t.Fatal(err)
	}
}

// A log whose base was lost is refused, with the remedy.
func TestLogWithoutItsBaseIsRefused(t *testing.T) {
	t.Parallel()
	c := begin(t, 1, nil)
	m := c.members[0]
	m.mustSubmit("x", "y", "z")
	agree(t, c.members, "z")
	if _, err := m.engine.Trim(context.Background(), 2); err != nil {
		t.Fatal(err)
	}
	m.stop()
	if err := os.Remove(filepath.Join(m.config.Directory, "state.json")); err != nil {
		t.Fatal(err)
	}
	opened, err := engine.Open(&m.config, m.node.Wire(), slog.New(slog.DiscardHandler), m.faults)
	if err == nil {
		opened.Stop(false, 0)
	}
	if !errors.Is(err, engine.ErrRefused) || !strings.Contains(err.Error(), "replace the node") {
		t.Fatal(err)
	}
}

// A log stays bounded without any call of Trim.
func TestLogStaysBoundedWithoutTrimCalls(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c := begin(t, 1, func(c *config.Config) { c.KeepEntries, c.KeepBytes = 20, 1<<20 })
	m := c.members[0]
	for i := range 100 {
		m.mustSubmit(fmt.Sprint(i))
	}
	waitFor(t, "a short log", func() bool { return figure(m, "log_entries") <= 40 })
	m.stop()
	m.again()
	m.mustSubmit("goes on")
	agree(t, c.members, "0", "goes on")
}

// On a nearly full disk, a short log is trimmed up to its newest entry, but not past a member that was just running.
func TestFullDiskKeepsTheEntriesThatAMemberNeeds(t *testing.T) {
	t.Parallel()
	c := begin(t, 3, nil)
	shared := c.leader().mustSubmit("all have it")[0].GetIndex()
	leader := c.leader()
	trimIndex := func() uint64 {
		index, err := leader.engine.IndexThatFreesSegment()
		if err != nil {
			t.Fatal(err)
		}
		return index
	}
	// The leader keeps nothing for a member whose log it has never seen.
	agree(t, c.members, "all have it")
	waitFor(t, "a trim of all but the newest entry", func() bool {
		leader.engine.ProbeAll()
		return trimIndex() >= shared-1
	})

	c.others(leader)[0].stop()
	missed := leader.mustSubmit("missed", "newest")[0].GetIndex()
	if index := trimIndex(); index >= missed {
		t.Fatalf("the log would be trimmed up to %d, although a member lacks entry %d", index, missed)
	}
}

// A removed member no longer counts; a leader transfers leadership before it is removed.
func TestRemovedMemberNoLongerCounts(t *testing.T) {
	t.Parallel()
	c := begin(t, 3, nil)
	leader := c.leader()
	rest := c.others(leader)
	rest[0].mustChange(removeOf(leader))
	leaderOf(t, rest).mustSubmit("without it")
	agree(t, rest, "without it")
	for _, m := range rest {
		if count := len(m.engine.Status().GetMembership().GetMembers()); count != 2 {
			t.Fatalf("%d members", count)
		}
	}
	last := leaderOf(t, rest)
	other := rest[0]
	if other == last {
		other = rest[1]
	}
	last.mustChange(removeOf(other))
	last.mustSubmit("alone")
	if response := last.change(removeOf(last)); response.GetCode() != "last_member" {
		t.Fatal(response)
	}
	if response := last.change(removeOf(other)); response.GetCode() != "no_such_member" {
		t.Fatal(response)
	}
}

// Leadership moves to the requested member.
func TestTransferMovesLeadershipToTheRequestedMember(t *testing.T) {
	t.Parallel()
	c := begin(t, 3, nil)
	for _, to := range c.members {
		waitFor(t, to.config.NodeID+" to lead", func() bool {
			response := c.members[0].change(transferTo(to.config.NodeID)) // again, if another member was elected meanwhile
			return response.GetOutcome() == pb.Outcome_OUTCOME_DONE && c.leader() == to
		})
		to.mustSubmit("by " + to.config.NodeID)
	}
	agree(t, c.members, "by n3")
	if response := c.members[0].change(transferTo("nobody")); response.GetCode() != "no_such_member" {
		t.Fatal(response)
	}
}

// A new member that does not respond or does not catch up is removed again.
func TestNewMemberThatDoesNotCatchUpIsRemoved(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c := begin(t, 1, nil)
	m := c.members[0]
	m.mustSubmit("x")
	absent := newMember(t, "n2", nil)
	request := addOf(absent)
	request.TimeoutMs = 800
	if response := m.engine.Change(context.Background(), request); response.GetOutcome() != pb.Outcome_OUTCOME_NOT_APPLIED {
		t.Fatal(response)
	}
	absent.open()
	absent.start()
	goOn := absent.node.Stall()
	request.TimeoutMs = 6_000 // time for it to become a learner first
	if response := m.engine.Change(context.Background(), request); response.GetOutcome() != pb.Outcome_OUTCOME_NOT_APPLIED {
		t.Fatal(response)
	}
	waitFor(t, "the newcomer to be none", func() bool { return len(m.engine.Status().GetMembership().GetMembers()) == 1 })
	goOn()
	m.mustChange(addOf(absent))
	m.mustChange(addOf(absent)) // again: it is a member already
	absent.mustSubmit("y")
	agree(t, []*member{m, absent}, "x", "y")
}

// The leader stops adding a new member once another node responds at its address, as after the loss of its disk.
func TestAddFailsIfAnotherNodeTakesTheNewMembersAddress(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	leader := begin(t, 1, nil).members[0]
	leader.mustSubmit("x")
	lost := newMember(t, "n2", nil)
	lost.again()
	defer lost.node.Stall()()
	request, added := addOf(lost), make(chan *pb.ChangeResponse, 1)
	request.TimeoutMs = uint64(5 * patience.Milliseconds())
	go func() { added <- leader.engine.Change(context.Background(), request) }()
	count := func() int { return len(leader.engine.Status().GetMembership().GetMembers()) }
	waitFor(t, "a learner", func() bool { return count() == 2 })
	lost.stop()
	next := newMember(t, "n3", func(c *config.Config) { c.Bind, c.Advertise = lost.config.Bind, lost.config.Bind })
	next.again()
	waitFor(t, "the learner to be given up", func() bool { return count() == 1 })
	if response := <-added; response.GetOutcome() != pb.Outcome_OUTCOME_NOT_APPLIED {
		t.Fatal(response)
	}
	leader.mustChange(addOf(next))
}

// While a new observer receives its snapshot, voters can be added and removed, and so can the observer itself.
func TestSlowObserverBlocksNoChange(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c := begin(t, 1, nil)
	leader := c.members[0]
	leader.mustSubmit("before")
	addSlowly := func(nodeID string) (*member, func() pb.Outcome) {
		observer := newMember(t, nodeID, nil)
		observer.again()
		goOn, request, added := observer.node.Stall(), addOf(observer), make(chan *pb.ChangeResponse, 1)
		request.GetAdd().Observer, request.TimeoutMs = true, uint64(5*patience.Milliseconds())
		go func() { added <- leader.engine.Change(context.Background(), request) }()
		waitFor(t, "a learner", func() bool {
			members := leader.engine.Status().GetMembership().GetMembers()
			return members[len(members)-1].GetNodeId() == nodeID
		})
		return observer, func() pb.Outcome {
			goOn()
			return (<-added).GetOutcome()
		}
	}
	_, finishKept := addSlowly("o1")
	leader.mustChange(removeOf(join(t, c, "n2", nil)))
	removed, finishRemoved := addSlowly("o2")
	leader.mustChange(removeOf(removed))
	if kept, gone := finishKept(), finishRemoved(); kept != pb.Outcome_OUTCOME_DONE || gone == pb.Outcome_OUTCOME_DONE {
		t.Fatal(kept, gone)
	}
	waitFor(t, "one observer", func() bool {
		members := leader.engine.Status().GetMembership().GetMembers()
		return len(members) == 2 && members[1].GetObserver()
	})
}

// A request that is repeated while the observer receives its snapshot succeeds, like the first one.
func TestConcurrentAddsOfOneObserverBothSucceed(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	leader := begin(t, 1, nil).members[0]
	leader.mustSubmit("before")
	observer := newMember(t, "o1", nil)
	observer.again()
	goOn, request, added := observer.node.Stall(), addOf(observer), make(chan *pb.ChangeResponse, 2)
	request.GetAdd().Observer, request.TimeoutMs = true, uint64(5*patience.Milliseconds())
	for range cap(added) {
		before := leader.engine.Status().GetLastIndex()
		go func() {
			response := leader.engine.Change(context.Background(), request)
			for strings.Contains(response.GetReason(), "change is in progress") {
				response = leader.engine.Change(context.Background(), request)
			}
			added <- response
		}()
		waitFor(t, "a learner", func() bool { return leader.engine.Status().GetLastIndex() > before })
	}
	goOn()
	for range cap(added) {
		if response := <-added; response.GetOutcome() != pb.Outcome_OUTCOME_DONE {
			t.Fatal(response)
		}
	}
}

// The leader waits for a new member that is still starting, and makes other changes meanwhile.
func TestAddWaitsForAMemberThatStartsLate(t *testing.T) {
	t.Parallel()
	c := begin(t, 1, nil)
	m := c.members[0]
	m.mustSubmit("x")
	late := newMember(t, "n2", nil)
	early, err := net.Listen("tcp", late.config.Bind) // shows that the leader's first attempt has failed
	if err != nil {
		t.Fatal(err)
	}
	request := addOf(late)
	request.TimeoutMs = timeoutMS
	responded := make(chan *pb.ChangeResponse, 1)
	go func() { responded <- m.engine.Change(context.Background(), request) }()
	first, err := early.Accept()
	if err != nil {
		t.Fatal(err)
	}
	_, _ = first.Close(), early.Close()
	if response := m.change(&pb.ChangeRequest{Change: &pb.ChangeRequest_Remove{Remove: "n9"}}); response.GetCode() != "no_such_member" {
		t.Fatal(response)
	}
	late.open()
	late.start()
	if response := <-responded; response.GetOutcome() != pb.Outcome_OUTCOME_DONE {
		t.Fatal(response)
	}
	agree(t, []*member{m, late}, "x")
}

// A retried add succeeds, also for the leader itself. Another node with a member's id is refused.
func TestMemberCanBeAddedAgainOnlyAtItsOwnAddress(t *testing.T) {
	t.Parallel()
	c, leader := three(t, nil)
	for _, m := range c.members {
		leader.mustChange(addOf(m))

		elsewhere := addOf(m)
		elsewhere.GetAdd().Address = testnode.FreeAddress(t)
		waitFor(t, "a refusal", func() bool { // again, if another member was elected meanwhile
			return leader.change(elsewhere).GetCode() == "member_exists"
		})
	}
}

// A member that lost its disk gets an error that explains how to replace it; its old id stays taken.
func TestMemberThatLostItsDiskIsRefusedWithTheRemedy(t *testing.T) {
	t.Parallel()
	c, leader := three(t, nil)
	lost := c.others(leader)[0]
	lost.stop()
	fresh := newMember(t, lost.config.NodeID, func(f *config.Config) {
		f.Bind, f.Advertise = lost.config.Bind, lost.config.Advertise
	})
	fresh.open()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	if _, err := fresh.engine.CheckBeforeBootstrap(ctx, c.wanted()); err == nil || !strings.Contains(err.Error(), "lost its disk") {
		t.Fatal(err)
	}
	fresh.start()
	leader = leaderOf(t, c.others(lost))
	if response := leader.change(addOf(fresh)); response.GetCode() != "member_exists" {
		t.Fatal(response)
	}
	leader.mustSubmit("goes on")
	agree(t, c.others(lost), "goes on")
	if fresh.has("kept") {
		t.Fatal("it was fed")
	}
}

// A node that bootstrapped alone and then lost its disk has no configured peer to query. The other members connect to
// it, which keeps it from bootstrapping a second cluster.
func TestSoleFounderThatLostItsDiskBootstrapsNoSecondCluster(t *testing.T) {
	testnode.Long(t)
	c, _ := three(t, nil)
	for _, m := range c.members {
		m.node.SetHistory([]byte("sixteen bytes xx"))
	}
	c.leader().mustSubmit("y")
	agree(t, c.members, "y")
	lost := c.members[0]
	lost.stop()
	leaderOf(t, c.others(lost))
	fresh := newMember(t, lost.config.NodeID, func(f *config.Config) {
		f.Bind, f.Advertise = lost.config.Bind, lost.config.Advertise
		f.HeartbeatTimeoutMS, f.ElectionTimeoutMS = 6_000, 6_000 // how long it waits for incoming connections
	})
	fresh.open()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	alone := []*pb.Member{{NodeId: fresh.config.NodeID, Address: fresh.config.Advertise}}
	if _, err := fresh.engine.CheckBeforeBootstrap(ctx, alone); err == nil || !strings.Contains(err.Error(), "knows this node") {
		t.Fatal(err)
	}
}

// All members bootstrap at the same time, and form one cluster.
func TestConcurrentBootstrapsFormOneCluster(t *testing.T) {
	t.Parallel()
	c := &cluster{t: t}
	for i := range 3 {
		c.members = append(c.members, newMember(t, fmt.Sprintf("n%d", i+1), nil))
	}
	ended := make(chan error, 3)
	for _, m := range c.members {
		m.open()
	}
	for _, m := range c.members {
		go func() {
			ctx, cancel := context.WithTimeout(context.Background(), patience)
			defer cancel()
			first, err := m.engine.CheckBeforeBootstrap(ctx, c.wanted())
			if err == nil && first {
				err = m.engine.Bootstrap(c.wanted(), &pb.Position{})
			}
			if err == nil {
				err = m.engine.Start(m.node.State())
			}
			ended <- err
		}()
	}
	for range 3 {
		if err := <-ended; err != nil {
			t.Fatal(err)
		}
	}
	for _, m := range c.members {
		m.mustSubmit("by " + m.config.NodeID)
	}
	agree(t, c.members, "by n1", "by n2", "by n3")
	if string(c.members[0].node.At(1).GetData()) != string(c.members[2].node.At(1).GetData()) {
		t.Fatal("the first entry differs")
	}
}

// A member can bootstrap its cluster after a crash between writing the first term and the first entry.
func TestBootstrapCanBeRepeatedAfterACrash(t *testing.T) {
	t.Parallel()
	c := &cluster{t: t, members: []*member{newMember(t, "n1", nil)}}
	m := c.members[0]
	folder := filepath.Join(m.config.Directory, "log")
	if err := os.MkdirAll(folder, 0o700); err != nil {
		t.Fatal(err)
	}
	disk, err := logstore.OpenDisk(folder, m.config.LogSegmentBytes, hclog.NewNullLogger())
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(disk.SetUint64([]byte("CurrentTerm"), 1), disk.Close()); err != nil { // as Raft does
		t.Fatal(err)
	}
	m.open()
	c.bootstrap(m)
	m.start()
	m.mustSubmit("x")
	agree(t, c.members, "x")
}

// A node refuses to bootstrap if a peer has a different member list, or already belongs to a cluster.
func TestBootstrapWithConflictingPeersIsRefused(t *testing.T) {
	t.Parallel()
	c := begin(t, 2, nil)
	stranger := newMember(t, "n9", nil)
	stranger.open()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	wanted := append(c.wanted(), &pb.Member{NodeId: "n9", Address: stranger.config.Advertise})
	if _, err := stranger.engine.CheckBeforeBootstrap(ctx, wanted); err == nil || !strings.Contains(err.Error(), "is already in a cluster") {
		t.Fatal(err)
	}
	short, cancel := context.WithTimeout(context.Background(), 500*time.Millisecond)
	defer cancel()
	alone := newMember(t, "n8", nil)
	alone.open()
	absent := []*pb.Member{{NodeId: "n8", Address: alone.config.Advertise}, {NodeId: "n7", Address: testnode.FreeAddress(t)}}
	if first, err := alone.engine.CheckBeforeBootstrap(short, absent); err == nil {
		t.Fatalf("it did not wait for n7: %v", first)
	}
	other := newMember(t, "n7", func(f *config.Config) { f.Bind, f.Advertise = absent[1].GetAddress(), absent[1].GetAddress() })
	other.open()
	more := append(absent, &pb.Member{NodeId: "n6", Address: testnode.FreeAddress(t)})
	if _, err := other.engine.CheckBeforeBootstrap(ctx, more); err == nil || !strings.Contains(err.Error(), "different members") {
		t.Fatal(err)
	}
}

// After a change of engine, the log begins above the sealed position, and a new member receives a snapshot.
func TestBootstrapAtABaseStartsTheLogAboveIt(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c := &cluster{t: t, members: []*member{newMember(t, "n1", nil)}}
	m := c.members[0]
	for index := uint64(1); index <= 40; index++ {
		m.node.Take(&pb.Entry{Index: index, Term: 7, Kind: pb.EntryKind_ENTRY_KIND_NOOP})
	}
	m.open()
	if err := m.engine.Bootstrap(c.wanted(), &pb.Position{Index: 40, Term: 7}); err != nil {
		t.Fatal(err)
	}
	m.start()
	m.mustSubmit("above")
	agree(t, c.members, "above")
	result := m.submit("more")[0]
	if at := result.GetPosition(); at.GetIndex() <= 41 || at.GetTerm() <= 7 {
		t.Fatal(result)
	}
	second := join(t, c, "n2", nil)
	second.mustSubmit("by the second")
	agree(t, c.members, "above", "by the second")
	m.stop()
	m.again()
	c.leader()
	m.mustSubmit("after a restart")
	agree(t, c.members, "after a restart")
}

// Before a start, the whole log can be read, committed or not.
func TestWholeLogIsReadableBeforeStart(t *testing.T) {
	t.Parallel()
	c := begin(t, 1, nil)
	m := c.members[0]
	m.mustSubmit("x", "y")
	agree(t, c.members, "y")
	if err := m.engine.ReadLog(1, func(*raft.Log) error { return nil }); err == nil {
		t.Fatal("it runs")
	}
	m.stop()
	m.open()
	hello, err := m.engine.Hello()
	if err != nil || !hello.GetBegun() || hello.GetFirst().GetIndex() != 1 ||
		hello.GetLast().GetIndex() != m.node.State().GetApplied().GetIndex() {
		t.Fatal(hello, err)
	}
	next := uint64(1)
	err = m.engine.ReadLog(1, func(entry *raft.Log) error {
		if entry.Index != next {
			t.Fatalf("%d, not %d", entry.Index, next)
		}
		next++
		return nil
	})
	if err != nil || next != hello.GetLast().GetIndex()+1 {
		t.Fatal(next, err)
	}
}

// Reading below the base of an empty log fails too.
func TestReadLogBelowTheBaseFails(t *testing.T) {
	t.Parallel()
	c := &cluster{t: t, members: []*member{newMember(t, "n1", nil)}}
	m := c.members[0]
	m.open()
	if err := m.engine.Bootstrap(c.wanted(), &pb.Position{Index: 40, Term: 7}); err != nil {
		t.Fatal(err)
	}
	none := func(entry *raft.Log) error { return fmt.Errorf("%d is there", entry.Index) }
	if err := m.engine.ReadLog(40, none); !errors.Is(err, engine.ErrOutOfRange) {
		t.Fatal(err)
	}
	if err := m.engine.ReadLog(41, none); err != nil {
		t.Fatal(err)
	}
}

// A node with the wrong secret cannot connect to members, and accepts none.
func TestWrongSecretIsRefusedInBothDirections(t *testing.T) {
	t.Parallel()
	with := func(secret string) func(*config.Config) {
		return func(c *config.Config) { c.Secret = secretOf(secret) }
	}
	c := begin(t, 1, with("a secret of some length"))
	c.members[0].mustSubmit("x")
	stranger := newMember(t, "n2", with("another one of that length"))
	stranger.open()
	stranger.start()
	request := addOf(stranger)
	request.TimeoutMs = timeoutMS
	response := c.members[0].engine.Change(context.Background(), request)
	if response.GetOutcome() != pb.Outcome_OUTCOME_NOT_APPLIED || !strings.Contains(response.GetReason(), "secret") {
		t.Fatal(response)
	}
	short, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	if first, err := stranger.engine.CheckBeforeBootstrap(short, c.wanted()); err == nil {
		t.Fatal(first)
	}
	friend := join(t, c, "n3", with("a secret of some length"))
	friend.mustSubmit("y")
	agree(t, c.members, "x", "y")
}

// ListMembers returns the leader's view.
func TestListMembersReturnsTheLeadersView(t *testing.T) {
	t.Parallel()
	c, leader := three(t, nil)
	away := c.others(leader)[0]
	away.stop()
	for _, asked := range c.others(away) {
		waitFor(t, "the away one to be found out", func() bool {
			for _, status := range asked.engine.ListMembers(context.Background(), timeoutMS) {
				gone := status.GetMember().GetNodeId() == away.config.NodeID
				if gone == status.GetReachable() || (!gone && status.MatchIndex == nil) {
					return false
				}
			}
			return true
		})
	}
}

// An uncommitted membership change may be undone, so it is neither reported as done nor listed, even after a restart.
func TestUncommittedMembershipChangeIsNotReportedAsDone(t *testing.T) {
	t.Parallel()
	c, leader := three(t, nil)
	for _, m := range c.others(leader) {
		m.stop()
	}
	gone := c.others(leader)[0].config.NodeID
	for range 2 {
		response := leader.engine.Change(context.Background(), &pb.ChangeRequest{
			Change: &pb.ChangeRequest_Remove{Remove: gone}, TimeoutMs: 300,
		})
		if response.GetOutcome() == pb.Outcome_OUTCOME_DONE || response.GetCode() != "" {
			t.Fatal(response)
		}
		if members := leader.engine.Members(); len(members) != 3 {
			t.Fatal(members)
		}
	}
	leader.stop()
	leader.again()
	if members := leader.engine.Members(); len(members) != 3 {
		t.Fatal(members)
	}
}

// A leader that loses its quorum, and thus its leadership, reports no successful transfer.
func TestTransferWithoutAMajorityDoesNotSucceed(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c, leader := three(t, nil)
	for _, m := range c.others(leader) {
		m.stop()
	}
	request := transferTo("")
	request.TimeoutMs = 4_000 // its lease expires before that
	if response := leader.engine.Change(context.Background(), request); response.GetOutcome() == pb.Outcome_OUTCOME_DONE {
		t.Fatal(leader.engine.BasicStatus())
	}
}

// move gives a stopped member another port.
func move(t *testing.T, m *member) {
	t.Helper()
	address := testnode.FreeAddress(t)
	m.config.Bind, m.config.Advertise = address, address
}

// moved returns a cluster whose members have all restarted on other ports, with matching configurations.
func moved(t *testing.T) *cluster {
	t.Helper()
	c, _ := three(t, nil)
	for _, m := range c.members {
		m.stop()
		move(t, m)
	}
	for _, m := range c.members {
		m.config.Members = map[string]string{}
		for _, member := range c.wanted() {
			m.config.Members[member.GetNodeId()] = member.GetAddress()
		}
		m.again()
	}
	return c
}

// A cluster that moved to other ports keeps its data and continues.
func TestClusterRecoversAfterAllPortsChange(t *testing.T) {
	t.Parallel()
	c := moved(t)
	for _, m := range c.members {
		m.mustSubmit("by " + m.config.NodeID)
	}
	agree(t, c.members, "kept", "by n1", "by n2", "by n3")
}

// A new node with a former member's id is refused while cluster.members lists the old address, because no peer would
// connect to it. Once that is corrected, peers use the new node, although the old node still runs.
func TestReusedIDIsRefusedWhileItsOldAddressIsConfigured(t *testing.T) {
	t.Parallel()
	c := begin(t, 3, nil)
	old := c.others(c.leader())[0]
	for _, m := range c.others(old) {
		m.stop()
		m.config.Members = map[string]string{old.config.NodeID: old.config.Advertise}
		m.again()
		c.leader()
	}
	leader := c.leader()
	leader.mustChange(removeOf(old))
	c.members = c.others(old)
	early := newMember(t, old.config.NodeID, nil)
	early.again()
	waitFor(t, "the refusal", func() bool {
		return strings.Contains(leader.change(addOf(early)).GetReason(), "correct cluster.members")
	})
	for _, m := range c.members {
		m.stop()
		m.config.Members = nil
		m.again()
	}
	fresh := join(t, c, old.config.NodeID, nil)
	fresh.mustSubmit("by the new one")
	agree(t, c.members, "by the new one")
	if old.has("by the new one") {
		t.Fatal("the old one was fed")
	}
}

// After all addresses change, the member with the complete log can lead, even if it has no recorded or configured
// address for its peers.
func TestMovedMemberLeadsWithoutConfiguredPeerAddresses(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c, whole := three(t, nil)
	behind := c.others(whole)[0]
	behind.stop()
	whole.mustSubmit("second")
	agree(t, c.others(behind), "second")
	for _, m := range c.others(behind) {
		m.stop()
	}
	c.members = []*member{whole, behind}
	for _, m := range c.members {
		move(t, m)
	}
	whole.forgetMeetings()
	listsItself(t, behind)
	behind.config.Members[whole.config.NodeID] = whole.config.Advertise
	for _, m := range c.members {
		m.again()
	}
	behind.mustSubmit("third")
	agree(t, c.members, "kept", "second", "third")
}

// After all addresses change, a follower still receives the response to a slow membership change that it forwarded.
func TestSlowForwardedChangeCompletesAfterAddressesChange(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c := moved(t)
	leader := c.leader()
	asked, third := c.others(leader)[0], c.others(leader)[1]
	fresh := newMember(t, "n4", nil)
	fresh.open()
	fresh.start()
	goOn := fresh.node.Stall()
	responded := make(chan *pb.ChangeResponse, 1)
	go func() { responded <- asked.change(addOf(fresh)) }()
	waitFor(t, "the newcomer to be fed", func() bool { return len(asked.engine.Members()) == 4 })
	third.stop()
	waitFor(t, "the third to be missed", func() bool {
		for _, status := range asked.engine.Members() {
			if status.GetMember().GetNodeId() == third.config.NodeID {
				return status.Reachable != nil && !status.GetReachable()
			}
		}
		return false
	})
	third.again()
	goOn()
	if response := <-responded; response.GetOutcome() != pb.Outcome_OUTCOME_DONE {
		t.Fatal(response)
	}
}
