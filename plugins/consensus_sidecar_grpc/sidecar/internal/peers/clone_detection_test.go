package peers_test

import (
	"log/slog"
	"net"
	"strings"
	"testing"
	"time"

	"raftkv/sidecar/internal/peerpb"
	"raftkv/sidecar/internal/peers"
)

// membersAt is a witness without marks, whose members are all at one address.
type membersAt string

func (membersAt) Marks() map[string]*peerpb.Mark                       { return nil }
func (membersAt) LastIndex() (uint64, error)                           { return 0, nil }
func (membersAt) CheckPeer(string, string, uint64, *peerpb.Mark) error { return nil }
func (membersAt) CheckOwn(peers.Process, *peerpb.Mark) error           { return nil }

func (at membersAt) AddressOf(nodeID string) (peers.Address, bool) {
	return peers.Address{HostPort: string(at), NodeID: nodeID}, true
}

// TrimIndex a firewall that drops packets, calling back takes all of the handshake's time. The reason is still reported.
func TestPeerWithASilentAddressIsRefusedWithTheReason(t *testing.T) {
	t.Parallel()
	checkSilentCaller(t, false, "connected, but is unreachable")
}

// A stored address that cluster.members overrides is not dialled, so the reason names that setting.
func TestRefusalOfAnOverriddenAddressNamesTheSetting(t *testing.T) {
	t.Parallel()
	checkSilentCaller(t, true, "If the member runs at 127.0.0.1:0, set that in cluster.members")
}

func checkSilentCaller(t *testing.T, isOverridden bool, reason string) {
	t.Helper()
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	defer silent.Close()
	caller, called := ends()
	caller.config.Advertise, called.config.PeerTimeoutMS = silent.Addr().String(), 100
	if isOverridden {
		called.config.Members = map[string]string{caller.config.NodeID: silent.Addr().String()}
		caller.config.Advertise = "127.0.0.1:0"
	}
	greeterOf := func(one *end) *peers.Handshaker {
		handshaker, err := peers.NewHandshaker(&one.config, one.known)
		must(t, err)
		handshaker.SetRollbackDetector(membersAt(caller.config.Advertise))
		return handshaker
	}
	calling, receiving := greeterOf(&caller), greeterOf(&called)
	port, err := peers.Listen(&called.config, receiving, slog.New(slog.NewTextHandler(&logged{}, nil)))
	must(t, err)
	defer port.Close()

	here, there := net.Pipe()
	defer there.Close()
	deadline := time.Now().Add(time.Minute)
	go func() {
		_, _ = calling.Initiate(leavesAfterGreeting{here}, peers.Address{NodeID: "n2"}, peerpb.Kind_KIND_RAFT, deadline)
	}()
	if _, err := receiving.Accept(there, deadline); err == nil || !strings.Contains(err.Error(), reason) {
		t.Fatal(err)
	}
}

// leavesAfterGreeting is the connection of a caller that times out before the handshake's response.
type leavesAfterGreeting struct{ net.Conn }

func (c leavesAfterGreeting) Write(data []byte) (int, error) {
	defer c.Close()
	return c.Conn.Write(data)
}
