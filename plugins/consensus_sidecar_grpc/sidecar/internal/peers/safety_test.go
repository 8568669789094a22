package peers_test

import (
	"testing"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/entries"
	"raftkv/sidecar/internal/peers"
	"raftkv/sidecar/internal/testnode"
)

// acceptAppends simulates Raft on a follower, and returns the requests that reach it.
func acceptAppends(follower *peers.Transport) <-chan *raft.AppendEntriesRequest {
	received := make(chan *raft.AppendEntriesRequest, 10)
	go func() {
		for message := range follower.Consumer() {
			received <- message.Command.(*raft.AppendEntriesRequest)
			message.Respond(&raft.AppendEntriesResponse{Success: true}, nil)
		}
	}()
	return received
}

// An entry that was corrupted after the leader checked it does not reach a follower's log.
func TestFollowerRefusesACorruptEntry(t *testing.T) {
	leader, follower, address := pair(t)
	received, data := acceptAppends(follower), testnode.Entry("value")
	data[len(data)-1] ^= 1
	request := &raft.AppendEntriesRequest{Term: 3, PrevLogEntry: 7, Entries: []*raft.Log{{Index: 8, Data: data}}}
	err := leader.AppendEntries("n2", address, request, &raft.AppendEntriesResponse{})
	if err == nil || err.Error() != entries.ErrCorrupt.Error() || len(received) > 0 {
		t.Fatal(err, len(received))
	}
}

// A follower commits only the entries that a request covers, even if the leader does not limit its commit index.
func TestFollowerLimitsTheCommitIndex(t *testing.T) {
	leader, follower, address := pair(t)
	received := acceptAppends(follower)
	request := &raft.AppendEntriesRequest{Term: 3, PrevLogEntry: 7, LeaderCommitIndex: 20}
	if err := leader.NetworkTransport.AppendEntries("n2", address, request, &raft.AppendEntriesResponse{}); err != nil {
		t.Fatal(err)
	}
	if index := (<-received).LeaderCommitIndex; index != 7 {
		t.Fatal(index)
	}
}

// A deposed leader's commit index may be its successor's, for other entries than those that it has sent.
func TestDeposedLeaderAnnouncesNoCommit(t *testing.T) {
	leader, follower, address := pair(t)
	acceptAppends(follower)
	request := &raft.AppendEntriesRequest{
		Term: 3, PrevLogEntry: 7, LeaderCommitIndex: 7, Entries: []*raft.Log{{Index: 8, Term: 3, Type: raft.LogNoop}},
	}
	if err := leader.AppendEntries("n2", address, request, &raft.AppendEntriesResponse{}); err != nil {
		t.Fatal(err)
	}
	leader.SetRaftState(peers.RaftState{Leads: func(uint64) bool { return false }, LastIndex: func() uint64 { return 8 }})
	leader.SetCommitIndex(8)
	member, err := peers.Decode(address)
	if announced := leader.Synced()[member]; err != nil || announced != 7 {
		t.Fatal(announced, err)
	}
}
