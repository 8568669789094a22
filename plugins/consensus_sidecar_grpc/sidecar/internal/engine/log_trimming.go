package engine

import (
	"context"
	"errors"
	"math"
	"time"

	"github.com/hashicorp/raft"

	pb "raftkv/sidecar/internal/consensuspb"
)

const (
	// trimInterval is the time between two attempts to shorten a log that is too long. The node needs it to become
	// durable.
	trimInterval = time.Second
	// snapshotReceiverTimeout is the time after which a silent member that was sent a snapshot counts as gone.
	snapshotReceiverTimeout = 10 * time.Second
	// defaultSnapshotBudget is the budget for members that are sent a snapshot, until the node sets a budget.
	defaultSnapshotBudget = 1 << 30
)

// ErrLogRetained: the log was not trimmed because a member still needs it. This is not a failure.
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
	first, unknown := e.store.FirstIndex()
	if unknown != nil {
		return 0, unknown
	}
	return first, err
}

// trimTo removes entries at or below an index. For that, Raft makes a snapshot, which here is the node's promise that
// its store is durable up to the applied index. The removal may happen after ctx is done.
func (e *Engine) trimTo(ctx context.Context, running *running, index uint64) error {
	first, err := e.store.FirstIndex()
	if err != nil || first == 0 || first > index {
		return err
	}
	if !running.snapshots.IsSending() {
		index = e.retainForSnapshots(ctx, running, index)
	}
	if running.snapshots.IsSending() { // a snapshot transfer may have started while members were probed
		index = min(index, e.beyondSnapshotBudget())
	}
	if index < first {
		return ErrLogRetained
	}
	e.store.AllowTrim(index)
	return moveBase(ctx, running)
}

// moveBase moves the snapshot position to the applied index, and removes the entries that the store allows.
func moveBase(ctx context.Context, running *running) (err error) {
	made := make(chan error, 1)
	go func() { made <- running.raft.Snapshot().Error() }()
	select {
	case err = <-made:
	case <-ctx.Done():
		return unavailable("timed out waiting for the node to sync its store to disk")
	}
	if err == nil || errors.Is(err, raft.ErrNothingNewToSnapshot) {
		return nil
	}
	return unavailable("%v", err)
}

// retainForSnapshots reduces the index up to which the log may be trimmed. A member that was sent a snapshot needs the
// entries after it. Without them it would need another snapshot, and under steady writes never catch up.
func (e *Engine) retainForSnapshots(ctx context.Context, running *running, index uint64) uint64 {
	sent := running.snapshots.Sent.Load()
	if sent == e.snapshotsCaughtUp.Load() || running.raft.State() != raft.Leader {
		return index
	}
	e.probeAll(ctx, listTimeout)
	first, err := e.store.FirstIndex()
	if err != nil {
		return index
	}
	lowest := index
	e.probes.mu.Lock()
	for _, found := range e.probes.all {
		if found.response.GetLast().GetIndex() == 0 {
			if min(running.snapshots.IdleFor(), time.Since(found.lastRunningAt)) < snapshotReceiverTimeout {
				lowest = min(lowest, first-1)
			}
			continue
		}
		lowest = min(lowest, e.retainForMember(e.matchIndex(found.response), first, index))
	}
	e.probes.mu.Unlock()
	if lowest == index {
		e.snapshotsCaughtUp.Store(sent)
	}
	return max(lowest, min(index, e.beyondSnapshotBudget()))
}

func (e *Engine) beyondSnapshotBudget() uint64 {
	return e.store.TrimIndex(math.MaxUint64, e.budget.Load().GetCopyBytes())
}

// retainForMember reduces an index for a member whose log matches up to match. One below first needs a snapshot in any
// case. For the others, some entries below the match stay: Raft's messages refer to the entry before them, and are
// repeated if a response is lost.
func (e *Engine) retainForMember(match, first, index uint64) uint64 {
	if match > 0 && match+1 >= first && match < index {
		return match - min(match, uint64(e.config.CatchUpEntries())+1)
	}
	return index
}

// retainForLagging reduces the index up to which the log may be trimmed, within the budget, so that a member that is
// down or behind needs no snapshot. Followers do that too, as one of them may lead when it returns.
func (e *Engine) retainForLagging(index uint64) uint64 {
	budget := e.budget.Load()
	first, err := e.store.FirstIndex()
	if err != nil || first == 0 || budget.GetAwayEntries() == 0 || budget.GetAwayBytes() == 0 {
		return index
	}
	lowest, servers := index, e.servers()
	e.probes.mu.Lock()
	for _, server := range servers {
		if response := e.probes.all[server.ID].lastRunning; response != nil {
			lowest = min(lowest, e.retainForMember(e.matchIndex(response), first, index))
		} else if server.ID != e.me { // a member that has never responded may need any entry
			lowest = min(lowest, first-1)
		}
	}
	e.probes.mu.Unlock()
	return max(lowest, min(index, e.store.TrimIndex(budget.GetAwayEntries(), budget.GetAwayBytes())))
}

// checkLogSize is called when entries were stored, and when other members may need fewer.
func (e *Engine) checkLogSize() {
	log := e.store.Metrics()
	if log.Bytes > e.config.KeepBytes+e.config.KeepBytes/4 || log.Entries > 2*e.config.KeepEntries {
		notify(e.growth)
	}
}

// trimLoop limits the log's size, even if the node never asks to trim.
func (e *Engine) trimLoop(ctx context.Context, running *running) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-e.growth:
		}
		if index := e.retainForLagging(e.store.TrimIndex(e.config.KeepEntries, e.config.KeepBytes)); index > 0 {
			if err := e.trimTo(ctx, running, index); err != nil && ctx.Err() == nil && !errors.Is(err, ErrLogRetained) {
				e.logger.Warn("the Raft log exceeds its retention limit and cannot be compacted yet",
					"reason", err.Error(), "check", "log_growth")
			}
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(trimInterval):
		}
	}
}
