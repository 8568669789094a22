package peers_test

import (
	"testing"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"

	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/peers"
)

func TestRolesSurviveRaftsMembership(t *testing.T) {
	members := &pb.Membership{Members: []*pb.Member{
		{NodeId: "a", Address: "a:1", DirectoryId: "d"},
		{NodeId: "b", Address: "b:1", Learner: true, Observer: true},
		{NodeId: "observer", Address: "c:1", Learner: true},
	}}
	if found := peers.Membership(peers.Servers(members.GetMembers())); !proto.Equal(found, members) {
		t.Errorf("%v became %v", members, found)
	}
}

func TestAVoterWithTheAddressOfAnObserverStillVotes(t *testing.T) {
	address := peers.Address{HostPort: "a:1", NodeID: "a"}
	if peers.IsObserver(raft.Server{Suffrage: raft.Voter, ID: "a", Address: address.EncodeObserver()}) {
		t.Error("a demotion that was interrupted counts as done")
	}
}

// A member keeps its connections when it moves, but takes over none from an earlier node with its id.
func TestAddressBelongsToAMemberByNodeAndDirectoryID(t *testing.T) {
	called := peers.Address{HostPort: "here:1", DirectoryID: "d1", NodeID: "n1"}
	for member, expected := range map[peers.Address]bool{
		{HostPort: "here:1", DirectoryID: "d1", NodeID: "n1"}:  true,
		{HostPort: "there:2", DirectoryID: "d1", NodeID: "n1"}: true,
		{HostPort: "here:1", DirectoryID: "", NodeID: "n1"}:    true,
		{HostPort: "here:1", DirectoryID: "d2", NodeID: "n1"}:  false,
		{HostPort: "here:1", DirectoryID: "d1", NodeID: "n2"}:  false,
	} {
		if peers.BelongsTo(called, member) != expected {
			t.Errorf("%v: expected %v", member, expected)
		}
	}
}
