package engine_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/config"
	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/peerpb"
	"raftkv/sidecar/internal/peers"
	"raftkv/sidecar/internal/testnode"
)

// voteButStoreNothing simulates a follower that grants votes and confirms heartbeats, but refuses all entries.
func voteButStoreNothing(transport *peers.Transport) {
	for message := range transport.Consumer() {
		switch request := message.Command.(type) {
		case *raft.RequestPreVoteRequest:
			message.Respond(&raft.RequestPreVoteResponse{Term: request.Term, Granted: true}, nil)
		case *raft.RequestVoteRequest:
			message.Respond(&raft.RequestVoteResponse{Term: request.Term, Granted: true}, nil)
		case *raft.AppendEntriesRequest:
			if len(request.Entries) == 0 {
				message.Respond(&raft.AppendEntriesResponse{Term: request.Term, Success: true}, nil)
			} else {
				message.Respond(&raft.AppendEntriesResponse{}, errors.New("it stores nothing"))
			}
		}
	}
}

// A new leader's commit index may be too low until it has committed an entry of its term, so it serves no read.
func TestLeaderServesNoReadBeforeItsFirstCommit(t *testing.T) {
	t.Parallel()
	leader, follower := newMember(t, "n1", nil), newMember(t, "n2", nil)
	c := &cluster{t: t, members: []*member{leader, follower}}
	go voteButStoreNothing(openTransport(t, follower))
	leader.open()
	if err := leader.engine.Bootstrap(c.wanted(), &pb.Position{}); err != nil {
		t.Fatal(err)
	}
	leader.start()
	waitFor(t, "the election", func() bool { return leader.engine.Status().GetRole() == pb.Role_ROLE_LEADER })
	if response := leader.engine.ReadIndex(context.Background(), 300); response.GetReason() == "" {
		t.Error("its own read got the index", response.GetIndex())
	}
	if leader.engine.IsConfirmedBy("n2", leader.engine.BasicStatus().GetTerm()) {
		t.Error("a follower's read got an index")
	}
}

// A follower retries a write once its term is over, so a delayed copy must not be appended in a later term.
func TestEntryForwardedForAnEarlierTermIsRefused(t *testing.T) {
	t.Parallel()
	c, leader := three(t, nil)
	peer, err := c.others(leader)[0].engine.ConnectToLeader()
	if err != nil {
		t.Fatal(err)
	}
	response, err := peer.Forward(context.Background(), &peerpb.ForwardRequest{
		Entries: [][]byte{testnode.Entry("late")}, Term: 1, TimeoutMs: timeoutMS, // the first election is for term 2
	})
	if err != nil || response.GetResults()[0].GetOutcome() != pb.Outcome_OUTCOME_NOT_APPLIED {
		t.Fatal(response, err)
	}
}

// An entry that stalls every node, such as a large delete, causes no transfer of leadership.
func TestStallOnAllMembersKeepsTheLeader(t *testing.T) {
	t.Parallel()
	c, leader := three(t, func(c *config.Config) { c.NodePatienceMS = 100 })
	for _, m := range c.members {
		defer m.node.Stall()()
	}
	term := leader.mustSubmit("stalls")[0].GetTerm()
	time.Sleep(time.Second) // ten times NodePatienceMS; there is no event to wait for
	if now := leader.engine.BasicStatus().GetTerm(); now != term {
		t.Fatal(term, now)
	}
}

// An entry that is slow on most members causes no transfer of leadership when one faster voter has applied it.
func TestOneFasterVoterKeepsTheLeader(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c, leader := three(t, func(c *config.Config) { c.NodePatienceMS = 1_500 })
	defer leader.node.Stall()()
	defer c.others(leader)[0].node.Stall()()
	term := leader.mustSubmit("stalls")[0].GetTerm()
	time.Sleep(5 * time.Second) // several probes and NodePatienceMS; there is no event to wait for
	if now := leader.engine.BasicStatus().GetTerm(); now != term {
		t.Fatal(term, now)
	}
}

// A leader whose node hangs transfers leadership without waiting for a voter that has yet to apply earlier entries.
func TestHungLeaderDoesNotWaitForALaggingVoter(t *testing.T) {
	t.Parallel()
	c, leader := three(t, func(c *config.Config) { c.NodePatienceMS, c.NodeTimeoutMS = 500, 240_000 })
	lagging, healthy := c.others(leader)[0], c.others(leader)[1]
	// On a slow machine the healthy voter can miss its offer, and the lagging one would take over and keep leading.
	lagging.engine.RefuseToLead("the test expects another leader")
	defer lagging.node.Stall()()
	leader.mustSubmit("earlier")
	agree(t, []*member{leader, healthy}, "earlier")
	defer leader.node.Stall()()
	leader.mustSubmit("stalls")
	waitFor(t, "the transfer", func() bool { return healthy.engine.Status().GetRole() == pb.Role_ROLE_LEADER })
}
