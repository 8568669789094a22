// Package testnode provides a node for tests: a state machine that records its entries, and misbehaves on request.
package testnode

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"io"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"sync"
	"testing"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"raftkv/sidecar/internal/config"
	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/entries"
	"raftkv/sidecar/internal/frames"
	"raftkv/sidecar/internal/fsm"
)

// Session is the session of every test.
const Session = "0123456789abcdef0123456789abcdef"

const historyBytes = 16

// Node implements pb.StateMachineServer.
type Node struct {
	pb.UnimplementedStateMachineServer
	t       testing.TB
	Address string
	server  *grpc.Server

	// connection to the newest sidecar
	connection net.Conn
	wire       *frames.Socket

	mu      sync.Mutex
	entries []*pb.Entry // everything applied, including snapshots
	applied *pb.Position
	history []byte
	faults  []string
	blocked chan struct{} // nil: calls are not blocked
	isDown  bool
	durable func() uint64

	// BeforeApply can fail a call, or replace its response; called without a lock.
	BeforeApply func(*pb.ApplyEntriesRequest) (*pb.NodeState, error)
	// AfterApply can lose a response.
	AfterApply func(*pb.ApplyEntriesRequest) error
	// OnHandshake can change the response.
	OnHandshake func(*pb.NodeState) (*pb.NodeState, error)
	// OnStream can break off a snapshot after its header, or falsify its length by the returned value.
	OnStream func() (longer int, err error)
	// OnCommand acts as the proposer for commands of the first version.
	OnCommand func(*pb.Command) *pb.ApplyResponse
}

// New returns a node that serves on a UNIX socket.
func New(t testing.TB) *Node {
	directory, err := os.MkdirTemp("", "n") // short, as the path of a socket is limited
	if err != nil {
		t.Fatal(err)
	}
	n := &Node{t: t, Address: "unix:" + filepath.Join(directory, "node"), applied: &pb.Position{}}
	t.Cleanup(func() {
		n.Close()
		_ = os.RemoveAll(directory)
	})
	n.Serve()
	return n
}

// Serve starts the server, at first or again after Close.
func (n *Node) Serve() {
	n.setDown(false)
	path := n.Address[len("unix:"):]
	_ = os.Remove(path)
	listener, err := net.Listen("unix", path)
	if err != nil {
		n.t.Fatal(err)
	}
	n.server = grpc.NewServer(
		grpc.MaxRecvMsgSize(frames.MessageBytesMax),
		grpc.UnaryInterceptor(func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler,
		) (any, error) {
			if err := fsm.CheckSession(ctx, Session); err != nil {
				return nil, err
			}
			return handle(ctx, request)
		}))
	pb.RegisterStateMachineServer(n.server, n)
	go func() { _ = n.server.Serve(listener) }()
}

// Close stops the server and refuses entries; the node keeps its state.
func (n *Node) Close() {
	n.setDown(true)
	n.server.Stop()
}

func (n *Node) setDown(isDown bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.isDown = isDown
}

// Socket returns the standard input for a new sidecar; this node keeps the other end. It writes the line, if there is
// one, before any frame.
func (n *Node) Socket(line []byte) *os.File {
	n.t.Helper()
	ends, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		n.t.Fatal(err)
	}
	mine := os.NewFile(uintptr(ends[0]), "node")
	defer mine.Close()
	connection, err := net.FileConn(mine)
	if err != nil {
		n.t.Fatal(err)
	}
	n.t.Cleanup(func() { _ = connection.Close() })
	if _, err := connection.Write(line); err != nil {
		n.t.Fatal(err)
	}
	served := frames.New(connection, bufio.NewReader(connection))
	go func() { _ = served.Serve(n.handleFrame) }()
	n.connection, n.wire = connection, served
	return os.NewFile(uintptr(ends[1]), "sidecar")
}

// Wire returns a socket for a sidecar in this process. The sidecar serves no frames on it, as tests call it directly.
func (n *Node) Wire() *frames.Socket {
	n.t.Helper()
	file := n.Socket(nil)
	defer file.Close()
	connection, err := net.FileConn(file)
	if err != nil {
		n.t.Fatal(err)
	}
	socket := frames.New(connection, bufio.NewReader(connection))
	go func() {
		_ = socket.Serve(func(pb.Frame, []byte) (proto.Message, error) {
			return nil, status.Error(codes.Unimplemented, "the test node does not forward requests; call the engine directly")
		})
	}()
	return socket
}

// HangUp closes the connection to the newest sidecar.
func (n *Node) HangUp() error { return n.connection.Close() }

// Unread returns the number of bytes that the newest sidecar has not read from its socket.
func (n *Node) Unread() int {
	n.t.Helper()
	socket, err := n.connection.(*net.UnixConn).SyscallConn()
	if err != nil {
		n.t.Fatal(err)
	}
	unread := 0
	failed := socket.Control(func(fd uintptr) { unread, err = unix.IoctlGetInt(int(fd), unix.SIOCOUTQ) })
	if failed != nil || err != nil {
		n.t.Fatal(failed, err)
	}
	return unread
}

// Submit sends entries to the newest sidecar.
func (n *Node) Submit(ctx context.Context, request *pb.SubmitRequest) (*pb.SubmitResponse, error) {
	response := &pb.SubmitResponse{}
	return response, n.wire.Call(ctx, pb.Frame_FRAME_SUBMIT, request, response)
}

// ReadIndex asks the newest sidecar for a read index.
func (n *Node) ReadIndex(ctx context.Context, request *pb.ReadIndexRequest) (*pb.ReadIndexResponse, error) {
	response := &pb.ReadIndexResponse{}
	return response, n.wire.Call(ctx, pb.Frame_FRAME_READ_INDEX, request, response)
}

func (n *Node) handleFrame(kind pb.Frame, message []byte) (proto.Message, error) {
	if kind != pb.Frame_FRAME_APPLY_ENTRIES {
		return nil, status.Errorf(codes.InvalidArgument, "the test node does not handle messages of type %v", kind)
	}
	request := &pb.ApplyEntriesRequest{}
	if err := proto.Unmarshal(message, request); err != nil {
		return nil, err
	}
	return n.applyEntries(request)
}

// State returns the state that the node reports.
func (n *Node) State() *pb.NodeState {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.state()
}

func (n *Node) state() *pb.NodeState {
	durable := n.applied.GetIndex()
	if n.durable != nil {
		durable = n.durable()
	}
	state := &pb.NodeState{
		Applied:   &pb.Position{Index: n.applied.GetIndex(), Term: n.applied.GetTerm()},
		Durable:   &pb.Position{Index: durable},
		HistoryId: n.history,
	}
	if len(n.history) > 0 {
		state.ClusterId = "00112233445566778899aabbccddeeff"
	}
	return state
}

// Commands returns the applied commands, in order.
func (n *Node) Commands() [][]byte {
	n.mu.Lock()
	defer n.mu.Unlock()
	var commands [][]byte
	for _, entry := range n.entries {
		if entry.GetKind() == pb.EntryKind_ENTRY_KIND_COMMAND {
			commands = append(commands, entry.GetData())
		}
	}
	return commands
}

// At returns the entry applied at an index; nil if there is none.
func (n *Node) At(index uint64) *pb.Entry {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, entry := range n.entries {
		if entry.GetIndex() == index {
			return entry
		}
	}
	return nil
}

// Faults returns errors that a correct sidecar never causes.
func (n *Node) Faults() []string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.faults
}

// Forget drops entries above an index, like a killed node that had not committed them to storage.
func (n *Node) Forget(index uint64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for len(n.entries) > 0 && n.entries[len(n.entries)-1].GetIndex() > index {
		n.entries = n.entries[:len(n.entries)-1]
	}
	n.applied = &pb.Position{}
	if len(n.entries) > 0 {
		last := n.entries[len(n.entries)-1]
		n.applied = &pb.Position{Index: last.GetIndex(), Term: last.GetTerm()}
	}
}

// Lie makes the node report a wrong position from now on.
func (n *Node) Lie(index, term uint64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.applied = &pb.Position{Index: index, Term: term}
}

// Take applies an entry without the sidecar.
func (n *Node) Take(entry *pb.Entry) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.entries = append(n.entries, entry)
	n.applied = &pb.Position{Index: entry.GetIndex(), Term: entry.GetTerm()}
}

// SetHistory sets the history id that the node reports.
func (n *Node) SetHistory(history []byte) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.history = history
}

// SetDurable sets the function that returns the node's durable index.
func (n *Node) SetDurable(durable func() uint64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.durable = durable
}

// Stall blocks every call until the returned function is called.
func (n *Node) Stall() (resume func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	blocked := make(chan struct{})
	n.blocked = blocked
	return sync.OnceFunc(func() {
		n.mu.Lock()
		n.blocked = nil
		n.mu.Unlock()
		close(blocked)
	})
}

func (n *Node) waitWhileStalled(ctx context.Context) error {
	n.mu.Lock()
	blocked := n.blocked
	n.mu.Unlock()
	if blocked == nil {
		return nil
	}
	select {
	case <-blocked:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Apply passes a command to OnCommand.
func (n *Node) Apply(_ context.Context, command *pb.Command) (*pb.ApplyResponse, error) {
	return n.OnCommand(command), nil
}

// Handshake returns the node's state.
func (n *Node) Handshake(ctx context.Context, request *pb.HandshakeRequest) (*pb.NodeState, error) {
	if request.GetProtocol() != config.Protocol {
		return nil, status.Error(codes.FailedPrecondition, "another protocol")
	}
	if err := n.waitWhileStalled(ctx); err != nil {
		return nil, err
	}
	if n.OnHandshake != nil {
		return n.OnHandshake(n.State())
	}
	return n.State(), nil
}

// applyEntries handles a batch from the sidecar as docs-boundary.md specifies, between the test's hooks BeforeApply and
// AfterApply. BeforeApply can replace the whole call, and AfterApply can lose the response.
func (n *Node) applyEntries(request *pb.ApplyEntriesRequest) (*pb.NodeState, error) {
	if err := n.waitWhileStalled(n.t.Context()); err != nil {
		return nil, err
	}
	if n.BeforeApply != nil {
		if response, err := n.BeforeApply(request); response != nil || err != nil {
			return response, err
		}
	}
	if err := n.appendEntries(request); err != nil {
		return nil, err
	}
	if n.AfterApply != nil {
		if err := n.AfterApply(request); err != nil {
			return nil, err
		}
	}
	return n.State(), nil
}

// appendEntries records the entries that the node does not have yet, and refuses a batch that would leave a gap.
// Indexes that are not consecutive are recorded as a fault of the sidecar.
func (n *Node) appendEntries(request *pb.ApplyEntriesRequest) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.isDown {
		return status.Error(codes.Unavailable, "the test node is unavailable")
	}
	if request.GetPrevIndex() > n.applied.GetIndex() {
		return status.Errorf(codes.FailedPrecondition, "log gap: entry %d follows entry %d", request.GetPrevIndex()+1,
			n.applied.GetIndex())
	}
	for i, entry := range request.GetEntries() {
		if entry.GetIndex() != request.GetPrevIndex()+1+uint64(i) {
			n.faults = append(n.faults, fmt.Sprintf("entry %d in the place of another", entry.GetIndex()))
		}
		if entry.GetIndex() > n.applied.GetIndex() {
			n.entries = append(n.entries, entry)
			n.applied = &pb.Position{Index: entry.GetIndex(), Term: entry.GetTerm()}
		}
	}
	return nil
}

// MakeDurable responds at once.
func (n *Node) MakeDurable(ctx context.Context, request *pb.MakeDurableRequest) (*pb.NodeState, error) {
	if err := n.waitWhileStalled(ctx); err != nil {
		return nil, err
	}
	if request.GetIndex() > n.State().GetApplied().GetIndex() {
		return nil, status.Error(codes.FailedPrecondition, "the requested log index is not applied yet")
	}
	return n.State(), nil
}

// Snapshot sends a header, and then the applied entries and the history id in small chunks. The hook OnStream can
// falsify the length in the header, or break off the stream after it.
func (n *Node) Snapshot(_ *pb.SnapshotRequest, stream pb.StateMachine_SnapshotServer) error {
	const chunkBytes = 1000
	n.mu.Lock()
	data, err := proto.Marshal(&pb.ReadLogResponse{Entries: n.entries})
	label := n.state().GetApplied()
	n.mu.Unlock()
	if err != nil {
		return err
	}
	// The history id has a fixed length, and is all zeros if there is none.
	history := make([]byte, historyBytes)
	copy(history, n.State().GetHistoryId())
	data = append(data, history...)

	var extraBytes int
	var injectedErr error
	if n.OnStream != nil {
		extraBytes, injectedErr = n.OnStream()
	}
	header := &pb.StreamHeader{Label: label, LengthBytes: uint64(len(data) + extraBytes)}
	if err := stream.Send(&pb.SnapshotResponse{Part: &pb.SnapshotResponse_Header{Header: header}}); err != nil {
		return err
	}
	if injectedErr != nil {
		return injectedErr
	}
	for chunk := range slices.Chunk(data, chunkBytes) {
		if err := stream.Send(&pb.SnapshotResponse{Part: &pb.SnapshotResponse_Chunk{Chunk: chunk}}); err != nil {
			return err
		}
	}
	return nil
}

// Restore installs a snapshot made by Snapshot, unless the node is already as far. The snapshot is the encoded entries,
// followed by the history id, which is all zeros if there is none.
func (n *Node) Restore(stream pb.StateMachine_RestoreServer) error {
	if err := n.waitWhileStalled(stream.Context()); err != nil {
		return err
	}
	data, err := receiveSnapshot(stream)
	if err != nil {
		return err
	}
	historyStart := len(data) - historyBytes
	content, history := data[:historyStart], data[historyStart:]
	if bytes.Equal(history, make([]byte, historyBytes)) {
		history = nil
	}
	var restored pb.ReadLogResponse
	if err := proto.Unmarshal(content, &restored); err != nil {
		return status.Error(codes.FailedPrecondition, err.Error())
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	last := restored.GetEntries()[len(restored.GetEntries())-1]
	if last.GetIndex() > n.applied.GetIndex() {
		n.entries = restored.GetEntries()
		n.applied = &pb.Position{Index: last.GetIndex(), Term: last.GetTerm()}
		n.history = history
	}
	return stream.SendAndClose(n.state())
}

// receiveSnapshot joins the chunks of a stream, and checks their length against the stream's header.
func receiveSnapshot(stream pb.StateMachine_RestoreServer) ([]byte, error) {
	var data []byte
	var header *pb.StreamHeader
	for {
		part, err := stream.Recv()
		if err == io.EOF {
			break
		}
		if err != nil {
			return nil, err
		}
		if part.GetHeader() != nil {
			header = part.GetHeader()
		}
		data = append(data, part.GetChunk()...)
	}
	if header == nil || uint64(len(data)) != header.GetLengthBytes() {
		return nil, status.Errorf(codes.FailedPrecondition, "a snapshot of %d bytes does not match its header %v",
			len(data), header)
	}
	return data, nil
}

// Entry encodes an entry as the proposer does, with a text in place of the commands.
func Entry(text string) []byte {
	head := make([]byte, 39)
	head[0] = entries.FormatMin
	body := []byte(text)
	sum := crc32.Update(crc32.ChecksumIEEE(head), crc32.IEEETable, body)
	return append(binary.BigEndian.AppendUint32(head, sum), body...)
}

// Text returns the text of an entry.
func Text(entry []byte) string { return string(entry[43:]) }

// Faults records faults instead of ending the test's process. Like the real one, its Fatal never returns.
type Faults struct {
	mu    sync.Mutex
	found []Fault
	seen  chan struct{}
}

// Fault is a recorded fault.
type Fault struct {
	Status int
	Reason string
}

// NewFaults returns a recorder without faults.
func NewFaults() *Faults { return &Faults{seen: make(chan struct{}, 100)} }

// Fatal records a fault and ends the goroutine.
func (f *Faults) Fatal(status int, reason string) {
	f.mu.Lock()
	f.found = append(f.found, Fault{status, reason})
	f.mu.Unlock()
	f.seen <- struct{}{}
	runtime.Goexit()
}

// Seen returns a channel that receives a value for each fault.
func (f *Faults) Seen() <-chan struct{} { return f.seen }

// Found returns the faults so far.
func (f *Faults) Found() []Fault {
	f.mu.Lock()
	defer f.mu.Unlock()
	return append([]Fault(nil), f.found...)
}
