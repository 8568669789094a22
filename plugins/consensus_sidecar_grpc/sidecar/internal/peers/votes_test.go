package peers_test

import (
	"io"
	"net"
	"sync"
	"testing"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/peers"
	"raftkv/sidecar/internal/testnode"
)

// Vote requests succeed even if the peer has closed every pooled connection.
func TestVotesReachARestartedMember(t *testing.T) {
	caller, called, direct := pair(t)
	member, err := peers.Decode(direct)
	must(t, err)
	relay, err := net.Listen("tcp", testnode.FreeAddress(t))
	must(t, err)
	defer relay.Close()
	accepted := make(chan net.Conn, 100)
	go func() {
		for from, err := relay.Accept(); err == nil; from, err = relay.Accept() {
			if to, err := net.Dial("tcp", member.HostPort); err == nil {
				accepted <- from
				go func() { _, _ = io.Copy(from, to) }()
				go func() { _, _ = io.Copy(to, from) }()
			}
		}
	}()
	address := peers.Address{HostPort: relay.Addr().String(), NodeID: "n2"}.Encode()
	answerTogether := func(count int) {
		var held []raft.RPC
		for range count {
			held = append(held, <-called.Consumer())
		}
		for _, message := range held {
			message.Respond(&raft.RequestPreVoteResponse{}, nil)
		}
	}
	for _, ask := range []func() error{
		func() error {
			return caller.RequestPreVote("n2", address, &raft.RequestPreVoteRequest{}, &raft.RequestPreVoteResponse{})
		},
		func() error {
			return caller.RequestVote("n2", address, &raft.RequestVoteRequest{}, &raft.RequestVoteResponse{})
		},
	} {
		var asking sync.WaitGroup
		for range 10 {
			asking.Go(func() {
				if err := ask(); err != nil {
					t.Error(err)
				}
			})
		}
		answerTogether(10)
		asking.Wait()
		for len(accepted) > 0 {
			must(t, (<-accepted).Close())
		}
		go answerTogether(1)
		must(t, ask())
	}
}
