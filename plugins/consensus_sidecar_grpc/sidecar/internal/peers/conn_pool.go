package peers

// Opening a connection takes several round trips, which between distant members is longer than a new leader's lease.
// So members keep some ready.

import (
	"slices"
	"sync"

	"raftkv/sidecar/internal/peerpb"
)

// poolSize is all that a new leader uses at once: the pool, and a pipeline.
const poolSize = pooledMax + 1

type connPool struct {
	mu      sync.Mutex
	ready   map[Address][]*outboundConn
	opening map[Address]int
}

// Preconnect opens the spare connections to a member that are missing. It does not wait for them.
func (m *Mux) Preconnect(address Address) {
	s := &m.pool
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(s.ready[address])+s.opening[address] < poolSize {
		s.opening[address]++
		go func() {
			connection, err := m.dialAny(m.ctx, address, peerpb.Kind_KIND_RAFT)
			s.mu.Lock()
			defer s.mu.Unlock()
			if s.opening[address]--; err == nil { // otherwise the next call tries again
				s.ready[address] = append(s.ready[address], connection)
			}
		}()
	}
}

// PrunePool closes the spare connections that have ended, and those to all other nodes.
func (m *Mux) PrunePool(wanted map[Address]bool) {
	s := &m.pool
	s.mu.Lock()
	defer s.mu.Unlock()
	for address, ready := range s.ready {
		s.ready[address] = slices.DeleteFunc(ready, func(each *outboundConn) bool {
			isUseless := !wanted[address] || !each.tracked.isOpen()
			if isUseless {
				_ = each.tracked.Close()
			}
			return isUseless
		})
	}
}

// take returns nil if there is none.
func (s *connPool) take(address Address) *outboundConn {
	s.mu.Lock()
	defer s.mu.Unlock()
	ready := s.ready[address]
	at := slices.IndexFunc(ready, func(each *outboundConn) bool { return each.tracked.isOpen() })
	if at < 0 {
		return nil
	}
	taken := ready[at]
	s.ready[address] = slices.Delete(ready, at, at+1)
	return taken
}
