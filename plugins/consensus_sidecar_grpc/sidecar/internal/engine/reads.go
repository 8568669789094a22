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

// lane runs one quorum round at a time. Several lanes let rounds overlap.
type lane struct {
	engine *Engine
	quorum quorum
	mu     sync.Mutex
	asked  map[raft.ServerID]*question // members with a request in flight, and the next request for each
}

type question struct {
	term    uint64
	answers chan<- confirmation
}

type round struct {
	done  chan struct{}
	index uint64
	err   error
}

func newReads(e *Engine) *reads {
	return &reads{engine: e, wake: make(chan struct{}, 1)}
}

const readAgain = 20 * time.Millisecond

// ReadIndex returns an index that a linearizable read must see. The request has no side effects, so it is retried
// until the timeout.
func (e *Engine) ReadIndex(ctx context.Context, timeoutMS uint64) *pb.ReadIndexResponse {
	ctx, cancel := within(ctx, timeoutMS)
	defer cancel()
	for {
		running, found, err := e.leader(ctx)
		index := uint64(0)
		switch {
		case err != nil:
			return &pb.ReadIndexResponse{Reason: err.Error()}
		case found.mine:
			index, err = e.reads.lead(ctx)
		default:
			index, err = e.askIndex(ctx, running, found)
		}
		if err == nil {
			return &pb.ReadIndexResponse{Index: index}
		}
		select {
		case <-ctx.Done():
			return &pb.ReadIndexResponse{Reason: err.Error()}
		case <-e.ctx.Done():
			return &pb.ReadIndexResponse{Reason: "the node is stopped"}
		case <-time.After(readAgain):
		}
	}
}

func (e *Engine) askIndex(ctx context.Context, running *running, found leadership) (uint64, error) {
	leader := found.address
	peer, err := e.calls.Peer(leader)
	if err != nil {
		return 0, err
	}
	asked, cancel := context.WithTimeout(ctx, config.Milliseconds(e.config.PeerTimeoutMS))
	defer cancel()
	asked, stop := e.untilReplaced(asked, leader, 0)
	defer stop()
	request := &pb.ReadIndexRequest{TimeoutMs: uint64(left(asked).Milliseconds())}
	if running.transport.CheckVote() == nil {
		request.Asker, request.AskerTerm = string(e.me), found.term
	}
	answer, err := peer.ReadIndex(asked, request)
	if err != nil {
		return 0, unavailable("the leader, %s, did not answer: %v", leader.NodeID, err)
	}
	if answer.GetReason() != "" {
		return 0, unavailable("%s: %s", leader.NodeID, answer.GetReason())
	}
	return answer.GetIndex(), nil
}

// confirmedByAsker returns the index without a round, if this leader and the requesting member are a majority. Both
// were still in this term after the read had begun, so no later leader had been elected by then.
func (r *reads) confirmedByAsker(request *pb.ReadIndexRequest) (uint64, bool) {
	e, term := r.engine, request.GetAskerTerm()
	running, err := e.now()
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

// lead joins the next quorum round on the leader, and returns its read index.
func (r *reads) lead(ctx context.Context) (uint64, error) {
	r.mu.Lock()
	if r.next == nil {
		r.next = &round{done: make(chan struct{})}
	}
	joined := r.next
	r.mu.Unlock()
	poke(r.wake)
	select {
	case <-joined.done:
		return joined.index, joined.err
	case <-ctx.Done():
		return 0, unavailable("no majority answers the leader; retry")
	}
}

// overlapTrip is the round trip from which rounds overlap. They sync nothing, so that pays sooner than a pipeline.
const overlapTrip = time.Millisecond

// run decides rounds until the context is done. With distant members, a round starts while others await responses.
func (r *reads) run(ctx context.Context, running *running) {
	newLane := func() *lane { return &lane{engine: r.engine, asked: map[raft.ServerID]*question{}} }
	own, spare := newLane(), make(chan *lane, peers.QuestionsMax)
	for range cap(spare) {
		spare <- newLane()
	}
	for {
		select {
		case <-ctx.Done():
			r.take().end(0, unavailable("the node is stopped"))
			for range cap(spare) {
				<-spare
			}
			return
		case <-r.wake:
		}
		if !running.transport.HasDistant(overlapTrip) {
			own.serve(ctx, running, r.take())
			continue
		}
		free := <-spare
		go func() {
			free.serve(ctx, running, r.take())
			spare <- free
		}()
	}
}

func (l *lane) serve(ctx context.Context, running *running, begun *round) {
	if begun != nil {
		l.engine.counters.readRounds.Add(1)
		begun.end(l.decide(ctx, running))
	}
}

func (r *reads) take() *round {
	r.mu.Lock()
	defer r.mu.Unlock()
	begun := r.next
	r.next = nil
	return begun
}

func (r *round) end(index uint64, err error) {
	if r != nil {
		r.index, r.err = index, err
		close(r.done)
	}
}

// decide returns a commit index that was current at some moment after the call.
func (l *lane) decide(ctx context.Context, running *running) (uint64, error) {
	e, raftNode := l.engine, running.raft
	ctx, cancel := context.WithTimeout(ctx, config.Milliseconds(e.config.PeerTimeoutMS))
	defer cancel()
	term := raftNode.CurrentTerm()
	leads := func() bool { return raftNode.State() == raft.Leader && raftNode.CurrentTerm() == term }
	index, err := l.committed(ctx, raftNode, term, leads)
	if err != nil {
		return 0, err
	}
	if err := l.confirm(ctx, running, term); err != nil {
		return 0, err
	}
	if !leads() {
		return 0, unavailable("%s leads no more", e.config.NodeID)
	}
	return index, nil
}

// committed returns the commit index once an entry of this term is committed; before that, a new leader's may be too
// low.
func (l *lane) committed(ctx context.Context, raftNode *raft.Raft, term uint64, leads func() bool) (uint64, error) {
	for leads() {
		index := raftNode.CommitIndex()
		if l.engine.termAt(index) == term {
			return index, nil
		}
		select {
		case <-ctx.Done():
			return 0, unavailable("the leader has not committed anything yet; retry")
		case <-time.After(time.Millisecond):
		}
	}
	return 0, unavailable("%s leads no more", l.engine.config.NodeID)
}

// confirm checks with a majority that it had not moved to a higher term when it was asked.
func (l *lane) confirm(ctx context.Context, running *running, term uint64) error {
	ask := func(member raft.Server, answers chan<- confirmation) {
		l.ask(running.transport, member, &question{term, answers})
	}
	if !l.quorum.confirm(ctx, voters(running.raft), l.engine.me, ask) {
		return unavailable("no majority answers the leader; retry")
	}
	return nil
}

// ask sends a confirmation request to a member. While one is in flight, only the newest further request is kept.
func (l *lane) ask(transport *peers.Transport, member raft.Server, next *question) {
	l.mu.Lock()
	defer l.mu.Unlock()
	_, open := l.asked[member.ID]
	if open {
		l.asked[member.ID] = next
		return
	}
	l.asked[member.ID] = nil
	go func() {
		for next != nil {
			next.answers <- confirmation{member.ID, transport.Confirm(member.ID, member.Address, next.term)}
			l.mu.Lock()
			next = l.asked[member.ID]
			l.asked[member.ID] = nil
			if next == nil {
				delete(l.asked, member.ID)
			}
			l.mu.Unlock()
		}
	}()
}
