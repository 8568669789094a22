package engine

import (
	"context"

	"google.golang.org/grpc/codes"
	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/peerpb"
)

// bootstrapService handles the queries that precede a bootstrap. It also runs before Raft has started.
type bootstrapService struct {
	peerpb.UnimplementedBeginningServer
	engine *Engine
}

func (s *bootstrapService) Stand(context.Context, *peerpb.StandRequest) (*peerpb.StandResponse, error) {
	return s.engine.bootstrapStatus(), nil
}

// peerService handles the requests of other members.
type peerService struct {
	peerpb.UnimplementedPeerServer
	engine *Engine
}

func (s *peerService) Forward(ctx context.Context, request *peerpb.ForwardRequest) (*pb.SubmitResponse, error) {
	return s.engine.handleForward(ctx, request), nil
}

func (s *peerService) ReadIndex(ctx context.Context, request *pb.ReadIndexRequest) (*pb.ReadIndexResponse, error) {
	if index, ok := s.engine.reads.confirmedByAsker(request); ok {
		return &pb.ReadIndexResponse{Index: index}, nil
	}
	ctx, cancel := withTimeoutMS(ctx, request.GetTimeoutMs())
	defer cancel()
	index, err := s.engine.reads.joinRound(ctx)
	if err != nil {
		return &pb.ReadIndexResponse{Reason: err.Error()}, nil
	}
	return &pb.ReadIndexResponse{Index: index}, nil
}

func (s *peerService) Change(ctx context.Context, request *pb.ChangeRequest) (*peerpb.PeerChangeResponse, error) {
	ctx, cancel := withTimeoutMS(ctx, request.GetTimeoutMs())
	defer cancel()
	response, err := s.engine.changeAsLeader(ctx, request)
	if err != nil {
		return &peerpb.PeerChangeResponse{Moved: true}, nil
	}
	return &peerpb.PeerChangeResponse{Response: response}, nil
}

func (s *peerService) ListMembers(ctx context.Context, request *pb.ListMembersRequest) (*pb.ListMembersResponse, error) {
	running, err := s.engine.requireRunning()
	if err == nil {
		if found, ok := s.engine.currentLeader(running.raft); !ok || !found.isLocal {
			err = unavailable("%s is no longer the leader", s.engine.config.NodeID)
		}
	}
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	return &pb.ListMembersResponse{Members: s.engine.ListMembers(ctx, request.GetTimeoutMs())}, nil
}

func (s *peerService) Probe(ctx context.Context, _ *peerpb.ProbeRequest) (*peerpb.ProbeResponse, error) {
	if from, ok := grpcpeer.FromContext(ctx); ok && !s.engine.mux.IsFlapping(from.Addr) {
		s.engine.counters.peerProbes.Add(1)
	}
	return s.engine.probeResponse(), nil
}

func (s *peerService) ConfirmLoss(ctx context.Context, asker *peerpb.Candidacy) (*peerpb.Candidacy, error) {
	running, err := s.engine.requireRunning()
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	return s.engine.confirmLoss(ctx, running, asker), nil
}
