package peers

import (
	"context"
	"maps"
	"net"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials/insecure"

	"raftkv/sidecar/internal/config"
	"raftkv/sidecar/internal/peerpb"
)

const callBytesMax = 9 << 20

// windowBytes is fixed, because gRPC would otherwise measure the link with a ping after each message.
const windowBytes = 16 << 20

// Clients holds the gRPC connections to members, which are opened on demand.
type Clients struct {
	mux *Mux
	mu  sync.Mutex
	all map[Address]*grpc.ClientConn
}

// NewClients makes calls through a mux.
func NewClients(mux *Mux) *Clients { return &Clients{mux: mux, all: map[Address]*grpc.ClientConn{}} }

// WaitReady waits until a member is connected. If it returns an error, nothing was sent.
func (c *Clients) WaitReady(ctx context.Context, address Address) (peerpb.PeerClient, error) {
	connection, err := c.connection(address)
	if err != nil {
		return nil, err
	}
	for {
		state := connection.GetState()
		if state == connectivity.Ready {
			return peerpb.NewPeerClient(connection), nil
		}
		connection.Connect()
		if !connection.WaitForStateChange(ctx, state) {
			return nil, ctx.Err()
		}
	}
}

// Peer returns a client at once. Its calls fail if the member is not connected.
func (c *Clients) Peer(address Address) (peerpb.PeerClient, error) {
	connection, err := c.connection(address)
	if err != nil {
		return nil, err
	}
	return peerpb.NewPeerClient(connection), nil
}

func (c *Clients) connection(address Address) (*grpc.ClientConn, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if known, ok := c.all[address]; ok {
		return known, nil
	}
	made, err := c.mux.client(address, peerpb.Kind_KIND_CALLS)
	if err == nil {
		c.all[address] = made
	}
	return made, err
}

// CloseExcept closes all connections except these, and established ones to the same nodes at other addresses. A leader
// is dialled at the address that it names, which need not be the stored one, and still responds after it was replaced.
func (c *Clients) CloseExcept(wanted map[Address]bool) {
	nodes := slices.Collect(maps.Keys(wanted))
	c.mu.Lock()
	defer c.mu.Unlock()
	for address, connection := range c.all {
		mayAnswer := connection.GetState() == connectivity.Ready && slices.ContainsFunc(nodes, address.belongsTo)
		if !wanted[address] && !mayAnswer {
			_ = connection.Close()
			delete(c.all, address)
		}
	}
}

// Close closes all connections.
func (c *Clients) Close() { c.CloseExcept(nil) }

// QueryBootstrap asks a node whether it belongs to a cluster; the node need not have started Raft yet. It uses only this
// address, as another one may belong to an earlier node with that id.
func (m *Mux) QueryBootstrap(ctx context.Context, address Address) (*peerpb.StandResponse, error) {
	// Run the handshake here rather than in gRPC, to return a refusal unchanged.
	connection, err := m.dialAt(ctx, address, peerpb.Kind_KIND_ASK)
	if err != nil {
		return nil, err
	}
	defer connection.Close()
	client, err := grpc.NewClient("passthrough:///"+address.HostPort,
		append(clientOptions(), grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) {
			return connection, nil
		}))...)
	if err != nil {
		return nil, err
	}
	defer client.Close()
	return peerpb.NewBeginningClient(client).Stand(ctx, &peerpb.StandRequest{})
}

func (m *Mux) client(address Address, kind peerpb.Kind) (*grpc.ClientConn, error) {
	waits := backoff.DefaultConfig
	waits.BaseDelay, waits.MaxDelay = config.Milliseconds(50), config.Milliseconds(500)
	return grpc.NewClient("passthrough:///"+address.HostPort, append(clientOptions(),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: waits, MinConnectTimeout: m.timeout}),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return m.Dial(ctx, address, kind)
		}))...)
}

func clientOptions() []grpc.DialOption {
	return []grpc.DialOption{
		// The mux does the authentication and TLS, below gRPC.
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithNoProxy(),
		grpc.WithAuthority("raftkv"),
		grpc.WithIdleTimeout(0),
		grpc.WithStaticStreamWindowSize(windowBytes), grpc.WithStaticConnWindowSize(windowBytes),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(callBytesMax), grpc.MaxCallSendMsgSize(callBytesMax)),
	}
}

// ServerOptions are for servers on a Listener.
func ServerOptions() []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.MaxRecvMsgSize(callBytesMax), grpc.MaxSendMsgSize(callBytesMax),
		grpc.StaticStreamWindowSize(windowBytes), grpc.StaticConnWindowSize(windowBytes),
	}
}
