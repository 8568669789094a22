package peers_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/peerpb"
	"raftkv/sidecar/internal/peers"
	"raftkv/sidecar/internal/report"
)

// permissive guards let everything pass.
var permissive = peers.Guards{
	WaitSynced:  func(uint64) {},
	CheckLeader: func([]byte, uint64, uint64, uint64) error { return nil },
	CheckVote:   func() error { return nil },
	MayLead:     func() bool { return true },
}

func transport(t *testing.T, port *peers.Mux) *peers.Transport {
	t.Helper()
	logger := report.Hclog(slog.New(slog.NewTextHandler(io.Discard, nil)))
	made := peers.NewTransport(context.Background(), port.Raft(), 20*time.Second, permissive, logger)
	t.Cleanup(func() { _ = made.Close() })
	return made
}

// A member commits only entries that a message covers, and every message is short enough to arrive in time.
func TestAppendLimitsItsSizeAndCommitIndex(t *testing.T) {
	port := open(t, "n2", nil, 20_000)
	called, caller := transport(t, port), transport(t, open(t, "n1", nil, 20_000))
	mode := ""
	caller.SetRaftState(peers.RaftState{
		Leads:    func(term uint64) bool { return term == 3 },
		IsMember: func(raft.ServerID) bool { return mode != "unwanted" },
	})
	got := make(chan string, 10)
	go func() {
		for message := range called.Consumer() {
			request := message.Command.(*raft.AppendEntriesRequest)
			got <- fmt.Sprint(request.PrevLogEntry, request.PrevLogTerm, len(request.Entries), request.LeaderCommitIndex)
			success := mode != "refused" || request.PrevLogEntry == 100
			message.Respond(&raft.AppendEntriesResponse{Success: success}, nil)
		}
	}()
	address := peers.Address{HostPort: port.Listener(peerpb.Kind_KIND_RAFT).Addr().String(), NodeID: "n2"}.Encode()
	for _, each := range []struct {
		bytes    []int
		messages []string
	}{
		{nil, []string{"100 2 0 100"}},
		{[]int{1, 1}, []string{"100 2 2 102"}},
		{[]int{3 << 20, 3 << 20, 1}, []string{"100 2 1 101", "101 3 2 103"}},
		{[]int{5 << 20, 1, 4 << 20}, []string{"100 2 1 101", "101 3 1 102", "102 3 1 103"}},
	} {
		for _, mode = range []string{"wanted", "unwanted", "refused"} {
			request := &raft.AppendEntriesRequest{Term: 3, PrevLogEntry: 100, PrevLogTerm: 2, LeaderCommitIndex: 110}
			for i, size := range each.bytes {
				request.Entries = append(request.Entries, &raft.Log{
					Index: uint64(101 + i), Term: 3, Type: raft.LogNoop, Data: make([]byte, size),
				})
			}
			var response raft.AppendEntriesResponse
			if err := caller.AppendEntries("n2", address, request, &response); err != nil || !response.Success {
				t.Fatal(response, err)
			}
			messages, left := each.messages, len(each.bytes)
			if mode != "wanted" && len(messages) > 1 { // Raft sees the entries that were accepted
				messages, left = messages[:map[string]int{"unwanted": 1, "refused": 2}[mode]], 1
			}
			for _, wanted := range messages {
				if found := <-got; found != wanted {
					t.Fatal(each.messages, found)
				}
			}
			if len(got) > 0 || len(request.Entries) != left {
				t.Fatal(each.messages, len(got), len(request.Entries))
			}
		}
	}
}

// Messages that Raft built from a log with the next leader's entries are not sent.
func TestDeposedLeaderAppendsNothing(t *testing.T) {
	port := open(t, "n2", nil, 20_000)
	called, caller := transport(t, port), transport(t, open(t, "n1", nil, 20_000))
	caller.SetRaftState(peers.RaftState{Leads: func(term uint64) bool { return term == 3 }})
	got := make(chan uint64, 10)
	go func() {
		for message := range called.Consumer() {
			got <- message.Command.(*raft.AppendEntriesRequest).Term
			message.Respond(&raft.AppendEntriesResponse{Success: true}, nil)
		}
	}()
	address := peers.Address{HostPort: port.Listener(peerpb.Kind_KIND_RAFT).Addr().String(), NodeID: "n2"}.Encode()
	for term, wanted := range map[uint64]error{2: raft.ErrNotLeader, 3: nil} {
		request := &raft.AppendEntriesRequest{Term: term, PrevLogEntry: 100, PrevLogTerm: 2}
		if err := caller.AppendEntries("n2", address, request, &raft.AppendEntriesResponse{}); !errors.Is(err, wanted) {
			t.Fatal(term, err)
		}
	}
	if found := <-got; found != 3 || len(got) > 0 {
		t.Fatal(found, len(got))
	}
}

// A member keeps its log if the leader sends a snapshot with entries that the member has.
func TestRedundantSnapshotKeepsTheLog(t *testing.T) {
	port := open(t, "n2", nil, 20_000)
	called, caller := transport(t, port), transport(t, open(t, "n1", nil, 20_000))
	called.HasEntry = func(index, term uint64) bool { return index == 7 && term == 2 }
	go func() { // like Raft, which drops its log
		for message := range called.Consumer() {
			_, _ = io.Copy(io.Discard, message.Reader)
			message.Respond(&raft.InstallSnapshotResponse{}, nil)
		}
	}()
	address := peers.Address{HostPort: port.Listener(peerpb.Kind_KIND_RAFT).Addr().String(), NodeID: "n2"}.Encode()
	for index, passedOver := range map[uint64]bool{7: true, 8: false} {
		request := &raft.InstallSnapshotRequest{Term: 3, LastLogIndex: index, LastLogTerm: 2, Size: 5}
		var response raft.InstallSnapshotResponse
		if err := caller.InstallSnapshot("n2", address, request, &response, strings.NewReader("store")); err != nil {
			t.Fatal(err)
		}
		if response.Success != passedOver {
			t.Fatal(index, response)
		}
	}
}

// pair returns the transports of the leader of term 3 and of a follower, and the follower's address.
func pair(t *testing.T) (caller, called *peers.Transport, address raft.ServerAddress) {
	t.Helper()
	port := open(t, "n2", nil, 20_000)
	caller, called = transport(t, open(t, "n1", nil, 20_000)), transport(t, port)
	caller.SetRaftState(peers.RaftState{
		Leads:    func(term uint64) bool { return term == 3 },
		IsMember: func(raft.ServerID) bool { return true },
	})
	called.SetHeartbeatHandler(nil)
	return caller, called, peers.Address{HostPort: port.Listener(peerpb.Kind_KIND_RAFT).Addr().String(), NodeID: "n2"}.Encode()
}

// Raft learns that a member has entries only once the leader has synced the last of them too.
func TestAcknowledgementWaitsForTheLeadersSync(t *testing.T) {
	caller, called, address := pair(t)
	go func() {
		for message := range called.Consumer() {
			message.Respond(&raft.AppendEntriesResponse{Success: true}, nil)
		}
	}()
	asked, synced, heard := make(chan uint64), make(chan struct{}), make(chan error)
	caller.WaitSynced = func(index uint64) {
		asked <- index
		<-synced
	}
	go func() {
		entries := []*raft.Log{{Index: 8, Type: raft.LogNoop}, {Index: 9, Type: raft.LogNoop}}
		request := &raft.AppendEntriesRequest{Term: 3, PrevLogEntry: 7, Entries: entries}
		heard <- caller.AppendEntries("n2", address, request, &raft.AppendEntriesResponse{})
	}()
	if index := <-asked; index != 9 {
		t.Fatal(index)
	}
	select {
	case <-heard:
		t.Fatal("the leader's disk was not waited for")
	default:
	}
	close(synced)
	if err := <-heard; err != nil {
		t.Fatal(err)
	}
}

// An empty AppendEntries request with an unchanged commit index is resent only after HandlerTimeout has passed.
func TestRedundantAppendIsNotResentAtOnce(t *testing.T) {
	caller, called, address := pair(t)
	got := make(chan uint64, 10)
	go func() {
		for message := range called.Consumer() {
			got <- message.Command.(*raft.AppendEntriesRequest).LeaderCommitIndex
			message.Respond(&raft.AppendEntriesResponse{Success: true}, nil)
		}
	}()
	for _, each := range []struct {
		committed uint64
		patience  time.Duration
		sent      int
	}{{5, time.Hour, 1}, {5, time.Hour, 0}, {6, time.Hour, 1}, {6, time.Hour, 0}, {6, 0, 1}} {
		caller.HandlerTimeout = each.patience
		request := &raft.AppendEntriesRequest{Term: 3, PrevLogEntry: 7, PrevLogTerm: 3, LeaderCommitIndex: each.committed}
		var response raft.AppendEntriesResponse
		if err := caller.AppendEntries("n2", address, request, &response); err != nil || !response.Success {
			t.Fatal(response, err)
		}
		if len(got) != each.sent {
			t.Fatal(each, len(got))
		}
		for range each.sent {
			<-got
		}
	}
}

// Raft counts each response to a heartbeat as a confirmation of its leadership, so none may be skipped as redundant.
func TestEveryHeartbeatIsSent(t *testing.T) {
	caller, called, address := pair(t)
	caller.HandlerTimeout = time.Hour
	const heartbeats = 3
	received := make(chan struct{}, heartbeats+1)
	go func() {
		for message := range called.Consumer() {
			received <- struct{}{}
			message.Respond(&raft.AppendEntriesResponse{Success: true}, nil)
		}
	}()
	for sent := 1; sent <= heartbeats; sent++ {
		var response raft.AppendEntriesResponse
		if err := caller.AppendEntries("n2", address, &raft.AppendEntriesRequest{Term: 3}, &response); err != nil {
			t.Fatal(err)
		}
		if len(received) != sent {
			t.Fatalf("%d heartbeats were confirmed, but the member received %d", sent, len(received))
		}
	}
}

// A member that has all entries learns of a commit at once; one that lacks some learns of it with the missing
// entries.
func TestFollowersAreNotifiedOfCommits(t *testing.T) {
	caller, called, address := pair(t)
	leads, last := true, uint64(8)
	caller.SetRaftState(peers.RaftState{Leads: func(uint64) bool { return leads }, LastIndex: func() uint64 { return last }})
	got := make(chan string, 10)
	go func() {
		for message := range called.Consumer() {
			request := message.Command.(*raft.AppendEntriesRequest)
			got <- fmt.Sprint(request.PrevLogEntry, request.PrevLogTerm, len(request.Entries), request.LeaderCommitIndex)
			message.Respond(&raft.AppendEntriesResponse{Success: true}, nil)
		}
	}()
	caller.HandlerTimeout = time.Hour
	send := func(entries ...*raft.Log) {
		t.Helper()
		request := &raft.AppendEntriesRequest{Term: 3, PrevLogEntry: 7, PrevLogTerm: 2, LeaderCommitIndex: 7, Entries: entries}
		if err := caller.AppendEntries("n2", address, request, &raft.AppendEntriesResponse{}); err != nil {
			t.Fatal(err)
		}
	}
	hear := func(wanted string) {
		t.Helper()
		if found := <-got; found != wanted {
			t.Fatal(found, wanted)
		}
	}
	entry, next := &raft.Log{Index: 8, Term: 3, Type: raft.LogNoop}, &raft.Log{Index: 9, Term: 3, Type: raft.LogNoop}
	send(entry)
	hear("7 2 1 7")
	last = 9
	caller.SetCommitIndex(8)
	send(entry, next)
	hear("7 2 2 7")
	hear("9 3 0 8")
	caller.SetCommitIndex(9)
	hear("9 3 0 9")
	send(entry, next) // an older commit index, which triggers no further notification
	hear("7 2 2 7")
	leads = false
	caller.SetCommitIndex(10)
	if len(got) > 0 {
		t.Fatal(<-got)
	}
}

// A member confirms a term while its Raft thread is blocked; in a member of the first release, Raft itself responds.
func TestTermIsConfirmedWhileRaftIsBlocked(t *testing.T) {
	caller, called, address := pair(t)
	go func() {
		message := <-called.Consumer()
		request := message.Command.(*raft.AppendEntriesRequest)
		message.Respond(&raft.AppendEntriesResponse{Term: request.Term, Success: true}, nil)
	}()
	called.HandlerTimeout = time.Hour
	if !caller.Confirm("n2", address, 3) {
		t.Fatal("the first release answers heartbeats")
	}
	called.SetRaftState(peers.RaftState{Term: func() uint64 { return 4 }})
	for term, confirmed := range map[uint64]bool{3: false, 4: true, 5: true} {
		if caller.Confirm("n2", address, term) != confirmed {
			t.Fatal(term)
		}
	}
}

// A transport cannot be created without one of its guards.
func TestEveryGuardIsRequired(t *testing.T) {
	port := open(t, "n1", nil, 20_000)
	for _, field := range reflect.VisibleFields(reflect.TypeOf(permissive)) {
		t.Run(field.Name, func(t *testing.T) {
			guards := permissive
			reflect.ValueOf(&guards).Elem().FieldByIndex(field.Index).SetZero()
			defer func() {
				if message, _ := recover().(string); !strings.Contains(message, field.Name+":<nil>") {
					t.Fatalf("the missing guard was not reported: %q", message)
				}
			}()
			peers.NewTransport(context.Background(), port.Raft(), time.Second, guards, nil)
		})
	}
}
