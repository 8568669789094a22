package engine

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/config"
	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/peers"
)

// reads serves linearizable reads on the leader, in rounds: reads that arrive before a round begins share it.
//
// HashiCorp Raft's VerifyLeader also counts responses to earlier messages, which a leader that was suspended finds in
// its sockets. So this package queries the members with a message of its own.
type reads struct {
	engine *Engine
	mu     sync.Mutex
	next   *round // the round that reads are joining
	wake   chan struct{}
}

// roundRunner runs one quorum round at a time. Several runners let rounds overlap.
type roundRunner struct {
	engine  *Engine
	quorum  quorum
	mu      sync.Mutex
	pending map[raft.ServerID]*confirmRequest // members with a request in flight, and the next request for each
}

type confirmRequest struct {
	term      uint64
	responses chan<- confirmation
}

// round is one confirmation of leadership, shared by the reads that joined it. index and err are valid once done is
// closed.
type round struct {
	done  chan struct{}
	index uint64
	err   error
}

func newReads(e *Engine) *reads {
	return &reads{engine: e, wake: make(chan struct{}, 1)}
}

const pollInterval = 20 * time.Millisecond

// ReadIndex returns an index that a linearizable read must see. The request has no side effects, so it is retried
// until the timeout.
func (e *Engine) ReadIndex(ctx context.Context, timeoutMS uint64) *pb.ReadIndexResponse {
	ctx, cancel := withTimeoutMS(ctx, timeoutMS)
	defer cancel()
	for {
		running, leader, err := e.waitForLeader(ctx)
		if err != nil {
			return &pb.ReadIndexResponse{Reason: err.Error()}
		}
		var index uint64
		if leader.isLocal {
			// Reads share the rounds in which the leader confirms with a majority that it still leads.
			index, err = e.reads.joinRound(ctx)
		} else {
			index, err = e.requestReadIndex(ctx, running, leader)
		}
		if err == nil {
			return &pb.ReadIndexResponse{Index: index}
		}
		select {
		case <-ctx.Done():
			return &pb.ReadIndexResponse{Reason: err.Error()}
		case <-e.ctx.Done():
			return &pb.ReadIndexResponse{Reason: "the node is stopped"}
		case <-time.After(pollInterval):
		}
	}
}

// requestReadIndex asks the leader for a read index on behalf of this follower.
func (e *Engine) requestReadIndex(ctx context.Context, running *running, leader leadership) (uint64, error) {
	peer, err := e.clients.Peer(leader.address)
	if err != nil {
		return 0, err
	}
	ctx, cancel := context.WithTimeout(ctx, config.Milliseconds(e.config.PeerTimeoutMS))
	defer cancel()
	ctx, stop := e.untilLeaderChanges(ctx, leader.address, noGracePeriod)
	defer stop()
	request := &pb.ReadIndexRequest{TimeoutMs: uint64(timeLeft(ctx).Milliseconds())}
	if mayVote := running.transport.CheckVote() == nil; mayVote {
		// The request then counts as this member's confirmation of the leader, which may save the leader a quorum round.
		request.Asker, request.AskerTerm = string(e.me), leader.term
	}
	response, err := peer.ReadIndex(ctx, request)
	if err != nil {
		return 0, unavailable("the leader, %s, did not answer: %v", leader.address.NodeID, err)
	}
	if response.GetReason() != "" {
		return 0, unavailable("%s: %s", leader.address.NodeID, response.GetReason())
	}
	return response.GetIndex(), nil
}

// confirmedByAsker returns the index without a round, if this leader and the requesting member are a majority. Both
// were still in this term after the read had begun, so no later leader had been elected by then.
func (r *reads) confirmedByAsker(request *pb.ReadIndexRequest) (uint64, bool) {
	e, term := r.engine, request.GetAskerTerm()
	running, err := e.requireRunning()
	if err != nil {
		return 0, false
	}
	index := running.raft.CommitIndex()
	isMajority := areMajority(voters(running.raft), e.me, raft.ServerID(request.GetAsker()))
	leads := running.raft.State() == raft.Leader && running.raft.CurrentTerm() == term
	return index, isMajority && leads && e.termAt(index) == term
}

func areMajority(voters []raft.Server, members ...raft.ServerID) bool {
	count := 0
	for _, voter := range voters {
		if slices.Contains(members, voter.ID) {
			count++
		}
	}
	return 2*count > len(voters)
}

// joinRound joins the next quorum round on the leader, and returns its read index.
func (r *reads) joinRound(ctx context.Context) (uint64, error) {
	r.mu.Lock()
	if r.next == nil {
		r.next = &round{done: make(chan struct{})}
	}
	joined := r.next
	r.mu.Unlock()
	notify(r.wake)
	select {
	case <-joined.done:
		return joined.index, joined.err
	case <-ctx.Done():
		return 0, unavailable("the leader cannot reach a majority; retry")
	}
}

// overlapRTT is the round trip time from which rounds overlap. A round syncs nothing to disk, so overlapping pays at a
// shorter distance than pipelining entries does.
const overlapRTT = time.Millisecond

// run serves linearizable reads until ctx is done. Waiting reads share a round, in which a majority confirms the leader.
// With nearby voters, one round runs at a time. With distant voters, rounds overlap, so that a read need not first wait
// for the previous round's responses.
func (r *reads) run(ctx context.Context, running *running) {
	newRunner := func() *roundRunner {
		return &roundRunner{engine: r.engine, pending: map[raft.ServerID]*confirmRequest{}}
	}
	serialRunner := newRunner()
	// This pool limits how many rounds overlap.
	idleRunners := make(chan *roundRunner, peers.ConfirmsMax)
	for range cap(idleRunners) {
		idleRunners <- newRunner()
	}
	for {
		select {
		case <-ctx.Done():
			r.takeRound().finish(0, unavailable("the node is stopped"))
			// Taking back all runners waits for the rounds that are still in progress.
			for range cap(idleRunners) {
				<-idleRunners
			}
			return
		case <-r.wake:
		}
		if !running.transport.HasDistantVoter(overlapRTT) {
			serialRunner.serve(ctx, running, r.takeRound())
			continue
		}
		runner := <-idleRunners
		go func() {
			runner.serve(ctx, running, r.takeRound())
			idleRunners <- runner
		}()
	}
}

// serve runs a round and wakes its reads. The round is nil if an earlier call has taken all waiting reads.
func (r *roundRunner) serve(ctx context.Context, running *running, begun *round) {
	if begun != nil {
		r.engine.counters.readRounds.Add(1)
		begun.finish(r.readIndex(ctx, running))
	}
}

// takeRound returns the round that reads are joining, or nil if none waits. Later reads join a new round.
func (r *reads) takeRound() *round {
	r.mu.Lock()
	defer r.mu.Unlock()
	begun := r.next
	r.next = nil
	return begun
}

func (r *round) finish(index uint64, err error) {
	if r != nil {
		r.index, r.err = index, err
		close(r.done)
	}
}

// readIndex returns a commit index that was current at some moment after the call.
func (r *roundRunner) readIndex(ctx context.Context, running *running) (uint64, error) {
	e, raftNode := r.engine, running.raft
	ctx, cancel := context.WithTimeout(ctx, config.Milliseconds(e.config.PeerTimeoutMS))
	defer cancel()
	term := raftNode.CurrentTerm()
	leads := func() bool { return raftNode.State() == raft.Leader && raftNode.CurrentTerm() == term }
	index, err := r.waitCommitInTerm(ctx, raftNode, term, leads)
	if err != nil {
		return 0, err
	}
	if err := r.confirm(ctx, running, term); err != nil {
		return 0, err
	}
	if !leads() {
		return 0, unavailable("%s is no longer the leader", e.config.NodeID)
	}
	return index, nil
}

// waitCommitInTerm returns the commit index once an entry of this term is committed. Before that, a new leader's commit
// index may be too low for a read. It fails as soon as isLeader reports false.
func (r *roundRunner) waitCommitInTerm(ctx context.Context, raftNode *raft.Raft, term uint64, isLeader func() bool,
) (uint64, error) {
	for isLeader() {
		index := raftNode.CommitIndex()
		if r.engine.termAt(index) == term {
			return index, nil
		}
		select {
		case <-ctx.Done():
			return 0, unavailable("the new leader has not committed an entry yet; retry")
		case <-time.After(time.Millisecond):
		}
	}
	return 0, unavailable("%s is no longer the leader", r.engine.config.NodeID)
}

// confirm checks with a majority that it had not moved to a higher term when it was asked.
func (r *roundRunner) confirm(ctx context.Context, running *running, term uint64) error {
	ask := func(member raft.Server, responses chan<- confirmation) {
		r.sendConfirm(running.transport, member, &confirmRequest{term, responses})
	}
	if !r.quorum.confirm(ctx, voters(running.raft), r.engine.me, ask) {
		return unavailable("the leader cannot reach a majority; retry")
	}
	return nil
}

// sendConfirm asks a member in the background to confirm this leader's term. A member has at most one request in flight.
// Of the requests that arrive meanwhile, only the newest is sent afterwards, as the rounds of the others have ended.
//
// A key in r.pending means that a request to that member is in flight. Its value is the queued request, or nil.
func (r *roundRunner) sendConfirm(transport *peers.Transport, member raft.Server, request *confirmRequest) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if _, isInFlight := r.pending[member.ID]; isInFlight {
		r.pending[member.ID] = request
		return
	}
	r.pending[member.ID] = nil
	go func() {
		for request != nil {
			request.responses <- confirmation{member.ID, transport.Confirm(member.ID, member.Address, request.term)}
			request = r.takeQueuedRequest(member.ID)
		}
	}()
}

// takeQueuedRequest returns the request that waits for a member. If there is none, it returns nil and records that no
// request is in flight.
func (r *roundRunner) takeQueuedRequest(id raft.ServerID) *confirmRequest {
	r.mu.Lock()
	defer r.mu.Unlock()
	queued := r.pending[id]
	if queued == nil {
		delete(r.pending, id)
	} else {
		r.pending[id] = nil
	}
	return queued
}
