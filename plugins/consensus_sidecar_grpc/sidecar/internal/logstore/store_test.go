package logstore_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/logstore"
	"raftkv/sidecar/internal/report"
	"raftkv/sidecar/internal/testnode"
)

type disk struct {
	logstore.Disk
	fail  error
	stall chan struct{} // writes block until it is closed
}

func (d *disk) StoreLogs(logs []*raft.Log) error {
	if d.stall != nil {
		<-d.stall
	}
	if d.fail != nil {
		return d.fail
	}
	return d.Disk.StoreLogs(logs)
}

func open(t *testing.T, folder string, faults report.Faults, cacheBytes int) (*logstore.Store, *disk) {
	t.Helper()
	return openWithin(t, time.Minute, folder, faults, cacheBytes) // a slow disk must not fail the test
}

func openWithin(t *testing.T, timeout time.Duration, folder string, faults report.Faults, cacheBytes int,
) (*logstore.Store, *disk) {
	t.Helper()
	opened, err := logstore.OpenDisk(folder, 1<<20, hclog.NewNullLogger())
	if err != nil {
		t.Fatal(err)
	}
	d := &disk{Disk: opened}
	store, err := logstore.Open(d, faults, timeout, cacheBytes)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = store.Close() })
	return store, d
}

func entries(from, to, term uint64) []*raft.Log {
	var logs []*raft.Log
	for index := from; index <= to; index++ {
		logs = append(logs, &raft.Log{Index: index, Term: term, Data: testnode.Entry(fmt.Sprint(index, "/", term))})
	}
	return logs
}

func store(t *testing.T, s *logstore.Store, logs []*raft.Log) {
	t.Helper()
	if err := s.StoreLogs(logs); err != nil {
		t.Fatal(err)
	}
}

func bounds(t *testing.T, s *logstore.Store) string {
	t.Helper()
	first, err := s.FirstIndex()
	if err != nil {
		t.Fatal(err)
	}
	last, err := s.LastIndex()
	if err != nil {
		t.Fatal(err)
	}
	return fmt.Sprint(first, "..", last)
}

// After a crash between writing the vote's term and its candidate, the last candidate has no vote in the new term.
func TestHalfWrittenVoteDoesNotCount(t *testing.T) {
	s, _ := open(t, t.TempDir(), testnode.NewFaults(), 1<<20)
	term, candidate := []byte("LastVoteTerm"), []byte("LastVoteCand") // Raft's keys, in the order in which it writes them
	for _, err := range []error{s.SetUint64(term, 4), s.Set(candidate, []byte("n1")), s.SetUint64(term, 5)} {
		if err != nil {
			t.Fatal(err)
		}
	}
	if found, err := s.Get(candidate); err != nil || found != nil {
		t.Fatal(string(found), err)
	}
}

// A proposal gets its entry's position once the entry is synced.
func TestProposalGetsItsPositionAfterTheSync(t *testing.T) {
	s, _ := open(t, t.TempDir(), testnode.NewFaults(), 1<<20)
	logs := entries(1, 3, 4)
	proposal := s.RegisterProposal(logs[1].Data, 4)
	store(t, s, logs)
	<-proposal.Done()
	if position, err := proposal.Result(); err != nil || position != (logstore.Position{Index: 2, Term: 4}) {
		t.Fatal(position, err)
	}
	s.Fail(proposal, raft.ErrLeadershipLost) // too late to have an effect
	if _, err := proposal.Result(); err != nil {
		t.Fatal(err)
	}
}

// An entry whose term is over becomes a no-op, and its proposal fails.
func TestLateProposalBecomesANoop(t *testing.T) {
	s, _ := open(t, t.TempDir(), testnode.NewFaults(), 1<<20)
	logs := entries(1, 2, 5)
	proposal := s.RegisterProposal(logs[1].Data, 4)
	store(t, s, logs)
	<-proposal.Done()
	if _, err := proposal.Result(); !errors.Is(err, raft.ErrNotLeader) {
		t.Fatal(err)
	}
	var found raft.Log
	if err := s.GetLog(2, &found); err != nil || found.Type != raft.LogNoop || len(found.Data) > 0 {
		t.Fatalf("%+v, %v", found, err)
	}
	if s.LastNoop() != 2 {
		t.Fatal("nobody will hand it over")
	}
}

// A failed write terminates the process: nothing is retried or acknowledged.
func TestFailedWriteExitsTheProcess(t *testing.T) {
	faults := testnode.NewFaults()
	s, d := open(t, t.TempDir(), faults, 0)
	d.fail = errors.New("input/output error")
	proposed := entries(1, 1, 1)
	proposal := s.RegisterProposal(proposed[0].Data, 1)
	go func() { _ = s.StoreLogs(proposed) }()
	<-faults.Seen()
	found := faults.Found()[0]
	if found.Status != report.ExitDisk || !strings.Contains(found.Reason, "input/output error") {
		t.Fatalf("%+v", found)
	}
	select {
	case <-proposal.Done():
		t.Fatal("it was decided, and may be on the disk")
	default:
	}
}

// A read after Close returns an error, which does not count as a failure of the disk.
func TestReadAfterCloseIsNoDiskFailure(t *testing.T) {
	faults := testnode.NewFaults()
	s, _ := open(t, t.TempDir(), faults, 0)
	store(t, s, entries(1, 3, 1))
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	var entry raft.Log
	if err := s.GetLog(2, &entry); err == nil || len(faults.Found()) > 0 {
		t.Fatal(err, faults.Found())
	}
}

// A write that takes too long terminates the process while it is still blocked.
func TestStalledWriteExitsTheProcess(t *testing.T) {
	faults := testnode.NewFaults()
	s, d := openWithin(t, 300*time.Millisecond, t.TempDir(), faults, 0)
	d.stall = make(chan struct{})
	written := make(chan struct{})
	go func() {
		_ = s.StoreLogs(entries(1, 1, 1))
		close(written)
	}()
	<-faults.Seen()
	select {
	case <-written:
		t.Fatal("it was written by then")
	default:
	}
	if found := faults.Found()[0]; found.Status != report.ExitDisk || !strings.Contains(found.Reason, "is stalled") {
		t.Fatalf("%+v", found)
	}
	close(d.stall)
	<-written
}

// Entries are removed from the front only up to the allowed index; the end is truncated as requested.
func TestDeleteRangeRespectsTheTrimLimit(t *testing.T) {
	s, _ := open(t, t.TempDir(), testnode.NewFaults(), 1<<20)
	store(t, s, entries(1, 20, 1))
	remove := func(first, last uint64, wanted string) {
		t.Helper()
		if err := s.DeleteRange(first, last); err != nil {
			t.Fatal(err)
		}
		if found := bounds(t, s); found != wanted {
			t.Fatalf("%s, not %s", found, wanted)
		}
	}
	remove(1, 10, "1..20")
	s.AllowTrim(5)
	remove(1, 10, "6..20")
	s.AllowTrim(3) // the limit never decreases
	remove(6, 7, "6..20")
	remove(15, 20, "6..14")
	store(t, s, entries(15, 16, 2))
	var found raft.Log
	if err := s.GetLog(15, &found); err != nil || found.Term != 2 {
		t.Fatal(found.Term, err)
	}
	if err := s.GetLog(5, &found); !errors.Is(err, raft.ErrLogNotFound) {
		t.Fatal(err)
	}
	s.AllowTrimAll() // a snapshot was installed
	remove(6, 16, "0..0")
	store(t, s, entries(100, 101, 3))
	if found := bounds(t, s); found != "100..101" {
		t.Fatal(found)
	}
	s.AllowTrim(50)
	remove(100, 101, "100..101")
}

// Entries that were never committed are removed completely, however many there are, and the log begins anew at the
// base.
func TestUncommittedEntriesAreDeletedCompletely(t *testing.T) {
	s, _ := open(t, t.TempDir(), testnode.NewFaults(), 1<<20)
	s.Base = func() uint64 { return 10 }
	store(t, s, append(entries(11, 20, 1), &raft.Log{Index: 21, Term: 1, Type: raft.LogNoop}))
	if err := s.DeleteRange(11, 21); err != nil {
		t.Fatal(err)
	}
	if found := bounds(t, s); found != "0..0" || s.LastNoop() > 10 {
		t.Fatal(found, s.LastNoop())
	}
	store(t, s, entries(11, 30, 2))
	s.Base = func() uint64 { return 25 }
	if err := s.DeleteRange(11, 25); err != nil {
		t.Fatal(err)
	}
	if found := bounds(t, s); found != "11..30" {
		t.Fatal(found)
	}
}

// AllowTrimAll on an empty log permits no removal of later entries.
func TestAllowTrimAllOnAnEmptyLogSparesLaterEntries(t *testing.T) {
	s, _ := open(t, t.TempDir(), testnode.NewFaults(), 1<<20)
	s.AllowTrimAll()
	store(t, s, entries(11, 20, 1))
	s.AllowTrim(13)
	if err := s.DeleteRange(11, 20); err != nil {
		t.Fatal(err)
	}
	if found := bounds(t, s); found != "14..20" {
		t.Fatal(found)
	}
}

// The cache's size does not affect which entries are read, even after truncation and reopening.
func TestCacheAgreesWithTheDisk(t *testing.T) {
	for _, cacheBytes := range []int{0, 500, 1 << 20} {
		folder := t.TempDir()
		s, _ := open(t, folder, testnode.NewFaults(), cacheBytes)
		store(t, s, entries(1, 30, 1))
		if err := s.DeleteRange(21, 30); err != nil {
			t.Fatal(err)
		}
		store(t, s, entries(21, 40, 2))
		check := func(s *logstore.Store) {
			t.Helper()
			for index := uint64(1); index <= 40; index++ {
				var found raft.Log
				term := uint64(1)
				if index > 20 {
					term = 2
				}
				err := s.GetLog(index, &found)
				if err != nil || testnode.Text(found.Data) != fmt.Sprint(index, "/", term) {
					t.Fatalf("entry %d: %q, %v", index, found.Data, err)
				}
			}
		}
		check(s)
		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
		again, _ := open(t, folder, testnode.NewFaults(), cacheBytes)
		check(again)
		if again.LastNoop() != 40 {
			t.Fatal("any of them may be silent")
		}
	}
}

// TrimIndex is accurate to within some entries, even after reopening.
func TestTrimIndexIsAccurateAfterReopening(t *testing.T) {
	folder := t.TempDir()
	s, _ := open(t, folder, testnode.NewFaults(), 0)
	size := uint64(len(testnode.Entry("000")))
	var logs []*raft.Log
	for index := uint64(1); index <= 1_000; index++ {
		logs = append(logs, &raft.Log{Index: index, Term: 1, Data: testnode.Entry(fmt.Sprintf("%03d", index%1_000))})
	}
	store(t, s, logs)
	check := func(s *logstore.Store) {
		t.Helper()
		if found := s.TrimIndex(100, ^uint64(0)); found != 900 {
			t.Fatalf("by entries: %d", found)
		}
		found := s.TrimIndex(^uint64(0), 300*size)
		if found < 700 || found > 700+64 {
			t.Fatalf("by bytes: %d", found)
		}
		if found := s.TrimIndex(2_000, 2_000*size); found != 0 {
			t.Fatalf("nothing is: %d", found)
		}
	}
	check(s)
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	again, _ := open(t, folder, testnode.NewFaults(), 0)
	check(again)
	again.AllowTrim(600)
	if err := again.DeleteRange(1, 600); err != nil {
		t.Fatal(err)
	}
	check(again)
	if metrics := again.Metrics(); metrics.Entries != 400 || metrics.Bytes < 400*size {
		t.Fatalf("%+v", metrics)
	}
}

// With large entries, TrimIndex keeps the requested number of bytes.
func TestTrimIndexKeepsTheRequestedBytesOfLargeEntries(t *testing.T) {
	s, _ := open(t, t.TempDir(), testnode.NewFaults(), 0)
	entry := testnode.Entry(strings.Repeat("x", 1<<20))
	for index := uint64(1); index <= 10; index++ {
		store(t, s, []*raft.Log{{Index: index, Term: 1, Data: entry}})
	}
	if found := s.TrimIndex(100, uint64(4*len(entry))); found != 6 {
		t.Fatal(found)
	}
}

// The store keeps Raft's term and vote.
func TestStoreKeepsTermAndVote(t *testing.T) {
	folder := t.TempDir()
	s, _ := open(t, folder, testnode.NewFaults(), 0)
	if value, err := s.GetUint64([]byte("CurrentTerm")); err != nil || value != 0 {
		t.Fatal(value, err)
	}
	if err := s.SetUint64([]byte("CurrentTerm"), 7); err != nil {
		t.Fatal(err)
	}
	if err := s.Set([]byte("LastVoteCand"), []byte("n1")); err != nil {
		t.Fatal(err)
	}
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	again, _ := open(t, folder, testnode.NewFaults(), 0)
	term, err := again.GetUint64([]byte("CurrentTerm"))
	vote, err2 := again.Get([]byte("LastVoteCand"))
	if term != 7 || string(vote) != "n1" || err != nil || err2 != nil {
		t.Fatal(term, vote, err, err2)
	}
}

// Removed entries cannot be read, even if the file still has them.
func TestTrimmedEntriesAreNotFound(t *testing.T) {
	s, _ := open(t, t.TempDir(), testnode.NewFaults(), 0)
	store(t, s, entries(1, 20, 1))
	s.AllowTrim(7)
	if err := s.DeleteRange(1, 20); err != nil {
		t.Fatal(err)
	}
	for index := uint64(1); index <= 20; index++ {
		var found raft.Log
		if err := s.GetLog(index, &found); errors.Is(err, raft.ErrLogNotFound) != (index <= 7) {
			t.Fatalf("entry %d: %v", index, err)
		}
	}
}

// The metrics include the age of a sync in progress, and a sync of over a second is reported with its duration.
func TestSlowSyncIsReported(t *testing.T) {
	s, d := open(t, t.TempDir(), testnode.NewFaults(), 0)
	var reported time.Duration
	s.OnSlowSync = func(took time.Duration) { reported = took }
	d.stall = make(chan struct{})
	go func() {
		for s.Metrics().WaitingSeconds < 2 {
			time.Sleep(10 * time.Millisecond)
		}
		close(d.stall)
	}()
	store(t, s, entries(1, 1, 1))
	if waiting := s.Metrics().WaitingSeconds; reported < time.Second || waiting != 0 {
		t.Fatal(reported, waiting)
	}
}
