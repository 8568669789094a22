package peers

// Opening a connection takes several round trips, which between distant members is longer than a new leader's lease.
// So members keep some ready.

import (
	"slices"
	"sync"

	"raftkv/sidecar/internal/peerpb"
)

// poolSize is the number of connections to a member that a new leader uses at once: Raft's own pool, and a pipeline.
const poolSize = pooledMax + 1

// connPool holds the spare Raft connections to each member, and counts those that are being opened.
type connPool struct {
	mu      sync.Mutex
	ready   map[Address][]*outboundConn
	opening map[Address]int
}

// Preconnect opens the spare connections to a member that are missing. It does not wait for them.
func (m *Mux) Preconnect(address Address) {
	pool := &m.pool
	pool.mu.Lock()
	defer pool.mu.Unlock()
	for len(pool.ready[address])+pool.opening[address] < poolSize {
		pool.opening[address]++
		go func() {
			connection, err := m.dialAny(m.ctx, address, peerpb.Kind_KIND_RAFT)
			pool.mu.Lock()
			defer pool.mu.Unlock()
			pool.opening[address]--
			// After a failure, the next call of Preconnect tries again.
			if err == nil {
				pool.ready[address] = append(pool.ready[address], connection)
			}
		}()
	}
}

// PrunePool closes the spare connections that have ended, and those to all other nodes.
func (m *Mux) PrunePool(wanted map[Address]bool) {
	pool := &m.pool
	pool.mu.Lock()
	defer pool.mu.Unlock()
	for address, ready := range pool.ready {
		pool.ready[address] = slices.DeleteFunc(ready, func(each *outboundConn) bool {
			isUseless := !wanted[address] || !each.tracked.isOpen()
			if isUseless {
				_ = each.tracked.Close()
			}
			return isUseless
		})
	}
}

// take removes an open spare connection from the pool and returns it, or nil if there is none.
func (pool *connPool) take(address Address) *outboundConn {
	pool.mu.Lock()
	defer pool.mu.Unlock()
	ready := pool.ready[address]
	at := slices.IndexFunc(ready, func(each *outboundConn) bool { return each.tracked.isOpen() })
	if at < 0 {
		return nil
	}
	taken := ready[at]
	pool.ready[address] = slices.Delete(ready, at, at+1)
	return taken
}
