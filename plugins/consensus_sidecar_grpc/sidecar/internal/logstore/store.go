// Package logstore wraps Raft's log on disk (raft-wal). It exits the process if the disk fails, stalls or returns
// corrupt data, limits how far the log may be trimmed, and observes every entry that is appended.
package logstore

import (
	"errors"
	"fmt"
	"math"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/report"
)

// Disk is the wrapped log.
type Disk interface {
	raft.LogStore
	raft.StableStore
	Close() error
}

// Store implements raft.LogStore, raft.StableStore and raft.MonotonicLogStore.
//
// After a failed write, a disk may have lost data that it reported as written. So the store never retries one, but
// exits the process: Raft itself would continue, and could be elected again.
type Store struct {
	disk        Disk
	faults      report.Faults
	timeout     time.Duration
	cache       *cache
	closed      atomic.Bool
	leadsOthers atomic.Pointer[func() bool]

	mu            sync.Mutex
	queue         []pendingBatch // waiting for the disk
	writing       bool
	firstUnsynced uint64     // index of the first unsynced entry, or allSynced
	synced        *sync.Cond // signalled after each write
	sizes         sizeIndex
	trimLimit     uint64 // entries at or below it may be removed
	expected      map[*byte]*Proposal
	lastNoop      uint64 // see LastNoop
	metrics       Metrics
	writeBegan    time.Time // start of the write that is running, while `writing` is set

	// Base returns the index up to which entries are committed and durable in the node's store. If Raft removes
	// entries from above it, they were never committed.
	Base func() uint64
	// OnNoop is called when an entry was stored that Raft does not show to its state machine; OnGrowth when the log
	// has grown.
	OnNoop, OnGrowth func()
	// OnSlowSync is called after each write that took longer than slowSync.
	OnSlowSync func(time.Duration)
}

const slowSync = time.Second

// Metrics are the log's metrics. All but its size are counted since the start.
type Metrics struct {
	Syncs                       uint64
	SyncSeconds, SyncSecondsMax float64
	WaitingSeconds              float64 // the age of a sync that is still running
	Entries, Bytes              uint64
}

// Open wraps a log on disk and reads it to count its entries.
func Open(disk Disk, faults report.Faults, timeout time.Duration, cacheBytes int) (*Store, error) {
	s := &Store{
		disk: disk, faults: faults, timeout: timeout, cache: newCache(cacheBytes),
		expected: map[*byte]*Proposal{},
		Base:     func() uint64 { return math.MaxUint64 }, OnNoop: func() {}, OnGrowth: func() {},
		OnSlowSync: func(time.Duration) {},
	}
	s.synced = sync.NewCond(&s.mu)
	first, err := disk.FirstIndex()
	if err != nil {
		return nil, err
	}
	last, err := disk.LastIndex()
	if err != nil {
		return nil, err
	}
	for index := first; index <= last && index > 0; index++ {
		var entry raft.Log
		if err := disk.GetLog(index, &entry); err != nil {
			return nil, fmt.Errorf("entry %d of the log cannot be read: %w", index, err)
		}
		s.sizes.add(index, uint64(len(entry.Data)))
	}
	// Any stored entry may be a no-op, so the last one is assumed to be.
	s.lastNoop = last
	return s, nil
}

// ---------------------------------------------------------------------------------------------------------------- raft

// FirstIndex returns 0 for an empty log.
func (s *Store) FirstIndex() (uint64, error) { return s.disk.FirstIndex() }

// LastIndex returns 0 for an empty log.
func (s *Store) LastIndex() (uint64, error) { return s.disk.LastIndex() }

// IsMonotonic makes Raft empty the log after installing a snapshot.
func (s *Store) IsMonotonic() bool { return true }

// GetLog reads an entry from the cache or the disk, and returns raft.ErrLogNotFound for a missing one. Corruption
// exits the process, and so does any other error unless the store was closed.
func (s *Store) GetLog(index uint64, entry *raft.Log) error {
	if s.cache.get(index, entry) {
		return nil
	}
	// The entry may still be queued for the disk.
	s.WaitSynced(index)
	first, err := s.disk.FirstIndex()
	if err == nil && index < first {
		// raft-wal still finds removed entries in its newest file. Without this check, followers would be sent those.
		return raft.ErrLogNotFound
	}
	if err == nil {
		err = s.disk.GetLog(index, entry)
	}

	if errors.Is(err, ErrCorrupt) {
		s.faults.Fatal(report.ExitMismatch, err.Error())
	}
	hasReadFailed := err != nil && !errors.Is(err, raft.ErrLogNotFound)
	if hasReadFailed && !s.closed.Load() {
		s.faults.Fatal(report.ExitDisk, fmt.Sprintf("entry %d of the log cannot be read: %v", index, err))
	}
	return err
}

// StoreLog stores one entry.
func (s *Store) StoreLog(entry *raft.Log) error { return s.StoreLogs([]*raft.Log{entry}) }

// StoreLogs writes entries and syncs them. On a leader with followers, it may return before the sync.
func (s *Store) StoreLogs(logs []*raft.Log) error {
	last := logs[len(logs)-1].Index
	s.enqueue(pendingBatch{logs, s.matchProposals(logs)})
	if s.mayDeferSync(logs) {
		go func() {
			// Yielding lets the entries go to the followers first: a sync keeps its core until Go notices that it
			// blocks.
			runtime.Gosched()
			s.WaitSynced(last)
		}()
	} else {
		s.WaitSynced(last)
	}
	s.cache.add(logs)
	s.recordAppend(logs)
	return nil
}

// DeleteRange removes entries from one end of the log: old ones after a snapshot (compaction), or uncommitted ones
// that conflict with the leader's. Compaction stops at the limit set by AllowTrim, so it may remove nothing.
func (s *Store) DeleteRange(first, last uint64) error {
	s.WaitSynced(last)
	logStart, err := s.FirstIndex()
	if err != nil {
		return err
	}
	isPrefix := first <= logStart
	// Base is the index of the latest snapshot. A range that begins above it was never committed.
	isCompaction := isPrefix && first <= s.Base()
	if isCompaction {
		s.mu.Lock()
		last = min(last, s.trimLimit)
		s.mu.Unlock()
		if last < first {
			return nil
		}
	}
	s.runOrExit("truncated", false, func() error { return s.disk.DeleteRange(first, last) })
	s.cache.remove(first, last)
	s.recordDelete(first, last, isPrefix)
	return nil
}

// recordDelete updates what the store tracks about the log after the entries from first to last were removed. They
// were the log's oldest entries if isPrefix is set, and else its newest.
func (s *Store) recordDelete(first, last uint64, isPrefix bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if includesNewestEntry := last >= s.sizes.last; includesNewestEntry {
		s.lastNoop = min(s.lastNoop, first-1)
	}
	if !isPrefix {
		s.sizes.truncate(first - 1)
		return
	}
	s.sizes.dropFront(last)
	if isLogEmpty := s.sizes.last == 0; isLogEmpty {
		// The permission to trim must not carry over to entries that are appended later.
		s.trimLimit = 0
	}
}

// Set stores a value for Raft.
func (s *Store) Set(key, value []byte) error {
	// Other members rely on all entries that were stored before a new term or vote.
	s.WaitAllSynced()
	s.runOrExit("written", false, func() error { return s.disk.Set(key, value) })
	return nil
}

// SetUint64 stores a number for Raft, such as its term or the term of its vote. Raft writes the vote's term before
// the candidate. A crash in between would pair the new term with the old candidate, which would get the vote without
// a check of its log. So the old candidate is removed first.
func (s *Store) SetUint64(key []byte, value uint64) error {
	if string(key) == "LastVoteTerm" {
		if err := s.Set([]byte("LastVoteCand"), nil); err != nil {
			return err
		}
	}
	s.WaitAllSynced()
	s.runOrExit("written", false, func() error { return s.disk.SetUint64(key, value) })
	return nil
}

// Get returns a value stored by Raft.
func (s *Store) Get(key []byte) ([]byte, error) { return s.disk.Get(key) }

// GetUint64 returns a number stored by Raft.
func (s *Store) GetUint64(key []byte) (uint64, error) { return s.disk.GetUint64(key) }

// runOrExit runs a disk operation, and exits the process if it fails or takes too long. verb describes it in messages,
// such as "written". isAppend is true for an append of entries, and false for a change of the log's metadata.
func (s *Store) runOrExit(verb string, isAppend bool, operation func() error) {
	began := time.Now()
	timeout := s.timeout
	if !isAppend {
		// A change of the metadata takes two syncs.
		timeout *= 2
	}
	var hasFinished atomic.Bool
	watchdog := s.startWatchdog(verb, timeout, &hasFinished)
	err := operation()
	hasFinished.Store(true)
	watchdog.Stop()
	if err != nil {
		s.faults.Fatal(report.ExitDisk, fmt.Sprintf("the log could not be %s: %v", verb, err))
	}
	if took := time.Since(began); took > slowSync {
		s.OnSlowSync(took)
	}
	if isAppend {
		s.mu.Lock()
		seconds := time.Since(began).Seconds()
		s.metrics.Syncs++
		s.metrics.SyncSeconds += seconds
		s.metrics.SyncSecondsMax = max(s.metrics.SyncSecondsMax, seconds)
		s.mu.Unlock()
	}
}

// startWatchdog starts a timer that exits the process unless hasFinished is set within the timeout.
func (s *Store) startWatchdog(verb string, timeout time.Duration, hasFinished *atomic.Bool) *time.Timer {
	// The last part of the timeout starts only once this process runs again: a suspended process may not have seen yet
	// that the disk operation has finished.
	gracePeriod := min(time.Second, timeout/2)
	return time.AfterFunc(timeout-gracePeriod, func() {
		time.Sleep(gracePeriod)
		if !hasFinished.Load() {
			s.faults.Fatal(report.ExitDisk, fmt.Sprintf("the log was not %s within %v: the disk is stalled", verb, timeout))
		}
	})
}

// ---------------------------------------------------------------------------------------------------------------- ours

// recordAppend updates the log's size and its newest no-op after an append, and calls OnNoop and OnGrowth.
func (s *Store) recordAppend(logs []*raft.Log) {
	s.mu.Lock()
	hasNoop := false
	for _, entry := range logs {
		s.sizes.add(entry.Index, uint64(len(entry.Data)))
		if entry.Type != raft.LogCommand && entry.Type != raft.LogConfiguration {
			s.lastNoop, hasNoop = entry.Index, true
		}
	}
	s.mu.Unlock()
	if hasNoop {
		s.OnNoop()
	}
	s.OnGrowth()
}

// LastNoop returns the index of the newest entry that Raft may not pass to its state machine. After a start, that is
// assumed of the log's last entry.
func (s *Store) LastNoop() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.lastNoop
}

// AllowTrim lets Raft remove entries at or below an index. This holds until the log is empty.
func (s *Store) AllowTrim(index uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.trimLimit = max(s.trimLimit, index)
}

// AllowTrimAll lets Raft remove all current entries. If there are none, Raft removes nothing, so this must not apply to
// later ones.
func (s *Store) AllowTrimAll() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.trimLimit = max(s.trimLimit, s.sizes.last)
}

// TrimIndex returns the newest index with more than this many entries or bytes after it; 0 if there is none.
func (s *Store) TrimIndex(entries, bytes uint64) uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.sizes.trimIndex(entries, bytes)
}

// Metrics returns the current metrics.
func (s *Store) Metrics() Metrics {
	s.mu.Lock()
	defer s.mu.Unlock()
	f := s.metrics
	if s.writing {
		f.WaitingSeconds = time.Since(s.writeBegan).Seconds()
	}
	f.Entries, f.Bytes = s.sizes.entries(), s.sizes.bytes()
	return f
}

// Close closes the log on disk. All entries must be synced by then; see WaitAllSynced.
func (s *Store) Close() error {
	s.closed.Store(true)
	return s.disk.Close()
}
