package engine

import (
	"context"
	"errors"
	"math"
	"time"

	"github.com/hashicorp/raft"

	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/logstore"
)

const (
	// trimInterval is the time between two attempts to shorten a log that is too long. It gives the node time to sync
	// its store.
	trimInterval = time.Second
	// snapshotReceiverTimeout is the time after which a silent member that was sent a snapshot counts as gone.
	snapshotReceiverTimeout = 10 * time.Second
	// defaultSnapshotBudget is the budget for members that are sent a snapshot, until the node sets a budget.
	defaultSnapshotBudget = 1 << 30
	// freeSegmentsMin is the free disk space, in segments, below which the log shrinks under its retention limit. It
	// covers the next segment, and the reserve that the node keeps for the log.
	freeSegmentsMin = 3
)

// ErrLogRetained means that the log was not trimmed because a member still needs it. This is not a failure.
var ErrLogRetained = unavailable("cannot compact the Raft log: a follower needs it to catch up from a snapshot")

// SetLogBudget sets how long the log may grow for members that need it.
func (e *Engine) SetLogBudget(budget *pb.LogBudget) { e.budget.Store(budget) }

// Trim removes entries up to an index, unless a member needs them, and returns the first index that is left.
func (e *Engine) Trim(ctx context.Context, index uint64) (uint64, error) {
	running, err := e.requireRunning()
	if err != nil {
		return 0, err
	}
	err = e.trimTo(ctx, running, e.retainForLagging(index))
	first, readErr := e.store.FirstIndex()
	if readErr != nil {
		return 0, readErr
	}
	return first, err
}

// trimTo removes the entries at or below an index, except those that a member needs after receiving a snapshot. It
// returns ErrLogRetained if that leaves nothing to remove. The removal may still happen after ctx is done.
func (e *Engine) trimTo(ctx context.Context, running *running, index uint64) error {
	first, err := e.store.FirstIndex()
	if err != nil {
		return err
	}
	if hasNothingToTrim := first == 0 || first > index; hasNothingToTrim {
		return nil
	}
	if !running.snapshots.IsSending() {
		index = e.retainForSnapshots(ctx, running, index)
	}
	// This is checked again, because a snapshot transfer may have started while retainForSnapshots probed the members.
	if running.snapshots.IsSending() {
		// The receiver will need the entries after its snapshot, so as many stay as the budget allows.
		index = min(index, e.lastIndexOverSnapshotBudget())
	}
	if index < first {
		return ErrLogRetained
	}
	// Raft removes entries only as part of a snapshot, and the store lets it remove only those up to index.
	e.store.AllowTrim(index)
	return takeSnapshot(ctx, running)
}

// takeSnapshot makes Raft take a snapshot at the applied index, and then remove the entries that the store allows. No
// data is copied: here a snapshot is the node's promise that its store is durable up to that index.
func takeSnapshot(ctx context.Context, running *running) (err error) {
	result := make(chan error, 1)
	go func() { result <- running.raft.Snapshot().Error() }()
	select {
	case err = <-result:
	case <-ctx.Done():
		return unavailable("timed out waiting for the node to sync its store to disk")
	}
	if err == nil || errors.Is(err, raft.ErrNothingNewToSnapshot) {
		return nil
	}
	return unavailable("%v", err)
}

// retainForSnapshots lowers the index up to which a leader trims its log, so that members that were sent a snapshot
// still find the entries after it. Otherwise they would need another snapshot, and under steady writes never catch up.
// Entries that exceed the snapshot budget are not retained.
func (e *Engine) retainForSnapshots(ctx context.Context, running *running, index uint64) uint64 {
	snapshotsSent := running.snapshots.Sent.Load()
	haveAllReceiversCaughtUp := snapshotsSent == e.snapshotsCaughtUp.Load()
	if haveAllReceiversCaughtUp || running.raft.State() != raft.Leader {
		return index
	}
	e.probeAll(ctx, listTimeout)
	first, err := e.store.FirstIndex()
	if err != nil {
		return index
	}
	trimIndex := e.retainForProbedMembers(running, first, index)
	if trimIndex == index {
		// No member holds the trim back, so later trims need no probes until the next snapshot is sent.
		e.snapshotsCaughtUp.Store(snapshotsSent)
	}
	overBudget := min(index, e.lastIndexOverSnapshotBudget())
	return max(trimIndex, overBudget)
}

// retainForProbedMembers lowers a trim index until every probed member can continue from the log, which begins at first.
func (e *Engine) retainForProbedMembers(running *running, first, index uint64) uint64 {
	keepAll := first - 1
	trimIndex := index
	e.probes.mu.Lock()
	defer e.probes.mu.Unlock()
	for _, member := range e.probes.all {
		if member.isRunning() {
			trimIndex = min(trimIndex, e.retainForMember(e.matchIndex(member.response), first, index))
			continue
		}
		// A silent member may need any entry. It counts as gone once its last response and the last snapshot are old.
		silentFor := min(running.snapshots.IdleFor(), time.Since(member.lastRunningAt))
		if silentFor < snapshotReceiverTimeout {
			trimIndex = min(trimIndex, keepAll)
		}
	}
	return trimIndex
}

// lastIndexOverSnapshotBudget returns the newest entry that does not fit into the bytes that the log may keep for
// receivers of snapshots; 0 if the whole log fits.
func (e *Engine) lastIndexOverSnapshotBudget() uint64 {
	return e.store.TrimIndex(math.MaxUint64, e.budget.Load().GetCopyBytes())
}

// retainForMember lowers a trim index for a member whose log matches this one up to match. This log begins at first.
func (e *Engine) retainForMember(match, first, index uint64) uint64 {
	needsSnapshotAnyway := match == 0 || match+1 < first
	if needsSnapshotAnyway || match >= index {
		return index
	}
	// Raft repeats a message whose response was lost, and each message refers to the entry before it. So one message's
	// worth of entries stays, and one more.
	margin := uint64(e.config.CatchUpEntries()) + 1
	return match - min(match, margin)
}

// retainForLagging lowers the index up to which the log is trimmed, so that a member that is down or behind needs no
// snapshot. Entries that exceed the budget for such members are not retained. Followers retain entries too, as one of
// them may lead when the member returns.
func (e *Engine) retainForLagging(index uint64) uint64 {
	budget := e.budget.Load()
	entriesMax, bytesMax := budget.GetAwayEntries(), budget.GetAwayBytes()
	first, err := e.store.FirstIndex()
	isLogEmpty := first == 0
	if err != nil || isLogEmpty || entriesMax == 0 || bytesMax == 0 {
		return index
	}
	servers := e.servers()
	trimIndex := index
	e.probes.mu.Lock()
	for _, server := range servers {
		if response := e.probes.all[server.ID].lastRunning; response != nil {
			trimIndex = min(trimIndex, e.retainForMember(e.matchIndex(response), first, index))
		} else if server.ID != e.me {
			// A member that has never responded may need any entry.
			trimIndex = min(trimIndex, first-1)
		}
	}
	e.probes.mu.Unlock()
	overBudget := min(index, e.store.TrimIndex(entriesMax, bytesMax))
	return max(trimIndex, overBudget)
}

// checkLogSize wakes trimLoop if the log is well above its retention limit. It is called when entries were stored, and
// when other members may need fewer.
func (e *Engine) checkLogSize() {
	log := e.store.Metrics()
	if log.Bytes > e.config.KeepBytes+e.config.KeepBytes/4 || log.Entries > 2*e.config.KeepEntries {
		notify(e.logTooLong)
	}
}

// checkFreeSpace wakes trimLoop if the log must shrink because its disk is nearly full.
func (e *Engine) checkFreeSpace() {
	if e.mustFreeSegment() {
		notify(e.logTooLong)
	}
}

// mustFreeSegment returns whether the disk is nearly full, and the log has a segment that a trim could delete.
//
// The node's store keeps the space of deleted keys in its own file. Without such trims, the retained entries could take
// the rest of the disk, and the node would refuse writes however many keys are deleted.
func (e *Engine) mustFreeSegment() bool {
	segments, freeBytes, err := logstore.DiskUsage(logDirectory(e.config))
	if err != nil {
		e.logger.Debug("cannot measure the free space of the Raft log", "reason", err.Error())
		return false
	}
	return segments > 1 && freeBytes < freeSegmentsMin*uint64(e.config.LogSegmentBytes)
}

// indexThatFreesSegment returns the trim index that removes a segment's worth of entries, except those that a running
// member needs. A snapshot would hardly fit on a full disk.
func (e *Engine) indexThatFreesSegment(running *running) uint64 {
	first, err := e.store.FirstIndex()
	if isLogEmpty := first == 0; err != nil || isLogEmpty {
		return 0
	}
	// A log that is shorter than a segment may still span two of them, so all but its newest entry must go.
	index := e.store.TrimIndex(1, math.MaxUint64)
	if logBytes, segmentBytes := e.store.Metrics().Bytes, uint64(e.config.LogSegmentBytes); logBytes > segmentBytes {
		index = e.store.TrimIndex(math.MaxUint64, logBytes-segmentBytes)
	}
	return e.retainForProbedMembers(running, first, index)
}

// trimLoop trims the log whenever it has grown too long, even if the node never asks for that. It trims at most once
// in trimInterval.
func (e *Engine) trimLoop(ctx context.Context, running *running) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-e.logTooLong:
		}
		e.trimToRetentionLimit(ctx, running)
		select {
		case <-ctx.Done():
			return
		case <-time.After(trimInterval):
		}
	}
}

// trimToRetentionLimit removes the entries that no member needs and that exceed the configured limits, or the space on
// a nearly full disk. It logs a failure.
func (e *Engine) trimToRetentionLimit(ctx context.Context, running *running) {
	index := e.retainForLagging(e.store.TrimIndex(e.config.KeepEntries, e.config.KeepBytes))
	if e.mustFreeSegment() {
		index = max(index, e.indexThatFreesSegment(running))
	}
	if index == 0 {
		return
	}
	err := e.trimTo(ctx, running, index)
	isStopping := ctx.Err() != nil
	if err != nil && !isStopping && !errors.Is(err, ErrLogRetained) {
		e.logger.Warn("the Raft log exceeds its retention limit and cannot be compacted yet",
			"reason", err.Error(), "check", "log_growth")
	}
}
