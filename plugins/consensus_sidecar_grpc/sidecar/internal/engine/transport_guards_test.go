package engine_test

// Each test fails if the engine does not give its transport the real implementation of one of peers.Guards.

import (
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/logstore"
	"raftkv/sidecar/internal/peerpb"
	"raftkv/sidecar/internal/peers"
	"raftkv/sidecar/internal/state"
)

// permissive guards let everything pass.
var permissive = peers.Guards{
	WaitSynced:  func(uint64) {},
	CheckLeader: func([]byte, uint64, uint64, uint64) error { return nil },
	CheckVote:   func() error { return nil },
	MayLead:     func() bool { return true },
}

// stallingDisk writes nothing while `stall` is locked.
type stallingDisk struct {
	logstore.Disk
	stall *sync.Mutex
}

func (d stallingDisk) StoreLogs(logs []*raft.Log) error {
	d.stall.Lock()
	defer d.stall.Unlock()
	return d.Disk.StoreLogs(logs)
}

// An entry that only one of two voters has synced is not committed, although Raft counts the leader as having it.
func TestCommitWaitsForTheLeadersSync(t *testing.T) {
	t.Parallel()
	leader, follower, resume := stallLeadersSync(t, nil)
	synced := follower.engine.Status().GetLastIndex() - 1
	time.Sleep(300 * time.Millisecond) // for the follower's response; there is no event to wait for
	if committed := leader.engine.Status().GetCommitIndex(); committed > synced {
		t.Fatalf("entry %d was committed before a majority had synced it", committed)
	}
	resume()
	agree(t, []*member{leader, follower}, "unsynced")
}

// A member refuses a leader whose log contradicts an entry that the member has committed.
func TestDivergedLeaderIsRefused(t *testing.T) {
	t.Parallel()
	c, voter := three(t, nil)
	for _, m := range c.members {
		m.stop()
	}
	leader := c.others(voter)[0]
	transport := openTransport(t, leader)
	voter.again()
	request := &raft.AppendEntriesRequest{
		ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(leader.config.NodeID), Addr: []byte(transport.LocalAddr()),
		Term: farAhead, PrevLogEntry: voter.node.State().GetApplied().GetIndex(), PrevLogTerm: farAhead,
	}
	id, address := target(voter)
	if err := transport.NetworkTransport.AppendEntries(id, address, request, &raft.AppendEntriesResponse{}); err == nil {
		t.Fatal("the request reached Raft")
	}
	voter.endsForGood("logs have diverged")
}

// After forget-witness, a member does not vote while it has not met that witness again.
func TestNoVoteWhileAWitnessIsAwaited(t *testing.T) {
	t.Parallel()
	c, voter := three(t, nil)
	for _, m := range c.members {
		m.stop()
	}
	witness, other := c.others(voter)[0], c.others(voter)[1]
	requestVote := candidate(t, other)
	for _, awaited := range [][]string{{witness.config.NodeID}, nil} {
		if err := state.SaveMarks(voter.config.Directory, &peerpb.SavedMarks{Forgotten: awaited}); err != nil {
			t.Fatal(err)
		}
		voter.again()
		if awaited == nil { // the first request may use a pooled connection from before the restart
			waitFor(t, "the vote", func() bool { return requestVote(voter, farAhead) })
		} else if requestVote(voter, farAhead) {
			t.Fatal("the member voted before it had met the witness")
		}
		voter.stop()
	}
}
