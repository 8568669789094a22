package engine_test

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"raftkv/sidecar/internal/config"
	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/engine"
	"raftkv/sidecar/internal/testnode"
)

// apart puts a TCP proxy in front of a member. The proxy calls delay before it forwards data.
func apart(t *testing.T, delay func()) func(*config.Config) {
	pass := func(from, to net.Conn) {
		defer to.Close()
		for data := make([]byte, 1<<20); ; {
			count, err := from.Read(data)
			delay()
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

// With pipelined replication and overlapping read-index rounds, every read covers the writes applied before it. This
// also holds after a large entry, a member's restart and a leadership transfer.
func TestReadsStayLinearizableWithHighLatency(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c, leader := three(t, apart(t, func() { time.Sleep(5 * time.Millisecond) }))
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
			clients.Go(func() {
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
			})
		}
		clients.Wait()
	}
}

func TestTransferSucceedsWithHighLatency(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c, leader := three(t, apart(t, func() { time.Sleep(80 * time.Millisecond) }))
	next := c.others(leader)[0]
	leader.mustChange(transferTo(next.config.NodeID))
	waitFor(t, "the other member leads", func() bool { return c.leader() == next })
}

// Forwarded requests return when the leader vanishes with its connections still open, long before their timeouts.
func TestForwardedRequestsReturnWhenTheLeaderVanishes(t *testing.T) {
	t.Parallel()
	const hourMS = 3_600_000
	var lost atomic.Value
	c, first := three(t, func(settings *config.Config) {
		settings.PeerTimeoutMS = hourMS
		apart(t, func() {
			if lost.Load() == settings.NodeID {
				<-t.Context().Done()
			}
		})(settings)
	})
	before := first.mustSubmit("before")[0]
	agree(t, c.members, "before")
	leader := c.leader()
	follower, term := c.others(leader)[0], leader.engine.BasicStatus().GetTerm()
	waitFor(t, "the follower knows its leader", func() bool { return follows(follower, leader.config.NodeID, term) })
	forwarded := figure(follower, "forwarded")
	follower.mustSubmit("opens the connection")
	lost.Store(leader.config.NodeID)
	read, written := make(chan *pb.ReadIndexResponse, 1), make(chan *pb.SubmitResponse, 1)
	listed := make(chan []*pb.MemberStatus, 1)
	go func() { listed <- follower.engine.ListMembers(t.Context(), hourMS) }()
	go func() { read <- follower.engine.ReadIndex(t.Context(), hourMS) }()
	go func() {
		written <- follower.engine.Submit(t.Context(), &pb.SubmitRequest{Entries: [][]byte{{1}}, TimeoutMs: hourMS})
	}()
	waitFor(t, "the write is forwarded", func() bool { return figure(follower, "forwarded") > forwarded })
	leader.stop()
	waitFor(t, "the list ends", func() bool { return len(listed) > 0 })
	waitFor(t, "the read ends", func() bool { return len(read) > 0 })
	waitFor(t, "the write ends", func() bool { return len(written) > 0 })
	if response := <-read; response.GetIndex() <= before.GetIndex() {
		t.Error(response)
	}
	result := (<-written).GetResults()[0]
	if result.GetOutcome() != pb.Outcome_OUTCOME_UNKNOWN || result.GetPosition().GetTerm() != term {
		t.Error(result)
	}
}

func TestWaitForOneTransfereeLeavesTimeForOthers(t *testing.T) {
	t.Parallel()
	for _, ms := range []struct{ timeout, remaining, wait time.Duration }{
		{500, 5_000, 500}, {1_500, 5_000, 1_500}, {1_500, 750, 375}, {100, 5_000, 150},
	} {
		wait := engine.KeepUpWait(ms.timeout*time.Millisecond, ms.remaining*time.Millisecond)
		if wait != ms.wait*time.Millisecond {
			t.Error(ms, wait)
		}
	}
}

// A leader that is deposed while it waits for a new member notifies the requesting member at once, so the outcome of
// the change is known.
func TestAddMemberHasAKnownOutcomeAcrossATransfer(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c, leader := three(t, func(settings *config.Config) { settings.PeerTimeoutMS = 7_000 })
	others, absent := c.others(leader), newMember(t, "n4", nil)
	listener, err := net.Listen("tcp", absent.config.Bind)
	if err != nil {
		t.Fatal(err)
	}
	added := make(chan *pb.ChangeResponse, 1)
	go func() {
		defer listener.Close()
		added <- others[0].change(addOf(absent))
	}()
	asked, err := listener.Accept()
	if err != nil {
		t.Fatal(<-added)
	}
	defer asked.Close()
	leader.mustChange(transferTo(others[1].config.NodeID))
	if response := <-added; response.GetOutcome() != pb.Outcome_OUTCOME_NOT_APPLIED {
		t.Fatal(response)
	}
}
