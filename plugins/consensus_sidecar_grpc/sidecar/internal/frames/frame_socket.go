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

// ErrInvalidFrame means that the other side sent invalid data, because it is broken or from another release.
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

	mu         sync.Mutex
	lastNumber uint32                  // number of the newest request
	pending    map[uint32]chan<- frame // callers that wait for a response, by request number
	queued     []byte                  // encoded frames that are not written yet
	spare      []byte                  // a written buffer, kept for reuse
	writing    bool                    // whether a goroutine has been started to write the queue
}

// New returns a socket on a connection. input may hold data that was read from it already.
func New(connection net.Conn, input *bufio.Reader) *Socket {
	return &Socket{
		connection: connection, input: input, closed: make(chan struct{}), pending: map[uint32]chan<- frame{},
	}
}

// Serve reads frames until the other end closes the socket or sends an invalid frame (ErrInvalidFrame), and then closes
// this end. It passes responses to the waiting callers, and handles each request in its own goroutine.
func (s *Socket) Serve(handle Handler) error {
	defer close(s.closed)
	defer s.connection.Close()
	for {
		received, err := s.read()
		if err != nil {
			return err
		}
		isResponse := received.kind == pb.Frame_FRAME_ANSWER || received.kind == pb.Frame_FRAME_FAILURE
		if isResponse {
			s.deliver(received)
		} else {
			go s.respond(handle, received)
		}
	}
}

// respond handles a request and sends the response. If either step fails, it sends the error instead.
func (s *Socket) respond(handle Handler, request frame) {
	response, err := handle(request.kind, request.message)
	if err == nil {
		err = s.send(pb.Frame_FRAME_ANSWER, request.number, response)
	}
	if err != nil {
		failure := status.Convert(err)
		_ = s.send(pb.Frame_FRAME_FAILURE, request.number,
			&pb.Failure{Code: uint32(failure.Code()), Reason: failure.Message()})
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
	received := frame{
		kind:    pb.Frame(head[lengthBytes]),
		number:  binary.BigEndian.Uint32(head[lengthBytes+1:]),
		message: make([]byte, length-headerBytes),
	}
	_, err := io.ReadFull(s.input, received.message)
	return received, err
}

// deliver passes a response to the caller, if it still waits.
func (s *Socket) deliver(received frame) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if caller, ok := s.pending[received.number]; ok {
		delete(s.pending, received.number)
		caller <- received
	}
}

// Call sends a request and waits for its response, which it decodes into response. A failure at the other end is
// returned as a gRPC status. After any error whose code consensus.proto does not list, the request may or may not have
// been carried out.
func (s *Socket) Call(ctx context.Context, kind pb.Frame, request, response proto.Message) error {
	responded := make(chan frame, 1)
	s.mu.Lock()
	s.lastNumber++
	number := s.lastNumber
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
	case received := <-responded:
		if received.kind == pb.Frame_FRAME_ANSWER {
			return proto.Unmarshal(received.message, response)
		}
		var failure pb.Failure
		if err := proto.Unmarshal(received.message, &failure); err != nil {
			return err
		}
		return status.Error(codes.Code(failure.GetCode()), failure.GetReason())
	case <-s.closed:
		return status.Error(codes.Unknown, "the connection between node and sidecar was closed")
	case <-ctx.Done():
		return ctx.Err()
	}
}

// send queues a frame without waiting for the other end, which may be suspended. Frames that are queued during a write
// go out together in the next write.
func (s *Socket) send(kind pb.Frame, number uint32, message proto.Message) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	start := len(s.queued)
	// Space is reserved for the length and the header, which are filled in once the message's size is known.
	out, err := proto.MarshalOptions{}.MarshalAppend(append(s.queued, make([]byte, lengthBytes+headerBytes)...), message)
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
	s.queued = out
	if !s.writing {
		s.writing = true
		go s.write()
	}
	return nil
}

// write writes queued frames until none are left. It swaps two buffers, so that send can queue frames during a write.
func (s *Socket) write() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(s.queued) > 0 {
		data := s.queued
		s.queued = s.spare[:0]
		s.mu.Unlock()
		_, err := s.connection.Write(data)
		s.mu.Lock()
		if err != nil {
			// Serve notices the closed socket too, and wakes the waiting callers.
			return
		}
		s.spare = nil
		if cap(data) <= spareBytesMax {
			s.spare = data
		}
	}
	s.writing = false
}
