package engine

// When a majority has lost the leader, the member with the most up-to-date log campaigns at once, without Raft's
// random wait. That skips the pre-vote, so the members first ask each other here. It is safe at any time, as reads
// rely on no lease.

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/config"
	"raftkv/sidecar/internal/peerpb"
	"raftkv/sidecar/internal/peers"
)

// lateResponseGrace is the time for further members to respond once a majority has. One of them may have a better log.
const lateResponseGrace = 10 * time.Millisecond

// initialBackoff is the initial backoff after a majority did not confirm the loss of the leader; it doubles each time.
// Other members may notice the loss a moment later, and a member that must not lead then sends no notification.
const initialBackoff = 20 * time.Millisecond

// electionChoice keeps a member from both campaigning and supporting another candidate, which would split the vote.
type electionChoice struct {
	mu        sync.Mutex
	term      uint64
	campaigns bool
	until     time.Time
}

// chooseElectionRole reports false if this member has lately taken the other side in this term.
func (e *Engine) chooseElectionRole(term uint64, campaigns bool) bool {
	s := &e.electionChoice
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.term == term && s.campaigns != campaigns && time.Now().Before(s.until) {
		return false
	}
	s.term, s.campaigns, s.until = term, campaigns, time.Now().Add(config.Milliseconds(e.config.HeartbeatTimeoutMS)/2)
	return true
}

// watchLeader checks the leader when a connection closes, when the leader has been silent for too long, or when
// another member reports its loss.
func (e *Engine) watchLeader(ctx context.Context, running *running) {
	timeout := config.Milliseconds(e.config.HeartbeatTimeoutMS)
	retry, hasAsked := timeout, false
	for {
		wait := timeout - time.Since(running.transport.LastContact().At)
		if wait <= 0 {
			wait = timeout
		}
		select {
		case <-ctx.Done():
			return
		case <-e.mux.Disconnected:
		case <-e.preferred:
		case <-time.After(min(wait, retry)):
		}
		if !e.hasLostLeader(running, running.raft.CurrentTerm()) {
			retry, hasAsked = timeout, false
			continue
		}
		if retry = min(2*retry, timeout); !hasAsked {
			retry, hasAsked = initialBackoff, true
		}
		own := e.candidacy(running)
		if own.GetMayLead() && e.wouldWin(ctx, running, own) && e.hasLostLeader(running, own.GetTerm()) &&
			e.chooseElectionRole(own.GetTerm(), true) {
			e.logger.Info("a majority has lost the leader; starting an election immediately", "term", own.GetTerm())
			running.transport.Campaign()
		}
	}
}

func (e *Engine) candidacy(running *running) *peerpb.Candidacy {
	running.transport.WaitHandled() // the leader's last entries may be on their way to the disk
	votes := slices.ContainsFunc(voters(running.raft), func(each raft.Server) bool { return each.ID == e.me })
	return &peerpb.Candidacy{
		NodeId: e.config.NodeID, Term: running.raft.CurrentTerm(), Last: e.position(running.raft.LastIndex()),
		MayLead: votes && e.mayLead() && !running.transport.Abstains() && running.raft.State() == raft.Follower,
	}
}

// hasLostLeader reports whether the leader of the current term is silent, or has closed all its connections.
func (e *Engine) hasLostLeader(running *running, term uint64) bool {
	heard := running.transport.LastContact()
	leader, err := peers.Decode(heard.Leader)
	return err == nil && heard.Term == term && running.raft.CurrentTerm() == term &&
		(e.isSilent(heard) || !e.mux.HasRaftConnFrom(leader.NodeID))
}

func (e *Engine) isSilent(heard peers.LeaderContact) bool {
	return time.Since(heard.At) >= config.Milliseconds(e.config.HeartbeatTimeoutMS)
}

// confirmLoss tells a candidate, which may be this member, whether the leader is lost. Closed connections alone prove
// nothing: a proxy may have restarted. So it dials the leader again for each request.
func (e *Engine) confirmLoss(ctx context.Context, running *running, asker *peerpb.Candidacy) *peerpb.Candidacy {
	heard := running.transport.LastContact()
	leader, err := peers.Decode(heard.Leader)
	isGone := err == nil && heard.Term == asker.GetTerm() && (e.isSilent(heard) || e.mux.IsPortClosed(ctx, leader))
	own := e.candidacy(running)
	own.HasLostLeader = isGone && e.hasLostLeader(running, asker.GetTerm())
	switch {
	case !own.GetHasLostLeader():
	case isBetter(own, asker): // this member's own request may have come before the requester noticed the loss
		notify(e.preferred)
	case asker.GetNodeId() != own.GetNodeId():
		own.HasLostLeader = e.chooseElectionRole(asker.GetTerm(), false)
	}
	if own.GetHasLostLeader() {
		running.transport.UnrequestedTerm.Store(asker.GetTerm() + 1)
	}
	return own
}

// wouldWin reports whether a majority has lost the leader and could vote for this member, and none of them is better.
func (e *Engine) wouldWin(ctx context.Context, running *running, own *peerpb.Candidacy) bool {
	ctx, cancel := context.WithTimeout(ctx, config.Milliseconds(e.config.ElectionTimeoutMS))
	defer cancel()
	members := voters(running.raft)
	responses := make(chan *peerpb.Candidacy, len(members))
	leader, _ := peers.Decode(running.transport.LastContact().Leader)
	for _, member := range members {
		go func() {
			var response *peerpb.Candidacy // nil counts as no, as from a member of release 0.1.4
			if member.ID == e.me {
				response = e.confirmLoss(ctx, running, own)
			} else if address, err := peers.Decode(member.Address); err == nil && address.NodeID != leader.NodeID {
				if peer, err := e.clients.Peer(address); err == nil {
					response, _ = peer.ConfirmLoss(ctx, own)
				}
			}
			responses <- response
		}()
	}
	lacking := len(members)/2 + 1
	for range members {
		select {
		case <-ctx.Done():
		case response := <-responses:
			if response.GetHasLostLeader() && isBetter(response, own) {
				return false
			}
			if response.GetHasLostLeader() && compareLogs(response, own) <= 0 {
				if lacking--; lacking == 0 {
					time.AfterFunc(lateResponseGrace, cancel)
				}
			}
		}
	}
	return lacking <= 0
}

func isBetter(one, other *peerpb.Candidacy) bool {
	return one.GetMayLead() && cmp.Or(compareLogs(one, other), cmp.Compare(other.GetNodeId(), one.GetNodeId())) > 0
}

func compareLogs(one, other *peerpb.Candidacy) int {
	a, b := one.GetLast(), other.GetLast()
	return cmp.Or(cmp.Compare(a.GetTerm(), b.GetTerm()), cmp.Compare(a.GetIndex(), b.GetIndex()))
}
