package peers

// Opening a connection takes several round trips, which between distant members is longer than a new leader's lease.
// So members keep some ready.

import (
	"slices"
	"sync"

	"raftkv/sidecar/internal/peerpb"
)

// sparesMax is all that a new leader uses at once: the pool, and a pipeline.
const sparesMax = pooledMax + 1

type spares struct {
	mu      sync.Mutex
	ready   map[Address][]*greeted
	opening map[Address]int
}

// Warm opens the spare connections to a member that are missing. It does not wait for them.
func (p *Port) Warm(address Address) {
	s := &p.spares
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(s.ready[address])+s.opening[address] < sparesMax {
		s.opening[address]++
		go func() {
			connection, err := p.dialAny(p.ctx, address, peerpb.Kind_KIND_RAFT)
			s.mu.Lock()
			defer s.mu.Unlock()
			if s.opening[address]--; err == nil { // otherwise the next call tries again
				s.ready[address] = append(s.ready[address], connection)
			}
		}()
	}
}

// KeepSpares closes the spare connections that have ended, and those to all other nodes.
func (p *Port) KeepSpares(wanted map[Address]bool) {
	s := &p.spares
	s.mu.Lock()
	defer s.mu.Unlock()
	for address, ready := range s.ready {
		s.ready[address] = slices.DeleteFunc(ready, func(each *greeted) bool {
			isUseless := !wanted[address] || !each.tracked.isOpen()
			if isUseless {
				_ = each.tracked.Close()
			}
			return isUseless
		})
	}
}

// take returns nil if there is none.
func (s *spares) take(address Address) *greeted {
	s.mu.Lock()
	defer s.mu.Unlock()
	ready := s.ready[address]
	at := slices.IndexFunc(ready, func(each *greeted) bool { return each.tracked.isOpen() })
	if at < 0 {
		return nil
	}
	taken := ready[at]
	s.ready[address] = slices.Delete(ready, at, at+1)
	return taken
}
