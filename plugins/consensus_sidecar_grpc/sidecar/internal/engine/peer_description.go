package engine

import (
	"context"

	"github.com/hashicorp/raft"

	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/peers"
)

// DescribeMember asks another member's node to describe itself.
func (e *Engine) DescribeMember(ctx context.Context, request *pb.DescribeMemberRequest) (*pb.Description, error) {
	ctx, cancel := withTimeoutMS(ctx, request.GetTimeoutMs())
	defer cancel()
	server, isMember := findServer(e.servers(), request.GetNodeId())
	if !isMember {
		return nil, unavailable("%s is not a member", request.GetNodeId())
	}
	response, err := e.describe(ctx, server, request.GetQuestion())
	if err != nil {
		return nil, unavailable("%s did not answer: %v", server.ID, err)
	}
	return response, nil
}

func (e *Engine) describe(ctx context.Context, server raft.Server, question []byte) (*pb.Description, error) {
	address, err := peers.Decode(server.Address)
	if err != nil {
		return nil, err
	}
	peer, err := e.clients.Peer(address)
	if err != nil {
		return nil, err
	}
	return peer.Describe(ctx, &pb.DescribeRequest{Question: question})
}

func (s *peerService) Describe(ctx context.Context, request *pb.DescribeRequest) (*pb.Description, error) {
	return s.engine.machine.Describe(ctx, request)
}
