package peers

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/hashicorp/raft"
	"golang.org/x/sys/unix"

	"raftkv/sidecar/internal/config"
	"raftkv/sidecar/internal/peerpb"
	"raftkv/sidecar/internal/sockets"
)

// handshakesMax limits the connections whose handshake is running.
const handshakesMax = 64

// Mux listens for peers and connects to them.
type Mux struct {
	config         *config.Config
	handshaker     *Handshaker
	logger         *slog.Logger
	listener       net.Listener
	tls            *certificates // nil without TLS
	timeout        time.Duration
	listeners      map[peerpb.Kind]*kindListener
	handshakeSlots chan struct{}
	ctx            context.Context // cancels outgoing connection attempts
	cancel         context.CancelFunc
	clones         cloneDetector
	pool           connPool
	flaps          flapDetector
	resolver       *resolver

	// BulkBytes grows while large entries or a snapshot arrive, but not with heartbeats.
	BulkBytes atomic.Uint64
	// SentBytes and ReceivedBytes count all traffic with peers.
	SentBytes, ReceivedBytes atomic.Uint64

	// unverifiedAddress is this node's listed address while nothing shows that it runs there; else nil.
	unverifiedAddress atomic.Pointer[string]

	// Disconnected is signalled when an incoming Raft connection closes.
	Disconnected chan struct{}

	mu       sync.Mutex
	open     map[*trackedConnection]peerInfo
	closed   bool
	meetings map[string]*peerpb.Meeting // by node id
	loggedAt map[string]time.Time       // when each refusal was last logged
}

// refusalLogInterval is how long a repeated refusal is not logged again, as a refused node keeps trying.
const refusalLogInterval = 10 * time.Second

// Listen listens on the configured address. Accepted connections wait on the Listener of their kind.
func Listen(c *config.Config, handshaker *Handshaker, logger *slog.Logger) (*Mux, error) {
	secured, err := loadCertificates(c.TLS, logger)
	if err != nil {
		return nil, err
	}
	listener, err := listen(c.Bind)
	if err != nil {
		return nil, fmt.Errorf("bind: %w", err)
	}
	m := &Mux{
		config: c, handshaker: handshaker, logger: logger, listener: listener, tls: secured,
		resolver: newResolver(net.DefaultResolver.LookupHost),
		timeout:  config.Milliseconds(c.PeerTimeoutMS), listeners: map[peerpb.Kind]*kindListener{},
		handshakeSlots: make(chan struct{}, handshakesMax), open: map[*trackedConnection]peerInfo{},
		meetings: map[string]*peerpb.Meeting{}, loggedAt: map[string]time.Time{}, Disconnected: make(chan struct{}, 1),
		pool: connPool{ready: map[Address][]*outboundConn{}, opening: map[Address]int{}},
		clones: cloneDetector{
			accepted: map[string]acceptedProcess{}, refusals: map[string]cloneRefusal{}, suspects: map[string]bool{},
			unknownPeers: map[string]Process{}, deniedVoteAt: map[string]time.Time{}, refusedBy: map[string]time.Time{},
		},
	}
	handshaker.checkClone = m.checkClone
	m.ctx, m.cancel = context.WithCancel(context.Background())
	for _, kind := range []peerpb.Kind{peerpb.Kind_KIND_RAFT, peerpb.Kind_KIND_CALLS, peerpb.Kind_KIND_ASK} {
		m.listeners[kind] = &kindListener{mux: m, accepted: make(chan net.Conn), closed: make(chan struct{})}
	}
	go m.acceptLoop()
	return m, nil
}

// listen opens a listener, and waits a moment for an earlier sidecar to release the address.
func listen(address string) (net.Listener, error) {
	until := time.Now().Add(bindTimeout)
	for {
		listener, err := bind(address)
		if !errors.Is(err, syscall.EADDRINUSE) || time.Now().After(until) {
			return listener, err
		}
		time.Sleep(bindTimeout / 40)
	}
}

// bind opens a listener. For [::] it asks for IPv6 by name, and lets IPv4 in too: left to choose, Go listens on 0.0.0.0
// alone if the host has no 127.0.0.1.
func bind(address string) (net.Listener, error) {
	if parsed, err := netip.ParseAddrPort(address); err == nil && parsed.Addr() == netip.IPv6Unspecified() {
		both := net.ListenConfig{KeepAliveConfig: keepAlive, Control: admitIPv4}
		if listener, err := both.Listen(context.Background(), "tcp6", address); !errors.Is(err, syscall.EAFNOSUPPORT) {
			return listener, err
		}
	}
	return (&net.ListenConfig{KeepAliveConfig: keepAlive}).Listen(context.Background(), "tcp", address)
}

func admitIPv4(_, _ string, socket syscall.RawConn) error {
	var refused error
	err := socket.Control(func(descriptor uintptr) {
		refused = unix.SetsockoptInt(int(descriptor), unix.IPPROTO_IPV6, unix.IPV6_V6ONLY, 0)
	})
	return errors.Join(err, refused)
}

const bindTimeout = 2 * time.Second

// keepAlive detects a dead machine in ten seconds on an idle connection. The timeouts of calls detect a silent
// process.
var keepAlive = net.KeepAliveConfig{Enable: true, Idle: 4 * time.Second, Interval: 2 * time.Second, Count: 3}

// unacknowledgedMS limits a snapshot to a dead machine, whose own timeout is hours. It leaves time for a receiver
// that reads nothing for a while because its disk is busy.
const unacknowledgedMS = 60_000

// CertificateLeft returns the time until this member's certificate or its CA expires, and logs an upcoming expiry;
// false without TLS.
func (m *Mux) CertificateLeft() (time.Duration, bool) {
	if m.tls == nil {
		return 0, false
	}
	_, expires := m.tls.current()
	return time.Until(expires), true
}

// acceptLoop accepts connections until the listener is closed, and runs each handshake in its own goroutine.
func (m *Mux) acceptLoop() {
	for {
		connection, err := m.listener.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil {
			// The cause may be temporary, such as too many open files.
			m.logger.Error("a peer's connection could not be accepted", "reason", err.Error(), "check", "open_files")
			time.Sleep(100 * time.Millisecond)
			continue
		}
		select {
		case m.handshakeSlots <- struct{}{}:
			// handleInbound releases the slot.
			go m.handleInbound(connection)
		default:
			// Too many handshakes are running.
			_ = connection.Close()
		}
	}
}

// handleInbound runs the handshake of an accepted connection, and passes the connection to the listener of its kind.
// It releases the handshake slot that the caller has taken.
func (m *Mux) handleInbound(socket net.Conn) {
	setUserTimeout(socket)
	tracked, isMuxOpen := m.track(socket)
	if !isMuxOpen {
		<-m.handshakeSlots
		return
	}
	connection, greeting, err := m.acceptHandshake(tracked)
	<-m.handshakeSlots
	if err != nil {
		_ = tracked.Close()
		m.logRefusal(socket.RemoteAddr(), m.withTLSHint(err))
		return
	}
	m.recordInbound(tracked, greeting)
	if greeting.GetKind() == peerpb.Kind_KIND_RAFT {
		// The wrapper times out a sender that stalls in the middle of a message, which would block Raft.
		connection = &raftConnection{Conn: connection, readTimeout: m.timeout, bulkBytes: &m.BulkBytes}
	}

	listener, isKnownKind := m.listeners[greeting.GetKind()]
	if !isKnownKind {
		_ = tracked.Close()
		return
	}
	select {
	case listener.accepted <- connection:
	case <-listener.closed:
		_ = tracked.Close()
	}
}

// recordInbound records what the greeting of an admitted connection has shown.
func (m *Mux) recordInbound(tracked *trackedConnection, greeting *peerpb.Greeting) {
	peer := peerInfo{
		nodeID:    greeting.GetNodeId(),
		process:   greeting.GetIntroduction().GetProcess(),
		sendsRaft: greeting.GetKind() == peerpb.Kind_KIND_RAFT,
		isQuery:   greeting.GetKind() == peerpb.Kind_KIND_ASK,
	}
	if m.handshaker.rollback != nil && !peer.isQuery {
		// A peer has dialled this member and reached this process, so the process runs at the member's address.
		m.confirmOwnAddress()
	}
	m.recordPeerInfo(tracked, peer)
	if greeting.GetKind() == peerpb.Kind_KIND_CALLS {
		m.flaps.record(peer.nodeID, peer.process, tracked.socket.RemoteAddr().String(), time.Now())
	}
}

// acceptHandshake runs the handshakes as the listening side, and returns the connection to use from then on.
func (m *Mux) acceptHandshake(connection net.Conn) (net.Conn, *peerpb.Greeting, error) {
	deadline := time.Now().Add(m.timeout)
	if !m.config.RequiresTLS() {
		greeting, err := m.handshaker.Accept(connection, deadline)
		if m.tls == nil || !errors.Is(err, errSpeaksTLS) {
			return connection, greeting, err
		}
		connection = replay(connection, tlsPrefix)
	}
	secured, _ := m.tls.current()
	connection = tls.Server(connection, secured)
	greeting, err := m.handshaker.Accept(connection, deadline)
	return connection, greeting, err
}

// withTLSHint adds the remedy to an error of a handshake that may come from TLS at only one end.
func (m *Mux) withTLSHint(err error) error {
	hungUp := errors.Is(err, io.EOF) || errors.Is(err, syscall.ECONNRESET)
	if errors.Is(err, os.ErrDeadlineExceeded) || hungUp && m.tls != nil {
		return fmt.Errorf("%w; %s", err, clearTextHint)
	}
	return err
}

// logRefusal logs a refused connection, but each reason only once in refusalLogInterval, as a refused node keeps
// trying.
func (m *Mux) logRefusal(from net.Addr, err error) {
	m.mu.Lock()
	now := time.Now()
	reason := err.Error()
	for loggedReason, at := range m.loggedAt {
		if now.Sub(at) >= refusalLogInterval {
			delete(m.loggedAt, loggedReason)
		}
	}
	_, wasLogged := m.loggedAt[reason]
	if !wasLogged {
		m.loggedAt[reason] = now
	}
	m.mu.Unlock()
	if !wasLogged {
		m.logger.Warn("a connection was refused", "from", from.String(), "reason", reason)
	}
}

// ContactedBy returns a node of an existing cluster that connected before Raft started here; "" if none did.
func (m *Mux) ContactedBy() string {
	if caller := m.handshaker.contactedBy.Load(); caller != nil {
		return *caller
	}
	return ""
}

// Dial tries all known addresses of a member at once. The handshake proves the member's identity, so the first
// success is the right one.
func (m *Mux) Dial(ctx context.Context, address Address, kind peerpb.Kind) (net.Conn, error) {
	connection, err := m.dialAny(ctx, address, kind)
	if err != nil {
		return nil, err
	}
	return connection.Conn, nil
}

// dialAny dials all known addresses of a member at once, and returns the first connection that succeeds, or all errors.
func (m *Mux) dialAny(ctx context.Context, member Address, kind peerpb.Kind) (*outboundConn, error) {
	if m.unverifiedAddress.Load() != nil {
		// Until this node is known to run at its own member address, it may be a clone and must not contact peers.
		return nil, errWrongAddress
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	addresses := m.dialAddresses(member)
	results := make(chan dialResult, len(addresses))
	for _, hostPort := range addresses {
		candidate := member
		candidate.HostPort = hostPort
		go func() {
			connection, err := m.dialMember(ctx, candidate, kind)
			results <- dialResult{connection, err}
		}()
	}
	var failures []error
	for pending := len(addresses); pending > 0; pending-- {
		result := <-results
		if result.err == nil {
			go closeLateConnections(results, pending-1)
			return result.connection, nil
		}
		failures = append(failures, result.err)
	}
	return nil, errors.Join(failures...)
}

// dialResult is the outcome of dialling one address.
type dialResult struct {
	connection *outboundConn
	err        error
}

// closeLateConnections waits for count further results, and closes the connections among them.
func closeLateConnections(results <-chan dialResult, count int) {
	for range count {
		if late := <-results; late.err == nil {
			_ = late.connection.Close()
		}
	}
}

// outboundConn is a connection that this mux has opened.
type outboundConn struct {
	net.Conn
	welcome *peerpb.Welcome
	tracked *trackedConnection
}

// dialMember connects to one address, unless the process there is a clone.
func (m *Mux) dialMember(ctx context.Context, address Address, kind peerpb.Kind) (*outboundConn, error) {
	began := time.Now()
	connection, err := m.dialAt(ctx, address, kind)
	if err != nil {
		return nil, err
	}
	if theirs := connection.welcome.GetIntroduction(); m.handshaker.shouldCheck(kind, theirs) {
		address.DirectoryID = connection.welcome.GetDirectoryId()
		if _, err := m.checkClone(address, theirs.GetProcess(), began); err != nil {
			return nil, errors.Join(err, connection.Close())
		}
	}
	return connection, nil
}

// dialAt connects to one address and runs the handshake. While the cluster migrates to TLS, it falls back to clear
// text if the attempt with TLS fails.
func (m *Mux) dialAt(ctx context.Context, address Address, kind peerpb.Kind) (*outboundConn, error) {
	ctx, cancel := context.WithTimeout(ctx, m.timeout)
	defer cancel()
	// Closing the mux cancels the attempt too.
	defer context.AfterFunc(m.ctx, cancel)()
	hasTLS := m.tls != nil
	connection, err := m.dialWithEitherSecret(ctx, address, kind, hasTLS)
	if err == nil {
		return connection, nil
	}
	isTLSOptional := hasTLS && !m.config.RequiresTLS()
	// A refusal shows that TLS itself has worked.
	wasRefused := errors.Is(err, ErrRefused) || errors.Is(err, ErrOtherDirectory)
	if !isTLSOptional || ctx.Err() != nil || wasRefused {
		return nil, err
	}
	connection, clearTextErr := m.dialWithEitherSecret(ctx, address, kind, false)
	if clearTextErr != nil {
		return nil, errors.Join(err, clearTextErr)
	}
	m.logger.Warn("a connection to a peer is in clear text", "peer", address.NodeID, "reason", err.Error())
	return connection, nil
}

// dialWithEitherSecret dials with the current secret, and again with the previous one if the peer does not know it.
func (m *Mux) dialWithEitherSecret(ctx context.Context, address Address, kind peerpb.Kind, encrypt bool) (*outboundConn, error) {
	connection, err := m.dial(ctx, address, kind, encrypt, m.handshaker)
	if errors.Is(err, errOtherSecret) && m.handshaker.previous != nil {
		return m.dial(ctx, address, kind, encrypt, m.handshaker.previous)
	}
	return connection, err
}

// dial makes one attempt to connect to an address, with TLS if encrypt is set, and runs the handshake.
func (m *Mux) dial(ctx context.Context, address Address, kind peerpb.Kind, encrypt bool, handshaker *Handshaker,
) (*outboundConn, error) {
	socket, err := m.resolver.dial(ctx, address.HostPort)
	if err != nil {
		return nil, err
	}
	setUserTimeout(socket)
	tracked, isMuxOpen := m.track(socket)
	if !isMuxOpen {
		return nil, net.ErrClosed
	}
	var connection net.Conn = tracked
	if encrypt {
		connection = m.tlsClient(tracked, address.HostPort)
	}
	deadline, _ := ctx.Deadline()
	welcome, err := handshaker.Initiate(connection, address, kind, deadline)
	isQuery := kind == peerpb.Kind_KIND_ASK
	if !isQuery {
		// Operators are warned of peers that refuse this node's data directory, which a status query does not check.
		m.recordHandshakeResult(address.NodeID, err)
	}
	if err != nil {
		_ = connection.Close()
		return nil, m.withTLSHint(err)
	}
	m.recordPeerInfo(tracked, peerInfo{
		nodeID: address.NodeID, process: welcome.GetIntroduction().GetProcess(), isQuery: isQuery,
	})
	return &outboundConn{connection, welcome, tracked}, nil
}

// tlsClient wraps a connection in TLS, and expects a certificate for the host in hostPort.
func (m *Mux) tlsClient(connection net.Conn, hostPort string) net.Conn {
	host, _, _ := net.SplitHostPort(hostPort)
	shared, _ := m.tls.current()
	tlsConfig := shared.Clone()
	tlsConfig.ServerName = host
	return tls.Client(&challengeSkippingConn{Conn: connection}, tlsConfig)
}

// setUserTimeout makes unacknowledged data close a connection sooner; by default that takes a quarter of an hour.
func setUserTimeout(connection net.Conn) {
	tcp, ok := connection.(*net.TCPConn)
	if !ok {
		return
	}
	raw, err := tcp.SyscallConn()
	if err != nil {
		return
	}
	// If this fails, a dead connection is only noticed later.
	_ = raw.Control(func(fd uintptr) {
		_ = syscall.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, unacknowledgedMS)
	})
}

// DisconnectAll closes all connections, so that nothing waits for a peer any more. The mux accepts and opens no further
// ones.
func (m *Mux) DisconnectAll() {
	m.cancel()
	_ = m.listener.Close()
	m.mu.Lock()
	m.closed = true
	open := m.open
	m.open = map[*trackedConnection]peerInfo{}
	m.mu.Unlock()
	for connection := range open {
		_ = connection.Close()
	}
}

// Close closes all connections and listeners.
func (m *Mux) Close() {
	m.DisconnectAll()
	for _, waiting := range m.listeners {
		_ = waiting.Close()
	}
}

// trackedConnection is a connection that is registered in Mux.open until it is closed, and whose traffic is counted.
type trackedConnection struct {
	net.Conn
	socket net.Conn
	mux    *Mux
}

func (c *trackedConnection) Read(into []byte) (int, error) {
	n, err := c.Conn.Read(into)
	c.mux.ReceivedBytes.Add(uint64(n))
	return n, err
}

func (c *trackedConnection) Write(data []byte) (int, error) {
	n, err := c.Conn.Write(data)
	c.mux.SentBytes.Add(uint64(n))
	return n, err
}

func (c *trackedConnection) Close() error {
	c.mux.mu.Lock()
	if c.mux.open[c].sendsRaft {
		notify(c.mux.Disconnected)
	}
	delete(c.mux.open, c)
	c.mux.mu.Unlock()
	return c.Conn.Close()
}

// track registers a new connection. If the mux is closed, it closes the connection and returns false.
func (m *Mux) track(connection net.Conn) (*trackedConnection, bool) {
	tracked := &trackedConnection{sockets.Wrap(connection), connection, m}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		_ = connection.Close()
		return nil, false
	}
	m.open[tracked] = peerInfo{}
	return tracked, true
}

// recordPeerInfo records who is at the other end of a connection. That node has just responded, so its connections that
// are stuck in TCP backoff are closed.
func (m *Mux) recordPeerInfo(tracked *trackedConnection, other peerInfo) {
	m.dropStuck(other.nodeID)
	m.mu.Lock()
	defer m.mu.Unlock()
	if _, isOpen := m.open[tracked]; isOpen {
		m.open[tracked] = other
	}
}

// disconnectOthers closes the connections with all other processes of a node, and reports whether there were any.
func (m *Mux) disconnectOthers(kept Process) bool {
	others := m.connections(func(other peerInfo) bool {
		return other.nodeID == kept.NodeID && other.process != kept.ID && !other.isQuery
	})
	for _, connection := range others {
		_ = connection.Close()
	}
	return len(others) > 0
}

// raftConnection is an accepted connection with a read timeout within messages: a leader that falls silent there
// would hold up Raft for any length of time. Between messages there is no limit.
type raftConnection struct {
	net.Conn
	readTimeout time.Duration
	inMessage   bool
	bulkBytes   *atomic.Uint64
}

// bulkReadBytes is more than a message without entries, and less than a full packet.
const bulkReadBytes = 1000

func (c *raftConnection) Read(into []byte) (int, error) {
	deadline := time.Time{}
	if c.inMessage {
		deadline = time.Now().Add(c.readTimeout)
	}
	if err := c.Conn.SetReadDeadline(deadline); err != nil {
		return 0, err
	}
	n, err := c.Conn.Read(into)
	if n >= bulkReadBytes {
		c.bulkBytes.Add(uint64(n))
	}
	c.inMessage = c.inMessage || n > 0
	return n, err
}

func (c *raftConnection) Write(data []byte) (int, error) {
	// Writing a response marks the end of the incoming message.
	c.inMessage = false
	return c.Conn.Write(data)
}

// Listener returns the net.Listener for connections of one kind.
func (m *Mux) Listener(kind peerpb.Kind) net.Listener { return m.listeners[kind] }

type kindListener struct {
	mux      *Mux
	accepted chan net.Conn
	closed   chan struct{}
	once     sync.Once
}

func (l *kindListener) Accept() (net.Conn, error) {
	select {
	case connection := <-l.accepted:
		return connection, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

func (l *kindListener) Close() error {
	l.once.Do(func() { close(l.closed) })
	return nil
}

func (l *kindListener) Addr() net.Addr { return l.mux.listener.Addr() }

// RaftLayer is Raft's part of the mux, a raft.StreamLayer.
type RaftLayer struct {
	net.Listener
	mux  *Mux
	self Address
}

// Raft returns Raft's part of the mux.
func (m *Mux) Raft() *RaftLayer {
	self := Address{HostPort: m.config.Advertise, DirectoryID: m.config.DirectoryID, NodeID: m.config.NodeID}
	return &RaftLayer{m.Listener(peerpb.Kind_KIND_RAFT), m, self}
}

// Dial connects to an address from the membership.
func (r *RaftLayer) Dial(address raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	decoded, err := Decode(address)
	if err != nil {
		return nil, err
	}
	if spare := r.mux.pool.take(decoded); spare != nil {
		return &scaledDeadlineConn{Conn: spare.Conn}, nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	connection, err := r.mux.Dial(ctx, decoded, peerpb.Kind_KIND_RAFT)
	if err != nil {
		return nil, err
	}
	return &scaledDeadlineConn{Conn: connection}, nil
}

// Addr returns this member's address as the membership has it.
func (r *RaftLayer) Addr() net.Addr { return advertised(r.self.Encode()) }

type advertised string

func (advertised) Network() string  { return "tcp" }
func (a advertised) String() string { return string(a) }
