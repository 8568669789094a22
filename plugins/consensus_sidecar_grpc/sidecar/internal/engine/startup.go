package engine

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc"

	"raftkv/sidecar/internal/config"
	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/frames"
	"raftkv/sidecar/internal/fsm"
	"raftkv/sidecar/internal/logstore"
	"raftkv/sidecar/internal/peerpb"
	"raftkv/sidecar/internal/peers"
	"raftkv/sidecar/internal/report"
	"raftkv/sidecar/internal/state"
)

// ErrDirectoryLocked means that an earlier sidecar has not exited yet. No other process can hold the lock, as the node
// has locked the data directory.
var ErrDirectoryLocked = errors.New("the Raft directory is still locked by a previous sidecar")

// Open opens the log and listens for peers, which are told that Raft has not started yet. The caller serves the socket
// to the node.
func Open(c *config.Config, socket *frames.Socket, logger *slog.Logger, faults report.Faults) (*Engine, error) {
	folder := logDirectory(c)
	if err := os.MkdirAll(folder, 0o700); err != nil {
		return nil, err
	}
	locked, err := lockDirectory(c.Directory)
	if err != nil {
		return nil, err
	}
	e := &Engine{
		config: c, me: raft.ServerID(c.NodeID), logger: logger, faults: faults, lockFile: locked,
		logTooLong: make(chan struct{}, 1), noops: make(chan struct{}, 1),
		mustNotLead: make(chan struct{}), shouldCampaign: make(chan struct{}, 1),
		learnerSilenceMax: max(newMemberTimeout, 3*config.Milliseconds(c.PeerTimeoutMS)),
	}
	e.ctx, e.cancel = context.WithCancel(context.Background())
	e.reads = newReads(e)
	e.budget.Store(&pb.LogBudget{CopyBytes: defaultSnapshotBudget})
	if err := e.openLog(folder); err != nil {
		return nil, errors.Join(err, locked.Close())
	}
	if err := e.openConnections(socket); err != nil {
		return nil, errors.Join(err, e.store.Close(), locked.Close())
	}
	return e, nil
}

func logDirectory(c *config.Config) string { return filepath.Join(c.Directory, "log") }

// lockDirectory takes the directory for the rest of the process's life, and waits a moment for an earlier sidecar to
// exit. The log has its own lock, but would wait for it silently and forever.
func lockDirectory(directory string) (*os.File, error) {
	file, err := os.OpenFile(filepath.Join(directory, "lock"), os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, err
	}
	until := time.Now().Add(lockTimeout)
	for {
		err := syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
		if err == nil {
			return file, nil
		}
		if time.Now().After(until) {
			return nil, errors.Join(fmt.Errorf("%w: %s: %w", ErrDirectoryLocked, directory, err), file.Close())
		}
		time.Sleep(lockTimeout / 40)
	}
}

const lockTimeout = 2 * time.Second

// openLog opens the state file and the Raft log, and cleans up after an interrupted installation of a snapshot.
func (e *Engine) openLog(folder string) (err error) {
	c := e.config
	if e.stateFile, err = state.Open(c.Directory); err != nil {
		return err
	}
	disk, err := logstore.OpenDisk(folder, c.LogSegmentBytes, report.Hclog(e.logger))
	if err != nil {
		return err
	}
	e.store, err = logstore.Open(disk, e.faults, config.Milliseconds(c.DiskTimeoutMS), c.CacheBytes)
	if err != nil {
		return errors.Join(err, disk.Close())
	}
	e.store.Base = func() uint64 { return e.stateFile.Get().Base.Index }
	if err := e.dropLogReplacedBySnapshot(); err != nil {
		return errors.Join(err, e.store.Close())
	}
	return nil
}

// dropLogReplacedBySnapshot deletes a log that does not lead up to the last snapshot, as no entry could be appended to
// it. Such a log is left behind by a crash during the installation of a snapshot.
func (e *Engine) dropLogReplacedBySnapshot() error {
	snapshot := e.stateFile.Get().Base
	first, last, err := e.logBounds()
	if err != nil {
		return err
	}
	if isEmpty := last == 0; isEmpty {
		return nil
	}
	if first > snapshot.Index+1 {
		return refused("the Raft log begins at index %d, but the last snapshot is at index %d: entries are missing; %s",
			first, snapshot.Index, report.ReplaceAdvice)
	}
	continuesSnapshot := last >= snapshot.Index && e.termAt(snapshot.Index) == snapshot.Term
	if continuesSnapshot {
		return nil
	}
	e.logger.Info("discarding Raft log entries that an installed snapshot has replaced",
		"first", first, "last", last, "base", snapshot.Index)
	e.store.AllowTrim(last)
	return e.store.DeleteRange(first, last)
}

func (e *Engine) logBounds() (first, last uint64, err error) {
	if first, err = e.store.FirstIndex(); err != nil {
		return 0, 0, err
	}
	last, err = e.store.LastIndex()
	return first, last, err
}

// openConnections sets up the client for calls to the node, and the listener and clients for the other members.
func (e *Engine) openConnections(socket *frames.Socket) error {
	handshaker, err := peers.NewHandshaker(e.config, localState{e})
	if err != nil {
		return err
	}
	e.rollback = newRollbackDetector(e)
	handshaker.SetRollbackDetector(e.rollback)
	if e.config.Secret == "" && e.config.TLS == nil && e.config.Insecure {
		e.logger.Warn("peer connections are not authenticated (insecure = true)", "bind", e.config.Bind)
	}
	if e.machine, err = fsm.Dial(e.config.NodeAddress, e.config.Session, socket); err != nil {
		return err
	}
	if e.mux, err = peers.Listen(e.config, handshaker, e.logger); err != nil {
		e.machine.Close()
		return err
	}
	// A meeting records where a member last responded, which the mux needs to tell members from their clones.
	e.mux.RestoreMeetings(e.rollback.saved.GetMeetings())
	e.clients = peers.NewClients(e.mux)
	e.isReceiving = e.mux.IsReceiving
	e.startPeerServers()
	return nil
}

// startPeerServers serves the gRPC calls of other nodes. Both servers run until the mux closes.
func (e *Engine) startPeerServers() {
	e.bootstrapServer = grpc.NewServer(peers.ServerOptions()...)
	e.peerServer = grpc.NewServer(peers.ServerOptions()...)
	peerpb.RegisterBeginningServer(e.bootstrapServer, &bootstrapService{engine: e})
	peerpb.RegisterPeerServer(e.peerServer, &peerService{engine: e})
	for kind, server := range map[peerpb.Kind]*grpc.Server{
		peerpb.Kind_KIND_ASK: e.bootstrapServer, peerpb.Kind_KIND_CALLS: e.peerServer,
	} {
		go func() { _ = server.Serve(e.mux.Listener(kind)) }()
	}
}
