package logstore

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/testsyncs"
)

const firstSegment = "00000000000000000001-0000000000000000.wal"

// The events that the tests expect. bbolt writes and syncs a transaction's pages, and then its header.
var (
	segmentWrite    = []string{"write " + firstSegment, "sync " + firstSegment}
	segmentOpening  = []string{"sync " + firstSegment, "sync ."}
	metadataCommit  = slices.Repeat([]string{"write wal-meta.db", "sync wal-meta.db"}, 2)
	metadataRewrite = append(slices.Repeat([]string{"write wal-meta.db.tmp", "sync wal-meta.db.tmp"}, 3),
		"rename wal-meta.db.tmp wal-meta.db", "sync .")
)

// realLog is a log on real files, whose steps can be passed to testsyncs.Expect.
type realLog struct {
	Disk
	directory string
}

func newRealLog(t *testing.T) *realLog {
	log := &realLog{directory: t.TempDir()}
	t.Cleanup(func() {
		if log.Disk != nil {
			_ = log.Close()
		}
	})
	return log
}

func (l *realLog) open() (err error) {
	l.Disk, err = OpenDisk(l.directory, 4*pageBytes, hclog.NewNullLogger())
	return err
}

func (l *realLog) appendEntry() error {
	return l.StoreLog(&raft.Log{Index: 1, Term: 1, Data: []byte("entry")})
}

// tear leaves a part of an unfinished write behind the last entry.
func (l *realLog) tear() error {
	file, err := os.OpenFile(filepath.Join(l.directory, firstSegment), os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = file.WriteAt([]byte("torn"), pageBytes)
	return errors.Join(err, file.Close())
}

func succeed(t *testing.T, steps ...func() error) {
	t.Helper()
	for _, step := range steps {
		if err := step(); err != nil {
			t.Fatal(err)
		}
	}
}

// A segment is recorded as allocated only once its name and size survive a power loss.
func TestNewLogIsSyncedStepByStep(t *testing.T) {
	log := newRealLog(t)
	expected := slices.Concat(metadataRewrite, metadataCommit, segmentWrite, []string{"sync ."}, metadataCommit)
	testsyncs.Expect(t, log.directory, log.open, expected...)
}

// Raft acknowledges an entry as soon as its append returns.
func TestAppendIsSyncedBeforeItReturns(t *testing.T) {
	log := newRealLog(t)
	succeed(t, log.open)
	testsyncs.Expect(t, log.directory, log.appendEntry, segmentWrite...)
}

// A member that forgot its vote could vote twice in one term.
func TestVoteIsSyncedBeforeItReturns(t *testing.T) {
	log := newRealLog(t)
	succeed(t, log.open)
	vote := func() error { return log.SetUint64([]byte("LastVoteTerm"), 7) }
	testsyncs.Expect(t, log.directory, vote, metadataCommit...)
}

// Raft acknowledges the entries of a killed process without writing them again, and a torn write must stay erased.
func TestReopenedLogIsSyncedBeforeItIsUsed(t *testing.T) {
	log := newRealLog(t)
	succeed(t, log.open, log.appendEntry)
	succeed(t, log.Close, log.tear)
	expected := slices.Concat(metadataRewrite, segmentOpening, segmentWrite, metadataCommit, segmentOpening)
	testsyncs.Expect(t, log.directory, log.open, expected...)
}
