package logstore_test

import (
	"os/exec"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/logstore"
	"raftkv/sidecar/internal/testnode"
)

// suspendingDisk stops this process for three seconds during a write, and returns when the process runs again.
type suspendingDisk struct{ logstore.Disk }

func (suspendingDisk) StoreLogs([]*raft.Log) error {
	return exec.Command("sh", "-c", "kill -STOP $PPID; sleep 3; kill -CONT $PPID; sleep 0.02").Run()
}

// The time limit passes while the process is suspended, which is no fault of the disk.
func TestProcessPauseIsNotReportedAsADiskStall(t *testing.T) {
	testnode.Long(t)
	faults := testnode.NewFaults()
	opened, err := logstore.OpenDisk(t.TempDir(), 1<<20, hclog.NewNullLogger())
	if err != nil {
		t.Fatal(err)
	}
	s, err := logstore.Open(suspendingDisk{opened}, faults, 2500*time.Millisecond, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.Close() })
	store(t, s, entries(1, 1, 1))
	if found := faults.Found(); len(found) > 0 {
		t.Fatalf("%+v", found)
	}
}
