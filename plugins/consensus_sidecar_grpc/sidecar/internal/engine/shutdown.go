package engine

import (
	"context"
	"time"

	"github.com/hashicorp/raft"
)

// Stop shuts the engine down; only the first call has an effect. With transfer, a leader first spends up to half of the
// given time on transferring leadership.
func (e *Engine) Stop(transfer bool, within time.Duration) {
	if !e.stopping.CompareAndSwap(false, true) {
		return
	}
	if transfer {
		e.transferBeforeStop(within / 2)
	}
	// Marks refreshes the rollback detector's state for its final save, which is possible only while Raft runs.
	e.rollback.Marks()
	running := e.markStopped()
	e.cancel()
	e.changed.broadcast()
	e.shutDownRaft(running)
	e.tasks.Wait()
	e.closeResources()
}

// markStopped makes all further requests fail, and returns the running parts; nil if Raft was never started.
func (e *Engine) markStopped() *running {
	e.mu.Lock()
	defer e.mu.Unlock()
	running := e.running
	if running != nil {
		e.lastServers = running.raft.GetConfiguration().Configuration().Servers
	}
	e.running = nil
	e.stopped = true
	return running
}

// shutDownRaft disconnects all peers, and shuts down Raft and its transport unless running is nil.
func (e *Engine) shutDownRaft(running *running) {
	waitForShutdown := func() error { return nil }
	if running != nil {
		waitForShutdown = running.raft.Shutdown().Error
	}
	// With open connections, Raft and the gRPC servers would wait for suspended peers.
	e.mux.DisconnectAll()
	if err := waitForShutdown(); err != nil {
		e.logger.Warn("Raft did not shut down cleanly", "reason", err.Error())
	}
}

// closeResources closes the servers, the connections and the log, and then unlocks the directory.
func (e *Engine) closeResources() {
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
		isLeader := running.raft.State() == raft.Leader
		_, leaderID := running.raft.LeaderWithID()
		if hasSuccessor := !isLeader && leaderID != ""; hasSuccessor {
			return
		}
		if isLeader {
			e.transferToBest(ctx, running.raft, within)
		}
		select {
		case <-ctx.Done():
		case <-time.After(leaderPollInterval):
			// Another transfer or an election may be in progress, so the loop checks again.
		}
	}
}

const leaderPollInterval = 10 * time.Millisecond
