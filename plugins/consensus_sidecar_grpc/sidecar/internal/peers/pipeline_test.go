package peers_test

import (
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/peers"
)

// link is a leader and a member that has accepted its entry 7. The test simulates Raft on both sides.
type link struct {
	*testing.T
	caller, called *peers.Transport
	address        raft.ServerAddress
	pipeline       raft.AppendPipeline
	deposed        atomic.Bool
}

func entry(index uint64, bytes int) *raft.AppendEntriesRequest {
	made := &raft.Log{Index: index, Term: 3, Type: raft.LogNoop, Data: make([]byte, bytes)}
	return &raft.AppendEntriesRequest{
		Term: 3, PrevLogEntry: index - 1, PrevLogTerm: 3, Entries: append(make([]*raft.Log, 0, 64), made),
	}
}

func near(t *testing.T) *link {
	l := &link{T: t}
	l.caller, l.called, l.address = pair(t)
	l.caller.SetRaftState(peers.RaftState{
		Leads: func(uint64) bool { return !l.deposed.Load() }, LastIndex: func() uint64 { return 7 },
		Voters: func() []raft.ServerID { return []raft.ServerID{"n1", "n2"} },
	})
	go l.hear("6 1 0", true)
	must(t, l.caller.AppendEntries("n2", l.address, entry(7, 1), &raft.AppendEntriesResponse{}))
	return l
}

func (l *link) slowHeartbeats(count int) {
	for range count {
		l.caller.NoteHeartbeat("n2", time.Minute)
	}
}

func distant(t *testing.T) *link {
	l := near(t)
	l.slowHeartbeats(200)
	var err error
	l.pipeline, err = l.caller.AppendEntriesPipeline("n2", l.address)
	must(t, err)
	t.Cleanup(func() { _ = l.pipeline.Close() })
	return l
}

func (l *link) send(request *raft.AppendEntriesRequest) {
	if _, err := l.pipeline.AppendEntries(request, nil); err != nil {
		l.Error(err)
	}
}

// hear checks the next request's previous index, number of entries and commit index against `wanted`, and responds.
func (l *link) hear(wanted string, success bool) {
	message := <-l.called.Consumer()
	request := message.Command.(*raft.AppendEntriesRequest)
	if found := fmt.Sprint(request.PrevLogEntry, len(request.Entries), request.LeaderCommitIndex); found != wanted {
		l.Error(found, "instead of", wanted)
	}
	message.Respond(&raft.AppendEntriesResponse{Success: success}, nil)
}

func (l *link) answered(previous uint64, success bool) {
	l.Helper()
	if done := <-l.pipeline.Consumer(); done.Request().PrevLogEntry != previous || done.Response().Success != success {
		l.Fatal(done.Request(), done.Response())
	}
}

// A few slow heartbeats do not enable pipelining for a member, and one fast heartbeat disables it.
func TestNearMembersHaveNoPipeline(t *testing.T) {
	l := near(t)
	l.slowHeartbeats(200)
	l.caller.NoteHeartbeat("n2", 0)
	l.slowHeartbeats(5)
	if _, err := l.caller.AppendEntriesPipeline("n2", l.address); !errors.Is(err, raft.ErrPipelineReplicationNotSupported) {
		t.Fatal(err)
	}
}

// Entries and commit indexes are sent without waiting for earlier responses. A commit index covers only what was
// sent.
func TestPipelineKeepsTheOrder(t *testing.T) {
	l := distant(t)
	l.send(entry(8, 1))
	l.send(entry(9, 10_000))
	l.caller.SetCommitIndex(12)
	for i, wanted := range []string{"7 1 0", "8 1 0", "9 0 9"} {
		l.hear(wanted, true)
		l.answered(uint64(7+i), true)
	}
}

// An entry is sent while an earlier empty AppendEntries request still awaits its response.
func TestEmptyAppendInFlightDelaysNoEntry(t *testing.T) {
	l := distant(t)
	l.send(&raft.AppendEntriesRequest{Term: 3, PrevLogEntry: 7, PrevLogTerm: 3, LeaderCommitIndex: 7})
	l.send(entry(8, 1))
	for _, wanted := range []string{"7 0 7", "7 1 0"} {
		l.hear(wanted, true)
		l.answered(7, true)
	}
}

func TestPipelineWaitsForTheLeadersDisk(t *testing.T) {
	l := distant(t)
	asked := make(chan uint64)
	l.caller.WaitSynced = func(index uint64) { asked <- index }
	request := entry(8, 1)
	request.Entries = append(request.Entries, entry(9, 1).Entries...)
	l.send(request)
	l.hear("7 2 0", true)
	select {
	case <-l.pipeline.Consumer():
		t.Fatal("the leader's disk was not waited for")
	case index := <-asked:
		if index != 9 {
			t.Fatal(index)
		}
	}
	l.answered(7, true)
}

// Raft stops consuming responses after a rejection. Sending on the full pipeline must not block then.
func TestFullPipelineDoesNotBlockAfterARejection(t *testing.T) {
	l := distant(t)
	for i := range uint64(32) {
		l.send(entry(8+i, 1))
	}
	go func() {
		l.hear("7 1 0", false)
		<-l.pipeline.Consumer()
	}()
	for i := range uint64(500) {
		l.send(entry(40+i, 1))
	}
}

func TestDeposedLeaderPipelinesNothing(t *testing.T) {
	l := distant(t)
	l.deposed.Store(true)
	l.send(entry(8, 1))
	select {
	case done := <-l.pipeline.Consumer():
		if done.Response().Success {
			t.Fatal(done.Request())
		}
	case message := <-l.called.Consumer():
		t.Fatal(message.Command)
	}
}

// A large entry, a full batch or a membership change is sent after the earlier messages. Only a full batch, which
// indicates a backlog, closes the pipeline.
func TestLargeBatchesAndMembershipChangesBypassThePipeline(t *testing.T) {
	full, change := entry(9, 1), entry(9, 1)
	full.Entries, change.Entries[0].Type = full.Entries[:1:1], raft.LogConfiguration
	change.Entries[0].Term-- // a change of this term may wait for its commit
	for _, request := range []*raft.AppendEntriesRequest{entry(9, 1<<20), full, change} {
		l := distant(t)
		l.send(entry(8, 1))
		go l.send(request)
		l.hear("7 1 0", true)
		l.answered(7, true)
		l.hear("8 1 0", true)
		l.answered(8, true)
		if request == full {
			l.answered(0, false)
		} else {
			l.caller.SetCommitIndex(9)
			l.hear("9 0 9", true)
			l.answered(9, true)
		}
	}
}

// The leader coalesces commit notifications while the follower's node applies nothing, but still sends entries.
func TestCommitNotificationsCoalesceWhileTheNodeIsBusy(t *testing.T) {
	l := near(t)
	asked, taken := make(chan uint64, 2), make(chan struct{})
	l.called.WaitForNode = func(index uint64, _ time.Duration) {
		asked <- index
		<-taken
	}
	l.caller.SetCommitIndex(5)
	l.hear("7 0 5", true)
	if index := <-asked; index != 5 {
		t.Fatal(index)
	}
	l.caller.SetCommitIndex(6)
	go l.hear("7 1 0", true)
	must(t, l.caller.AppendEntries("n2", l.address, entry(8, 1), &raft.AppendEntriesResponse{}))
	l.caller.SetCommitIndex(8)
	close(taken)
	l.hear("8 0 8", true)
}

// A member gets no uncommitted entry that demotes it, even one from an earlier term.
func TestAnEarlierTermsDemotionWaitsForItsCommit(t *testing.T) {
	l := near(t)
	l.caller.SetRaftState(peers.RaftState{
		Leads: func(uint64) bool { return !l.deposed.Load() }, LastIndex: func() uint64 { return 8 },
		Voters: func() []raft.ServerID { return []raft.ServerID{"n1", "n3"} },
		CommitIndex: func() uint64 {
			l.deposed.Store(true)
			return 7
		},
	})
	demotion := entry(8, 0)
	servers := []raft.Server{{ID: "n1"}, {ID: "n2", Suffrage: raft.Nonvoter}, {ID: "n3"}}
	demotion.Entries[0] = &raft.Log{
		Index: 8, Term: 2, Type: raft.LogConfiguration, Data: raft.EncodeConfiguration(raft.Configuration{Servers: servers}),
	}
	err := l.caller.AppendEntries("n2", l.address, demotion, &raft.AppendEntriesResponse{})
	if !errors.Is(err, raft.ErrNotLeader) {
		t.Fatal(err)
	}
}
