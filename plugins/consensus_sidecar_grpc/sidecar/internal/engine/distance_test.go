package engine_test

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"raftkv/sidecar/internal/config"
	"raftkv/sidecar/internal/testnode"
)

// apart puts a relay in front of a member that delays each direction by at least 5 ms.
func apart(t *testing.T) func(*config.Config) {
	pass := func(from, to net.Conn) {
		defer to.Close()
		for data := make([]byte, 1<<20); ; {
			count, err := from.Read(data)
			time.Sleep(5 * time.Millisecond)
			if _, failed := to.Write(data[:count]); err != nil || failed != nil {
				return
			}
		}
	}
	return func(c *config.Config) {
		c.Advertise = testnode.FreeAddress(t)
		listener, err := net.Listen("tcp", c.Advertise)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = listener.Close() })
		go func() {
			for caller, err := listener.Accept(); err == nil; caller, err = listener.Accept() {
				if called, err := net.Dial("tcp", c.Bind); err != nil {
					_ = caller.Close()
				} else {
					go pass(caller, called)
					go pass(called, caller)
				}
			}
		}()
	}
}

// With pipelines and overlapping rounds, every read covers what was applied before it, through a large entry, a
// member's restart and a transfer.
func TestDistantMembers(t *testing.T) {
	t.Parallel()
	c, leader := three(t, apart(t))
	other := c.others(leader)[0]
	for step, event := range []func(){
		func() {},
		func() { leader.mustSubmit(strings.Repeat("large", 50_000)) },
		func() { other.stop(); other.again() },
		func() { leader.mustChange(transferTo(other.config.NodeID)) },
	} {
		waitFor(t, "the distance is known", func() bool { return c.leader().engine.HasDistant() })
		event()
		var clients sync.WaitGroup
		for client := range 6 {
			clients.Add(1)
			go func() {
				defer clients.Done()
				writer, reader := c.members[client%3], c.members[client/2]
				for i := range 8 {
					text := fmt.Sprint(step, client, i)
					index := writer.mustSubmit(text)[0].GetIndex()
					waitFor(t, text, func() bool { return writer.has(text) })
					if read := reader.engine.ReadIndex(context.Background(), timeoutMS); read.GetIndex() < index {
						t.Error(text, index, read)
					}
					waitFor(t, text, func() bool { return reader.has(text) })
				}
			}()
		}
		clients.Wait()
	}
}
