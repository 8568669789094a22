package engine_test

import (
	"context"
	"log/slog"
	"testing"

	"github.com/hashicorp/raft"

	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/peerpb"
	"raftkv/sidecar/internal/peers"
	"raftkv/sidecar/internal/report"
	"raftkv/sidecar/internal/testnode"
)

const farAhead = 1_000

// blank is the state of a node that knows nothing about its cluster.
type blank struct{}

func (blank) History() ([]byte, string)                            { return nil, "" }
func (blank) DirectoryOf(string) string                            { return "" }
func (blank) IsOnlyMember() bool                                   { return false }
func (blank) ClosedReason() string                                 { return "" }
func (blank) Marks() map[string]*peerpb.Mark                       { return nil }
func (blank) LastIndex() (uint64, error)                           { return farAhead, nil }
func (blank) CheckPeer(string, string, uint64, *peerpb.Mark) error { return nil }
func (blank) CheckOwn(peers.Process, *peerpb.Mark) error           { return nil }
func (blank) AddressOf(string) (peers.Address, bool)               { return peers.Address{}, false }

// openTransport runs only the peer port of a node, so that a test can play its part in Raft.
func openTransport(t *testing.T, m *member) *peers.Transport {
	t.Helper()
	settings, logger := m.config, slog.New(slog.DiscardHandler)
	handshaker, err := peers.NewHandshaker(&settings, blank{})
	if err != nil {
		t.Fatal(err)
	}
	handshaker.SetRollbackDetector(blank{})
	port, err := peers.Listen(&settings, handshaker, logger)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(port.Close)
	transport := peers.NewTransport(context.Background(), port.Raft(), patience, permissive, report.Hclog(logger))
	t.Cleanup(func() { _ = transport.Close() })
	return transport
}

// candidate runs only the peer port of a node. The returned function requests a member's vote, as after a leadership
// transfer, for a log whose last index and term are both `last`.
func candidate(t *testing.T, m *member) func(voter *member, last uint64) bool {
	t.Helper()
	settings, transport := m.config, openTransport(t, m)
	header := raft.RPCHeader{
		ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(settings.NodeID), Addr: []byte(transport.LocalAddr()),
	}
	return func(voter *member, last uint64) bool {
		address := peers.Address{HostPort: voter.config.Advertise, NodeID: voter.config.NodeID}
		request := &raft.RequestVoteRequest{
			RPCHeader: header, Term: farAhead, LastLogIndex: last, LastLogTerm: last, LeadershipTransfer: true,
		}
		var response raft.RequestVoteResponse
		return transport.RequestVote(raft.ServerID(address.NodeID), address.Encode(), request, &response) == nil && response.Granted
	}
}

// loneVoter returns the only running member of three, which has no leader.
func loneVoter(t *testing.T) *member {
	t.Helper()
	c, voter := three(t, nil)
	for _, m := range c.members {
		m.stop()
	}
	voter.again()
	return voter
}

// A non-member cannot depose the leader by setting LeadershipTransfer in a vote request, whatever its log.
func TestNonMemberCannotDeposeTheLeader(t *testing.T) {
	t.Parallel()
	leader := begin(t, 1, nil).leader()
	ask := candidate(t, newMember(t, "removed", nil))
	for _, last := range []uint64{1, farAhead} {
		if ask(leader, last) || leader.engine.BasicStatus().GetTerm() >= farAhead {
			t.Fatal(last, leader.engine.BasicStatus())
		}
	}
}

// A candidate missing from the voter's member list gets a vote only if its log is newer and it is not a clone. The
// voter still votes only once per term.
func TestUnlistedCandidateNeedsANewerLogForAVote(t *testing.T) {
	t.Parallel()
	voter, unlisted := loneVoter(t), newMember(t, "n4", nil)
	clone := *unlisted
	clone.config.Bind = testnode.FreeAddress(t)
	askAsClone := candidate(t, &clone)
	if askAsClone(voter, farAhead) || !voter.finds("unknown_candidate") {
		t.Fatal("a clone whose original is down", voter.engine.Status())
	}
	ask := candidate(t, unlisted)
	if askAsClone(voter, farAhead) || ask(voter, 1) || voter.engine.BasicStatus().GetTerm() >= farAhead {
		t.Fatal("a clone beside its original, or an old log", voter.engine.BasicStatus())
	}
	if !ask(voter, farAhead) {
		t.Fatal("no vote for the newer log")
	}
	if candidate(t, newMember(t, "n5", nil))(voter, farAhead) {
		t.Fatal("two votes in one term")
	}
}

// A member that may have lost data gives an unlisted candidate no vote either.
func TestMemberAwaitingAWitnessRefusesUnlistedCandidates(t *testing.T) {
	t.Parallel()
	voter := loneVoter(t)
	voter.stop()
	voter.changeMarks(func(saved *peerpb.SavedMarks) { saved.Forgotten = []string{""} })
	voter.again()
	if candidate(t, newMember(t, "n4", nil))(voter, farAhead) {
		t.Fatal("it votes")
	}
}

// A member votes even if its outdated member list has neither itself nor the candidate as a voter.
func TestAMemberVotesBeforeItKnowsOfItsPromotion(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c := begin(t, 2, nil)
	c.leader().mustSubmit("kept")
	unaware := newMember(t, "n3", nil)
	unaware.again()
	observe := addOf(unaware)
	observe.GetAdd().Observer = true
	c.leader().mustChange(observe)
	waitFor(t, "its role", func() bool { return unaware.engine.BasicStatus().GetRole() == pb.Role_ROLE_OBSERVER })
	unaware.stop()
	if err := c.leader().engine.Promote(peers.Address{HostPort: unaware.config.Advertise, NodeID: "n3"}); err != nil {
		t.Fatal(err)
	}
	fresh := join(t, c, "n4", nil)
	fresh.mustChange(removeOf(c.members[0]))
	fresh.mustSubmit("newest")
	agree(t, c.members[1:], "newest")
	for _, m := range c.members {
		m.stop()
	}
	fresh.again()
	unaware.again()
	agree(t, []*member{fresh, unaware}, "newest")
}

// Three of four voters elect a leader, although the previous leader failed while it removed one of them.
func TestAnUnfinishedRemovalBlocksNoElection(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c := begin(t, 4, patiently)
	leader := c.leader()
	leader.mustSubmit("kept")
	agree(t, c.members, "kept")
	rest := c.others(leader)
	leaving, unaware := rest[0], rest[1:]
	for _, m := range unaware {
		m.stop()
	}
	if response := leader.change(removeOf(leaving)); response.GetOutcome() == pb.Outcome_OUTCOME_DONE {
		t.Fatal(response)
	}
	leader.stop()
	for _, m := range unaware {
		m.again()
	}
	leaderOf(t, rest).mustSubmit("later")
}
