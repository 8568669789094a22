package engine

import (
	"context"
	"time"

	"github.com/hashicorp/raft"
)

// Stop shuts everything down. With transfer, a leader transfers leadership first.
func (e *Engine) Stop(transfer bool, within time.Duration) {
	if !e.stopping.CompareAndSwap(false, true) {
		return
	}
	if transfer {
		e.transferBeforeStop(within / 2)
	}
	e.rollback.Marks() // refresh the marks for the final save, while Raft still runs
	e.mu.Lock()
	running := e.running
	if running != nil {
		e.lastServers = running.raft.GetConfiguration().Configuration().Servers
	}
	e.running = nil
	e.stopped = true
	e.mu.Unlock()
	e.cancel()
	e.changed.broadcast()
	ended := func() error { return nil }
	if running != nil {
		ended = running.raft.Shutdown().Error // also closes its transport
	}
	e.mux.DisconnectAll() // otherwise Raft and the gRPC servers would wait for suspended peers
	if err := ended(); err != nil {
		e.logger.Warn("Raft did not shut down cleanly", "reason", err.Error())
	}
	e.tasks.Wait()
	e.bootstrapServer.Stop()
	e.peerServer.Stop()
	e.clients.Close()
	e.mux.Close()
	e.machine.Close()
	e.store.WaitAllSynced()
	if err := e.store.Close(); err != nil {
		e.logger.Warn("failed to close the Raft log", "reason", err.Error())
	}
	_ = e.lockFile.Close()
}

// transferBeforeStop transfers leadership and waits for the next leader; if that times out, the other members hold an
// election. Until then this member keeps running, as its vote may be needed.
func (e *Engine) transferBeforeStop(within time.Duration) {
	running, err := e.requireRunning()
	if err != nil || running.raft.State() != raft.Leader || len(voters(running.raft)) == 1 {
		return
	}
	ctx, cancel := context.WithTimeout(e.ctx, within)
	defer cancel()
	for ctx.Err() == nil {
		leads := running.raft.State() == raft.Leader
		if _, leader := running.raft.LeaderWithID(); !leads && leader != "" {
			return
		}
		if leads {
			e.transferToBest(ctx, running.raft, within)
		}
		select {
		case <-ctx.Done():
		case <-time.After(leaderPollInterval): // another transfer or an election may be running
		}
	}
}

const leaderPollInterval = 10 * time.Millisecond
