package frames_test

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/frames"
)

const patience = 60 * time.Second

func nobody(pb.Frame, []byte) (proto.Message, error) { return nil, errors.New("nobody asks") }

// pair connects two wires, serves the handler on one, and returns the other.
func pair(t *testing.T, response frames.Handler) *frames.Socket {
	t.Helper()
	first, second := net.Pipe()
	t.Cleanup(func() { _ = first.Close() })
	asking, answering := frames.New(first, bufio.NewReader(first)), frames.New(second, bufio.NewReader(second))
	go func() { _ = asking.Serve(nobody) }()
	go func() { _ = answering.Serve(response) }()
	return asking
}

func ask(t *testing.T, socket *frames.Socket, index uint64) (*pb.ReadIndexResponse, error) {
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	response := &pb.ReadIndexResponse{}
	return response, socket.Call(ctx, pb.Frame_FRAME_READ_INDEX, &pb.ReadIndexRequest{TimeoutMs: index}, response)
}

// Many requests can be open at once, and each gets its own response, in any order.
func TestConcurrentRequestsGetTheirOwnResponses(t *testing.T) {
	const count = 100
	var all sync.WaitGroup
	all.Add(count)
	socket := pair(t, func(_ pb.Frame, message []byte) (proto.Message, error) {
		all.Done()
		all.Wait() // no response before all requests have arrived
		var request pb.ReadIndexRequest
		err := proto.Unmarshal(message, &request)
		return &pb.ReadIndexResponse{Index: request.GetTimeoutMs(), Reason: strings.Repeat("x", 10_000)}, err
	})
	failed := make(chan error, count)
	for index := range uint64(count) {
		go func() {
			response, err := ask(t, socket, index)
			if err == nil && response.GetIndex() != index {
				err = errors.New("it got another one's answer")
			}
			failed <- err
		}()
	}
	for range count {
		if err := <-failed; err != nil {
			t.Fatal(err)
		}
	}
}

// A refusal arrives with its code and reason, and so does the error for a response that is too long.
func TestFailureCarriesItsCodeAndReason(t *testing.T) {
	socket := pair(t, func(_ pb.Frame, message []byte) (proto.Message, error) {
		if len(message) > 0 {
			return nil, status.Error(codes.FailedPrecondition, "a gap")
		}
		return &pb.ReadIndexResponse{Reason: strings.Repeat("x", frames.MessageBytesMax)}, nil
	})
	if _, err := ask(t, socket, 1); status.Code(err) != codes.FailedPrecondition || status.Convert(err).Message() != "a gap" {
		t.Fatal(err)
	}
	if _, err := ask(t, socket, 0); status.Code(err) != codes.InvalidArgument {
		t.Fatal(err)
	}
}

// When the other end closes the socket, pending requests fail, with a code that means that the outcome is unknown.
func TestClosedSocketFailsPendingRequests(t *testing.T) {
	first, second := net.Pipe()
	socket := frames.New(first, bufio.NewReader(first))
	ended := make(chan error, 1)
	go func() { ended <- socket.Serve(nobody) }()
	go func() {
		_, _ = io.ReadFull(second, make([]byte, 9))
		_ = second.Close()
	}()
	if _, err := ask(t, socket, 0); status.Code(err) != codes.Unknown {
		t.Fatal(err)
	}
	if err := <-ended; !errors.Is(err, io.EOF) {
		t.Fatal(err)
	}
}

// An invalid frame closes the socket before any memory is allocated for it.
func TestInvalidFrameClosesTheSocket(t *testing.T) {
	for _, length := range []uint32{0, 4, frames.MessageBytesMax + 6, 1<<32 - 1} {
		first, second := net.Pipe()
		ended := make(chan error, 1)
		go func() { ended <- frames.New(first, bufio.NewReader(first)).Serve(nobody) }()
		if _, err := second.Write(append(binary.BigEndian.AppendUint32(nil, length), make([]byte, 5)...)); err != nil {
			t.Fatal(err)
		}
		if err := <-ended; !errors.Is(err, frames.ErrInvalidFrame) {
			t.Fatal(length, err)
		}
		if _, err := second.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
			t.Fatal("it did not hang up")
		}
	}
}
