package node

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

// runBytes limits one batch, so that the node's event loop can serve other tasks between two.
const runBytes = 256 << 10

// againAfter is the backoff after a failed call, for a node that refuses at once.
const againAfter = 20 * time.Millisecond

// Feeder delivers committed entries to the node. It reads them from the log, so Raft does not wait for the node. It
// always continues from the position that the node reports: it skips entries that the node has, and first sends those
// that it lacks.
type Feeder struct {
	machine    *Client
	log        raft.LogStore
	remembered *state.File
	faults     report.Faults
	logger     *slog.Logger
	entriesMax int

	committed atomic.Uint64
	wake      chan struct{}

	mu      sync.Mutex // one call at a time
	greeted bool       // the node's state was checked since the last failed call

	position  atomic.Uint64
	taken     chan struct{} // wakes AwaitTaken
	made      time.Time     // times count from here, as the system's date may change
	busySince atomic.Int64  // nanoseconds since made; 0: no call is waiting

	figuresMu sync.Mutex
	figures   FeederFigures

	// OnCommitted is called with the same index as Committed.
	OnCommitted func(index uint64)
}

// FeederFigures are the feeder's metrics, counted since the start.
type FeederFigures struct {
	Calls               uint64
	Seconds, SecondsMax float64
}

// NewFeeder starts from the node's state, which must fit the log.
func NewFeeder(machine *Client, log raft.LogStore, remembered *state.File, at *pb.NodeState,
	faults report.Faults, logger *slog.Logger, entriesMax int,
) (*Feeder, error) {
	f := &Feeder{
		machine: machine, log: log, remembered: remembered, faults: faults, logger: logger,
		entriesMax: entriesMax, wake: make(chan struct{}, 1), taken: make(chan struct{}, 1), made: time.Now(),
		OnCommitted: func(uint64) {},
	}
	return f, f.take(at)
}

// Position returns the index that the node has applied.
func (f *Feeder) Position() uint64 { return f.position.Load() }

// AwaitTaken waits up to limit for the node's next response, unless the node has applied index. If there are several
// callers, a response wakes one of them.
func (f *Feeder) AwaitTaken(index uint64, limit time.Duration) {
	select {
	case <-f.taken: // an earlier response
	default:
	}
	if f.Position() < index {
		select {
		case <-f.taken:
		case <-time.After(limit):
		}
	}
}

// Busy returns how long the current call to the node has been waiting.
func (f *Feeder) Busy() time.Duration {
	since := f.busySince.Load()
	if since == 0 {
		return 0
	}
	return time.Since(f.made) - time.Duration(since)
}

// Figures returns the current metrics.
func (f *Feeder) Figures() FeederFigures {
	f.figuresMu.Lock()
	defer f.figuresMu.Unlock()
	return f.figures
}

// Committed schedules the delivery of entries up to an index.
func (f *Feeder) Committed(index uint64) {
	for known := f.committed.Load(); known < index; known = f.committed.Load() {
		if f.committed.CompareAndSwap(known, index) {
			break
		}
	}
	select {
	case f.wake <- struct{}{}:
	default:
	}
	f.OnCommitted(index)
}

// Run delivers entries until the context is done.
func (f *Feeder) Run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-f.wake:
			_ = f.Feed(ctx, f.committed.Load()) // fails only when the context is done
		}
	}
}

// Feed delivers entries until the node has applied `index`, which is committed. It fails only when the context is done.
func (f *Feeder) Feed(ctx context.Context, index uint64) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	defer f.busySince.Store(0)
	for f.Position() < index {
		before := f.Position()
		f.wait()
		if err := f.advance(ctx, index); err != nil {
			if ctx.Err() != nil {
				return ctx.Err()
			}
			f.greeted = false
			f.logger.Warn("the node did not take entries; it is asked again", "from", before+1, "reason", err.Error())
		}
		if f.Position() > before {
			f.busySince.Store(0)
			continue
		}
		select { // the position is unchanged or lower
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(againAfter):
		}
	}
	return ctx.Err()
}

func (f *Feeder) wait() {
	f.busySince.CompareAndSwap(0, max(1, int64(time.Since(f.made))))
}

func (f *Feeder) advance(ctx context.Context, index uint64) error {
	if !f.greeted {
		if err := f.greet(ctx); err != nil || f.Position() >= index {
			return err
		}
	}
	run, err := f.run(index)
	if err != nil {
		return err
	}
	began, sent := time.Now(), run[len(run)-1]
	answer, err := f.machine.ApplyEntries(ctx, &pb.ApplyEntriesRequest{
		PrevIndex: run[0].Index - 1, Entries: run, IsAll: sent.Index >= max(index, f.committed.Load()),
	})
	if err != nil {
		return err
	}
	f.count(time.Since(began))
	if answer.GetApplied().GetIndex() != sent.Index || answer.GetApplied().GetTerm() != sent.Term {
		f.logger.Warn("the node stands elsewhere than where it was put", "sent", sent.Index,
			"applied", answer.GetApplied().GetIndex())
		if err := f.check(answer); err != nil {
			return err
		}
	}
	return f.take(answer)
}

func (f *Feeder) greet(ctx context.Context) error {
	answer, err := f.machine.Handshake(ctx, &pb.HandshakeRequest{Protocol: config.Protocol})
	if err != nil {
		if status.Code(err) == codes.FailedPrecondition {
			f.faults.Fatal(report.ExitMisfit, "the node refused its sidecar: "+status.Convert(err).Message())
		}
		return err
	}
	if err := f.check(answer); err != nil {
		return err
	}
	f.greeted = true
	return f.take(answer)
}

// check exits the process if an unexpected position does not belong to this log.
func (f *Feeder) check(found *pb.NodeState) error {
	err := Fit(found, f.remembered.Get(), f.log)
	if errors.Is(err, ErrMisfit) {
		f.faults.Fatal(report.ExitMisfit, err.Error())
	}
	return err
}

// take accepts the node's state as the new position.
func (f *Feeder) take(found *pb.NodeState) error {
	if err := f.remember(found); err != nil {
		return err
	}
	f.position.Store(found.GetApplied().GetIndex())
	select {
	case f.taken <- struct{}{}:
	default:
	}
	return nil
}

// remember stores the history id of the log, once the node has one.
func (f *Feeder) remember(found *pb.NodeState) error {
	if len(found.GetHistoryId()) == 0 {
		return nil
	}
	known, history := f.remembered.Get(), hex.EncodeToString(found.GetHistoryId())
	if known.HistoryID == history {
		return nil
	}
	if known.HistoryID != "" {
		return misfit("its history turned from %s into %s", known.HistoryID, history)
	}
	err := f.remembered.Change(func(r *state.Remembered) {
		r.HistoryID, r.ClusterID = history, found.GetClusterId()
	})
	if err != nil {
		f.faults.Fatal(report.ExitDisk, fmt.Sprintf("state.json could not be written: %v", err))
	}
	return err
}

// run returns the next entries after the node's position, up to the limits of one batch.
func (f *Feeder) run(index uint64) ([]*pb.Entry, error) {
	var run []*pb.Entry
	bytes := 0
	for next := f.Position() + 1; next <= index && len(run) < f.entriesMax; next++ {
		entry, err := f.entry(next)
		if err != nil {
			return nil, err
		}
		if len(run) > 0 && bytes+len(entry.Data) > runBytes {
			break
		}
		bytes += len(entry.Data)
		run = append(run, entry)
	}
	return run, nil
}

func (f *Feeder) entry(index uint64) (*pb.Entry, error) {
	var entry raft.Log
	if err := f.log.GetLog(index, &entry); err != nil {
		return nil, fmt.Errorf("entry %d: %w", index, err)
	}
	return Translate(&entry)
}

func (f *Feeder) count(took time.Duration) {
	f.figuresMu.Lock()
	defer f.figuresMu.Unlock()
	f.figures.Calls++
	f.figures.Seconds += took.Seconds()
	f.figures.SecondsMax = max(f.figures.SecondsMax, took.Seconds())
}

// Install runs a call that replaces the node's store; no entries are applied meanwhile.
func (f *Feeder) Install(install func() (*pb.NodeState, error)) (*pb.NodeState, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.greeted = false
	found, err := install()
	if err != nil {
		return nil, err
	}
	return found, f.take(found)
}

// MakeDurable waits until the node's store would survive a power loss, up to a committed index.
func (f *Feeder) MakeDurable(ctx context.Context, index uint64) error {
	if err := f.Feed(ctx, index); err != nil {
		return err
	}
	answer, err := f.machine.MakeDurable(ctx, &pb.MakeDurableRequest{Index: index})
	if err != nil {
		return fmt.Errorf("the node did not make its store durable: %w", err)
	}
	if durable := answer.GetDurable().GetIndex(); durable < index {
		return fmt.Errorf("the node's store is durable up to %d only; the log stays until it is up to %d", durable, index)
	}
	return nil
}
