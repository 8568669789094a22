// Package frames carries the requests between node and sidecar that are made with every batch, over the socket that
// they share. consensus.proto defines a frame.
package frames

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "raftkv/sidecar/internal/consensuspb"
)

// MessageBytesMax is the size of the largest message between node and sidecar, in either direction.
const MessageBytesMax = 8 << 20

const (
	lengthBytes = 4
	// headerBytes is the size of kind and number, which the length includes.
	headerBytes = 5
	// spareBytesMax is the largest buffer that is kept for later frames.
	spareBytesMax = 1 << 20
)

// ErrInvalidFrame: the other side sent invalid data, as it is broken or from another release.
var ErrInvalidFrame = errors.New("invalid frame")

// Handler handles incoming requests, each in its own goroutine. The other side receives an error with its gRPC code.
type Handler func(kind pb.Frame, message []byte) (proto.Message, error)

type frame struct {
	kind    pb.Frame
	number  uint32
	message []byte
}

// Socket is one end of the socket.
type Socket struct {
	connection net.Conn
	input      *bufio.Reader
	closed     chan struct{}

	mu      sync.Mutex
	last    uint32 // number of the newest request
	pending map[uint32]chan<- frame
	out     []byte // not written yet
	spare   []byte
	writing bool
}

// New returns a socket on a connection. input may hold data that was read from it already.
func New(connection net.Conn, input *bufio.Reader) *Socket {
	return &Socket{
		connection: connection, input: input, closed: make(chan struct{}), pending: map[uint32]chan<- frame{},
	}
}

// Serve handles requests until the other end closes the socket or sends an invalid frame (ErrInvalidFrame). Then it
// closes this end.
func (s *Socket) Serve(handle Handler) error {
	defer close(s.closed)
	defer s.connection.Close()
	for {
		found, err := s.read()
		if err != nil {
			return err
		}
		if found.kind == pb.Frame_FRAME_ANSWER || found.kind == pb.Frame_FRAME_FAILURE {
			s.deliver(found)
			continue
		}
		go func() {
			response, err := handle(found.kind, found.message)
			if err == nil {
				err = s.send(pb.Frame_FRAME_ANSWER, found.number, response)
			}
			if err != nil {
				failure := status.Convert(err)
				_ = s.send(pb.Frame_FRAME_FAILURE, found.number,
					&pb.Failure{Code: uint32(failure.Code()), Reason: failure.Message()})
			}
		}()
	}
}

func (s *Socket) read() (frame, error) {
	var head [lengthBytes + headerBytes]byte
	if _, err := io.ReadFull(s.input, head[:]); err != nil {
		return frame{}, err
	}
	length := binary.BigEndian.Uint32(head[:])
	if length < headerBytes || length > headerBytes+MessageBytesMax {
		return frame{}, fmt.Errorf("%w: its length is %d bytes", ErrInvalidFrame, length)
	}
	found := frame{
		kind:    pb.Frame(head[lengthBytes]),
		number:  binary.BigEndian.Uint32(head[lengthBytes+1:]),
		message: make([]byte, length-headerBytes),
	}
	_, err := io.ReadFull(s.input, found.message)
	return found, err
}

// deliver passes a response to the caller, if it still waits.
func (s *Socket) deliver(found frame) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if asked, ok := s.pending[found.number]; ok {
		delete(s.pending, found.number)
		asked <- found
	}
}

// Call sends a request and waits for the response. An error says what was done only if it has a code that
// consensus.proto lists.
func (s *Socket) Call(ctx context.Context, kind pb.Frame, request, response proto.Message) error {
	responded := make(chan frame, 1)
	s.mu.Lock()
	s.last++
	number := s.last
	s.pending[number] = responded
	s.mu.Unlock()
	defer func() {
		s.mu.Lock()
		delete(s.pending, number)
		s.mu.Unlock()
	}()
	if err := s.send(kind, number, request); err != nil {
		return err
	}
	select {
	case found := <-responded:
		if found.kind == pb.Frame_FRAME_ANSWER {
			return proto.Unmarshal(found.message, response)
		}
		var failure pb.Failure
		if err := proto.Unmarshal(found.message, &failure); err != nil {
			return err
		}
		return status.Error(codes.Code(failure.GetCode()), failure.GetReason())
	case <-s.closed:
		return status.Error(codes.Unknown, "the connection between node and sidecar was closed")
	case <-ctx.Done():
		return ctx.Err()
	}
}

// send queues a frame and does not wait for the other end, which may be suspended. Frames queued during a write leave
// together.
func (s *Socket) send(kind pb.Frame, number uint32, message proto.Message) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	start := len(s.out)
	out, err := proto.MarshalOptions{}.MarshalAppend(append(s.out, make([]byte, lengthBytes+headerBytes)...), message)
	if err != nil {
		return err
	}
	length := len(out) - start - lengthBytes
	if length > headerBytes+MessageBytesMax {
		return status.Errorf(codes.InvalidArgument, "a message has %d bytes; the limit is %d",
			length-headerBytes, MessageBytesMax)
	}
	binary.BigEndian.PutUint32(out[start:], uint32(length))
	out[start+lengthBytes] = byte(kind)
	binary.BigEndian.PutUint32(out[start+lengthBytes+1:], number)
	s.out = out
	if !s.writing {
		s.writing = true
		go s.write()
	}
	return nil
}

// write sends queued frames until none are left.
func (s *Socket) write() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(s.out) > 0 {
		data := s.out
		s.out = s.spare[:0]
		s.mu.Unlock()
		_, err := s.connection.Write(data)
		s.mu.Lock()
		if err != nil { // Serve notices the closed socket, too
			return
		}
		s.spare = nil
		if cap(data) <= spareBytesMax {
			s.spare = data
		}
	}
	s.writing = false
}
