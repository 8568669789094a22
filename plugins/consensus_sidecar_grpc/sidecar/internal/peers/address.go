// Package peers serves the one port on which sidecars talk to each other: for Raft, for calls, and for queries before
// bootstrap. Each connection begins with a proof that both sides know the cluster's secret.
package peers

import (
	"fmt"
	"sort"
	"strings"

	"github.com/hashicorp/raft"

	pb "raftkv/sidecar/internal/consensuspb"
)

// Address identifies a member and says where to reach it. Raft's membership stores it as the server's address, in the
// form "host:port/directory id/node id".
type Address struct {
	HostPort    string
	DirectoryID string // "": unknown
	NodeID      string
}

// Encode formats an address for Raft.
func (a Address) Encode() raft.ServerAddress {
	return raft.ServerAddress(a.HostPort + "/" + a.DirectoryID + "/" + a.NodeID)
}

// EncodeObserver formats the address of an observer. Raft has one kind of member without a vote, so a fourth part
// tells an observer from a learner, which will become a voter.
func (a Address) EncodeObserver() raft.ServerAddress { return a.Encode() + "/observer" }

// belongsTo reports whether this is an address of that member, and not of an earlier node with its id.
func (a Address) belongsTo(member Address) bool {
	return a.NodeID == member.NodeID && (member.DirectoryID == "" || a.DirectoryID == member.DirectoryID)
}

// IsObserver reports whether a member is to have no vote.
func IsObserver(server raft.Server) bool {
	return server.Suffrage != raft.Voter && strings.Count(string(server.Address), "/") == 3
}

// Decode parses an address made by Encode or EncodeObserver.
func Decode(address raft.ServerAddress) (Address, error) {
	parts := strings.Split(string(address), "/")
	if len(parts) < 3 {
		return Address{}, fmt.Errorf("%q is not a valid member address", address)
	}
	return Address{HostPort: parts[0], DirectoryID: parts[1], NodeID: parts[2]}, nil
}

// Membership converts Raft's servers, sorted by node id.
func Membership(servers []raft.Server) *pb.Membership {
	membership := &pb.Membership{}
	for _, server := range servers {
		member := &pb.Member{NodeId: string(server.ID), Learner: server.Suffrage != raft.Voter, Observer: IsObserver(server)}
		if address, err := Decode(server.Address); err == nil {
			member.Address, member.DirectoryId = address.HostPort, address.DirectoryID
		}
		membership.Members = append(membership.Members, member)
	}
	sort.Slice(membership.Members, func(i, j int) bool {
		return membership.Members[i].NodeId < membership.Members[j].NodeId
	})
	return membership
}

// Servers converts members to Raft's servers, sorted by node id. A learner has no vote yet. An observer is meant to
// stay without one, which is recorded in its address because Raft has no field for it.
func Servers(members []*pb.Member) []raft.Server {
	var servers []raft.Server
	for _, member := range members {
		address := Address{HostPort: member.GetAddress(), DirectoryID: member.GetDirectoryId(), NodeID: member.GetNodeId()}
		server := raft.Server{Suffrage: raft.Voter, ID: raft.ServerID(member.GetNodeId()), Address: address.Encode()}
		if member.GetLearner() {
			server.Suffrage = raft.Nonvoter
		}
		if member.GetObserver() {
			server.Address = address.EncodeObserver()
		}
		servers = append(servers, server)
	}
	sort.Slice(servers, func(i, j int) bool { return servers[i].ID < servers[j].ID })
	return servers
}
