package logstore_test

import (
	"runtime"
	"strings"
	"testing"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/logstore"
	"raftkv/sidecar/internal/testnode"
)

// A leader's entries can be read, and so sent, while they are being written; but WaitSynced does not return before the
// sync.
func TestLeadersEntriesAreReadableBeforeTheirSync(t *testing.T) {
	s, d := open(t, t.TempDir(), testnode.NewFaults(), 1<<20)
	d.stall = make(chan struct{})
	s.SetLeaderCheck(func() bool { return true })
	logs := entries(1, 3, 4)
	proposal := s.RegisterProposal(logs[2].Data, 4)
	for _, entry := range logs {
		store(t, s, []*raft.Log{entry})
	}
	var found raft.Log
	if err := s.GetLog(3, &found); err != nil || found.Term != 4 {
		t.Fatal(found, err)
	}
	waiting := map[string]func(){
		"who acknowledges": func() { s.WaitSynced(2) },
		"a term":           func() { _ = s.SetUint64([]byte("CurrentTerm"), 5) },
		"a vote":           func() { _ = s.Set([]byte("LastVoteCand"), []byte("n1")) },
		"a cut":            func() { _ = s.DeleteRange(3, 3) },
	}
	ended := make(chan string, len(waiting))
	for name, wait := range waiting {
		go func() {
			wait()
			ended <- name
		}()
	}
	for stacks := make([]byte, 1<<20); ; { // until every caller is waiting
		select {
		case name := <-ended:
			t.Fatal(name, "did not wait for the disk")
		case <-proposal.Done():
			t.Fatal("it is on no disk")
		default:
		}
		found := string(stacks[:runtime.Stack(stacks, true)])
		if strings.Count(found, "logstore.(*Store).WaitSynced(") == len(waiting)+len(logs) {
			break
		}
	}
	if s.IsSynced(1) {
		t.Error("an entry counts as synced while it is being written")
	}
	close(d.stall)
	for range waiting {
		<-ended
	}
	<-proposal.Done()
	if found := bounds(t, s); found != "1..2" {
		t.Fatal(found)
	}
}

// If a leader loses its lease while an entry is being written, the proposal still gets its position, because the
// entry may have been sent already.
func TestStoredProposalKeepsItsPositionAfterALostLease(t *testing.T) {
	s, d := open(t, t.TempDir(), testnode.NewFaults(), 1<<20)
	d.stall = make(chan struct{})
	s.SetLeaderCheck(func() bool { return true })
	logs := entries(1, 1, 4)
	proposal := s.RegisterProposal(logs[0].Data, 4)
	store(t, s, logs)
	s.Fail(proposal, raft.ErrLeadershipLost)
	close(d.stall)
	<-proposal.Done()
	if position, err := proposal.Result(); err != nil || position != (logstore.Position{Index: 1, Term: 4}) {
		t.Fatal(position, err)
	}
}

// A membership change is synced before it counts, as it may leave the leader as the only member.
func TestMembershipChangeIsSyncedBeforeStoreLogsReturns(t *testing.T) {
	s, _ := open(t, t.TempDir(), testnode.NewFaults(), 1<<20)
	s.SetLeaderCheck(func() bool { return true })
	store(t, s, entries(1, 1, 1))
	store(t, s, []*raft.Log{{Index: 2, Term: 1, Type: raft.LogConfiguration, Data: []byte("members")}})
	if found := bounds(t, s); found != "1..2" {
		t.Fatal(found)
	}
}
