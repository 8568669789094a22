package engine_test

import (
	"io"
	"net"
	"sync"
	"testing"

	"raftkv/sidecar/internal/config"
	"raftkv/sidecar/internal/testnode"
)

// patient returns a cluster and its leader. No other member would campaign within an hour.
func patient(t *testing.T, count int, change func(*config.Config)) (*cluster, *member) {
	c := begin(t, count, change)
	c.leader().mustSubmit("before")
	agree(t, c.members, "before")
	for _, m := range c.members {
		m.stop()
	}
	for i, m := range c.members {
		if i > 0 {
			m.config.HeartbeatTimeoutMS, m.config.ElectionTimeoutMS = 3_600_000, 3_600_000
		}
		m.open()
		m.start()
	}
	c.leader().mustSubmit("led")
	agree(t, c.members, "led")
	for _, m := range c.members {
		waitFor(t, "connections between all members", func() bool {
			for _, other := range m.engine.Members() {
				if !other.GetReachable() {
					return false
				}
			}
			return true
		})
	}
	return c, c.leader()
}

// The election needs no timeout, and skips a member that must not lead.
func TestALeaderWhosePortIsClosedIsReplacedAtOnce(t *testing.T) {
	t.Parallel()
	c, leader := patient(t, 3, nil)
	rest := c.others(leader)
	rest[0].engine.RefuseToLead("its data differs")
	leader.stop()
	leaderOf(t, rest[1:]).mustSubmit("after")
}

// proxy passes connections to a member.
type proxy struct {
	net.Listener
	open sync.Map
}

func (p *proxy) serve(to string) {
	for caller, err := p.Accept(); err == nil; caller, err = p.Accept() {
		called, err := net.Dial("tcp", to)
		if err != nil {
			_ = caller.Close()
			continue
		}
		p.open.Store(caller, nil)
		for from, to := range map[net.Conn]net.Conn{caller: called, called: caller} {
			go func() {
				_, _ = io.Copy(to, from)
				_ = to.Close()
			}()
		}
	}
}

func (p *proxy) reset() {
	p.open.Range(func(connection, _ any) bool { _ = connection.(net.Conn).Close(); return true })
}

// A healthy leader is not deposed when all connections are reset, or when only one follower finds its port closed.
func TestConnectionResetsDoNotDeposeAHealthyLeader(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	proxies := map[string]*proxy{}
	c, leader := patient(t, 3, func(c *config.Config) {
		c.Advertise = testnode.FreeAddress(t)
		listener, err := net.Listen("tcp", c.Advertise)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = listener.Close() })
		proxies[c.NodeID] = &proxy{Listener: listener}
		go proxies[c.NodeID].serve(c.Bind)
	})
	for _, each := range proxies {
		each.reset()
	}
	c.leader().mustSubmit("reset")
	agree(t, c.members, "reset")
	_ = proxies["n1"].Close()
	proxies["n1"].reset()
	proxies["n2"].reset()
	c.leader().mustSubmit("refused")
	agree(t, c.members, "refused")
	for _, m := range c.others(leader) {
		if figure(m, "elections") > 0 {
			t.Fatal(m.config.NodeID, "stood for election")
		}
	}
}
