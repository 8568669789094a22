package engine

import (
	"context"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/config"
	"raftkv/sidecar/internal/report"
)

const (
	commitPollInterval     = 2 * time.Millisecond
	leadershipPollInterval = 50 * time.Millisecond
)

// startBackgroundTasks starts the background tasks, which run from Start to Stop.
func (e *Engine) startBackgroundTasks(running *running) {
	observed := make(chan raft.Observation, 16)
	running.raft.RegisterObserver(raft.NewObserver(observed, false, func(o *raft.Observation) bool {
		switch o.Data.(type) {
		case raft.RaftState, raft.LeaderObservation, raft.PeerObservation:
			return true
		}
		return false
	}))
	// Any entry from before the start may be a no-op that has yet to be delivered.
	notify(e.noops)
	for _, work := range []func(){
		func() { e.observe(e.ctx, running, observed) },
		func() { running.applier.Run(e.ctx) },
		func() { e.deliverNoops(e.ctx, running) },
		func() { e.watchNode(e.ctx, running) },
		func() { e.avoidLeadership(e.ctx, running) },
		func() { e.trimLoop(e.ctx, running) },
		func() { e.watchLeader(e.ctx, running) },
		func() { e.probeLoop(e.ctx) },
		func() { e.mux.VerifyOwnAddress(e.ctx) },
		func() { e.rollback.saveLoop(e.ctx) },
		func() { e.reads.run(e.ctx, running) },
	} {
		e.tasks.Go(func() {
			work()
		})
	}
}

// observe handles Raft's notifications of a new role, leader or peer until ctx ends. It counts elections and terms as
// leader, and wakes the goroutines that wait for a change of status.
func (e *Engine) observe(ctx context.Context, running *running, observed <-chan raft.Observation) {
	for {
		select {
		case <-ctx.Done():
			return
		case observation := <-observed:
			switch observation.Data {
			case raft.Candidate:
				e.counters.elections.Add(1)
			case raft.Leader:
				e.counters.termsLed.Add(1)
				e.forceSnapshotForLearners(running)
			}
			e.changed.broadcast()
		}
	}
}

// forceSnapshotForLearners trims entry 1 from a new leader's log if an earlier leader had begun to add a member. That
// learner must start from a snapshot, which Raft sends only if the log no longer begins at 1.
func (e *Engine) forceSnapshotForLearners(running *running) {
	for _, server := range e.servers() {
		if !isLearner(server) {
			continue
		}
		go func() {
			if err := e.trimTo(e.ctx, running, 1); err != nil {
				e.logger.Warn("cannot compact the Raft log; the new member gets its entries instead of a snapshot",
					"newcomer", string(server.ID), "reason", err.Error())
			}
		}()
		return
	}
}

// deliverNoops tells the applier when no-op entries, such as a leader's first entry, are committed. Raft never passes
// them to its state machine, so a read after an election would wait forever for them to be applied. Raft does not
// report their commit either, so after each new no-op this polls the commit index until the no-op is applied.
func (e *Engine) deliverNoops(ctx context.Context, running *running) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-e.noops:
		}
		for running.applier.AppliedIndex() < e.store.LastNoop() {
			running.applier.SetCommitIndex(min(running.raft.CommitIndex(), e.store.LastNoop()))
			select {
			case <-ctx.Done():
				return
			case <-time.After(commitPollInterval):
			}
		}
	}
}

// watchNode is a watchdog for the node, the process that applies this member's entries, one batch per call. If a call
// stalls on entries that the other voters have applied, a leader transfers leadership. If it stalls for the node
// timeout, the sidecar exits.
func (e *Engine) watchNode(ctx context.Context, running *running) {
	stallMax := config.Milliseconds(e.config.NodePatienceMS)
	timeout := config.Milliseconds(e.config.NodeTimeoutMS)
	checkInterval := stallMax / 10
	polledAt := time.Now()
	// The entries of the current call are at or below callIndex. Only its duration beyond excused counts as a stall.
	var callIndex uint64
	var excused time.Duration
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(checkInterval):
		}
		now := time.Now()
		callDuration := running.applier.BusyFor()
		isIdleOrNewCall := callDuration <= time.Since(polledAt)
		polledAt = now
		switch {
		case callDuration > timeout:
			e.faults.Fatal(report.ExitNode, fmt.Sprintf("the node applied no entries for %v", timeout))
			return
		case isIdleOrNewCall:
			callIndex = running.raft.CommitIndex()
			excused = 0
		case !e.haveOtherVotersApplied(running, callIndex):
			// An entry that is slow on all members, such as a large delete, is no reason for a transfer.
			excused = callDuration
		case callDuration > excused+stallMax && running.raft.State() == raft.Leader:
			// Counting from zero again leaves this transfer its time before the next one starts.
			excused = callDuration
			e.logger.Warn("the node has stopped applying entries; transferring leadership",
				"for", callDuration.String(), "check", "stalls")
			go e.transferToBest(ctx, running.raft, stallMax)
		}
	}
}

// haveOtherVotersApplied reports whether, among the other voters, more have applied the entries up to index than are
// still applying them, according to their latest probe responses. Voters that are unreachable or catching up are not
// counted, because they do not show whether these entries are slow to apply.
func (e *Engine) haveOtherVotersApplied(running *running, index uint64) bool {
	servers := voters(running.raft)
	ownApplied := running.applier.AppliedIndex()
	applied, applying := 0, 0
	e.probes.mu.Lock()
	defer e.probes.mu.Unlock()
	for _, server := range servers {
		response := e.probes.all[server.ID].response
		if response == nil {
			continue
		}
		isCatchingUp := response.GetAppliedIndex() < ownApplied || response.GetCommitIndex() < index
		if response.GetAppliedIndex() >= index {
			applied++
		} else if !isCatchingUp {
			applying++
		}
	}
	return applied > applying
}

// probeLoop probes the other members every probeInterval, and does the housekeeping that depends on their responses.
func (e *Engine) probeLoop(ctx context.Context) {
	for {
		e.mux.DropSilent()
		e.probeAll(ctx, probeInterval)
		e.changed.broadcast()
		e.checkLogSize()
		e.checkFreeSpace()
		select {
		case <-ctx.Done():
			return
		case <-time.After(probeInterval):
		}
	}
}
