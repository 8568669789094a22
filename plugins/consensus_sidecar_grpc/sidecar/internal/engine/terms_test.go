package engine_test

import (
	"context"
	"io"
	"log/slog"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/config"
	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/peers"
	"raftkv/sidecar/internal/report"
)

// voice is a fake member, whose Raft messages the test sends.
type voice struct {
	*peers.Transport
	header raft.RPCHeader
}

func speakFor(t *testing.T, m *member) *voice {
	t.Helper()
	quiet := slog.New(slog.NewTextHandler(io.Discard, nil))
	handshaker, err := peers.NewHandshaker(&m.config, stranger{})
	if err != nil {
		t.Fatal(err)
	}
	port, err := peers.Listen(&m.config, handshaker, quiet)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(port.Close)
	transport := peers.NewTransport(context.Background(), port.Raft(), timeoutMS*time.Millisecond, permissive, report.Hclog(quiet))
	t.Cleanup(func() { _ = transport.Close() })
	address := peers.Address{
		HostPort: m.config.Advertise, DirectoryID: m.config.DirectoryID, NodeID: m.config.NodeID,
	}.Encode()
	return &voice{transport, raft.RPCHeader{ProtocolVersion: 3, ID: []byte(m.config.NodeID), Addr: []byte(address)}}
}

func (v *voice) beat(to *member, term uint64) {
	to.t.Helper()
	request := &raft.AppendEntriesRequest{RPCHeader: v.header, Term: term, Leader: v.header.Addr}
	var response raft.AppendEntriesResponse
	id, address := target(to)
	if err := v.NetworkTransport.AppendEntries(id, address, request, &response); err != nil {
		to.t.Fatal(err)
	}
}

// lead sends heartbeats until the member follows.
func (v *voice) lead(follower *member, term uint64) {
	follower.t.Helper()
	waitFor(follower.t, "its heartbeat to be heard", func() bool {
		v.beat(follower, term)
		return follows(follower, string(v.header.ID), term)
	})
}

func follows(m *member, leader string, term uint64) bool {
	raftState := m.engine.BasicStatus()
	return raftState.GetRole() == pb.Role_ROLE_FOLLOWER && raftState.GetLeader() == leader && raftState.GetTerm() == term
}

func target(m *member) (raft.ServerID, raft.ServerAddress) {
	return raft.ServerID(m.config.NodeID), peers.Address{HostPort: m.config.Advertise, NodeID: m.config.NodeID}.Encode()
}

// beginAmongVoices starts one member of three; the test simulates the others.
func beginAmongVoices(t *testing.T, change func(*config.Config)) (*member, []*voice) {
	t.Helper()
	c := &cluster{t: t}
	for _, nodeID := range []string{"n1", "n2", "n3"} {
		c.members = append(c.members, newMember(t, nodeID, change))
	}
	m := c.members[0]
	m.open()
	if err := m.engine.Bootstrap(c.wanted(), &pb.Position{}); err != nil {
		t.Fatal(err)
	}
	voices := []*voice{speakFor(t, c.members[1]), speakFor(t, c.members[2])}
	m.start()
	return m, voices
}

// A candidate that has heard from the next term's leader follows it, even if its votes arrive then.
func TestCandidateIgnoresLateVotesAfterANewerLeader(t *testing.T) {
	t.Parallel()
	m, voices := beginAmongVoices(t, func(c *config.Config) {
		c.HeartbeatTimeoutMS, c.ElectionTimeoutMS, c.LeaderLeaseTimeoutMS = 500, 120_000, 500
	})
	said, vote := make(chan any, 100), make(chan struct{})
	for _, v := range voices {
		go func() {
			for message := range v.Consumer() {
				said <- message.Command
				switch request := message.Command.(type) {
				case *raft.RequestPreVoteRequest:
					message.Respond(&raft.RequestPreVoteResponse{Term: request.Term, Granted: true}, nil)
				case *raft.RequestVoteRequest:
					go func() {
						<-vote
						message.Respond(&raft.RequestVoteResponse{Term: request.Term, Granted: true}, nil)
					}()
				default:
					message.Respond(&raft.AppendEntriesResponse{}, nil)
				}
			}
		}()
	}
	var term uint64
	for asked := 0; asked < len(voices); {
		if request, ok := (<-said).(*raft.RequestVoteRequest); ok {
			term = request.Term
			asked++
		}
	}
	voices[0].lead(m, term+1)
	last := m.engine.BasicStatus().GetLastIndex()
	close(vote)
	for missed := false; !missed; { // it campaigns again after its heartbeat timeout
		next := <-said
		request, ok := next.(*raft.RequestPreVoteRequest)
		if !ok {
			t.Fatalf("n2 leads term %d, and n1 says %T", term+1, next)
		}
		missed = request.Term > term // otherwise the request was sent before the votes
	}
	if now := m.engine.BasicStatus().GetLastIndex(); now != last {
		t.Fatalf("entry %d was appended", now)
	}
}

// A member that is receiving a snapshot responds to heartbeats, but learns of a newer term only afterwards.
func TestSnapshotReceiverRespondsToHeartbeats(t *testing.T) {
	t.Parallel()
	m, voices := beginAmongVoices(t, func(c *config.Config) {
		c.HeartbeatTimeoutMS, c.ElectionTimeoutMS, c.LeaderLeaseTimeoutMS = 120_000, 120_000, 1_000
	})
	data, end := io.Pipe()
	sent := make(chan struct{})
	go func() {
		defer close(sent)
		id, address := target(m)
		_ = voices[0].InstallSnapshot(id, address, &raft.InstallSnapshotRequest{
			RPCHeader: voices[0].header, SnapshotVersion: 1, Term: 5, Leader: voices[0].header.Addr,
			LastLogIndex: 100, LastLogTerm: 4, Size: 1, Configuration: raft.EncodeConfiguration(raft.Configuration{}),
		}, &raft.InstallSnapshotResponse{}, data)
	}()
	waitFor(t, "the stream to begin", func() bool { return follows(m, "n2", 5) })
	voices[0].beat(m, 5)
	voices[1].beat(m, 6)
	if !follows(m, "n2", 5) {
		t.Fatal(m.engine.BasicStatus())
	}
	_ = end.CloseWithError(io.ErrUnexpectedEOF)
	<-sent
	voices[1].lead(m, 6)
}
