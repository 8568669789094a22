package fsm_test

import (
	"context"
	"testing"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/fsm"
)

// A snapshot is refused if the log has received its entries meanwhile. Until a snapshot is complete, the store is not
// marked as newer than the log.
func TestSnapshotIsRefusedIfTheLogHasItsEntries(t *testing.T) {
	s := begin(t, 13)
	holds := true
	snapshots := fsm.NewSnapshots(context.Background(), s.machine, s.feeder, s.state, s.faults, func() {},
		func(index, term uint64) bool { return holds && index == 13 && term == 1 })
	for _, holds = range []bool{true, false} {
		sink, err := snapshots.Create(raft.SnapshotVersionMax, 13, 1, raft.Configuration{}, 0, nil)
		if err != nil {
			t.Fatal(err)
		}
		if _, err = sink.Write([]byte("part of a store")); (err != nil) != holds || s.state.Get().Installing {
			t.Fatal(holds, err, s.state.Get())
		}
		if err := sink.Cancel(); err != nil {
			t.Fatal(err)
		}
	}
}
