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

// chooseElectionRole records that this member campaigns in a term, or that it supports another candidate. It reports
// false, and records nothing, if this member has recently made the opposite choice in that term.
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

// watchLeader starts an election without Raft's random delay once a majority has lost the leader. It checks the leader
// when a connection closes, when the leader has been silent for the heartbeat timeout, or when a worse candidate than
// this member reports the loss. While the leader stays lost, it retries with exponential backoff.
func (e *Engine) watchLeader(ctx context.Context, running *running) {
	timeout := config.Milliseconds(e.config.HeartbeatTimeoutMS)
	backoff := timeout
	wasLeaderLost := false
	for {
		untilTimeout := timeout - time.Since(running.transport.LastContact().At)
		if untilTimeout <= 0 {
			// The timeout has passed already, and not waiting at all would make this a busy loop.
			untilTimeout = timeout
		}
		select {
		case <-ctx.Done():
			return
		case <-e.mux.Disconnected:
		case <-e.shouldCampaign:
		case <-time.After(min(untilTimeout, backoff)):
		}
		if !e.hasLostLeader(running, running.raft.CurrentTerm()) {
			backoff = timeout
			wasLeaderLost = false
			continue
		}
		if wasLeaderLost {
			backoff = min(2*backoff, timeout)
		} else {
			backoff = initialBackoff
		}
		wasLeaderLost = true
		e.campaignIfBestCandidate(ctx, running)
	}
}

// campaignIfBestCandidate asks the other voters, and starts an election if this member would win it.
func (e *Engine) campaignIfBestCandidate(ctx context.Context, running *running) {
	own := e.candidacy(running)
	if !own.GetMayLead() || !e.wouldWin(ctx, running, own) {
		return
	}
	// While the voters were asked, the leader may have returned, or this member may have backed another candidate.
	const campaigns = true
	if e.hasLostLeader(running, own.GetTerm()) && e.chooseElectionRole(own.GetTerm(), campaigns) {
		e.logger.Info("a majority has lost the leader; starting an election immediately", "term", own.GetTerm())
		running.transport.Campaign()
	}
}

// candidacy describes this member as a candidate: its term, its last entry, and whether it may lead.
func (e *Engine) candidacy(running *running) *peerpb.Candidacy {
	// The leader's last entries may still be on their way to the disk, and must count.
	running.transport.WaitHandled()
	isVoter := slices.ContainsFunc(voters(running.raft), func(each raft.Server) bool { return each.ID == e.me })
	return &peerpb.Candidacy{
		NodeId: e.config.NodeID, Term: running.raft.CurrentTerm(), Last: e.position(running.raft.LastIndex()),
		MayLead: isVoter && e.mayLead() && !running.transport.Abstains() && running.raft.State() == raft.Follower,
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

// confirmLoss responds to a candidate, which may be this member, that asks whether the leader is lost. It returns this
// member's own candidacy. HasLostLeader is set if this member has lost the leader too, unless it has just chosen to
// campaign itself and so cannot back the candidate.
func (e *Engine) confirmLoss(ctx context.Context, running *running, candidate *peerpb.Candidacy) *peerpb.Candidacy {
	isLeaderDown := e.isLeaderDown(ctx, running, candidate.GetTerm())
	own := e.candidacy(running)
	// The checks above take time, in which the leader may have been heard again.
	own.HasLostLeader = isLeaderDown && e.hasLostLeader(running, candidate.GetTerm())
	if !own.GetHasLostLeader() {
		return own
	}
	if isBetterCandidate(own, candidate) {
		// This member should ask again now: its own request may have come before the others noticed the loss.
		notify(e.shouldCampaign)
	} else if candidate.GetNodeId() != own.GetNodeId() {
		const campaigns = false
		own.HasLostLeader = e.chooseElectionRole(candidate.GetTerm(), campaigns)
	}
	if own.GetHasLostLeader() {
		// The coming election will look like a leadership transfer, so the metrics must be told that it is none.
		running.transport.UnrequestedTerm.Store(candidate.GetTerm() + 1)
	}
	return own
}

// isLeaderDown reports whether the leader of a term is silent, or its port is closed. It dials the leader, because
// closed connections alone prove nothing: a proxy may have restarted.
func (e *Engine) isLeaderDown(ctx context.Context, running *running, term uint64) bool {
	heard := running.transport.LastContact()
	leader, err := peers.Decode(heard.Leader)
	return err == nil && heard.Term == term && (e.isSilent(heard) || e.mux.IsPortClosed(ctx, leader))
}

// wouldWin asks all voters, and reports whether a majority has lost the leader and could vote for this member. It
// reports false as soon as a better candidate responds that has lost the leader too.
func (e *Engine) wouldWin(ctx context.Context, running *running, own *peerpb.Candidacy) bool {
	ctx, cancel := context.WithTimeout(ctx, config.Milliseconds(e.config.ElectionTimeoutMS))
	defer cancel()
	members := voters(running.raft)
	responses := make(chan *peerpb.Candidacy, len(members))
	leader, _ := peers.Decode(running.transport.LastContact().Leader)
	for _, member := range members {
		go func() { responses <- e.requestLossConfirmation(ctx, running, member, leader, own) }()
	}
	majority := len(members)/2 + 1
	supporters := 0
	for range members {
		select {
		case <-ctx.Done():
			// The remaining iterations no longer wait for a response.
		case response := <-responses:
			if !response.GetHasLostLeader() {
				continue
			}
			if isBetterCandidate(response, own) {
				return false
			}
			if hasNewerLog := compareLogs(response, own) > 0; hasNewerLog {
				// Raft would not let that member vote for this one.
				continue
			}
			supporters++
			if supporters == majority {
				// A better candidate may be about to respond, so the wait ends only after a moment.
				time.AfterFunc(lateResponseGrace, cancel)
			}
		}
	}
	return supporters >= majority
}

// requestLossConfirmation asks one voter, which may be this member, whether it has lost the leader too. The result is
// nil, which counts as no, for the lost leader itself and for a voter that is unreachable.
func (e *Engine) requestLossConfirmation(ctx context.Context, running *running, voter raft.Server, leader peers.Address,
	own *peerpb.Candidacy,
) *peerpb.Candidacy {
	if voter.ID == e.me {
		return e.confirmLoss(ctx, running, own)
	}
	address, err := peers.Decode(voter.Address)
	if err != nil || address.NodeID == leader.NodeID {
		return nil
	}
	peer, err := e.clients.Peer(address)
	if err != nil {
		return nil
	}
	response, _ := peer.ConfirmLoss(ctx, own)
	return response
}

// isBetterCandidate reports whether one may lead and has a newer log than other. Among equal logs, the lower node id
// wins.
func isBetterCandidate(one, other *peerpb.Candidacy) bool {
	return one.GetMayLead() && cmp.Or(compareLogs(one, other), cmp.Compare(other.GetNodeId(), one.GetNodeId())) > 0
}

// compareLogs returns a positive number if one has the newer log, a negative number if other has, and otherwise 0.
func compareLogs(one, other *peerpb.Candidacy) int {
	a, b := one.GetLast(), other.GetLast()
	return cmp.Or(cmp.Compare(a.GetTerm(), b.GetTerm()), cmp.Compare(a.GetIndex(), b.GetIndex()))
}
