package fsm

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc"

	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/report"
	"raftkv/sidecar/internal/state"
)

const (
	// currentID names the snapshot that is created from the node's store when a follower needs it.
	currentID = "store"
	// installedID names a snapshot from the leader that the node has installed already.
	installedID = "installed"
)

const (
	// chunkBytes of a snapshot go to the node in one message, as each message costs it a millisecond.
	chunkBytes = 1 << 20
	// chunkWait limits the time to fill a chunk, so that the node sees the progress on a slow link too.
	chunkWait = 250 * time.Millisecond
)

// Snapshots implements raft.SnapshotStore. It has at most one snapshot, which is the node's store. The store may be
// newer than the snapshot's index.
type Snapshots struct {
	ctx          context.Context
	machine      pb.StateMachineClient
	applier      *Applier
	stateFile    *state.File
	faults       report.Faults
	allowTrimAll func()
	hasEntry     func(index, term uint64) bool

	mu         sync.Mutex // one change of the base at a time
	sending    atomic.Int64
	lastSentAt atomic.Pointer[time.Time]
	size       atomic.Int64

	// Sent and Installed count snapshots.
	Sent, Installed atomic.Uint64
}

// NewSnapshots returns the snapshot store. allowTrimAll permits removing the whole log. hasEntry reports whether the
// log has an entry, or had it before trimming.
func NewSnapshots(ctx context.Context, machine pb.StateMachineClient, applier *Applier, stateFile *state.File,
	faults report.Faults, allowTrimAll func(), hasEntry func(index, term uint64) bool,
) *Snapshots {
	return &Snapshots{
		ctx: ctx, machine: machine, applier: applier, stateFile: stateFile, faults: faults, allowTrimAll: allowTrimAll, hasEntry: hasEntry,
	}
}

// IsSending reports whether a follower is being sent a snapshot. The log above its label must stay until then.
func (s *Snapshots) IsSending() bool { return s.sending.Load() > 0 }

// IdleFor returns the time since the last snapshot was sent.
func (s *Snapshots) IdleFor() time.Duration {
	if last := s.lastSentAt.Load(); last != nil {
		return time.Since(*last)
	}
	return math.MaxInt64
}

// SetIncomingSize sets the length of the next incoming snapshot, which Raft does not pass on.
func (s *Snapshots) SetIncomingSize(bytes int64) { s.size.Store(bytes) }

// List returns the only snapshot, which stands for the log's base, or nothing if the log is still complete.
func (s *Snapshots) List() ([]*raft.SnapshotMeta, error) {
	base := s.stateFile.Get().Base
	if base.Index == 0 {
		return nil, nil
	}
	return []*raft.SnapshotMeta{meta(currentID, base, 0)}, nil
}

func meta(id string, base state.Base, size int64) *raft.SnapshotMeta {
	return &raft.SnapshotMeta{
		Version:            1,
		ID:                 id,
		Index:              base.Index,
		Term:               base.Term,
		Configuration:      raft.Configuration{Servers: base.Servers},
		ConfigurationIndex: base.ConfigurationIndex,
		Size:               size,
	}
}

// Open returns a snapshot for Raft to send to a follower. There are no snapshot files: the node streams its current
// store, as a header with index and length and then chunks. Closing the reader ends the transfer.
func (s *Snapshots) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	// The base is the index up to which the log may be compacted, so the snapshot must reach at least that far.
	base := s.stateFile.Get().Base
	if id == installedID {
		// Raft also opens a snapshot that it has just received, to restore it. The node has done that already.
		return meta(id, base, 0), io.NopCloser(eof{}), nil
	}
	s.sending.Add(1)
	ctx, cancel := context.WithCancel(s.ctx)
	endTransfer := func() {
		cancel()
		now := time.Now()
		s.lastSentAt.Store(&now)
		s.sending.Add(-1)
	}
	stream, err := s.machine.Snapshot(ctx, &pb.SnapshotRequest{}, grpc.ForceCodecV2(newChunkCodec()))
	if err != nil {
		endTransfer()
		return nil, nil, fmt.Errorf("the node failed to create a snapshot: %w", err)
	}
	first, err := stream.Recv()
	if err != nil {
		endTransfer()
		return nil, nil, fmt.Errorf("the node failed to create a snapshot: %w", err)
	}
	header := first.GetHeader()
	if header == nil || header.GetLabel().GetIndex() < base.Index {
		endTransfer()
		return nil, nil, fmt.Errorf("invalid snapshot header %v: expected an index of at least %d", first, base.Index)
	}
	s.Sent.Add(1)
	size := int64(header.GetLengthBytes())
	return meta(id, base, size), &chunkReader{stream: stream, bytesDue: size, release: sync.OnceFunc(endTransfer)}, nil
}

type eof struct{}

func (eof) Read([]byte) (int, error) { return 0, io.EOF }

// chunkReader reads a stream as an io.Reader.
type chunkReader struct {
	stream interface {
		Recv() (*pb.SnapshotResponse, error)
	}
	bytesDue int64  // announced bytes that have not arrived
	unread   []byte // the rest of the current chunk
	release  func()
}

// Read returns the next bytes of the snapshot. It fails if the stream's length differs from what its header announced.
func (c *chunkReader) Read(into []byte) (int, error) {
	for len(c.unread) == 0 {
		part, err := c.stream.Recv()
		if err == io.EOF && c.bytesDue != 0 {
			// After a plain EOF, the follower would keep waiting for the rest.
			return 0, fmt.Errorf("the snapshot is %d bytes shorter than its header says", c.bytesDue)
		}
		if err != nil {
			return 0, err
		}
		c.unread = part.GetChunk()
		c.bytesDue -= int64(len(c.unread))
		if c.bytesDue < 0 {
			return 0, errors.New("the snapshot is longer than its header says")
		}
	}
	n := copy(into, c.unread)
	c.unread = c.unread[n:]
	return n, nil
}

func (c *chunkReader) Close() error {
	c.release()
	return nil
}

// Create returns the sink for a new snapshot. Raft calls it both to compact its own log and to install a snapshot from
// the leader. Only the latter writes to the sink.
func (s *Snapshots) Create(_ raft.SnapshotVersion, index, term uint64, configuration raft.Configuration,
	configurationIndex uint64, _ raft.Transport,
) (raft.SnapshotSink, error) {
	if err := s.dropReplaced(index, term); err != nil {
		return nil, err
	}
	return &sink{store: s, base: state.Base{
		Index: index, Term: term, Servers: configuration.Servers, ConfigurationIndex: configurationIndex,
	}}, nil
}

// dropReplaced removes uncommitted entries from a snapshot's index on, if the leader has committed another entry
// there. Raft remembers the end of its log while it installs a snapshot. It would then refuse all following entries,
// and be sent the whole store again and again. So this process exits, and the next one installs the snapshot.
func (s *Snapshots) dropReplaced(index, term uint64) error {
	log := s.applier.log
	var entry raft.Log
	err := log.GetLog(index, &entry)
	matchesSnapshot := err == nil && entry.Term == term
	if matchesSnapshot || errors.Is(err, raft.ErrLogNotFound) {
		return nil
	}
	last, lastIndexErr := log.LastIndex()
	if err := errors.Join(err, lastIndexErr); err != nil {
		return err
	}
	if err := log.DeleteRange(index, last); err != nil {
		return err
	}
	s.faults.Fatal(report.ExitRestart, fmt.Sprintf("entries %d to %d were never committed, and conflict with the "+
		"leader's log; restarting the sidecar without them", index, last))
	return nil
}

// sink implements raft.SnapshotSink. Its stream is nil until the first write, and stays nil if Raft only compacts its
// own log. Otherwise the stream carries the leader's snapshot to the node.
type sink struct {
	store  *Snapshots
	base   state.Base
	stream pb.StateMachine_RestoreClient
	cancel context.CancelFunc
	chunk  []byte // not sent yet
	sentAt time.Time
}

// ID tells Raft's Restore whether the node has installed the snapshot already.
func (k *sink) ID() string {
	if k.stream != nil {
		return installedID
	}
	return currentID
}

// advanceBase moves the base, as the node's store is durable up to it.
func (k *sink) advanceBase() error {
	s := k.store
	s.mu.Lock()
	defer s.mu.Unlock()
	if known := s.stateFile.Get().Base; known.Index > k.base.Index {
		return fmt.Errorf("a newer snapshot was installed meanwhile, at index %d", known.Index)
	}
	return s.updateState(func(r *state.Data) { r.Base = k.base })
}

func (s *Snapshots) updateState(change func(*state.Data)) error {
	err := s.stateFile.Update(change)
	if err != nil {
		s.faults.Fatal(report.ExitDisk, fmt.Sprintf("state.json could not be written: %v", err))
	}
	return err
}

// Write passes bytes of the leader's snapshot to the node; the first call opens the stream. The bytes are buffered
// until a chunk is full, or for chunkWait, so that the node sees progress on a slow link too.
func (k *sink) Write(data []byte) (int, error) {
	if k.stream == nil {
		if err := k.startRestore(); err != nil {
			return 0, err
		}
	}
	for written := 0; written < len(data); {
		freeInChunk := chunkBytes - len(k.chunk)
		n := min(len(data)-written, freeInChunk)
		k.chunk = append(k.chunk, data[written:written+n]...)
		if len(k.chunk) == chunkBytes || time.Since(k.sentAt) >= chunkWait {
			if err := k.flush(); err != nil {
				return written, err
			}
		}
		written += n
	}
	return len(data), nil
}

// flush sends the gathered bytes. Send has encoded them when it returns, so their memory is used again.
func (k *sink) flush() error {
	if len(k.chunk) == 0 {
		return nil
	}
	if err := k.stream.Send(&pb.RestoreRequest{Part: &pb.RestoreRequest_Chunk{Chunk: k.chunk}}); err != nil {
		return k.streamError(err)
	}
	k.chunk, k.sentAt = k.chunk[:0], time.Now()
	return nil
}

// startRestore opens the stream on which the node receives the snapshot, and sends its header.
func (k *sink) startRestore() error {
	s := k.store
	// The entries were still being stored when the snapshot arrived. Installing it would remove them again, though
	// they were acknowledged. After this error the leader retries, and learns that they are here.
	if s.hasEntry(k.base.Index, k.base.Term) {
		return fmt.Errorf("snapshot at index %d is not needed: the Raft log already has its entries", k.base.Index)
	}
	ctx, cancel := context.WithCancel(s.ctx)
	stream, err := s.machine.Restore(ctx)
	if err != nil {
		cancel()
		return fmt.Errorf("the node cannot receive a snapshot: %w", err)
	}
	k.stream, k.cancel = stream, cancel
	label := &pb.Position{Index: k.base.Index, Term: k.base.Term}
	header := &pb.StreamHeader{Label: label, LengthBytes: uint64(s.size.Load())}
	if err := stream.Send(&pb.RestoreRequest{Part: &pb.RestoreRequest_Header{Header: header}}); err != nil {
		return k.streamError(err)
	}
	return nil
}

// streamError returns the node's reason for closing a stream; gRPC gives it only to a caller that asks for the response.
func (k *sink) streamError(err error) error {
	if errors.Is(err, io.EOF) {
		_, err = k.stream.CloseAndRecv()
	}
	return fmt.Errorf("the node failed to receive the snapshot: %w", err)
}

// Close makes the node install the snapshot that was streamed to it, and records in state.json that the log now
// begins after that snapshot.
func (k *sink) Close() error {
	if k.stream == nil {
		// Nothing was written: Raft took this snapshot only to compact its own log.
		return nil
	}
	defer k.cancel()
	if err := k.flush(); err != nil {
		return err
	}
	s := k.store
	s.mu.Lock()
	defer s.mu.Unlock()
	// Record this first: once the node installs the snapshot, its store may be ahead of this log.
	if err := s.updateState(func(data *state.Data) { data.Installing = true }); err != nil {
		return err
	}
	installed, err := s.applier.Install(k.finishRestore)
	if err != nil {
		return err
	}
	err = s.updateState(func(data *state.Data) {
		data.Base = k.base
		data.Installing = false
		// The snapshot's data may be newer than its index, so a restart must accept a store that is this far ahead.
		data.Ahead = installed.GetApplied().GetIndex()
	})
	if err != nil {
		return err
	}
	// The whole log is older than the snapshot, and Raft removes it next.
	s.allowTrimAll()
	s.Installed.Add(1)
	return nil
}

// finishRestore closes the stream, which makes the node install the snapshot, and returns the node's new state.
func (k *sink) finishRestore() (*pb.NodeState, error) {
	installed, err := k.stream.CloseAndRecv()
	if err != nil {
		return nil, fmt.Errorf("the node failed to install the snapshot: %w", err)
	}
	if applied := installed.GetApplied().GetIndex(); applied < k.base.Index {
		return nil, fmt.Errorf("the node is at index %d after installing a snapshot up to %d", applied, k.base.Index)
	}
	return installed, nil
}

// Cancel is called instead of Close, and leaves the node's store unchanged.
func (k *sink) Cancel() error {
	if k.stream != nil {
		k.cancel()
	}
	return nil
}
