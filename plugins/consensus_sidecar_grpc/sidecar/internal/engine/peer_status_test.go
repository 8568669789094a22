package engine

import (
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/logstore"
	"raftkv/sidecar/internal/peerpb"
	"raftkv/sidecar/internal/state"
	"raftkv/sidecar/internal/testnode"
)

// A member that is unreachable or has not started keeps the time of its last response.
func TestUnreachableMemberKeepsItsLastResponseTime(t *testing.T) {
	t.Parallel()
	var p probes
	p.record(map[raft.ServerID]probe{"n2": {response: &peerpb.ProbeResponse{Last: &pb.Position{Index: 5}}}})
	heard := p.all["n2"].lastRunningAt
	for _, said := range []*peerpb.ProbeResponse{nil, {Last: &pb.Position{}}} {
		p.record(map[raft.ServerID]probe{"n2": {response: said}})
		if heard.IsZero() || p.all["n2"].lastRunningAt != heard {
			t.Fatal(p.all)
		}
	}
}

// An empty log accepts entries above its base, even if the leader's message begins below it.
func TestEmptyLogAcceptsAnAppendThatStartsBelowItsBase(t *testing.T) {
	t.Parallel()
	folder := t.TempDir()
	disk, err := logstore.OpenDisk(folder, 1<<20, hclog.NewNullLogger())
	if err != nil {
		t.Fatal(err)
	}
	store, err := logstore.Open(disk, testnode.NewFaults(), time.Minute, 1<<20)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = store.Close() })
	stateFile, err := state.Open(folder)
	if err != nil {
		t.Fatal(err)
	}
	if err := stateFile.Update(func(r *state.Data) { r.Base = state.Base{Index: 20, Term: 2} }); err != nil {
		t.Fatal(err)
	}
	request := &raft.AppendEntriesRequest{PrevLogEntry: 17, PrevLogTerm: 1}
	for index := uint64(18); index <= 22; index++ {
		request.Entries = append(request.Entries, &raft.Log{Index: index, Term: 2})
	}
	(&Engine{store: store, stateFile: stateFile}).rebase(request)
	if request.PrevLogEntry != 0 || len(request.Entries) != 2 || request.Entries[0].Index != 21 {
		t.Fatal(request)
	}
}
