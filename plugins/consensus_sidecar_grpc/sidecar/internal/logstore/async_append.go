package logstore

import (
	"math"
	"time"

	"github.com/hashicorp/raft"
)

// A leader sends entries while it writes them: StoreLogs returns before they are synced, and Raft counts the leader
// as having them. This is safe because Raft receives the followers' responses only once the entries are synced here;
// see WaitSynced.

// allSynced is the value of Store.firstUnsynced while every entry is synced.
const allSynced = 0

// pendingBatch is a batch of entries that waits to be written to disk.
type pendingBatch struct {
	logs      []*raft.Log
	proposals []*Proposal
}

// SetLeaderCheck sets the function that reports whether this member leads others, so that it cannot commit anything
// alone.
func (s *Store) SetLeaderCheck(leads func() bool) { s.leadsOthers.Store(&leads) }

// mayDeferSync reports whether StoreLogs may return before the sync. Membership changes are synced at once, as they
// decide whether other members are needed to commit.
func (s *Store) mayDeferSync(logs []*raft.Log) bool {
	leads := s.leadsOthers.Load()
	if leads == nil || !(*leads)() {
		return false
	}
	for _, entry := range logs {
		if entry.Type == raft.LogConfiguration {
			return false
		}
	}
	return true
}

// enqueue adds a batch for the disk, which writes all queued batches together.
func (s *Store) enqueue(batch pendingBatch) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.firstUnsynced == allSynced {
		s.firstUnsynced = batch.logs[0].Index
	}
	s.queue = append(s.queue, batch)
}

// WaitSynced waits until all entries at or below an index are synced. There is no writer goroutine: a caller that
// finds the disk idle writes all queued batches itself, and the other callers wait for it.
func (s *Store) WaitSynced(index uint64) {
	s.mu.Lock()
	for s.firstUnsynced != allSynced && s.firstUnsynced <= index {
		if s.writing {
			s.synced.Wait()
			continue
		}
		queue := s.queue
		s.queue, s.writing, s.writeBegan = nil, true, time.Now()
		// The lock is released during the write, so that further batches can be queued meanwhile.
		s.mu.Unlock()
		s.write(queue)
		s.mu.Lock()
		s.writing, s.firstUnsynced = false, allSynced
		if len(s.queue) > 0 {
			s.firstUnsynced = s.queue[0].logs[0].Index
		}
		s.synced.Broadcast()
	}
	s.mu.Unlock()
}

// IsSynced reports whether WaitSynced would return at once.
func (s *Store) IsSynced(index uint64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.firstUnsynced == allSynced || s.firstUnsynced > index
}

// WaitAllSynced waits until everything that Raft's thread has stored is synced.
func (s *Store) WaitAllSynced() { s.WaitSynced(math.MaxUint64) }

// write writes and syncs the batches in one disk operation, and then completes their proposals.
func (s *Store) write(queue []pendingBatch) {
	var logs []*raft.Log
	for _, batch := range queue {
		logs = append(logs, batch.logs...)
	}
	s.runOrExit("written", true, func() error { return s.disk.StoreLogs(logs) })
	for _, batch := range queue {
		for _, proposal := range batch.proposals {
			close(proposal.done)
		}
	}
}
