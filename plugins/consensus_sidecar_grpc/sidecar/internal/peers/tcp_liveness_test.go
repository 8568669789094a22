package peers

import (
	"net"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// connectedPair returns both ends of a new connection, of which the mux tracks the first.
func connectedPair(t *testing.T, port *Mux) (*trackedConnection, *net.TCPConn) {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	near, err := net.Dial("tcp", listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	far, err := listener.Accept()
	if err != nil {
		t.Fatal(err)
	}
	tracked, _ := port.track(near)
	t.Cleanup(func() { _, _ = tracked.Close(), far.Close() })
	return tracked, far.(*net.TCPConn)
}

// dropPackets makes the kernel discard all that arrives for a socket, without an acknowledgement.
func dropPackets(t *testing.T, connection *net.TCPConn) {
	t.Helper()
	raw, err := connection.SyscallConn()
	if err != nil {
		t.Fatal(err)
	}
	dropAll := unix.SockFprog{Len: 1, Filter: &unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K}}
	controlErr := raw.Control(func(descriptor uintptr) {
		err = unix.SetsockoptSockFprog(int(descriptor), unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, &dropAll)
	})
	if controlErr != nil || err != nil {
		t.Skip("no socket filters here:", controlErr, err)
	}
}

// A connection whose packets are lost is closed. An idle one stays, and so does one whose peer reads nothing.
func TestDropSilentKeepsLiveConnections(t *testing.T) {
	t.Parallel()
	port := &Mux{open: map[*trackedConnection]peerInfo{}}
	idle, _ := connectedPair(t, port)
	busy, _ := connectedPair(t, port)
	silent, far := connectedPair(t, port)
	dropPackets(t, far)
	go func() { _, _ = busy.Write(make([]byte, 32<<20)) }()
	if _, err := silent.Write([]byte("lost")); err != nil {
		t.Fatal(err)
	}
	for deadline := time.Now().Add(time.Minute); silent.isOpen() && time.Now().Before(deadline); {
		time.Sleep(50 * time.Millisecond)
		port.DropSilent()
	}
	if silent.isOpen() || !idle.isOpen() || !busy.isOpen() {
		t.Fatalf("open: silent %v, idle %v, busy %v", silent.isOpen(), idle.isOpen(), busy.isOpen())
	}
}

func TestOnlyAcknowledgedDataInFlightCountsAsReceiving(t *testing.T) {
	t.Parallel()
	for _, each := range []struct {
		name  string
		state unix.TCPInfo
		want  bool
	}{
		{"a snapshot in a deep queue", unix.TCPInfo{Unacked: 900, Last_ack_recv: 24}, true},
		{"a snapshot to a dead machine", unix.TCPInfo{Unacked: 900, Last_ack_recv: 10_000}, false},
		{"a snapshot to a frozen process", unix.TCPInfo{Unacked: 0, Last_ack_recv: 24}, false},
		{"a heartbeat to a frozen process", unix.TCPInfo{Unacked: 1, Last_ack_recv: 24}, false},
		{"a closed connection", unix.TCPInfo{}, false},
	} {
		if got := isReceiving(each.state); got != each.want {
			t.Errorf("%s: got %v, want %v", each.name, got, each.want)
		}
	}
}
