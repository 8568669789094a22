// Package service serves the node's calls: consensus.RaftNode, and frames.
package service

import (
	"context"
	"errors"
	"net"
	"os"
	"strings"
	"syscall"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"raftkv/sidecar/internal/config"
	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/engine"
	"raftkv/sidecar/internal/frames"
	"raftkv/sidecar/internal/fsm"
)

const (
	statusInterval = time.Second
	// connectTimeout limits the setup of a connection; GracefulStop waits for connections that are being set up.
	connectTimeout = 2 * time.Second
	// readLogBatchBytes limits the entries in one message of ReadLog.
	readLogBatchBytes = 1 << 20
)

// Service implements pb.RaftNodeServer.
type Service struct {
	pb.UnimplementedRaftNodeServer
	engine *engine.Engine
	build  BuildInfo
	stop   func() // called after the response to Stop
}

// BuildInfo describes the program in the response to Hello.
type BuildInfo struct{ Version, BuiltWith string }

// Listen listens on a UNIX socket that only this user may open, or on loopback.
func Listen(address string) (net.Listener, error) {
	path, isUnix := strings.CutPrefix(address, "unix:")
	if !isUnix {
		return net.Listen("tcp", address)
	}
	// An earlier sidecar may have left its socket file behind.
	if err := os.Remove(path); err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, err
	}
	before := syscall.Umask(0o177)
	defer syscall.Umask(before)
	return net.Listen("unix", path)
}

// New returns the gRPC server for the node's calls. It requires the session token that the node gave this sidecar, and
// calls stop once the node has stopped the engine.
func New(e *engine.Engine, session string, build BuildInfo, stop func()) *grpc.Server {
	server := grpc.NewServer(
		grpc.ConnectionTimeout(connectTimeout),
		grpc.MaxRecvMsgSize(frames.MessageBytesMax),
		grpc.MaxSendMsgSize(frames.MessageBytesMax),
		grpc.UnaryInterceptor(func(ctx context.Context, request any, info *grpc.UnaryServerInfo,
			handle grpc.UnaryHandler,
		) (any, error) {
			// Propose comes from outside callers, whose token the node checks instead.
			if info.FullMethod != pb.RaftNode_Propose_FullMethodName {
				if err := fsm.CheckSession(ctx, session); err != nil {
					return nil, err
				}
			}
			return handle(ctx, request)
		}),
		grpc.StreamInterceptor(func(server any, stream grpc.ServerStream, _ *grpc.StreamServerInfo,
			handle grpc.StreamHandler,
		) error {
			if err := fsm.CheckSession(stream.Context(), session); err != nil {
				return err
			}
			return handle(server, stream)
		}),
	)
	pb.RegisterRaftNodeServer(server, &Service{engine: e, build: build, stop: stop})
	return server
}

// toStatus converts an error of the engine to a gRPC status; consensus.proto lists the codes.
func toStatus(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, engine.ErrRefused), errors.Is(err, fsm.ErrMismatch):
		return status.Error(codes.FailedPrecondition, err.Error())
	case errors.Is(err, engine.ErrUnavailable):
		return status.Error(codes.Unavailable, err.Error())
	case errors.Is(err, engine.ErrOutOfRange):
		return status.Error(codes.OutOfRange, err.Error())
	}
	if _, isStatusAlready := status.FromError(err); isStatusAlready {
		return err
	}
	// FromContextError recognizes a cancelled context and an exceeded deadline, and returns Unknown for other errors.
	if code := status.FromContextError(err).Code(); code != codes.Unknown {
		return status.Error(code, err.Error())
	}
	return status.Error(codes.Internal, err.Error())
}

// Propose serves the write call of the protocol's first version. It passes the command and the caller's token to the
// node, which checks the token and proposes the command. A failure's text begins with "not_applied" if the command
// certainly had no effect, and otherwise with "unknown".
func (s *Service) Propose(ctx context.Context, command *pb.Command) (*pb.ProposeResponse, error) {
	for _, token := range metadata.ValueFromIncomingContext(ctx, "authorization") {
		ctx = metadata.AppendToOutgoingContext(ctx, "authorization", token)
	}
	response, err := s.engine.Machine().Apply(ctx, command)
	switch {
	case status.Code(err) == codes.Unauthenticated:
		return nil, err
	case err != nil:
		return &pb.ProposeResponse{Error: "unknown: the node did not answer: " + err.Error()}, nil
	case response.GetSuccess():
		return &pb.ProposeResponse{Success: true}, nil
	case response.GetOutcome() == pb.Outcome_OUTCOME_NOT_APPLIED:
		return &pb.ProposeResponse{Error: "not_applied: " + response.GetError()}, nil
	}
	return &pb.ProposeResponse{Error: "unknown: " + response.GetError()}, nil
}

// Hello checks the protocol version and describes the log.
func (s *Service) Hello(_ context.Context, request *pb.HelloRequest) (*pb.HelloResponse, error) {
	if request.GetProtocol() != config.Protocol {
		return nil, status.Errorf(codes.FailedPrecondition,
			"the node uses protocol %d, but this sidecar uses %d: rebuild it with `make sidecar`",
			request.GetProtocol(), config.Protocol)
	}
	response, err := s.engine.Hello()
	if err != nil {
		return nil, toStatus(err)
	}
	response.Version, response.BuiltWith = s.build.Version, s.build.BuiltWith
	return response, nil
}

// AskBeforeBootstrap waits until all other members have responded.
func (s *Service) AskBeforeBootstrap(ctx context.Context, request *pb.AskBeforeBootstrapRequest,
) (*pb.AskBeforeBootstrapResponse, error) {
	bootstrap, err := s.engine.CheckBeforeBootstrap(ctx, request.GetMembers())
	return &pb.AskBeforeBootstrapResponse{Bootstrap: bootstrap}, toStatus(err)
}

// Bootstrap creates a new cluster.
func (s *Service) Bootstrap(_ context.Context, request *pb.BootstrapRequest) (*pb.BootstrapResponse, error) {
	return &pb.BootstrapResponse{}, toStatus(s.engine.Bootstrap(request.GetMembers(), request.GetBase()))
}

// ForgetWitness shows or drops the stored refusal.
func (s *Service) ForgetWitness(_ context.Context, request *pb.ForgetWitnessRequest) (*pb.Refusal, error) {
	refusal, err := s.engine.ForgetWitness(request.GetConfirmed())
	return refusal, toStatus(err)
}

// ReadLog streams the log to the node, in batches of about readLogBatchBytes.
func (s *Service) ReadLog(request *pb.ReadLogRequest, stream pb.RaftNode_ReadLogServer) error {
	batch := &pb.ReadLogResponse{}
	batchBytes := 0
	err := s.engine.ReadLog(request.GetFromIndex(), func(entry *raft.Log) error {
		message, err := fsm.EntryToProto(entry)
		if err != nil {
			return err
		}
		batch.Entries = append(batch.Entries, message)
		batchBytes += len(entry.Data)
		if batchBytes < readLogBatchBytes {
			return nil
		}
		fullBatch := batch
		batch = &pb.ReadLogResponse{}
		batchBytes = 0
		return stream.Send(fullBatch)
	})
	if err == nil && len(batch.GetEntries()) > 0 {
		err = stream.Send(batch)
	}
	return toStatus(err)
}

// Start starts Raft.
func (s *Service) Start(_ context.Context, request *pb.StartRequest) (*pb.StartResponse, error) {
	return &pb.StartResponse{}, toStatus(s.engine.Start(request.GetState()))
}

// Stop exits the process after responding to the call.
func (s *Service) Stop(_ context.Context, request *pb.StopRequest) (*pb.StopResponse, error) {
	s.engine.Stop(request.GetTransfer(), time.Duration(request.GetTimeoutMs())*time.Millisecond)
	s.stop()
	return &pb.StopResponse{}, nil
}

// Watch sends a status at once, whenever role, term, leader or members change, and every second.
func (s *Service) Watch(_ *pb.WatchRequest, stream pb.RaftNode_WatchServer) error {
	var sent *pb.Status
	var sentAt time.Time
	for {
		// Subscribing before the status is read ensures that no change in between is missed.
		changed := s.engine.Changed()
		if time.Since(sentAt) >= statusInterval || hasChanged(sent, s.engine.BasicStatus()) {
			sent, sentAt = s.engine.Status(), time.Now()
			if err := stream.Send(sent); err != nil {
				return err
			}
		}
		select {
		case <-stream.Context().Done():
			return toStatus(stream.Context().Err())
		case <-s.engine.Done():
			// The stream ends with a final status. Otherwise the stopping process would wait for this call.
			return stream.Send(s.engine.Status())
		case <-changed:
		case <-time.After(time.Until(sentAt.Add(statusInterval))):
		}
	}
}

func hasChanged(sent, now *pb.Status) bool {
	return sent.GetRole() != now.GetRole() || sent.GetTerm() != now.GetTerm() || sent.GetLeader() != now.GetLeader() ||
		!proto.Equal(sent.GetMembership(), now.GetMembership())
}

// ListMembers returns the members as the leader sees them.
func (s *Service) ListMembers(ctx context.Context, request *pb.ListMembersRequest) (*pb.ListMembersResponse, error) {
	return &pb.ListMembersResponse{Members: s.engine.ListMembers(ctx, request.GetTimeoutMs())}, nil
}

// DescribeMember asks another member for its node's description.
func (s *Service) DescribeMember(ctx context.Context, request *pb.DescribeMemberRequest) (*pb.Description, error) {
	response, err := s.engine.DescribeMember(ctx, request)
	return response, toStatus(err)
}

// Change changes the members or the leader.
func (s *Service) Change(ctx context.Context, request *pb.ChangeRequest) (*pb.ChangeResponse, error) {
	return s.engine.Change(ctx, request), nil
}

// RefuseToLead keeps this member from leading until the process exits.
func (s *Service) RefuseToLead(_ context.Context, request *pb.RefuseToLeadRequest) (*pb.RefuseToLeadResponse, error) {
	s.engine.RefuseToLead(request.GetReason())
	return &pb.RefuseToLeadResponse{}, nil
}

// StepDown makes a leader give up leadership, and abstain for a limited time.
func (s *Service) StepDown(_ context.Context, request *pb.StepDownRequest) (*pb.StepDownResponse, error) {
	s.engine.StepDown(time.Duration(request.GetAbstainMs()) * time.Millisecond)
	return &pb.StepDownResponse{}, nil
}

// Trim removes old entries from the log.
func (s *Service) Trim(ctx context.Context, request *pb.TrimRequest) (*pb.TrimResponse, error) {
	if budget := request.GetBudget(); budget != nil {
		s.engine.SetLogBudget(budget)
	}
	first, err := s.engine.Trim(ctx, request.GetIndex())
	if errors.Is(err, engine.ErrLogRetained) {
		err = nil
	}
	return &pb.TrimResponse{FirstIndex: first}, toStatus(err)
}
