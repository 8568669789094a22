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

// stuckRetransmits without a response take over a second. TCP then doubles its backoff, up to minutes.
const stuckRetransmits = 3

// otherEnd is what the handshake of a connection has shown.
type otherEnd struct {
	nodeID, process string
	sendsRaft       bool // the peer opened the connection to send Raft messages
	onlyAsks        bool // the connection is of KIND_ASK
}

// state returns zeros for a connection that this process has closed.
func (c *trackedConnection) state() (found unix.TCPInfo) {
	if tcp, ok := c.socket.(*net.TCPConn); ok {
		if raw, err := tcp.SyscallConn(); err == nil {
			_ = raw.Control(func(descriptor uintptr) {
				info, err := unix.GetsockoptTCPInfo(int(descriptor), unix.IPPROTO_TCP, unix.TCP_INFO)
				if found.State = unix.BPF_TCP_ESTABLISHED; err == nil { // without this information, assume that it is open
					found = *info
				}
			})
		}
	}
	return found
}

func (c *trackedConnection) isOpen() bool { return c.state().State == unix.BPF_TCP_ESTABLISHED }

func (p *Port) connections(wanted func(otherEnd) bool) (found []*trackedConnection) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for connection, other := range p.open {
		if wanted(other) {
			found = append(found, connection)
		}
	}
	return found
}

// IsCalledBy reports whether a member has an open connection on which it can send messages of Raft.
func (p *Port) IsCalledBy(nodeID string) bool {
	its := p.connections(func(other otherEnd) bool { return other.sendsRaft && other.nodeID == nodeID })
	return slices.ContainsFunc(its, (*trackedConnection).isOpen)
}

// IsClosed reports whether a new connection to a member is refused, or is closed without a response.
func (p *Port) IsClosed(ctx context.Context, address Address) bool {
	connection, err := p.Dial(ctx, address, peerpb.Kind_KIND_ASK)
	if err == nil {
		_ = connection.Close()
	}
	return errors.Is(err, syscall.ECONNREFUSED) || isHangUp(err)
}

func isHangUp(err error) bool {
	return errors.Is(err, io.EOF) || errors.Is(err, syscall.ECONNRESET) || errors.Is(err, syscall.EPIPE)
}

// dropStuck closes connections that are still in TCP backoff after a partition, once their member has responded on
// another connection.
func (p *Port) dropStuck(nodeID string) {
	for _, connection := range p.connections(func(other otherEnd) bool { return other.nodeID == nodeID }) {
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
func (p *Port) DropSilent() {
	for _, connection := range p.connections(func(otherEnd) bool { return true }) {
		if isSilent(connection.state()) {
			_ = connection.Close()
		}
	}
}
