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
	commitLook = 2 * time.Millisecond
	stallLook  = 50 * time.Millisecond
)

// tend starts the background tasks, which run from Start to Stop.
func (e *Engine) tend(running *running) {
	observed := make(chan raft.Observation, 16)
	running.raft.RegisterObserver(raft.NewObserver(observed, false, func(o *raft.Observation) bool {
		switch o.Data.(type) {
		case raft.RaftState, raft.LeaderObservation, raft.PeerObservation:
			return true
		}
		return false
	}))
	poke(e.noops) // any entry from before the start may be a no-op
	for _, work := range []func(){
		func() { e.observe(e.ctx, running, observed) },
		func() { running.feeder.Run(e.ctx) },
		func() { e.passSilent(e.ctx, running) },
		func() { e.watchNode(e.ctx, running) },
		func() { e.leaveLead(e.ctx, running) },
		func() { e.keepShort(e.ctx, running) },
		func() { e.watchLeader(e.ctx, running) },
		func() { e.keepProbing(e.ctx) },
		func() { e.port.SeekOwnAddress(e.ctx) },
		func() { e.marks.keepSaving(e.ctx) },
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
				e.letFirstGo(running)
			}
			e.changed.fire()
		}
	}
}

// letFirstGo trims entry 1 for a learner that an earlier leader had begun to add. The learner needs a snapshot, but
// this log may still begin at 1.
func (e *Engine) letFirstGo(running *running) {
	for _, server := range e.servers() {
		if server.Suffrage == raft.Voter || peers.IsObserver(server) {
			continue
		}
		go func() {
			if err := e.trimTo(e.ctx, running, 1); err != nil {
				e.logger.Warn("the log's first entry could not be let go, so a newcomer is fed from it",
					"newcomer", string(server.ID), "reason", err.Error())
			}
		}()
		return
	}
}

// passSilent delivers entries that Raft never shows to its state machine, such as a leader's first one. Without them,
// a read after an election would wait forever. Nothing reports when such entries are committed, so this polls while
// one is pending.
func (e *Engine) passSilent(ctx context.Context, running *running) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-e.noops:
		}
		for running.feeder.Position() < e.store.LastNoop() {
			running.feeder.Committed(min(running.raft.CommitIndex(), e.store.LastNoop()))
			select {
			case <-ctx.Done():
				return
			case <-time.After(commitLook):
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
		now, busy := time.Now(), running.feeder.Busy()
		isNewCall := busy <= time.Since(polledAt)
		polledAt = now
		switch {
		case busy > timeout:
			e.faults.Fatal(report.ExitNode, fmt.Sprintf("the node took no entries for %v", timeout))
			return
		case isNewCall:
			pending, excused = running.raft.CommitIndex(), 0
		case !e.haveOtherVotersApplied(running, pending):
			excused = busy
		case busy > excused+patience && running.raft.State() == raft.Leader:
			excused = busy
			e.logger.Warn("the node takes no entries, so this member leads no more", "for", busy.String(), "check", "stalls")
			go e.handOver(ctx, running.raft, patience)
		}
	}
}

// haveOtherVotersApplied reports whether more voters have applied the entries up to an index than are still applying
// them, like this member. Voters that are unreachable or catching up do not show whether these entries are slow.
func (e *Engine) haveOtherVotersApplied(running *running, index uint64) bool {
	servers, ownApplied := voters(running.raft), running.feeder.Position()
	applied, applying := 0, 0
	e.probes.mu.Lock()
	defer e.probes.mu.Unlock()
	for _, server := range servers {
		switch response := e.probes.all[server.ID].said; {
		case response == nil:
		case response.GetAppliedIndex() >= index:
			applied++
		case response.GetAppliedIndex() >= ownApplied && response.GetCommitIndex() >= index:
			applying++
		}
	}
	return applied > applying
}

func (e *Engine) keepProbing(ctx context.Context) {
	for {
		e.port.DropSilent()
		e.probeAll(ctx, probeEvery)
		e.changed.fire()
		e.grown()
		select {
		case <-ctx.Done():
			return
		case <-time.After(probeEvery):
		}
	}
}
