package fsm_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/fsm"
	"raftkv/sidecar/internal/peers"
	"raftkv/sidecar/internal/report"
	"raftkv/sidecar/internal/state"
	"raftkv/sidecar/internal/testnode"
)

const patience = 20 * time.Second

type setting struct {
	t       *testing.T
	node    *testnode.Node
	log     *raft.InmemStore
	faults  *testnode.Faults
	state   *state.File
	machine *fsm.Client
	feeder  *fsm.Applier
}

// begin makes a log with entries of term 1. Every fifth is a leader's first entry, which Raft does not pass to the
// state machine.
func begin(t *testing.T, count uint64) *setting {
	t.Helper()
	s := &setting{t: t, node: testnode.New(t), log: raft.NewInmemStore(), faults: testnode.NewFaults()}
	for index := uint64(1); index <= count; index++ {
		entry := &raft.Log{Index: index, Term: 1, Data: testnode.Entry(fmt.Sprint(index))}
		if index%5 == 0 {
			entry.Type, entry.Data = raft.LogNoop, nil
		}
		if err := s.log.StoreLog(entry); err != nil {
			t.Fatal(err)
		}
	}
	var err error
	if s.state, err = state.Open(t.TempDir()); err != nil {
		t.Fatal(err)
	}
	s.connect()
	return s
}

func (s *setting) connect() {
	s.t.Helper()
	var err error
	if s.machine, err = fsm.Dial(s.node.Address, testnode.Session, s.node.Wire()); err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(s.machine.Close)
	quiet := slog.New(slog.NewTextHandler(io.Discard, nil))
	s.feeder, err = fsm.NewApplier(s.machine, s.log, s.state, s.node.State(), s.faults, quiet, 4)
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s *setting) feed(to uint64) error {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	return s.feeder.ApplyUpTo(ctx, to)
}

func (s *setting) mustFeed(to uint64) {
	s.t.Helper()
	if err := s.feed(to); err != nil {
		s.t.Fatal(err)
	}
}

// mustHave checks that the node has applied every entry up to an index, in order, each once.
func (s *setting) mustHave(count uint64) {
	s.t.Helper()
	var wanted []string
	for index := uint64(1); index <= count; index++ {
		if index%5 != 0 {
			wanted = append(wanted, fmt.Sprint(index))
		}
	}
	var found []string
	for _, command := range s.node.Commands() {
		found = append(found, testnode.Text(command))
	}
	if strings.Join(found, " ") != strings.Join(wanted, " ") {
		s.t.Fatalf("applied %v, not %v", found, wanted)
	}
	if s.node.State().GetApplied().GetIndex() != count || len(s.node.Faults()) > 0 {
		s.t.Fatalf("at %v, with %v", s.node.State().GetApplied(), s.node.Faults())
	}
}

// The node receives every index, including entries that Raft does not pass to its state machine.
func TestEveryIndexReachesTheNode(t *testing.T) {
	s := begin(t, 13)
	s.mustFeed(7)
	s.mustFeed(13)
	s.mustHave(13)
	if kind := s.node.At(5).GetKind(); kind != pb.EntryKind_ENTRY_KIND_NOOP {
		t.Fatalf("entry 5 came as %v", kind)
	}
}

// Repeated and late calls have no effect.
func TestRepeatedAndLateCallsHaveNoEffect(t *testing.T) {
	s := begin(t, 20)
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() {
		s.feeder.Run(ctx)
		close(ended)
	}()
	for _, index := range []uint64{12, 12, 3, 20, 9} {
		s.feeder.SetCommitIndex(index)
	}
	waitFor(t, func() bool { return s.feeder.AppliedIndex() == 20 })
	cancel()
	<-ended
	s.mustHave(20)
}

// If a response is lost after the node applied the entries, it does not apply them again.
func TestLostResponseDoesNotApplyEntriesTwice(t *testing.T) {
	s := begin(t, 12)
	lost := 0
	s.node.AfterApply = func(*pb.ApplyEntriesRequest) error {
		if lost++; lost <= 3 {
			return status.Error(codes.Unavailable, "lost")
		}
		return nil
	}
	s.mustFeed(12)
	s.mustHave(12)
	if lost < 3 {
		t.Fatalf("only %d answers were lost", lost)
	}
}

// A call that fails before the node applied the entries is retried, and no entry is skipped.
func TestFailedCallIsRetriedWithoutSkippingEntries(t *testing.T) {
	s := begin(t, 12)
	failed := 0
	s.node.BeforeApply = func(*pb.ApplyEntriesRequest) (*pb.NodeState, error) {
		if failed++; failed <= 3 {
			return nil, status.Error(codes.Internal, "failed")
		}
		return nil, nil
	}
	s.mustFeed(12)
	s.mustHave(12)
}

// A killed node lacks entries that its storage had not committed. They are read from the log and sent first.
func TestRestartedNodeReceivesTheEntriesItLost(t *testing.T) {
	s := begin(t, 20)
	s.mustFeed(14)
	s.node.Close()
	s.node.Forget(6)
	s.node.Serve()
	s.mustFeed(20)
	s.mustHave(20)
}

// Entries are also resent if the node loses them during a call and the connection stays open.
func TestEntriesLostDuringACallAreResent(t *testing.T) {
	s := begin(t, 20)
	s.mustFeed(14)
	once := false
	s.node.BeforeApply = func(*pb.ApplyEntriesRequest) (*pb.NodeState, error) {
		if !once {
			once = true
			s.node.Forget(3)
			return s.node.State(), nil
		}
		return nil, nil
	}
	s.mustFeed(20)
	s.mustHave(20)
}

// The applier waits for a node that is unreachable.
func TestApplierWaitsForAnUnreachableNode(t *testing.T) {
	s := begin(t, 8)
	s.mustFeed(4)
	s.node.Close()
	fed := make(chan error, 1)
	go func() { fed <- s.feed(8) }()
	waitFor(t, func() bool { return s.feeder.BusyFor() > 50*time.Millisecond })
	select {
	case err := <-fed:
		t.Fatalf("it did not wait: %v", err)
	default:
	}
	s.node.Serve()
	if err := <-fed; err != nil {
		t.Fatal(err)
	}
	s.mustHave(8)
	if s.feeder.BusyFor() != 0 {
		t.Fatal("it is busy with nothing")
	}
}

// If a node reports success without applying the entries, they are sent again, and the node still counts as busy.
func TestUnappliedEntriesAreResent(t *testing.T) {
	s := begin(t, 8)
	s.node.BeforeApply = func(*pb.ApplyEntriesRequest) (*pb.NodeState, error) { return s.node.State(), nil }
	ctx, cancel := context.WithCancel(context.Background())
	fed := make(chan error, 1)
	go func() { fed <- s.feeder.ApplyUpTo(ctx, 8) }()
	waitFor(t, func() bool { return s.feeder.BusyFor() > 100*time.Millisecond })
	cancel()
	if err := <-fed; !errors.Is(err, context.Canceled) {
		t.Fatal(err)
	}
	s.mustHave(0)
}

// The sidecar exits if its node reports a state that is inconsistent with the log.
func TestInconsistentNodeStateExitsTheProcess(t *testing.T) {
	for name, lie := range map[string]struct {
		tell   func(*setting)
		reason string
	}{
		"ahead of the log": {func(s *setting) { s.node.Lie(99, 1) }, "acknowledged are lost"},
		"another term":     {func(s *setting) { s.node.Lie(4, 7) }, "have diverged"},
		"another history":  {func(s *setting) { s.node.SetHistory([]byte("sixteen bytes xx")) }, "epoch"},
	} {
		t.Run(name, func(t *testing.T) {
			s := begin(t, 12)
			err := s.state.Update(func(r *state.Data) { r.HistoryID = strings.Repeat("ab", 16) })
			if err != nil {
				t.Fatal(err)
			}
			s.mustFeed(6)
			lie.tell(s)
			s.node.Close()
			s.node.Serve()
			s.node.BeforeApply = func(*pb.ApplyEntriesRequest) (*pb.NodeState, error) { return s.node.State(), nil }
			go func() { _ = s.feed(12) }()
			select {
			case <-s.faults.Seen():
			case <-time.After(patience):
				t.Fatal("it went on")
			}
			found := s.faults.Found()[0]
			if found.Status != report.ExitMismatch || !strings.Contains(found.Reason, lie.reason) {
				t.Fatalf("%+v", found)
			}
		})
	}
}

// The log's history id is stored once the node has one.
func TestHistoryIDIsSaved(t *testing.T) {
	s := begin(t, 3)
	s.mustFeed(1)
	if s.state.Get().HistoryID != "" {
		t.Fatal("there was none")
	}
	s.node.SetHistory([]byte("sixteen bytes xx"))
	s.mustFeed(3)
	if found := s.state.Get(); found.HistoryID != "7369787465656e206279746573207878" || found.ClusterID == "" {
		t.Fatalf("%+v", found)
	}
}

// CheckConsistency accepts and refuses states as documented.
func TestCheckConsistencyFollowsTheDocumentedRules(t *testing.T) {
	log := raft.NewInmemStore()
	for index := uint64(11); index <= 20; index++ {
		if err := log.StoreLog(&raft.Log{Index: index, Term: 3}); err != nil {
			t.Fatal(err)
		}
	}
	base := state.Base{Index: 10, Term: 2}
	for _, c := range []struct {
		index, term uint64
		remembered  state.Data
		fits        bool
	}{
		{9, 2, state.Data{Base: base}, false},
		{10, 2, state.Data{Base: base}, true},
		{10, 3, state.Data{Base: base}, false},
		{15, 3, state.Data{Base: base}, true},
		{15, 2, state.Data{Base: base}, false},
		{20, 3, state.Data{Base: base}, true},
		{21, 3, state.Data{Base: base}, false},
		{21, 3, state.Data{Base: base, Installing: true}, true},
		{21, 3, state.Data{Base: base, Ahead: 21}, true},
		{22, 3, state.Data{Base: base, Ahead: 21}, false},
	} {
		err := fsm.CheckConsistency(&pb.NodeState{Applied: &pb.Position{Index: c.index, Term: c.term}}, c.remembered, log)
		if (err == nil) != c.fits || (err != nil && !errors.Is(err, fsm.ErrMismatch)) {
			t.Errorf("%d/%d with %+v: %v", c.index, c.term, c.remembered, err)
		}
	}
	empty := raft.NewInmemStore()
	if err := fsm.CheckConsistency(&pb.NodeState{Applied: &pb.Position{Index: 1, Term: 1}}, state.Data{}, empty); err == nil {
		t.Error("a log that is gone fits a store that has something")
	}
	if err := fsm.CheckConsistency(&pb.NodeState{}, state.Data{}, empty); err != nil {
		t.Errorf("nothing does not fit nothing: %v", err)
	}
}

// A membership has the same bytes, whatever order Raft has its members in.
func TestMembershipIsDeterministic(t *testing.T) {
	servers := []raft.Server{
		{ID: "b", Address: peers.Address{HostPort: "h:2", DirectoryID: "dd", NodeID: "b"}.Encode()},
		{ID: "a", Address: peers.Address{HostPort: "h:1", NodeID: "a"}.Encode(), Suffrage: raft.Nonvoter},
	}
	encode := func(servers ...raft.Server) string {
		data := raft.EncodeConfiguration(raft.Configuration{Servers: servers})
		entry, err := fsm.EntryToProto(&raft.Log{Index: 1, Term: 1, Type: raft.LogConfiguration, Data: data})
		if err != nil || entry.GetKind() != pb.EntryKind_ENTRY_KIND_CONFIG {
			t.Fatal(entry, err)
		}
		return string(entry.GetData())
	}
	if encode(servers[0], servers[1]) != encode(servers[1], servers[0]) {
		t.Fatal("they differ")
	}
}

func waitFor(t *testing.T, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(patience); !condition(); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("it did not come to that")
		}
	}
}

// WaitForProgress returns at the node's next response, even below the awaited index, and at once if the node has that
// index.
func TestWaitForProgressReturnsAtTheNextResponse(t *testing.T) {
	s := begin(t, 10_000)
	s.mustFeed(3)
	s.feeder.WaitForProgress(3, time.Hour)
	s.feeder.WaitForProgress(4, 0)
	ended := make(chan struct{}, 1)
	go func() {
		s.feeder.WaitForProgress(20_000, time.Hour)
		ended <- struct{}{}
	}()
	waitFor(t, func() bool {
		s.mustFeed(s.feeder.AppliedIndex() + 1)
		return len(ended) > 0
	})
}
