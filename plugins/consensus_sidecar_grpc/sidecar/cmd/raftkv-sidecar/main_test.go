package main_test

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"raftkv/sidecar/internal/config"
	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/report"
	"raftkv/sidecar/internal/testnode"
)

const (
	patience = 30 * time.Second
	// parentOf is an environment variable that makes the test binary act as a sidecar's parent, for a test to kill.
	parentOf = "SIDECAR_TEST_PARENT_OF"
)

var program string

func TestMain(m *testing.M) {
	if child := os.Getenv(parentOf); child != "" {
		command := exec.Command(child, "run")
		command.Stdin = os.Stdin
		if err := command.Start(); err != nil {
			panic(err)
		}
		fmt.Println(command.Process.Pid)
		_ = command.Wait()
		return
	}
	folder, err := os.MkdirTemp("", "sidecar")
	if err != nil {
		panic(err)
	}
	program = filepath.Join(folder, "raftkv-sidecar")
	if output, err := exec.Command("go", "build", "-o", program, ".").CombinedOutput(); err != nil {
		panic(string(output))
	}
	code := m.Run()
	_ = os.RemoveAll(folder)
	os.Exit(code)
}

// life is a running sidecar.
type life struct {
	t       *testing.T
	line    map[string]any
	command *exec.Cmd
	node    *testnode.Node
	mu      sync.Mutex
	errors  bytes.Buffer
	client  pb.RaftNodeClient
	ctx     context.Context
}

func (l *life) Write(data []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.errors.Write(data)
}

func (l *life) said() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.errors.String()
}

func settings(t *testing.T, node *testnode.Node, directory string) map[string]any {
	t.Helper()
	address := testnode.FreeAddress(t)
	return map[string]any{
		"protocol": config.Protocol, "session": testnode.Session, "node_id": "n1", "cluster_name": "raftkv",
		"directory": directory, "sidecar_address": node.Address + ".sidecar", "node_address": node.Address,
		"bind": address, "advertise": address,
		"disk_timeout_ms": 60_000, "peer_timeout_ms": 20_000,
		"heartbeat_timeout_ms": 200, "election_timeout_ms": 200, "leader_lease_timeout_ms": 100,
	}
}

// run starts a sidecar. The client connects to its RaftNode on the first call.
func run(t *testing.T, node *testnode.Node, line map[string]any) *life {
	t.Helper()
	data, err := json.Marshal(line)
	if err != nil {
		t.Fatal(err)
	}
	l := &life{t: t, line: line, command: exec.Command(program, "run"), node: node}
	l.command.Stderr = l
	input := node.Socket(append(data, '\n'))
	defer input.Close()
	l.command.Stdin = input
	if err := l.command.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = l.command.Process.Kill()
		_ = l.command.Wait()
	})
	l.client = connect(t, line["sidecar_address"].(string))
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute) // for all calls of a test
	t.Cleanup(cancel)
	l.ctx = metadata.AppendToOutgoingContext(ctx, "raftkv-session", testnode.Session)
	return l
}

func connect(t *testing.T, address string) pb.RaftNodeClient {
	t.Helper()
	waits := backoff.Config{BaseDelay: 10 * time.Millisecond, Multiplier: 1.5, MaxDelay: 100 * time.Millisecond}
	connection, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: waits, MinConnectTimeout: patience}), // the default is too short
		grpc.WithAuthority("raftkv"), grpc.WithDefaultCallOptions(grpc.WaitForReady(true)))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = connection.Close() })
	return pb.NewRaftNodeClient(connection)
}

// ended waits for the sidecar to exit, and returns its exit status.
func (l *life) ended() int {
	l.t.Helper()
	done := make(chan error, 1)
	go func() { done <- l.command.Wait() }()
	select {
	case err := <-done:
		var exit *exec.ExitError
		if err != nil && !errors.As(err, &exit) {
			l.t.Fatal(err)
		}
	case <-time.After(patience):
		l.t.Fatalf("it goes on; it said %s", l.said())
	}
	return l.command.ProcessState.ExitCode()
}

func (l *life) start(node *testnode.Node) {
	l.t.Helper()
	if _, err := l.client.Start(l.ctx, &pb.StartRequest{State: node.State()}); err != nil {
		l.t.Fatal(err, l.said())
	}
}

// submit retries an entry as long as it was certainly not applied, for example during an election; it returns the
// position.
func (l *life) submit(text string) *pb.Position {
	l.t.Helper()
	request := &pb.SubmitRequest{Entries: [][]byte{testnode.Entry(text)}, TimeoutMs: 20_000}
	for deadline := time.Now().Add(patience); ; time.Sleep(10 * time.Millisecond) {
		response, err := l.node.Submit(l.ctx, request)
		switch {
		case err == nil && response.GetResults()[0].GetOutcome() == pb.Outcome_OUTCOME_DONE:
			return response.GetResults()[0].GetPosition()
		case err != nil || !response.GetResults()[0].GetRetryable() || time.Now().After(deadline):
			l.t.Fatal(response, err, l.said())
		}
	}
}

func begin(t *testing.T, line map[string]any, node *testnode.Node) *life {
	t.Helper()
	l := run(t, node, line)
	if _, err := l.client.Hello(l.ctx, &pb.HelloRequest{Protocol: config.Protocol}); err != nil {
		t.Fatal(err, l.said())
	}
	members := []*pb.Member{{NodeId: "n1", Address: line["advertise"].(string)}}
	if _, err := l.client.Bootstrap(l.ctx, &pb.BootstrapRequest{Members: members}); err != nil {
		t.Fatal(err)
	}
	l.start(node)
	return l
}

// A killed sidecar restarts with all acknowledged entries, and delivers none twice.
func TestKilledSidecarKeepsAcknowledgedEntries(t *testing.T) {
	t.Parallel()
	node := testnode.New(t)
	line := settings(t, node, t.TempDir())
	l := begin(t, line, node)
	for i := range 5 {
		l.submit(fmt.Sprint("a", i))
		if err := l.command.Process.Kill(); err != nil {
			t.Fatal(err)
		}
		l.ended()
		l = run(t, node, line)
		l.start(node)
	}
	l.submit("last")
	wanted := "a0 a1 a2 a3 a4 last"
	var found string
	for deadline := time.Now().Add(patience); found != wanted && time.Now().Before(deadline); time.Sleep(time.Millisecond) {
		var texts []string
		for _, command := range node.Commands() {
			texts = append(texts, testnode.Text(command))
		}
		found = strings.Join(texts, " ")
	}
	if found != wanted || len(node.Faults()) > 0 {
		t.Fatal(found, node.Faults())
	}
}

// Stop responds before the sidecar exits. Only the owner has access to the sidecar's socket.
func TestStopRespondsBeforeTheProcessExits(t *testing.T) {
	t.Parallel()
	node := testnode.New(t)
	line := settings(t, node, t.TempDir())
	l := begin(t, line, node)
	socket := strings.TrimPrefix(line["sidecar_address"].(string), "unix:")
	if info, err := os.Stat(socket); err != nil || info.Mode().Perm() != 0o600 {
		t.Fatal(info, err)
	}
	if _, err := l.client.Stop(l.ctx, &pb.StopRequest{Transfer: true, TimeoutMs: 5_000}); err != nil {
		t.Fatal(err)
	}
	if code := l.ended(); code != report.ExitOK {
		t.Fatal(code, l.said())
	}
}

// A client of Watch receives a last status when the sidecar stops, and does not delay the stop.
func TestStopSendsWatchersALastStatus(t *testing.T) {
	t.Parallel()
	node := testnode.New(t)
	l := begin(t, settings(t, node, t.TempDir()), node)
	stream, err := l.client.Watch(l.ctx, &pb.WatchRequest{})
	if err != nil {
		t.Fatal(err)
	}
	watched := make(chan pb.Role, 1)
	go func() {
		last := pb.Role_ROLE_UNSPECIFIED
		for found, err := stream.Recv(); err == nil; found, err = stream.Recv() {
			last = found.GetRole()
		}
		watched <- last
	}()
	if _, err := l.client.Stop(l.ctx, &pb.StopRequest{TimeoutMs: 5_000}); err != nil {
		t.Fatal(err)
	}
	if last := <-watched; last != pb.Role_ROLE_STOPPED {
		t.Fatal(last)
	}
	if code := l.ended(); code != report.ExitOK {
		t.Fatal(code, l.said())
	}
}

// A silent connection to the socket does not delay the stop. gRPC would wait two minutes for it.
func TestSilentConnectionDoesNotDelayStop(t *testing.T) {
	t.Parallel()
	node := testnode.New(t)
	line := settings(t, node, t.TempDir())
	l := begin(t, line, node)
	connection, err := net.Dial("unix", strings.TrimPrefix(line["sidecar_address"].(string), "unix:"))
	if err != nil {
		t.Fatal(err)
	}
	defer connection.Close()
	if _, err := connection.Read(make([]byte, 1)); err != nil { // gRPC has sent its first bytes and waits for a reply
		t.Fatal(err)
	}
	if _, err := l.client.Stop(l.ctx, &pb.StopRequest{TimeoutMs: 5_000}); err != nil {
		t.Fatal(err)
	}
	if code := l.ended(); code != report.ExitOK {
		t.Fatal(code, l.said())
	}
}

// The sidecar exits on SIGTERM, and when its standard input closes, as it does when the node is killed.
func TestSidecarExitsOnSIGTERMOrClosedInput(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(*life) error{
		"SIGTERM": func(l *life) error { return l.command.Process.Signal(syscall.SIGTERM) },
		"input":   func(l *life) error { return l.node.HangUp() },
	} {
		t.Run(name, func(t *testing.T) {
			node := testnode.New(t)
			l := begin(t, settings(t, node, t.TempDir()), node)
			if err := end(l); err != nil {
				t.Fatal(err)
			}
			if code := l.ended(); code != report.ExitOK {
				t.Fatal(code, l.said())
			}
		})
	}
}

// A suspended sidecar does not outlive its node, even if its input is still open.
func TestSuspendedSidecarDiesWithItsNode(t *testing.T) {
	t.Parallel()
	node := testnode.New(t)
	data, err := json.Marshal(settings(t, node, t.TempDir()))
	if err != nil {
		t.Fatal(err)
	}
	parent := exec.Command(os.Args[0])
	parent.Env = append(os.Environ(), parentOf+"="+program)
	input := node.Socket(append(data, '\n'))
	defer input.Close()
	parent.Stdin = input
	output, err := parent.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := parent.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = parent.Wait() }()
	defer func() { _ = parent.Process.Kill() }()
	var pid int
	if _, err := fmt.Fscan(bufio.NewReader(output), &pid); err != nil {
		t.Fatal(err)
	}
	client := connect(t, node.Address+".sidecar")
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	ctx = metadata.AppendToOutgoingContext(ctx, "raftkv-session", testnode.Session)
	if _, err := client.Hello(ctx, &pb.HelloRequest{Protocol: config.Protocol}); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Kill(pid, syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	if err := parent.Process.Kill(); err != nil {
		t.Fatal(err)
	}
	for deadline := time.Now().Add(patience); alive(pid); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			_ = syscall.Kill(pid, syscall.SIGKILL)
			t.Fatal("it outlives its node")
		}
	}
}

// alive reports whether a process exists and is not a zombie.
func alive(pid int) bool {
	data, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return false
	}
	after := data[bytes.LastIndexByte(data, ')')+1:]
	return !bytes.HasPrefix(after, []byte(" Z"))
}

// An invalid configuration has its own exit status, and the last line of the log gives the reason.
func TestInvalidConfigurationHasItsOwnExitStatus(t *testing.T) {
	t.Parallel()
	node := testnode.New(t)
	line := settings(t, node, t.TempDir())
	line["election_timeout_ms"] = 10
	l := run(t, node, line)
	if code := l.ended(); code != report.ExitConfiguration {
		t.Fatal(code)
	}
	lines := strings.Split(strings.TrimSpace(l.said()), "\n")
	var last struct {
		Fatal bool
		Msg   string
	}
	if err := json.Unmarshal([]byte(lines[len(lines)-1]), &last); err != nil || !last.Fatal ||
		!strings.Contains(last.Msg, "election_timeout_ms") {
		t.Fatal(last, err)
	}
}

// A log without one of its files is permanently corrupt, so the exit status tells the node not to try again.
func TestMissingSegmentIsAPermanentFailure(t *testing.T) {
	t.Parallel()
	node := testnode.New(t)
	line := settings(t, node, t.TempDir())
	line["log_segment_bytes"] = 64 << 10
	l := begin(t, line, node)
	for range 5 {
		l.submit(strings.Repeat("x", 50<<10))
	}
	if err := l.command.Process.Kill(); err != nil {
		t.Fatal(err)
	}
	l.ended()
	segments, err := filepath.Glob(filepath.Join(line["directory"].(string), "log", "*.wal"))
	if err != nil || len(segments) < 2 {
		t.Fatal(segments, err)
	}
	if err := os.Remove(segments[0]); err != nil {
		t.Fatal(err)
	}
	l = run(t, node, line)
	if code := l.ended(); code != report.ExitMismatch || !strings.Contains(l.said(), "replace the node") {
		t.Fatal(code, l.said())
	}
}

// Unusable TLS files count as configuration errors, whether they exist or not.
func TestUnusableTLSFilesAreAConfigurationError(t *testing.T) {
	t.Parallel()
	for _, content := range []string{"", "no PEM"} {
		node := testnode.New(t)
		line := settings(t, node, t.TempDir())
		file := filepath.Join(t.TempDir(), "file.pem")
		if content != "" {
			if err := os.WriteFile(file, []byte(content), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		line["tls"] = map[string]string{"certificate": file, "key": file, "authority": file}
		l := run(t, node, line)
		if code := l.ended(); code != report.ExitConfiguration || !strings.Contains(l.said(), `"msg":"tls: `) {
			t.Fatal(code, l.said())
		}
	}
}

// An address in use has its own exit status, because the error may be transient.
func TestAddressInUseHasItsOwnExitStatus(t *testing.T) {
	t.Parallel()
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	for _, name := range []string{"bind", "sidecar_address"} {
		node := testnode.New(t)
		line := settings(t, node, t.TempDir())
		line[name] = taken.Addr().String()
		l := run(t, node, line)
		said := name + ": listen tcp " + taken.Addr().String()
		if code := l.ended(); code != report.ExitAddress || !strings.Contains(l.said(), said) {
			t.Fatal(code, l.said())
		}
	}
}

// Two sidecars cannot share a directory.
func TestLockedDirectoryIsRefused(t *testing.T) {
	t.Parallel()
	node := testnode.New(t)
	directory := t.TempDir()
	begin(t, settings(t, node, directory), node)
	second := settings(t, node, directory)
	second["sidecar_address"] = node.Address + ".second"
	l := run(t, node, second)
	if code := l.ended(); code != report.ExitDisk || !strings.Contains(l.said(), "a previous sidecar") {
		t.Fatal(code, l.said())
	}
}

// Calls without the current session id are refused, except the legacy Propose, which returns the result of the node's
// proposer.
func TestAllCallsButProposeRequireTheSessionID(t *testing.T) {
	t.Parallel()
	node := testnode.New(t)
	node.OnCommand = func(command *pb.Command) *pb.ApplyResponse {
		if command.GetOp() == "SET" && command.GetKey() == "k" && command.GetValue() == "v" {
			return &pb.ApplyResponse{Success: true, Outcome: pb.Outcome_OUTCOME_DONE}
		}
		return &pb.ApplyResponse{Outcome: pb.Outcome_OUTCOME_NOT_APPLIED, Error: "no such op"}
	}
	l := begin(t, settings(t, node, t.TempDir()), node)
	plain, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	stale := metadata.AppendToOutgoingContext(plain, "raftkv-session", strings.Repeat("00", 16))
	for _, ctx := range []context.Context{plain, stale} {
		if _, err := l.client.Trim(ctx, &pb.TrimRequest{Index: 1}); status.Code(err) != codes.Unauthenticated {
			t.Fatal(err)
		}
		stream, err := l.client.Watch(ctx, &pb.WatchRequest{})
		if err == nil {
			_, err = stream.Recv()
		}
		if status.Code(err) != codes.Unauthenticated {
			t.Fatal(err)
		}
	}
	response, err := l.client.Propose(plain, &pb.Command{Op: "SET", Key: "k", Value: "v"})
	if err != nil || !response.GetSuccess() {
		t.Fatal(response, err)
	}
	response, err = l.client.Propose(plain, &pb.Command{Op: "JUMP"})
	if err != nil || response.GetSuccess() || response.GetError() != "not_applied: no such op" {
		t.Fatal(response, err)
	}
}

// Watch sends a status at once, and another when this member becomes leader.
func TestWatchReportsRoleChanges(t *testing.T) {
	t.Parallel()
	node := testnode.New(t)
	l := begin(t, settings(t, node, t.TempDir()), node)
	stream, err := l.client.Watch(l.ctx, &pb.WatchRequest{})
	if err != nil {
		t.Fatal(err)
	}
	for {
		found, err := stream.Recv()
		if err != nil {
			t.Fatal(err)
		}
		if found.GetRole() == pb.Role_ROLE_LEADER && found.GetLeader() == "n1" && found.GetTerm() > 0 &&
			len(found.GetMembership().GetMembers()) == 1 && found.GetFigures()["log_syncs"] > 0 {
			return
		}
	}
}

// The program prints its version without running a sidecar.
func TestVersionCommandPrintsTheVersion(t *testing.T) {
	t.Parallel()
	output, err := exec.Command(program, "version").Output()
	var found struct{ Protocol int }
	if err != nil || json.Unmarshal(output, &found) != nil || found.Protocol != config.Protocol {
		t.Fatal(string(output), err)
	}
}
