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

// Calls holds the gRPC connections to members, which are opened on demand.
type Calls struct {
	port *Port
	mu   sync.Mutex
	all  map[Address]*grpc.ClientConn
}

// NewCalls makes calls through a port.
func NewCalls(port *Port) *Calls { return &Calls{port: port, all: map[Address]*grpc.ClientConn{}} }

// Ready waits until a member is connected. If it returns an error, nothing was sent.
func (c *Calls) Ready(ctx context.Context, address Address) (peerpb.PeerClient, error) {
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
func (c *Calls) Peer(address Address) (peerpb.PeerClient, error) {
	connection, err := c.connection(address)
	if err != nil {
		return nil, err
	}
	return peerpb.NewPeerClient(connection), nil
}

func (c *Calls) connection(address Address) (*grpc.ClientConn, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if known, ok := c.all[address]; ok {
		return known, nil
	}
	made, err := c.port.client(address, peerpb.Kind_KIND_CALLS)
	if err == nil {
		c.all[address] = made
	}
	return made, err
}

// Keep closes all connections except these, and established ones to the same nodes at other addresses. A leader is
// dialled at the address that it names, which need not be the stored one, and still responds after it was replaced.
func (c *Calls) Keep(wanted map[Address]bool) {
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
func (c *Calls) Close() { c.Keep(nil) }

// Stand asks a node whether it belongs to a cluster; the node need not have started Raft yet. It uses only this
// address, as another one may belong to an earlier node with that id.
func (p *Port) Stand(ctx context.Context, address Address) (*peerpb.StandResponse, error) {
	// Greet here rather than in gRPC, to return a refusal unchanged.
	connection, err := p.dialAt(ctx, address, peerpb.Kind_KIND_ASK)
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

func (p *Port) client(address Address, kind peerpb.Kind) (*grpc.ClientConn, error) {
	waits := backoff.DefaultConfig
	waits.BaseDelay, waits.MaxDelay = config.Milliseconds(50), config.Milliseconds(500)
	return grpc.NewClient("passthrough:///"+address.HostPort, append(clientOptions(),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: waits, MinConnectTimeout: p.timeout}),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return p.Dial(ctx, address, kind)
		}))...)
}

func clientOptions() []grpc.DialOption {
	return []grpc.DialOption{
		grpc.WithTransportCredentials(insecure.NewCredentials()), // the port has its own security
		grpc.WithNoProxy(),
		grpc.WithAuthority("raftkv"),
		grpc.WithIdleTimeout(0),
		grpc.WithStaticStreamWindowSize(windowBytes), grpc.WithStaticConnWindowSize(windowBytes),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(callBytesMax), grpc.MaxCallSendMsgSize(callBytesMax)),
	}
}

// ServerOptions are for servers on a Line.
func ServerOptions() []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.MaxRecvMsgSize(callBytesMax), grpc.MaxSendMsgSize(callBytesMax),
		grpc.StaticStreamWindowSize(windowBytes), grpc.StaticConnWindowSize(windowBytes),
	}
}
