package engine

import (
	"context"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/config"
	"raftkv/sidecar/internal/peers"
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
	notify(e.noops) // any entry from before the start may be a no-op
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
		e.tasks.Add(1)
		go func() {
			defer e.tasks.Done()
			work()
		}()
	}
}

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
				e.trimFirstEntry(running)
			}
			e.changed.broadcast()
		}
	}
}

// trimFirstEntry trims entry 1 for a learner that an earlier leader had begun to add. The learner needs a snapshot, but
// this log may still begin at 1.
func (e *Engine) trimFirstEntry(running *running) {
	for _, server := range e.servers() {
		if server.Suffrage == raft.Voter || peers.IsObserver(server) {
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

// deliverNoops delivers entries that Raft never shows to its state machine, such as a leader's first one. Without them,
// a read after an election would wait forever. Nothing reports when such entries are committed, so this polls while
// one is pending.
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

// watchNode transfers leadership if this member's node does not apply entries that the other voters have applied, and
// eventually stops the sidecar. An entry that is slow on all members, such as a large delete, causes no transfer.
func (e *Engine) watchNode(ctx context.Context, running *running) {
	patience, timeout := config.Milliseconds(e.config.NodePatienceMS), config.Milliseconds(e.config.NodeTimeoutMS)
	polledAt := time.Now()
	var pending uint64        // covers the entries of the current call to the node
	var excused time.Duration // the part of that call which does not count towards patience
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(patience / 10):
		}
		now, busy := time.Now(), running.applier.BusyFor()
		isNewCall := busy <= time.Since(polledAt)
		polledAt = now
		switch {
		case busy > timeout:
			e.faults.Fatal(report.ExitNode, fmt.Sprintf("the node applied no entries for %v", timeout))
			return
		case isNewCall:
			pending, excused = running.raft.CommitIndex(), 0
		case !e.haveOtherVotersApplied(running, pending):
			excused = busy
		case busy > excused+patience && running.raft.State() == raft.Leader:
			excused = busy
			e.logger.Warn("the node has stopped applying entries; transferring leadership",
				"for", busy.String(), "check", "stalls")
			go e.transferToBest(ctx, running.raft, patience)
		}
	}
}

// haveOtherVotersApplied reports whether more voters have applied the entries up to an index than are still applying
// them, like this member. Voters that are unreachable or catching up do not show whether these entries are slow.
func (e *Engine) haveOtherVotersApplied(running *running, index uint64) bool {
	servers, ownApplied := voters(running.raft), running.applier.AppliedIndex()
	applied, applying := 0, 0
	e.probes.mu.Lock()
	defer e.probes.mu.Unlock()
	for _, server := range servers {
		switch response := e.probes.all[server.ID].response; {
		case response == nil:
		case response.GetAppliedIndex() >= index:
			applied++
		case response.GetAppliedIndex() >= ownApplied && response.GetCommitIndex() >= index:
			applying++
		}
	}
	return applied > applying
}

func (e *Engine) probeLoop(ctx context.Context) {
	for {
		e.mux.DropSilent()
		e.probeAll(ctx, probeInterval)
		e.changed.broadcast()
		e.checkLogSize()
		select {
		case <-ctx.Done():
			return
		case <-time.After(probeInterval):
		}
	}
}
