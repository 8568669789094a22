package engine

import (
	"context"
	"time"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/config"
)

// RefuseToLead keeps this member from leading from now on, because the node's data is faulty. The library has no
// switch for that, and infinite timeouts would not do: the member would still campaign when a leader asks it to, or
// when it has heard of none since its start. So the transport drops the messages that could make it leader
// (peers.Transport), and a current leader transfers leadership.
func (e *Engine) RefuseToLead(reason string) {
	e.mustNotLeadOnce.Do(func() {
		e.logger.Error("this node will not campaign for leadership: its data is faulty", "reason", reason)
		close(e.mustNotLead)
	})
}

// StepDown makes a leader give up leadership, and not campaign for a while. The library has no call for that, so the
// transport withholds this leader's messages until its lease expires and the followers time out.
func (e *Engine) StepDown(abstain time.Duration) {
	running, err := e.requireRunning()
	if err == nil && running.raft.State() == raft.Leader && len(voters(running.raft)) > 1 {
		running.transport.Abstain(abstain + 2*config.Milliseconds(e.config.HeartbeatTimeoutMS))
	}
}

// mayLead reports whether this member may lead.
func (e *Engine) mayLead() bool {
	select {
	case <-e.mustNotLead:
		return false
	default:
		return e.rollback.checkVote() == nil
	}
}

// avoidLeadership waits until RefuseToLead is called. From then on, it transfers leadership whenever this member leads,
// which can still happen if late votes elect it. A sole voter continues to lead, as no other member could.
func (e *Engine) avoidLeadership(ctx context.Context, running *running) {
	select {
	case <-ctx.Done():
		return
	case <-e.mustNotLead:
	}
	for {
		if running.raft.State() == raft.Leader && len(voters(running.raft)) > 1 {
			e.transferToBest(ctx, running.raft, transferTimeout)
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(leadershipPollInterval):
		}
	}
}

// transferToBest transfers leadership to the best member, and logs why if no member takes over. It does nothing while
// another transfer is running.
func (e *Engine) transferToBest(ctx context.Context, raftNode *raft.Raft, within time.Duration) {
	if e.transferring.Load() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, within)
	defer cancel()
	if response, err := e.transfer(ctx, raftNode, anyMember); err == nil {
		// A successful transfer returns errNotLeader, so this member still leads.
		e.logger.Warn("leadership transfer has not succeeded yet", "reason", response.GetReason())
	}
}
