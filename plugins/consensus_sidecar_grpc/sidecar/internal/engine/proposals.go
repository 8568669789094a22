package engine

import (
	"context"
	"errors"
	"time"

	"github.com/hashicorp/raft"
	"golang.org/x/sys/unix"

	"raftkv/sidecar/internal/config"
	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/entries"
	"raftkv/sidecar/internal/logstore"
	"raftkv/sidecar/internal/peerpb"
	"raftkv/sidecar/internal/peers"
)

// leadership is the current leader and its term, as far as this member knows.
type leadership struct {
	address peers.Address
	term    uint64
	isLocal bool
}

// responseShare divides a call's timeout: one such share is reserved for the response, so that an error arrives in
// time.
const responseShare = 10

// withTimeoutMS returns a context that ends shortly before the caller's timeout; see responseShare.
func withTimeoutMS(ctx context.Context, milliseconds uint64) (context.Context, context.CancelFunc) {
	timeout := time.Duration(min(milliseconds, 1<<31)) * time.Millisecond
	return context.WithTimeout(ctx, timeout-timeout/responseShare)
}

// isExpired reports whether a time of CLOCK_MONOTONIC has passed; 0 never expires. All processes of a machine share
// that clock.
func isExpired(untilNs uint64) bool {
	var now unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_MONOTONIC, &now); err != nil {
		// Every Linux kernel has this clock.
		panic(err)
	}
	return untilNs != 0 && uint64(now.Nano()) > untilNs
}

// timeLeft returns the time until ctx's deadline, or a minute if it has none. The result is always positive, because
// Raft treats a timeout of 0 as unlimited.
func timeLeft(ctx context.Context) time.Duration {
	deadline, ok := ctx.Deadline()
	if !ok {
		return time.Minute
	}
	return max(time.Millisecond, time.Until(deadline))
}

// waitForLeader waits until a leader is known that accepts requests, and returns it with the engine's running parts. It
// fails at once if Raft is not running.
func (e *Engine) waitForLeader(ctx context.Context) (*running, leadership, error) {
	for {
		// Subscribing before the check ensures that no change in between is missed.
		changed := e.changed.wait()
		running, err := e.requireRunning()
		if err != nil {
			return nil, leadership{}, err
		}
		if leader, ok := e.currentLeader(running.raft); ok {
			return running, leader, nil
		}
		select {
		case <-ctx.Done():
			return nil, leadership{}, unavailable("%s knows no leader; retry later", e.config.NodeID)
		case <-changed:
		case <-time.After(pollInterval):
			// A busy Raft drops notifications, so the leader is polled too.
		}
	}
}

// currentLeader returns the leader, and whether there is one that accepts requests. This member accepts none while it
// transfers leadership.
func (e *Engine) currentLeader(raftNode *raft.Raft) (leadership, bool) {
	term := raftNode.CurrentTerm()
	address, id := raftNode.LeaderWithID()
	if id == "" {
		return leadership{}, false
	}
	decoded, err := peers.Decode(address)
	if err != nil {
		return leadership{}, false
	}
	if id == e.me {
		return leadership{decoded, term, true}, raftNode.State() == raft.Leader && !e.transferring.Load()
	}
	return leadership{address: decoded, term: term}, true
}

// leaderChangePollInterval is how often a slow call to the leader checks for a new leader.
const leaderChangePollInterval = 50 * time.Millisecond

// noGracePeriod makes untilLeaderChanges cancel a call as soon as it sees another leader.
const noGracePeriod = 0

// untilLeaderChanges returns a context for a call to the leader, which is cancelled a grace period after another member
// has become leader. A leader that is suspended or has lost its network closes no connection, so the call would
// otherwise wait for its whole timeout.
func (e *Engine) untilLeaderChanges(ctx context.Context, leader peers.Address, grace time.Duration,
) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	// Polling begins only after one interval, so that a quick call starts no goroutine.
	watcher := time.AfterFunc(leaderChangePollInterval, func() {
		for ; ctx.Err() == nil; time.Sleep(leaderChangePollInterval) {
			if _, current, err := e.waitForLeader(ctx); err == nil && current.address.NodeID != leader.NodeID {
				time.AfterFunc(grace, cancel)
				return
			}
		}
	})
	return ctx, func() {
		watcher.Stop()
		cancel()
	}
}

// Submit appends entries to the log, here if this member leads, or else by forwarding them to the leader. The response
// has a result for each entry.
func (e *Engine) Submit(ctx context.Context, request *pb.SubmitRequest) *pb.SubmitResponse {
	ctx, cancel := withTimeoutMS(ctx, request.GetTimeoutMs())
	defer cancel()
	for {
		running, leader, err := e.waitForLeader(ctx)
		// The entries are bound to the term that was just read. Checking the sender's deadline afterwards ensures that
		// they never go into a term that began after the sender gave up.
		if err == nil && isExpired(request.GetUntilNs()) {
			err = unavailable("the proposal timed out before the sidecar read it")
		}
		if err != nil {
			return sameResultForAll(request.GetEntries(), notApplied(err))
		}
		if leader.isLocal {
			return e.append(ctx, running.raft, request.GetEntries(), leader.term)
		}
		peer, err := e.connectToLeader(ctx, leader.address)
		if err == nil {
			return e.forward(ctx, peer, leader, request.GetEntries())
		}
		if ctx.Err() != nil {
			return sameResultForAll(request.GetEntries(), notApplied(err))
		}
		// Nothing was sent, so a retry is safe, and another member may lead by now.
	}
}

// connectTimeout limits the wait for a connection to the leader before looking for a new leader.
const connectTimeout = 10 * time.Millisecond

func (e *Engine) connectToLeader(ctx context.Context, leader peers.Address) (peerpb.PeerClient, error) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	peer, err := e.clients.WaitReady(ctx, leader)
	if err != nil {
		return nil, unavailable("the leader %s is unreachable; retry", leader.NodeID)
	}
	return peer, nil
}

func sameResultForAll(submitted [][]byte, result *pb.SubmitResult) *pb.SubmitResponse {
	response := &pb.SubmitResponse{}
	for range submitted {
		response.Results = append(response.Results, result)
	}
	return response
}

func notApplied(err error) *pb.SubmitResult {
	return &pb.SubmitResult{Outcome: pb.Outcome_OUTCOME_NOT_APPLIED, Reason: err.Error(), Retryable: true}
}

func outcomeUnknown(term uint64, reason string) *pb.SubmitResult {
	return &pb.SubmitResult{
		Outcome: pb.Outcome_OUTCOME_UNKNOWN, Position: &pb.Position{Term: term}, Reason: reason,
	}
}

// append proposes entries to Raft as the leader of the given term, and returns a result for each. All entries are
// proposed before any is awaited, so that Raft can write them in one batch.
func (e *Engine) append(ctx context.Context, raftNode *raft.Raft, submitted [][]byte, term uint64) *pb.SubmitResponse {
	response := &pb.SubmitResponse{Results: make([]*pb.SubmitResult, len(submitted))}
	proposals := make([]*logstore.Proposal, len(submitted))
	began := time.Now()
	for i, data := range submitted {
		if err := entries.Check(data); err != nil {
			response.Results[i] = notApplied(err)
			response.Results[i].Retryable = false
			continue
		}
		proposal := e.store.RegisterProposal(data, term)
		proposals[i] = proposal
		future := raftNode.ApplyLog(raft.Log{Data: data}, timeLeft(ctx))
		// The store completes a proposal when it stores the entry. Only failures have to come from Raft's future.
		go func() {
			if err := future.Error(); err != nil {
				e.store.Fail(proposal, err)
				e.restartIfTransferIsStuck(err, began)
			}
		}()
	}
	for i, proposal := range proposals {
		if proposal == nil {
			// The entry was invalid, and has its result already.
			continue
		}
		select {
		case <-proposal.Done():
			response.Results[i] = resultOf(proposal)
		case <-ctx.Done():
			response.Results[i] = outcomeUnknown(term, "timed out appending the entry; it may still be applied")
		case <-e.ctx.Done():
			response.Results[i] = outcomeUnknown(term, "the node is stopped; the entry may still be applied")
		}
	}
	return response
}

// resultOf returns the result of a finished proposal. When leadership is lost, Raft returns the same error whether or
// not the entry was appended. But the store fails only proposals whose entries it has not seen, so these errors mean
// that the entry was not applied.
func resultOf(proposal *logstore.Proposal) *pb.SubmitResult {
	position, err := proposal.Result()
	switch {
	case err == nil:
		return &pb.SubmitResult{
			Outcome:  pb.Outcome_OUTCOME_DONE,
			Position: &pb.Position{Index: position.Index, Term: position.Term},
		}
	case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrLeadershipLost),
		errors.Is(err, raft.ErrLeadershipTransferInProgress), errors.Is(err, raft.ErrEnqueueTimeout),
		errors.Is(err, raft.ErrAbortedByRestore):
		return notApplied(err)
	}
	return outcomeUnknown(proposal.Term, err.Error())
}

// forward sends entries to the leader of a term, once.
func (e *Engine) forward(ctx context.Context, peer peerpb.PeerClient, to leadership, submitted [][]byte,
) *pb.SubmitResponse {
	e.counters.forwarded.Add(uint64(len(submitted)))
	ctx, cancel := e.untilLeaderChanges(ctx, to.address, config.Milliseconds(e.config.ElectionTimeoutMS)/4)
	defer cancel()
	response, err := peer.Forward(ctx, &peerpb.ForwardRequest{
		Entries: submitted, Term: to.term, TimeoutMs: uint64(timeLeft(ctx).Milliseconds()),
	})
	if err != nil || len(response.GetResults()) != len(submitted) {
		return sameResultForAll(submitted, outcomeUnknown(to.term,
			"the leader, "+to.address.NodeID+", did not answer; the entry may still be applied"))
	}
	return response
}

// handleForward handles entries from a member that considers this node the leader of a term.
func (e *Engine) handleForward(ctx context.Context, request *peerpb.ForwardRequest) *pb.SubmitResponse {
	ctx, cancel := withTimeoutMS(ctx, request.GetTimeoutMs())
	defer cancel()
	running, err := e.requireRunning()
	if err == nil {
		found, ok := e.currentLeader(running.raft)
		if ok && found.isLocal && found.term == request.GetTerm() {
			return e.append(ctx, running.raft, request.GetEntries(), found.term)
		}
		err = unavailable("%s is not the leader in term %d; retry", e.config.NodeID, request.GetTerm())
	}
	return sameResultForAll(request.GetEntries(), notApplied(err))
}
