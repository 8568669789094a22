package fsm

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"raftkv/sidecar/internal/config"
	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/report"
	"raftkv/sidecar/internal/state"
)

// batchBytesMax limits one batch, so that the node's event loop can serve other tasks between two.
const batchBytesMax = 256 << 10

// retryInterval is the backoff after a failed call, for a node that refuses at once.
const retryInterval = 20 * time.Millisecond

// Applier delivers committed entries to the node. It reads them from the log, so Raft does not wait for the node. It
// always continues from the position that the node reports: it skips entries that the node has, and first sends those
// that it lacks.
type Applier struct {
	node       *Client
	log        raft.LogStore
	stateFile  *state.File
	faults     report.Faults
	logger     *slog.Logger
	entriesMax int

	committed atomic.Uint64
	wake      chan struct{}

	mu           sync.Mutex // held during each call that changes the node's store
	stateChecked bool       // the node's state was checked since the last failed call

	applied   atomic.Uint64
	responded chan struct{} // wakes WaitForProgress
	// Durations are measured from createdAt on the monotonic clock, as the system's date may change.
	createdAt time.Time
	busySince atomic.Int64 // nanoseconds since createdAt; 0: no call is waiting

	metricsMu sync.Mutex
	metrics   ApplierMetrics

	// OnCommitted is called with the same index as SetCommitIndex.
	OnCommitted func(index uint64)
}

// ApplierMetrics are the applier's metrics, counted since the start.
type ApplierMetrics struct {
	Calls               uint64
	Seconds, SecondsMax float64
}

// NewApplier starts from the node's state, which must fit the log.
func NewApplier(node *Client, log raft.LogStore, stateFile *state.File, at *pb.NodeState,
	faults report.Faults, logger *slog.Logger, entriesMax int,
) (*Applier, error) {
	a := &Applier{
		node: node, log: log, stateFile: stateFile, faults: faults, logger: logger,
		entriesMax: entriesMax, wake: make(chan struct{}, 1), responded: make(chan struct{}, 1), createdAt: time.Now(),
		OnCommitted: func(uint64) {},
	}
	return a, a.acceptState(at)
}

// AppliedIndex returns the index that the node has applied.
func (a *Applier) AppliedIndex() uint64 { return a.applied.Load() }

// WaitForProgress waits up to limit for the node's next response, unless the node has applied index. If there are
// several callers, a response wakes one of them.
func (a *Applier) WaitForProgress(index uint64, limit time.Duration) {
	// A signal that is left from an earlier response is discarded, or it would end the wait at once.
	select {
	case <-a.responded:
	default:
	}
	if a.AppliedIndex() < index {
		select {
		case <-a.responded:
		case <-time.After(limit):
		}
	}
}

// BusyFor returns how long the current call to the node has been waiting.
func (a *Applier) BusyFor() time.Duration {
	since := a.busySince.Load()
	if since == 0 {
		return 0
	}
	return time.Since(a.createdAt) - time.Duration(since)
}

// Metrics returns the current metrics.
func (a *Applier) Metrics() ApplierMetrics {
	a.metricsMu.Lock()
	defer a.metricsMu.Unlock()
	return a.metrics
}

// SetCommitIndex raises the commit index, and wakes Run to deliver the entries up to it. It never lowers the index,
// also if it is called concurrently.
func (a *Applier) SetCommitIndex(index uint64) {
	for known := a.committed.Load(); known < index; known = a.committed.Load() {
		if a.committed.CompareAndSwap(known, index) {
			break
		}
	}
	select {
	case a.wake <- struct{}{}:
	default:
	}
	a.OnCommitted(index)
}

// Run delivers entries until the context is done.
func (a *Applier) Run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-a.wake:
			// ApplyUpTo fails only when the context is done, which the next iteration handles.
			_ = a.ApplyUpTo(ctx, a.committed.Load())
		}
	}
}

// ApplyUpTo sends batches of entries to the node until it has applied index, which must be committed. It retries
// after every error, so it fails only when the context is done.
func (a *Applier) ApplyUpTo(ctx context.Context, index uint64) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	defer a.markIdle()
	for a.AppliedIndex() < index {
		appliedBefore := a.AppliedIndex()
		a.markBusy()
		if err := a.applyBatch(ctx, index); err != nil {
			if ctx.Err() != nil {
				return ctx.Err()
			}
			// It is unknown what the node has applied now, so the next attempt begins by querying its state.
			a.stateChecked = false
			a.logger.Warn("the node failed to apply entries; retrying", "from", appliedBefore+1, "reason", err.Error())
		}
		if hasProgressed := a.AppliedIndex() > appliedBefore; hasProgressed {
			a.markIdle()
			continue
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(retryInterval):
		}
	}
	return ctx.Err()
}

// markIdle resets the time that BusyFor reports.
func (a *Applier) markIdle() { a.busySince.Store(0) }

// markBusy starts the time that BusyFor reports, unless it is running already.
func (a *Applier) markBusy() {
	a.busySince.CompareAndSwap(0, max(1, int64(time.Since(a.createdAt))))
}

// applyBatch sends the node the next batch of entries, at most up to index, and records the position that it reports.
func (a *Applier) applyBatch(ctx context.Context, index uint64) error {
	if !a.stateChecked {
		// After a failed call the node's position is unknown. The handshake fetches it, and updates AppliedIndex.
		if err := a.handshake(ctx); err != nil {
			return err
		}
		if a.AppliedIndex() >= index {
			return nil
		}
	}
	batch, err := a.nextBatch(index)
	if err != nil {
		return err
	}

	began := time.Now()
	lastSent := batch[len(batch)-1]
	includesAllCommitted := lastSent.Index >= max(index, a.committed.Load())
	nodeState, err := a.node.ApplyEntries(ctx, &pb.ApplyEntriesRequest{
		PrevIndex: batch[0].Index - 1, Entries: batch, IsAll: includesAllCommitted,
	})
	if err != nil {
		return err
	}
	a.recordCall(time.Since(began))

	if applied := nodeState.GetApplied(); applied.GetIndex() != lastSent.Index || applied.GetTerm() != lastSent.Term {
		a.logger.Warn("the node's applied position differs from the last entry sent to it", "sent", lastSent.Index,
			"applied", applied.GetIndex())
		// Delivery may continue from an unexpected position only if that position belongs to this log.
		if err := a.checkState(nodeState); err != nil {
			return err
		}
	}
	return a.acceptState(nodeState)
}

// handshake queries the node's state, checks it against the log, and takes it as the position to continue from.
func (a *Applier) handshake(ctx context.Context) error {
	response, err := a.node.Handshake(ctx, &pb.HandshakeRequest{Protocol: config.Protocol})
	if err != nil {
		if status.Code(err) == codes.FailedPrecondition {
			a.faults.Fatal(report.ExitMismatch, "the node rejected the sidecar's handshake: "+status.Convert(err).Message())
		}
		return err
	}
	if err := a.checkState(response); err != nil {
		return err
	}
	a.stateChecked = true
	return a.acceptState(response)
}

// checkState exits the process if an unexpected position does not belong to this log.
func (a *Applier) checkState(nodeState *pb.NodeState) error {
	err := CheckConsistency(nodeState, a.stateFile.Get(), a.log)
	if errors.Is(err, ErrMismatch) {
		a.faults.Fatal(report.ExitMismatch, err.Error())
	}
	return err
}

// acceptState accepts the node's state as the new position.
func (a *Applier) acceptState(nodeState *pb.NodeState) error {
	if err := a.saveHistoryID(nodeState); err != nil {
		return err
	}
	a.applied.Store(nodeState.GetApplied().GetIndex())
	select {
	case a.responded <- struct{}{}:
	default:
	}
	return nil
}

// saveHistoryID stores the node's history id and cluster id in state.json when the node first reports them. The
// history id, or epoch, identifies the data that this log belongs to, so a later change of it is an error.
func (a *Applier) saveHistoryID(nodeState *pb.NodeState) error {
	if len(nodeState.GetHistoryId()) == 0 {
		// A new store has no history id yet.
		return nil
	}
	savedID := a.stateFile.Get().HistoryID
	reportedID := hex.EncodeToString(nodeState.GetHistoryId())
	if savedID == reportedID {
		return nil
	}
	if savedID != "" {
		return mismatch("the store's epoch changed from %s to %s", savedID, reportedID)
	}
	err := a.stateFile.Update(func(data *state.Data) {
		data.HistoryID, data.ClusterID = reportedID, nodeState.GetClusterId()
	})
	if err != nil {
		a.faults.Fatal(report.ExitDisk, fmt.Sprintf("state.json could not be written: %v", err))
	}
	return err
}

// nextBatch returns the next entries after the node's position, up to the limits of one batch.
func (a *Applier) nextBatch(index uint64) ([]*pb.Entry, error) {
	var batch []*pb.Entry
	bytes := 0
	for next := a.AppliedIndex() + 1; next <= index && len(batch) < a.entriesMax; next++ {
		entry, err := a.readEntry(next)
		if err != nil {
			return nil, err
		}
		if len(batch) > 0 && bytes+len(entry.Data) > batchBytesMax {
			break
		}
		bytes += len(entry.Data)
		batch = append(batch, entry)
	}
	return batch, nil
}

func (a *Applier) readEntry(index uint64) (*pb.Entry, error) {
	var entry raft.Log
	if err := a.log.GetLog(index, &entry); err != nil {
		return nil, fmt.Errorf("entry %d: %w", index, err)
	}
	return EntryToProto(&entry)
}

func (a *Applier) recordCall(took time.Duration) {
	a.metricsMu.Lock()
	defer a.metricsMu.Unlock()
	a.metrics.Calls++
	a.metrics.Seconds += took.Seconds()
	a.metrics.SecondsMax = max(a.metrics.SecondsMax, took.Seconds())
}

// Install runs a call that replaces the node's store; no entries are applied meanwhile.
func (a *Applier) Install(install func() (*pb.NodeState, error)) (*pb.NodeState, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.stateChecked = false
	nodeState, err := install()
	if err != nil {
		return nil, err
	}
	return nodeState, a.acceptState(nodeState)
}

// MakeDurable waits until the node's store would survive a power loss, up to a committed index.
func (a *Applier) MakeDurable(ctx context.Context, index uint64) error {
	if err := a.ApplyUpTo(ctx, index); err != nil {
		return err
	}
	response, err := a.node.MakeDurable(ctx, &pb.MakeDurableRequest{Index: index})
	if err != nil {
		return fmt.Errorf("the node failed to sync its store to disk: %w", err)
	}
	if durable := response.GetDurable().GetIndex(); durable < index {
		return fmt.Errorf("cannot compact the Raft log: the store is synced only up to index %d, not %d", durable, index)
	}
	return nil
}
