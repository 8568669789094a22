// Package fsm connects the sidecar to the state machine in the node's process. It delivers each committed entry
// exactly once, as far as the node's store can tell, whichever process or connection fails.
package fsm

import (
	"context"
	"crypto/subtle"
	"fmt"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"raftkv/sidecar/internal/config"
	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/frames"
)

const sessionKey = "raftkv-session"

// With gRPC's defaults, a snapshot takes a system call for every 32 KiB, and wakes the node as often.
const (
	socketBufferBytes = 256 << 10
	windowBytes       = 4 << 20
)

// Client calls the node: with frames for calls made with every batch, with gRPC for all others.
type Client struct {
	pb.StateMachineClient
	connection *grpc.ClientConn
	socket     *frames.Socket
}

// ApplyEntries sends committed entries, and returns the node's state after applying them.
func (c *Client) ApplyEntries(ctx context.Context, request *pb.ApplyEntriesRequest) (*pb.NodeState, error) {
	response := &pb.NodeState{}
	return response, c.socket.Call(ctx, pb.Frame_FRAME_APPLY_ENTRIES, request, response)
}

// Close closes the gRPC connection; the socket belongs to the caller of Dial.
func (c *Client) Close() { _ = c.connection.Close() }

// Dial prepares a client for a node with an existing socket. It connects on the first call.
func Dial(address, session string, socket *frames.Socket) (*Client, error) {
	withSession := func(ctx context.Context) context.Context {
		return metadata.AppendToOutgoingContext(ctx, sessionKey, session)
	}
	waits := backoff.DefaultConfig
	waits.BaseDelay, waits.MaxDelay = config.Milliseconds(20), config.Milliseconds(200)
	connection, err := grpc.NewClient(target(address),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithNoProxy(),
		grpc.WithAuthority("raftkv"),
		grpc.WithReadBufferSize(socketBufferBytes), grpc.WithWriteBufferSize(socketBufferBytes),
		grpc.WithStaticStreamWindowSize(windowBytes), grpc.WithStaticConnWindowSize(windowBytes),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: waits, MinConnectTimeout: config.Milliseconds(1_000)}),
		grpc.WithDefaultCallOptions(
			grpc.MaxCallRecvMsgSize(frames.MessageBytesMax), grpc.MaxCallSendMsgSize(frames.MessageBytesMax)),
		grpc.WithUnaryInterceptor(func(ctx context.Context, method string, request, reply any,
			connection *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
		) error {
			return invoke(withSession(ctx), method, request, reply, connection, options...)
		}),
		grpc.WithStreamInterceptor(func(ctx context.Context, description *grpc.StreamDesc,
			connection *grpc.ClientConn, method string, stream grpc.Streamer, options ...grpc.CallOption,
		) (grpc.ClientStream, error) {
			return stream(withSession(ctx), description, connection, method, options...)
		}),
	)
	if err != nil {
		return nil, fmt.Errorf("node_address %s: %w", address, err)
	}
	return &Client{pb.NewStateMachineClient(connection), connection, socket}, nil
}

// target formats an address for gRPC, so that it does no name lookup.
func target(address string) string {
	if len(address) > 5 && address[:5] == "unix:" {
		return address
	}
	return "passthrough:///" + address
}

// CheckSession refuses calls that belong to another sidecar's session.
func CheckSession(ctx context.Context, session string) error {
	values := metadata.ValueFromIncomingContext(ctx, sessionKey)
	if len(values) != 1 || subtle.ConstantTimeCompare([]byte(values[0]), []byte(session)) != 1 {
		return status.Error(codes.Unauthenticated, "wrong session id: only the node that started this sidecar may call it")
	}
	return nil
}
