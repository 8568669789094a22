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
	// headBytes is the size of kind and number, which the length includes.
	headBytes = 5
	// spareBytesMax is the largest buffer that is kept for later frames.
	spareBytesMax = 1 << 20
)

// ErrNoFrame: the other side sent invalid data, as it is broken or from another release.
var ErrNoFrame = errors.New("invalid frame")

// Handler handles incoming requests, each in its own goroutine. The other side receives an error with its gRPC code.
type Handler func(kind pb.Frame, message []byte) (proto.Message, error)

type frame struct {
	kind    pb.Frame
	number  uint32
	message []byte
}

// Wire is one end of the socket.
type Wire struct {
	connection net.Conn
	input      *bufio.Reader
	ended      chan struct{}

	mu      sync.Mutex
	last    uint32 // number of the newest request
	asked   map[uint32]chan<- frame
	out     []byte // not written yet
	spare   []byte
	writing bool
}

// New returns a wire on a connection. input may hold data that was read from it already.
func New(connection net.Conn, input *bufio.Reader) *Wire {
	return &Wire{
		connection: connection, input: input, ended: make(chan struct{}), asked: map[uint32]chan<- frame{},
	}
}

// Serve handles requests until the other end closes the socket or sends an invalid frame (ErrNoFrame). Then it closes
// this end.
func (w *Wire) Serve(handle Handler) error {
	defer close(w.ended)
	defer w.connection.Close()
	for {
		found, err := w.read()
		if err != nil {
			return err
		}
		if found.kind == pb.Frame_FRAME_ANSWER || found.kind == pb.Frame_FRAME_FAILURE {
			w.deliver(found)
			continue
		}
		go func() {
			answer, err := handle(found.kind, found.message)
			if err == nil {
				err = w.send(pb.Frame_FRAME_ANSWER, found.number, answer)
			}
			if err != nil {
				said := status.Convert(err)
				_ = w.send(pb.Frame_FRAME_FAILURE, found.number,
					&pb.Failure{Code: uint32(said.Code()), Reason: said.Message()})
			}
		}()
	}
}

func (w *Wire) read() (frame, error) {
	var head [lengthBytes + headBytes]byte
	if _, err := io.ReadFull(w.input, head[:]); err != nil {
		return frame{}, err
	}
	length := binary.BigEndian.Uint32(head[:])
	if length < headBytes || length > headBytes+MessageBytesMax {
		return frame{}, fmt.Errorf("%w: its length is %d bytes", ErrNoFrame, length)
	}
	found := frame{
		kind:    pb.Frame(head[lengthBytes]),
		number:  binary.BigEndian.Uint32(head[lengthBytes+1:]),
		message: make([]byte, length-headBytes),
	}
	_, err := io.ReadFull(w.input, found.message)
	return found, err
}

// deliver passes a response to the caller, if it still waits.
func (w *Wire) deliver(found frame) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if asked, ok := w.asked[found.number]; ok {
		delete(w.asked, found.number)
		asked <- found
	}
}

// Ask sends a request and waits for the response. An error says what was done only if it has a code that
// consensus.proto lists.
func (w *Wire) Ask(ctx context.Context, kind pb.Frame, request, answer proto.Message) error {
	answered := make(chan frame, 1)
	w.mu.Lock()
	w.last++
	number := w.last
	w.asked[number] = answered
	w.mu.Unlock()
	defer func() {
		w.mu.Lock()
		delete(w.asked, number)
		w.mu.Unlock()
	}()
	if err := w.send(kind, number, request); err != nil {
		return err
	}
	select {
	case found := <-answered:
		if found.kind == pb.Frame_FRAME_ANSWER {
			return proto.Unmarshal(found.message, answer)
		}
		var failure pb.Failure
		if err := proto.Unmarshal(found.message, &failure); err != nil {
			return err
		}
		return status.Error(codes.Code(failure.GetCode()), failure.GetReason())
	case <-w.ended:
		return status.Error(codes.Unknown, "the other end hung up")
	case <-ctx.Done():
		return ctx.Err()
	}
}

// send queues a frame and does not wait for the other end, which may be suspended. Frames queued during a write leave
// together.
func (w *Wire) send(kind pb.Frame, number uint32, message proto.Message) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	start := len(w.out)
	out, err := proto.MarshalOptions{}.MarshalAppend(append(w.out, make([]byte, lengthBytes+headBytes)...), message)
	if err != nil {
		return err
	}
	length := len(out) - start - lengthBytes
	if length > headBytes+MessageBytesMax {
		return status.Errorf(codes.InvalidArgument, "a message has %d bytes; at most %d are possible",
			length-headBytes, MessageBytesMax)
	}
	binary.BigEndian.PutUint32(out[start:], uint32(length))
	out[start+lengthBytes] = byte(kind)
	binary.BigEndian.PutUint32(out[start+lengthBytes+1:], number)
	w.out = out
	if !w.writing {
		w.writing = true
		go w.write()
	}
	return nil
}

// write sends queued frames until none are left.
func (w *Wire) write() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for len(w.out) > 0 {
		data := w.out
		w.out = w.spare[:0]
		w.mu.Unlock()
		_, err := w.connection.Write(data)
		w.mu.Lock()
		if err != nil { // Serve notices the closed socket, too
			return
		}
		w.spare = nil
		if cap(data) <= spareBytesMax {
			w.spare = data
		}
	}
	w.writing = false
}
