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

// greetingsMax limits the connections whose handshake is running.
const greetingsMax = 64

// Port listens for peers and connects to them.
type Port struct {
	config   *config.Config
	greeter  *Greeter
	logger   *slog.Logger
	listener net.Listener
	tls      *certificates // nil without TLS
	timeout  time.Duration
	lines    map[peerpb.Kind]*line
	greeting chan struct{}
	ctx      context.Context // cancels outgoing connection attempts
	end      context.CancelFunc
	clones   clones
	spares   spares
	callers  callers
	resolver *resolver

	// BulkBytes grows while large entries or a snapshot arrive, but not with heartbeats.
	BulkBytes atomic.Uint64
	// SentBytes and ReceivedBytes count all traffic with peers.
	SentBytes, ReceivedBytes atomic.Uint64

	// displacedFrom is this node's listed address while nothing shows that it runs there; else nil.
	displacedFrom atomic.Pointer[string]

	// HungUp is signalled when an incoming Raft connection closes.
	HungUp chan struct{}

	mu       sync.Mutex
	open     map[*trackedConnection]otherEnd
	closed   bool
	meetings map[string]*peerpb.Meeting // by node id
	saidAt   map[string]time.Time       // when each refusal was last logged
}

// saidFor is how long a repeated refusal is not logged again, as a refused node keeps trying.
const saidFor = 10 * time.Second

// Listen listens on the configured address. Accepted connections wait on the Line of their kind.
func Listen(c *config.Config, greeter *Greeter, logger *slog.Logger) (*Port, error) {
	secured, err := loadCertificates(c.TLS, logger)
	if err != nil {
		return nil, err
	}
	listener, err := listen(c.Bind)
	if err != nil {
		return nil, fmt.Errorf("bind: %w", err)
	}
	p := &Port{
		config: c, greeter: greeter, logger: logger, listener: listener, tls: secured,
		resolver: newResolver(net.DefaultResolver.LookupHost),
		timeout:  config.Milliseconds(c.PeerTimeoutMS), lines: map[peerpb.Kind]*line{},
		greeting: make(chan struct{}, greetingsMax), open: map[*trackedConnection]otherEnd{},
		meetings: map[string]*peerpb.Meeting{}, saidAt: map[string]time.Time{}, HungUp: make(chan struct{}, 1),
		spares: spares{ready: map[Address][]*greeted{}, opening: map[Address]int{}},
		clones: clones{
			residents: map[string]resident{}, refusals: map[string]cloneRefusal{}, copies: map[string]bool{},
			guests: map[string]Process{}, unproven: map[string]time.Time{}, refusedBy: map[string]time.Time{},
		},
	}
	greeter.checkClone = p.checkClone
	p.ctx, p.end = context.WithCancel(context.Background())
	for _, kind := range []peerpb.Kind{peerpb.Kind_KIND_RAFT, peerpb.Kind_KIND_CALLS, peerpb.Kind_KIND_ASK} {
		p.lines[kind] = &line{port: p, accepted: make(chan net.Conn), ended: make(chan struct{})}
	}
	go p.accept()
	return p, nil
}

// listen opens a listener, and waits a moment for an earlier sidecar to release the address.
func listen(address string) (net.Listener, error) {
	until := time.Now().Add(bindPatience)
	for {
		listener, err := bind(address)
		if !errors.Is(err, syscall.EADDRINUSE) || time.Now().After(until) {
			return listener, err
		}
		time.Sleep(bindPatience / 40)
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

const bindPatience = 2 * time.Second

// keepAlive detects a dead machine in ten seconds on an idle connection. The timeouts of calls detect a silent
// process.
var keepAlive = net.KeepAliveConfig{Enable: true, Idle: 4 * time.Second, Interval: 2 * time.Second, Count: 3}

// unacknowledgedMS limits a snapshot to a dead machine, whose own timeout is hours. It leaves time for a receiver
// that reads nothing for a while because its disk is busy.
const unacknowledgedMS = 60_000

// CertificateLeft returns the time until this member's certificate or its CA expires, and logs an upcoming expiry;
// false without TLS.
func (p *Port) CertificateLeft() (time.Duration, bool) {
	if p.tls == nil {
		return 0, false
	}
	_, expires := p.tls.current()
	return time.Until(expires), true
}

func (p *Port) accept() {
	for {
		connection, err := p.listener.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil { // for example too many open files, which may be temporary
			p.logger.Error("a peer's connection could not be accepted", "reason", err.Error(), "check", "open_files")
			time.Sleep(100 * time.Millisecond)
			continue
		}
		select {
		case p.greeting <- struct{}{}:
			go p.receive(connection)
		default:
			_ = connection.Close()
		}
	}
}

func (p *Port) receive(connection net.Conn) {
	tune(connection)
	tracked, ok := p.track(connection)
	if !ok {
		<-p.greeting
		return
	}
	accepted, greeting, err := p.receiveGreeting(tracked)
	<-p.greeting
	if err != nil {
		_ = tracked.Close()
		p.sayRefused(connection.RemoteAddr(), p.hinted(err))
		return
	}
	onlyAsks := greeting.GetKind() == peerpb.Kind_KIND_ASK
	if p.greeter.witness != nil && !onlyAsks {
		p.confirmOwnAddress()
	}
	isRaft := greeting.GetKind() == peerpb.Kind_KIND_RAFT
	p.noteOtherEnd(tracked, otherEnd{greeting.GetNodeId(), greeting.GetIntroduction().GetProcess(), isRaft, onlyAsks})
	if isRaft {
		accepted = &raftConnection{Conn: accepted, patience: p.timeout, bulkBytes: &p.BulkBytes}
	}
	if greeting.GetKind() == peerpb.Kind_KIND_CALLS {
		process := greeting.GetIntroduction().GetProcess()
		p.callers.note(greeting.GetNodeId(), process, connection.RemoteAddr().String(), time.Now())
	}
	waiting := p.lines[greeting.GetKind()]
	if waiting == nil {
		_ = tracked.Close()
		return
	}
	select {
	case waiting.accepted <- accepted:
	case <-waiting.ended:
		_ = tracked.Close()
	}
}

// receiveGreeting runs the handshakes as the listening side, and returns the connection to use from then on.
func (p *Port) receiveGreeting(connection net.Conn) (net.Conn, *peerpb.Greeting, error) {
	deadline := time.Now().Add(p.timeout)
	if !p.config.RequiresTLS() {
		greeting, err := p.greeter.Receive(connection, deadline)
		if p.tls == nil || !errors.Is(err, errSpeaksTLS) {
			return connection, greeting, err
		}
		connection = replay(connection, tlsBegin)
	}
	secured, _ := p.tls.current()
	connection = tls.Server(connection, secured)
	greeting, err := p.greeter.Receive(connection, deadline)
	return connection, greeting, err
}

// hinted adds the remedy to an error of a handshake that may come from TLS at only one end.
func (p *Port) hinted(err error) error {
	hungUp := errors.Is(err, io.EOF) || errors.Is(err, syscall.ECONNRESET)
	if errors.Is(err, os.ErrDeadlineExceeded) || hungUp && p.tls != nil {
		return fmt.Errorf("%w; %s", err, clearTextHint)
	}
	return err
}

func (p *Port) sayRefused(from net.Addr, err error) {
	p.mu.Lock()
	now, reason := time.Now(), err.Error()
	for each, at := range p.saidAt {
		if now.Sub(at) >= saidFor {
			delete(p.saidAt, each)
		}
	}
	_, said := p.saidAt[reason]
	if !said {
		p.saidAt[reason] = now
	}
	p.mu.Unlock()
	if !said {
		p.logger.Warn("a connection was refused", "from", from.String(), "reason", reason)
	}
}

// MissedBy returns a node of an existing cluster that connected before Raft started here; "" if none did.
func (p *Port) MissedBy() string {
	if caller := p.greeter.missedBy.Load(); caller != nil {
		return *caller
	}
	return ""
}

// Dial tries all known addresses of a member at once. The handshake proves the member's identity, so the first
// success is the right one.
func (p *Port) Dial(ctx context.Context, address Address, kind peerpb.Kind) (net.Conn, error) {
	connection, err := p.dialAny(ctx, address, kind)
	if err != nil {
		return nil, err
	}
	return connection.Conn, nil
}

func (p *Port) dialAny(ctx context.Context, address Address, kind peerpb.Kind) (*greeted, error) {
	if p.displacedFrom.Load() != nil {
		return nil, errDisplaced
	}
	type answer struct {
		connection *greeted
		err        error
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	places := p.places(address)
	answers := make(chan answer, len(places))
	for _, hostPort := range places {
		at := address
		at.HostPort = hostPort
		go func() {
			connection, err := p.dialMember(ctx, at, kind)
			answers <- answer{connection, err}
		}()
	}
	var failed []error
	for left := len(places) - 1; left >= 0; left-- {
		first := <-answers
		if first.err != nil {
			failed = append(failed, first.err)
			continue
		}
		go func() {
			for range left {
				if late := <-answers; late.err == nil {
					_ = late.connection.Close()
				}
			}
		}()
		return first.connection, nil
	}
	return nil, errors.Join(failed...)
}

// greeted is a connection that this port has opened.
type greeted struct {
	net.Conn
	welcome *peerpb.Welcome
	tracked *trackedConnection
}

// dialMember connects to one address, unless the process there is a clone.
func (p *Port) dialMember(ctx context.Context, address Address, kind peerpb.Kind) (*greeted, error) {
	began := time.Now()
	connection, err := p.dialAt(ctx, address, kind)
	if err != nil {
		return nil, err
	}
	if theirs := connection.welcome.GetIntroduction(); p.greeter.checks(kind, theirs) {
		address.DirectoryID = connection.welcome.GetDirectoryId()
		if _, err := p.checkClone(address, theirs.GetProcess(), began); err != nil {
			return nil, errors.Join(err, connection.Close())
		}
	}
	return connection, nil
}

// dialAt connects to one address and runs the handshake.
func (p *Port) dialAt(ctx context.Context, address Address, kind peerpb.Kind) (*greeted, error) {
	ctx, cancel := context.WithTimeout(ctx, p.timeout)
	defer cancel()
	defer context.AfterFunc(p.ctx, cancel)()
	connection, err := p.dialWithEitherSecret(ctx, address, kind, p.tls != nil)
	if err == nil || p.tls == nil || p.config.RequiresTLS() || ctx.Err() != nil ||
		errors.Is(err, ErrRefused) || errors.Is(err, ErrOtherDirectory) {
		return connection, err
	}
	connection, clearErr := p.dialWithEitherSecret(ctx, address, kind, false)
	if clearErr != nil {
		return nil, errors.Join(err, clearErr)
	}
	p.logger.Warn("a connection to a peer is in clear text", "peer", address.NodeID, "reason", err.Error())
	return connection, nil
}

func (p *Port) dialWithEitherSecret(ctx context.Context, address Address, kind peerpb.Kind, encrypt bool) (*greeted, error) {
	connection, err := p.dial(ctx, address, kind, encrypt, p.greeter)
	if errors.Is(err, errOtherSecret) && p.greeter.previous != nil {
		return p.dial(ctx, address, kind, encrypt, p.greeter.previous)
	}
	return connection, err
}

func (p *Port) dial(ctx context.Context, address Address, kind peerpb.Kind, encrypt bool, greeter *Greeter) (*greeted, error) {
	connection, err := p.resolver.dial(ctx, address.HostPort)
	if err != nil {
		return nil, err
	}
	tune(connection)
	tracked, ok := p.track(connection)
	if !ok {
		return nil, net.ErrClosed
	}
	connection = tracked
	if encrypt {
		host, _, _ := net.SplitHostPort(address.HostPort)
		shared, _ := p.tls.current()
		secured := shared.Clone()
		secured.ServerName = host
		connection = tls.Client(&skipping{Conn: connection}, secured)
	}
	deadline, _ := ctx.Deadline()
	welcome, err := greeter.Greet(connection, address, kind, deadline)
	if kind != peerpb.Kind_KIND_ASK {
		p.noteWelcome(address.NodeID, err)
	}
	if err != nil {
		_ = connection.Close()
		return nil, p.hinted(err)
	}
	p.noteOtherEnd(tracked, otherEnd{
		nodeID: address.NodeID, process: welcome.GetIntroduction().GetProcess(), onlyAsks: kind == peerpb.Kind_KIND_ASK,
	})
	return &greeted{connection, welcome, tracked}, nil
}

// tune makes unacknowledged data close a connection sooner; by default that takes a quarter of an hour.
func tune(connection net.Conn) {
	tcp, ok := connection.(*net.TCPConn)
	if !ok {
		return
	}
	raw, err := tcp.SyscallConn()
	if err != nil {
		return
	}
	_ = raw.Control(func(fd uintptr) { // if this fails, a dead connection is only found later
		_ = syscall.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, unacknowledgedMS)
	})
}

// HangUp closes all connections, so that nothing waits for a peer any more. The port accepts and opens no further
// ones.
func (p *Port) HangUp() {
	p.end()
	_ = p.listener.Close()
	p.mu.Lock()
	p.closed = true
	open := p.open
	p.open = map[*trackedConnection]otherEnd{}
	p.mu.Unlock()
	for connection := range open {
		_ = connection.Close()
	}
}

// Close closes all connections and listeners.
func (p *Port) Close() {
	p.HangUp()
	for _, waiting := range p.lines {
		_ = waiting.Close()
	}
}

type trackedConnection struct {
	net.Conn
	socket net.Conn
	port   *Port
}

func (c *trackedConnection) Read(into []byte) (int, error) {
	n, err := c.Conn.Read(into)
	c.port.ReceivedBytes.Add(uint64(n))
	return n, err
}

func (c *trackedConnection) Write(data []byte) (int, error) {
	n, err := c.Conn.Write(data)
	c.port.SentBytes.Add(uint64(n))
	return n, err
}

func (c *trackedConnection) Close() error {
	c.port.mu.Lock()
	if c.port.open[c].sendsRaft {
		poke(c.port.HungUp)
	}
	delete(c.port.open, c)
	c.port.mu.Unlock()
	return c.Conn.Close()
}

func (p *Port) track(connection net.Conn) (*trackedConnection, bool) {
	tracked := &trackedConnection{sockets.Wrap(connection), connection, p}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		_ = connection.Close()
		return nil, false
	}
	p.open[tracked] = otherEnd{}
	return tracked, true
}

func (p *Port) noteOtherEnd(tracked *trackedConnection, other otherEnd) {
	p.dropStuck(other.nodeID)
	p.mu.Lock()
	defer p.mu.Unlock()
	if _, isOpen := p.open[tracked]; isOpen {
		p.open[tracked] = other
	}
}

// hangUpOnOthers closes the connections with all other processes of a node, and reports whether there were any.
func (p *Port) hangUpOnOthers(kept Process) bool {
	others := p.connections(func(other otherEnd) bool {
		return other.nodeID == kept.NodeID && other.process != kept.ID && !other.onlyAsks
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
	patience  time.Duration
	within    bool
	bulkBytes *atomic.Uint64
}

// bulkReadBytes is more than a message without entries, and less than a full packet.
const bulkReadBytes = 1000

func (c *raftConnection) Read(into []byte) (int, error) {
	deadline := time.Time{}
	if c.within {
		deadline = time.Now().Add(c.patience)
	}
	if err := c.Conn.SetReadDeadline(deadline); err != nil {
		return 0, err
	}
	n, err := c.Conn.Read(into)
	if n >= bulkReadBytes {
		c.bulkBytes.Add(uint64(n))
	}
	c.within = c.within || n > 0
	return n, err
}

func (c *raftConnection) Write(data []byte) (int, error) {
	c.within = false // writing a response marks the end of the incoming message
	return c.Conn.Write(data)
}

// Line returns the net.Listener for connections of one kind.
func (p *Port) Line(kind peerpb.Kind) net.Listener { return p.lines[kind] }

type line struct {
	port     *Port
	accepted chan net.Conn
	ended    chan struct{}
	once     sync.Once
}

func (l *line) Accept() (net.Conn, error) {
	select {
	case connection := <-l.accepted:
		return connection, nil
	case <-l.ended:
		return nil, net.ErrClosed
	}
}

func (l *line) Close() error {
	l.once.Do(func() { close(l.ended) })
	return nil
}

func (l *line) Addr() net.Addr { return l.port.listener.Addr() }

// RaftLayer is Raft's part of the port, a raft.StreamLayer.
type RaftLayer struct {
	net.Listener
	port *Port
	self Address
}

// Raft returns Raft's part of the port.
func (p *Port) Raft() *RaftLayer {
	self := Address{HostPort: p.config.Advertise, DirectoryID: p.config.DirectoryID, NodeID: p.config.NodeID}
	return &RaftLayer{p.Line(peerpb.Kind_KIND_RAFT), p, self}
}

// Dial connects to an address from the membership.
func (r *RaftLayer) Dial(address raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	decoded, err := Decode(address)
	if err != nil {
		return nil, err
	}
	if spare := r.port.spares.take(decoded); spare != nil {
		return &patientConnection{Conn: spare.Conn}, nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	connection, err := r.port.Dial(ctx, decoded, peerpb.Kind_KIND_RAFT)
	if err != nil {
		return nil, err
	}
	return &patientConnection{Conn: connection}, nil
}

// Addr returns this member's address as the membership has it.
func (r *RaftLayer) Addr() net.Addr { return advertised(r.self.Encode()) }

type advertised string

func (advertised) Network() string  { return "tcp" }
func (a advertised) String() string { return string(a) }
