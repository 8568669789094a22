package peers

// What the kernel knows about the connections with a member. Their readers may be busy, and notice a disconnect only
// later.

import (
	"context"
	"errors"
	"io"
	"net"
	"slices"
	"syscall"

	"golang.org/x/sys/unix"

	"raftkv/sidecar/internal/peerpb"
)

// stuckRetransmits is the number of retransmissions without a response from which a connection counts as stuck. They
// take over a second, and TCP then doubles its backoff, up to minutes.
const stuckRetransmits = 3

// peerInfo is what the handshake of a connection has shown.
type peerInfo struct {
	nodeID, process string
	sendsRaft       bool // the peer opened the connection to send Raft messages
	isQuery         bool // the connection is of KIND_ASK
}

// state returns the kernel's TCP_INFO for the connection, or zeros if this process has closed it.
func (c *trackedConnection) state() (state unix.TCPInfo) {
	tcp, isTCP := c.socket.(*net.TCPConn)
	if !isTCP {
		return state
	}
	raw, err := tcp.SyscallConn()
	if err != nil {
		return state
	}
	// Control does not call the function for a closed socket.
	_ = raw.Control(func(descriptor uintptr) {
		info, err := unix.GetsockoptTCPInfo(int(descriptor), unix.IPPROTO_TCP, unix.TCP_INFO)
		if err != nil {
			// Without information from the kernel, the connection is assumed to be open.
			state.State = unix.BPF_TCP_ESTABLISHED
			return
		}
		state = *info
	})
	return state
}

func (c *trackedConnection) isOpen() bool { return c.state().State == unix.BPF_TCP_ESTABLISHED }

// connections returns the registered connections whose peer matches a filter.
func (m *Mux) connections(wanted func(peerInfo) bool) (found []*trackedConnection) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for connection, other := range m.open {
		if wanted(other) {
			found = append(found, connection)
		}
	}
	return found
}

// HasRaftConnFrom reports whether a member has an open connection on which it can send messages of Raft.
func (m *Mux) HasRaftConnFrom(nodeID string) bool {
	its := m.connections(func(other peerInfo) bool { return other.sendsRaft && other.nodeID == nodeID })
	return slices.ContainsFunc(its, (*trackedConnection).isOpen)
}

// recentAckMS is the age up to which an acknowledgement shows that data is flowing.
const recentAckMS = 2_000

// isReceiving reports whether several packets are in flight, and the peer is acknowledging them. A dead machine
// acknowledges nothing. Nothing is in flight to a frozen process once its buffer is full.
func isReceiving(state unix.TCPInfo) bool {
	return state.Unacked > 1 && state.Last_ack_recv < recentAckMS
}

// IsReceiving reports whether a member is receiving a long message, such as a snapshot, at this moment.
func (m *Mux) IsReceiving(nodeID string) bool {
	its := m.connections(func(other peerInfo) bool { return other.nodeID == nodeID })
	return slices.ContainsFunc(its, func(connection *trackedConnection) bool { return isReceiving(connection.state()) })
}

// IsPortClosed reports whether a new connection to a member is refused, or is closed without a response.
func (m *Mux) IsPortClosed(ctx context.Context, address Address) bool {
	connection, err := m.Dial(ctx, address, peerpb.Kind_KIND_ASK)
	if err == nil {
		_ = connection.Close()
	}
	return errors.Is(err, syscall.ECONNREFUSED) || isDisconnect(err)
}

func isDisconnect(err error) bool {
	return errors.Is(err, io.EOF) || errors.Is(err, syscall.ECONNRESET) || errors.Is(err, syscall.EPIPE)
}

// dropStuck closes connections that are still in TCP backoff after a partition, once their member has responded on
// another connection.
func (m *Mux) dropStuck(nodeID string) {
	for _, connection := range m.connections(func(other peerInfo) bool { return other.nodeID == nodeID }) {
		if connection.state().Retransmits >= stuckRetransmits {
			_ = connection.Close()
		}
	}
}

// A connection is silent after this many retransmissions in a row, which take three seconds on a local network, or
// after this many keepalive probes. The kernel of a peer that is merely busy acknowledges both.
const silentRetransmits, silentProbes = 4, 3

func isSilent(state unix.TCPInfo) bool {
	return state.Retransmits >= silentRetransmits || state.Probes >= silentProbes
}

// DropSilent closes the connections whose packets are lost, as when a NAT has forgotten them. Their users reconnect.
func (m *Mux) DropSilent() {
	for _, connection := range m.connections(func(peerInfo) bool { return true }) {
		if isSilent(connection.state()) {
			_ = connection.Close()
		}
	}
}
