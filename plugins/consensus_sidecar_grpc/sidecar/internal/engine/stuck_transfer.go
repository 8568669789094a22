package engine

// For a leadership transfer, Raft queues a request for the goroutine that replicates to the member, unless the member
// has acknowledged the whole log. If that goroutine is blocked, the request of a failed attempt fills the queue, and
// the next attempt waits for it without a timeout. Raft then refuses all writes, in later terms too (hashicorp/raft
// issue 696). So an attempt starts only after that acknowledgement, and a restart is the last resort.

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/report"
)

// stuckTransferGrace is the time for Raft to accept writes again after the last step of an attempt has timed out.
const stuckTransferGrace = 3 * time.Second

// transferAttempts tracks Raft's attempts, which may outlast the requests that started them.
type transferAttempts struct {
	mu      sync.Mutex
	running int // number of attempts in progress
	// stuckAt is the time from which a finished attempt no longer explains why Raft refuses a write.
	stuckAt time.Time
}

// waitAcknowledged waits until the leader's Raft has seen a member acknowledge the whole log. The transport holds
// acknowledgements back until the leader has synced the entries itself, so that sync is awaited too. When ctx ends, the
// error says which of the two is missing.
func (e *Engine) waitAcknowledged(ctx context.Context, running *running, id raft.ServerID) error {
	for running.raft.State() == raft.Leader {
		var reason error
		last := running.raft.LastIndex()
		switch {
		case !e.store.IsSynced(last):
			reason = fmt.Errorf("the leader's disk has not synced entry %d", last)
		case !running.transport.HasAcknowledged(id, last):
			reason = fmt.Errorf("%s has not acknowledged entry %d", id, last)
		default:
			return nil
		}
		select {
		case <-ctx.Done():
			return reason
		case <-time.After(commitPollInterval):
		}
	}
	return e.notLeaderError()
}

// attemptTransfer runs one attempt of Raft to transfer leadership.
func (e *Engine) attemptTransfer(running *running, server raft.Server) error {
	attempts := &e.transferAttempts
	attempts.mu.Lock()
	attempts.running++
	attempts.mu.Unlock()
	err := running.raft.LeadershipTransferToServer(server.ID, server.Address).Error()
	attempts.mu.Lock()
	defer attempts.mu.Unlock()
	attempts.running--
	wasStarted := !errors.Is(err, raft.ErrLeadershipTransferInProgress)
	if wasStarted {
		attempts.stuckAt = time.Now().Add(running.transport.TransferTimeout + stuckTransferGrace)
	}
	return err
}

// restartIfTransferIsStuck exits if Raft refused a request because of an attempt that had long ended at requestedAt.
func (e *Engine) restartIfTransferIsStuck(err error, requestedAt time.Time) {
	attempts := &e.transferAttempts
	attempts.mu.Lock()
	haveEnded := attempts.running == 0 && requestedAt.After(attempts.stuckAt)
	attempts.mu.Unlock()
	if haveEnded && errors.Is(err, raft.ErrLeadershipTransferInProgress) {
		e.faults.Fatal(report.ExitRestart, "Raft still refuses writes after a failed leadership transfer")
	}
}
