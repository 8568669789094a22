package peers_test

import (
	"encoding/base64"
	"errors"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"raftkv/sidecar/internal/config"
	"raftkv/sidecar/internal/peerpb"
	"raftkv/sidecar/internal/peers"
)

type known struct {
	history     string
	clusterID   string
	directories map[string]string
	alone       bool
	closed      string
}

func (k known) History() ([]byte, string)        { return []byte(k.history), k.clusterID }
func (k known) DirectoryOf(nodeID string) string { return k.directories[nodeID] }
func (k known) IsOnlyMember() bool               { return k.alone }
func (k known) ClosedReason() string             { return k.closed }

type end struct {
	config config.Config
	known  known
}

func ends() (caller, called end) {
	make := func(nodeID, directoryID string) end {
		return end{config: config.Config{
			NodeID: nodeID, ClusterName: "raftkv", DirectoryID: directoryID, Bind: "127.0.0.1:0", Advertise: "x:1",
			PeerTimeoutMS: 2_000, Secret: base64.StdEncoding.EncodeToString([]byte("a secret of some length")),
		}}
	}
	return make("n1", "d1"), make("n2", "d2")
}

// meet runs a handshake over an in-memory connection, and returns the errors of both ends.
func meet(t *testing.T, caller, called end, to string, kind peerpb.Kind) (here, there error) {
	t.Helper()
	a, b := net.Pipe()
	defer a.Close()
	defer b.Close()
	handshaker, err := peers.NewHandshaker(&caller.config, caller.known)
	if err != nil {
		t.Fatal(err)
	}
	other, err := peers.NewHandshaker(&called.config, called.known)
	if err != nil {
		t.Fatal(err)
	}
	deadline := time.Now().Add(5 * time.Second)
	received := make(chan error, 1)
	go func() {
		_, err := other.Accept(b, deadline)
		if err != nil {
			_ = b.Close()
		}
		received <- err
	}()
	_, here = handshaker.Initiate(a, peers.Address{NodeID: to}, kind, deadline)
	if here != nil {
		_ = a.Close()
	}
	return here, <-received
}

// A node that belongs to the cluster is accepted; any other gets the reason before anything else is sent.
func TestHandshakeAcceptsOnlyNodesOfTheCluster(t *testing.T) {
	other := base64.StdEncoding.EncodeToString([]byte("another of that length!"))
	for name, c := range map[string]struct {
		change func(caller, called *end)
		reason string // the caller's error; "": accepted
	}{
		"members":             {func(_, _ *end) {}, ""},
		"another secret":      {func(caller, _ *end) { caller.config.Secret = other }, "the same secret_file"},
		"no secret":           {func(caller, _ *end) { caller.config.Secret = "" }, "the same secret_file"},
		"another name":        {func(caller, _ *end) { caller.config.ClusterName = "x" }, `cluster "raftkv"`},
		"another cluster":     {func(a, b *end) { a.known.clusterID, b.known.clusterID = "aa", "bb" }, "cluster bb"},
		"cluster not known":   {func(_, b *end) { b.known.clusterID = "bb" }, ""},
		"another history":     {func(a, b *end) { a.known.history, b.known.history = "h1", "h2" }, "epoch is not"},
		"history not known":   {func(_, b *end) { b.known.history = "h2" }, ""},
		"to a lone beginner":  {func(a, b *end) { a.known.history, b.known.alone = "h1", true }, "epoch is not"},
		"caller's disk lost":  {func(_, b *end) { b.known.directories = map[string]string{"n1": "old"} }, "lost its disk"},
		"called's disk lost":  {func(a, _ *end) { a.known.directories = map[string]string{"n2": "old"} }, "lost its disk"},
		"the same directory":  {func(_, b *end) { b.known.directories = map[string]string{"n1": "d1"} }, ""},
		"not taking part yet": {func(_, b *end) { b.known.closed = "n2 is starting" }, "n2 is starting"},
	} {
		t.Run(name, func(t *testing.T) {
			caller, called := ends()
			c.change(&caller, &called)
			here, there := meet(t, caller, called, "n2", peerpb.Kind_KIND_RAFT)
			if c.reason == "" {
				if here != nil || there != nil {
					t.Fatal(here, there)
				}
				return
			}
			if here == nil || !strings.Contains(here.Error(), c.reason) {
				t.Fatal(here, there)
			}
		})
	}
}

// A node that is still starting accepts KIND_ASK connections, unless they are addressed to another node id.
func TestStartingNodeAcceptsBootstrapQueries(t *testing.T) {
	caller, called := ends()
	called.known.closed = "n2 is starting"
	if here, there := meet(t, caller, called, "n2", peerpb.Kind_KIND_ASK); here != nil || there != nil {
		t.Fatal(here, there)
	}
	if here, _ := meet(t, caller, called, "n3", peerpb.Kind_KIND_ASK); here == nil ||
		!strings.Contains(here.Error(), "refused: this is node n2") {
		t.Fatal(here)
	}
}

// A node that lost its disk receives the reason itself, from a member that connects to it.
func TestNodeThatLostItsDiskLearnsTheReason(t *testing.T) {
	caller, called := ends()
	caller.known.directories = map[string]string{"n2": "old"}
	if _, there := meet(t, caller, called, "n2", peerpb.Kind_KIND_RAFT); there == nil ||
		!strings.Contains(there.Error(), "n2 is a member with another data directory") {
		t.Fatal(there)
	}
}

// A peer that accepts the handshake without knowing the secret is not trusted.
func TestListenerWithoutTheSecretIsNotTrusted(t *testing.T) {
	caller, called := ends()
	a, b := net.Pipe()
	defer b.Close()
	handshaker, err := peers.NewHandshaker(&caller.config, caller.known)
	if err != nil {
		t.Fatal(err)
	}
	go func() { // sends a challenge, then echoes the greeting
		data := make([]byte, 2<<10)
		_, _ = b.Write(append([]byte{0, 18, 10, 16}, make([]byte, 16)...))
		n, _ := b.Read(data)
		_, _ = b.Write(data[:n])
	}()
	_, err = handshaker.Initiate(a, peers.Address{NodeID: called.config.NodeID}, peerpb.Kind_KIND_RAFT, time.Now().Add(5*time.Second))
	_ = a.Close()
	if err == nil {
		t.Fatal("it was believed")
	}
}

// A long message is not read before the peer has proved that it knows the secret.
func TestOversizedHandshakeIsRefused(t *testing.T) {
	_, called := ends()
	a, b := net.Pipe()
	defer a.Close()
	handshaker, err := peers.NewHandshaker(&called.config, called.known)
	if err != nil {
		t.Fatal(err)
	}
	go func() {
		_, _ = io.ReadFull(a, make([]byte, 20))
		_, _ = a.Write([]byte{0xff, 0xff})
	}()
	_, err = handshaker.Accept(b, time.Now().Add(5*time.Second))
	_ = b.Close()
	if err == nil || !strings.Contains(err.Error(), "the limit is") {
		t.Fatal(err)
	}
}

// starting is a node that is closed to members at the first query of its state, and open from then on.
type starting struct {
	known
	hasStarted bool
}

func (s *starting) ClosedReason() string {
	if s.hasStarted {
		return ""
	}
	s.hasStarted = true
	return "n2 is starting"
}

// A node that finishes starting during a handshake does not admit the caller unchecked.
func TestNodeThatStartsDuringHandshakeRefusesAnotherEpoch(t *testing.T) {
	caller, called := ends()
	initiator, err := peers.NewHandshaker(&caller.config, known{history: "h1"})
	if err != nil {
		t.Fatal(err)
	}
	acceptor, err := peers.NewHandshaker(&called.config, &starting{history: "h2"})
	if err != nil {
		t.Fatal(err)
	}
	a, b := net.Pipe()
	defer a.Close()
	defer b.Close()
	deadline := time.Now().Add(5 * time.Second)
	go func() { _, _ = acceptor.Accept(b, deadline) }()

	_, err = initiator.Initiate(a, peers.Address{NodeID: "n2"}, peerpb.Kind_KIND_RAFT, deadline)
	if !errors.Is(err, peers.ErrRefused) {
		t.Fatalf("expected a refusal, got %v", err)
	}
}
