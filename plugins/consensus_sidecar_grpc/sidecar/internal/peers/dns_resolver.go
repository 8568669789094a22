package peers

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"
)

const (
	lookupTimeout = 15 * time.Second
	// refreshWait is how long a lookup delays connections if an earlier result exists. It continues in the background.
	refreshWait = 50 * time.Millisecond
)

// resolver connects to members by name, and uses the last addresses of a name while DNS is slow or fails. An outdated
// address is harmless: the handshake checks the identity of the peer.
type resolver struct {
	lookUp func(ctx context.Context, host string) ([]string, error)

	mu        sync.Mutex
	addresses map[string][]string // by host
	preferred map[string]string   // by host: the address of the last connection
	running   map[string]*lookup
}

type lookup struct {
	began time.Time
	done  chan struct{}
	err   error
}

func newResolver(lookUp func(context.Context, string) ([]string, error)) *resolver {
	return &resolver{
		lookUp: lookUp, addresses: map[string][]string{}, preferred: map[string]string{}, running: map[string]*lookup{},
	}
}

// dial tries the IP addresses of a host in turn, each with an equal share of the time until the context's deadline. The
// address that works is tried first the next time. If none works, dial returns the first error.
func (r *resolver) dial(ctx context.Context, hostPort string) (net.Conn, error) {
	host, port, err := net.SplitHostPort(hostPort)
	if err != nil {
		return nil, err
	}
	addresses, err := r.resolve(ctx, host)
	if err != nil {
		return nil, err
	}
	var firstErr error
	for tried, address := range addresses {
		dialer := net.Dialer{KeepAliveConfig: keepAlive}
		if deadline, ok := ctx.Deadline(); ok {
			addressesLeft := len(addresses) - tried
			dialer.Timeout = time.Until(deadline) / time.Duration(addressesLeft)
		}
		connection, err := dialer.DialContext(ctx, "tcp", net.JoinHostPort(address, port))
		if err == nil {
			r.mu.Lock()
			r.preferred[host] = address
			r.mu.Unlock()
			return connection, nil
		}
		firstErr = cmp.Or(firstErr, err)
	}
	return nil, firstErr
}

// resolve returns at least one IP address of a host, or an error. It always looks the name up, but falls back to the
// cached addresses if DNS is slow or fails.
func (r *resolver) resolve(ctx context.Context, host string) ([]string, error) {
	if host == "" || net.ParseIP(host) != nil {
		return []string{host}, nil
	}
	pending := r.refresh(host)
	// Without cached addresses this channel stays nil, so the wait lasts as long as the lookup or the context.
	var useCache <-chan time.Time
	if len(r.cached(host)) > 0 {
		useCache = time.After(refreshWait - time.Since(pending.began))
	}
	var lookupErr error
	select {
	case <-pending.done:
		lookupErr = pending.err
	case <-useCache:
	case <-ctx.Done():
	}
	// A successful lookup has stored its result in the cache.
	if addresses := r.cached(host); len(addresses) > 0 {
		return addresses, nil
	}
	return nil, cmp.Or(lookupErr, fmt.Errorf("DNS did not resolve %s in time", host))
}

// cached returns the last addresses of a host, the preferred one first.
func (r *resolver) cached(host string) []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	addresses := r.addresses[host]
	first := max(0, slices.Index(addresses, r.preferred[host]))
	return slices.Concat(addresses[first:], addresses[:first])
}

// refresh returns the running lookup of a host, and starts one if there is none.
func (r *resolver) refresh(host string) *lookup {
	r.mu.Lock()
	defer r.mu.Unlock()
	if current := r.running[host]; current != nil {
		return current
	}
	current := &lookup{began: time.Now(), done: make(chan struct{})}
	r.running[host] = current
	go func() {
		ctx, cancel := context.WithTimeout(context.Background(), lookupTimeout)
		defer cancel()
		addresses, err := r.lookUp(ctx, host)
		r.mu.Lock()
		defer r.mu.Unlock()
		if current.err = err; err == nil {
			r.addresses[host] = addresses
		}
		delete(r.running, host)
		close(current.done)
	}()
	return current
}
