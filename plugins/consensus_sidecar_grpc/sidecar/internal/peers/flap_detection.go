package peers

// On a link that drops large packets, a forwarded large write blocks a member's connection until DropSilent replaces
// it. A few small calls then pass before the next large one, and must not count as a sign that the link works.

import (
	"net"
	"sync"
	"time"
)

const (
	// silentAfter is the least time until a blocked connection is replaced.
	silentAfter = 3 * time.Second
	// stableAfter is the age from which a closed connection no longer counts as a repeated failure.
	stableAfter = 10 * time.Second
)

// flapDetector holds the newest connection that each member has opened for its calls.
type flapDetector struct {
	mu     sync.Mutex
	newest map[string]inboundConn // by node id
}

type inboundConn struct {
	process, address string
	opened           time.Time
	// followsFailure means that the same process had to replace its previous connection within seconds.
	followsFailure bool
}

func (c *flapDetector) record(nodeID, process, address string, now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.newest == nil {
		c.newest = map[string]inboundConn{}
	}
	previous := c.newest[nodeID]
	lasted := now.Sub(previous.opened)
	hasFailed := previous.process == process && lasted >= silentAfter && lasted < stableAfter
	c.newest[nodeID] = inboundConn{process, address, now, hasFailed}
}

func (c *flapDetector) isFlapping(address string, now time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, each := range c.newest {
		if each.address == address {
			return each.followsFailure && now.Sub(each.opened) < silentAfter
		}
	}
	return false
}

// IsFlapping reports whether the connection from an address is new, and has replaced one that lasted only seconds.
func (m *Mux) IsFlapping(from net.Addr) bool { return m.flaps.isFlapping(from.String(), time.Now()) }
