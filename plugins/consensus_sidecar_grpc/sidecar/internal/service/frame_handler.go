package service

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/engine"
)

// HandleFrame handles the node's requests that arrive in frames. They carry their own timeouts.
func HandleFrame(e *engine.Engine, kind pb.Frame, message []byte) (proto.Message, error) {
	switch kind {
	case pb.Frame_FRAME_SUBMIT:
		var request pb.SubmitRequest
		if err := decodeRequest(message, &request); err != nil {
			return nil, err
		}
		return e.Submit(context.Background(), &request), nil
	case pb.Frame_FRAME_READ_INDEX:
		var request pb.ReadIndexRequest
		if err := decodeRequest(message, &request); err != nil {
			return nil, err
		}
		return e.ReadIndex(context.Background(), request.GetTimeoutMs()), nil
	}
	return nil, status.Errorf(codes.InvalidArgument, "the node sent a message of the unexpected type %v", kind)
}

func decodeRequest(message []byte, into proto.Message) error {
	if err := proto.Unmarshal(message, into); err != nil {
		return status.Error(codes.InvalidArgument, err.Error())
	}
	return nil
}
