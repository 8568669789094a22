package main_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"raftkv/sidecar/internal/config"
	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/testnode"
)

// three starts three sidecars in separate processes, which can be suspended and killed, and waits until each knows
// the members. If `patient`, they have longer election timeouts.
func three(t *testing.T, patient bool) ([]*life, []*testnode.Node) {
	t.Helper()
	var lives []*life
	var nodes []*testnode.Node
	var members []*pb.Member
	for i := range 3 {
		node := testnode.New(t)
		line := settings(t, node, t.TempDir())
		line["heartbeat_timeout_ms"], line["election_timeout_ms"], line["leader_lease_timeout_ms"] = 1_500, 1_500, 1_500
		if patient {
			line["heartbeat_timeout_ms"], line["election_timeout_ms"], line["leader_lease_timeout_ms"] = 3_000, 3_000, 3_000
		}
		line["node_id"] = fmt.Sprintf("n%d", i+1)
		members = append(members, &pb.Member{NodeId: line["node_id"].(string), Address: line["advertise"].(string)})
		lives, nodes = append(lives, run(t, node, line)), append(nodes, node)
	}
	for i, l := range lives {
		if _, err := l.client.Hello(l.ctx, &pb.HelloRequest{Protocol: config.Protocol}); err != nil {
			t.Fatal(err, l.said())
		}
		if i == 0 {
			if _, err := l.client.AskBeforeBootstrap(l.ctx, &pb.AskBeforeBootstrapRequest{Members: members}); err != nil {
				t.Fatal(err)
			}
			if _, err := l.client.Bootstrap(l.ctx, &pb.BootstrapRequest{Members: members}); err != nil {
				t.Fatal(err)
			}
		}
	}
	for i, l := range lives {
		l.start(nodes[i])
	}
	// Only the first sidecar has bootstrapped. The others cannot campaign until it has sent them the membership.
	for _, l := range lives {
		waitUntil(t, func() bool { return len(l.status().GetMembership().GetMembers()) == len(members) })
	}
	return lives, nodes
}

// leads waits until a sidecar reports that it is the leader, and returns that sidecar.
func leads(t *testing.T, lives []*life) *life {
	t.Helper()
	for deadline := time.Now().Add(patience); time.Now().Before(deadline); time.Sleep(20 * time.Millisecond) {
		for _, l := range lives {
			if l.status().GetRole() == pb.Role_ROLE_LEADER {
				return l
			}
		}
	}
	for _, l := range lives {
		t.Logf("%s reports %v, and has logged:\n%s", l.line["node_id"], l.status(), l.said())
	}
	t.Fatal("nobody leads")
	return nil
}

// status returns the current status; nil if the sidecar does not respond.
func (l *life) status() *pb.Status {
	ctx, cancel := context.WithTimeout(l.ctx, patience)
	defer cancel()
	stream, err := l.client.Watch(ctx, &pb.WatchRequest{})
	if err != nil {
		return nil
	}
	found, _ := stream.Recv()
	return found
}

// A leader that was suspended while another one took over serves no stale read. This includes a read that arrived
// during the suspension, when responses to the leader's earlier messages are still in its sockets.
func TestSuspendedLeaderServesNoStaleRead(t *testing.T) {
	t.Parallel()
	lives, _ := three(t, false)
	for round := range 4 {
		leader := leads(t, lives)
		var rest []*life
		for _, l := range lives {
			if l != leader {
				rest = append(rest, l)
			}
		}
		leader.submit(fmt.Sprint("before ", round))
		if err := leader.command.Process.Signal(syscall.SIGSTOP); err != nil {
			t.Fatal(err)
		}
		next := leads(t, rest)
		index := next.submit(fmt.Sprint("meanwhile ", round)).GetIndex()
		waitUntil(t, func() bool { // appended does not mean committed
			committed, err := next.node.ReadIndex(next.ctx, &pb.ReadIndexRequest{TimeoutMs: 20_000})
			return err == nil && committed.GetIndex() >= index
		})
		unread := leader.node.Unread()
		read := make(chan *pb.ReadIndexResponse, 1)
		go func() {
			response, err := leader.node.ReadIndex(leader.ctx, &pb.ReadIndexRequest{TimeoutMs: 20_000})
			if err != nil {
				response = &pb.ReadIndexResponse{Reason: err.Error()}
			}
			read <- response
		}()
		waitUntil(t, func() bool { return leader.node.Unread() > unread })
		if err := leader.command.Process.Signal(syscall.SIGCONT); err != nil {
			t.Fatal(err)
		}
		if response := <-read; response.GetIndex() < index {
			t.Fatalf("round %d: %v, and %d had been committed", round, response, index)
		}
	}
}

// A leader that stops transfers leadership to the running follower, and votes for it, while the other follower is
// suspended.
func TestStopTransfersLeadershipToTheRunningFollower(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	for still := range 2 { // the leader tries the followers in order
		lives, _ := three(t, true)
		leader := leads(t, lives)
		leader.submit("before")
		rest := slices.DeleteFunc(slices.Clone(lives), func(l *life) bool { return l == leader })
		next := rest[1-still]
		led := next.status().GetFigures()["terms_led"]
		if err := rest[still].command.Process.Signal(syscall.SIGSTOP); err != nil {
			t.Fatal(err)
		}
		if _, err := leader.client.Stop(leader.ctx, &pb.StopRequest{Transfer: true, TimeoutMs: 30_000}); err != nil {
			t.Fatal(err, leader.said())
		}
		leader.ended()
		waitUntil(t, func() bool { return next.status().GetFigures()["terms_led"] > led }) // it needs the old leader's vote
	}
}

// A leadership transfer to a suspended member that lacks entries fails, and writes continue meanwhile; HashiCorp Raft
// alone would refuse them. A transfer without a target then picks the running follower.
func TestTransferToASuspendedMemberFailsWithoutBlockingWrites(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	lives, _ := three(t, true)
	leader := leads(t, lives)
	rest := slices.DeleteFunc(slices.Clone(lives), func(l *life) bool { return l == leader })
	still := rest[1]
	if err := still.command.Process.Signal(syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	leader.submit("it lacks this")
	transfer := &pb.ChangeRequest_Transfer{Transfer: still.line["node_id"].(string)}
	changed := make(chan *pb.ChangeResponse, 1)
	go func() {
		response, _ := leader.client.Change(leader.ctx, &pb.ChangeRequest{Change: transfer, TimeoutMs: 6_000})
		changed <- response
	}()
	for responded := false; !responded; time.Sleep(100 * time.Millisecond) {
		leader.submit("meanwhile")
		select {
		case response := <-changed:
			if responded = true; response.GetOutcome() != pb.Outcome_OUTCOME_NOT_APPLIED ||
				!strings.Contains(response.GetReason(), " does not answer)") {
				t.Fatal(response, leader.said())
			}
		default:
		}
	}
	response, err := leader.client.Change(leader.ctx, &pb.ChangeRequest{Change: &pb.ChangeRequest_Transfer{}, TimeoutMs: 10_000})
	if err != nil || response.GetOutcome() != pb.Outcome_OUTCOME_DONE || leads(t, rest[:1]) != rest[0] {
		t.Fatal(response, err, leader.said())
	}
}

// Whichever sidecar is killed, or all at once: every node applies the same entries, each once.
func TestNodesApplyTheSameEntriesAfterSidecarsAreKilled(t *testing.T) {
	t.Parallel()
	lives, nodes := three(t, false)
	for round := range 6 {
		texts := fmt.Sprint("kept ", round)
		leads(t, lives).submit(texts)
		waitUntil(t, func() bool { return has(nodes[round%3], texts) })
		victims := []int{round % 3}
		if round%3 == 2 {
			victims = []int{0, 1, 2}
		}
		for _, i := range victims {
			if err := lives[i].command.Process.Kill(); err != nil {
				t.Fatal(err)
			}
			lives[i].ended()
		}
		for _, i := range victims {
			if round%2 == 0 { // the node was killed too, and its storage lacks the newest entries
				nodes[i].Forget(nodes[i].State().GetApplied().GetIndex() * 2 / 3)
			}
			lives[i] = run(t, nodes[i], lives[i].line)
			lives[i].start(nodes[i])
		}
	}
	leads(t, lives).submit("last")
	for i, node := range nodes {
		waitUntil(t, func() bool { return has(node, "last") })
		count := map[string]int{}
		for _, command := range node.Commands() {
			count[testnode.Text(command)]++
		}
		for round := range 6 {
			if count[fmt.Sprint("kept ", round)] != 1 {
				t.Fatalf("n%d has %v", i+1, count)
			}
		}
		if len(node.Faults()) > 0 {
			t.Fatal(node.Faults())
		}
	}
}

func has(node *testnode.Node, text string) bool {
	for _, command := range node.Commands() {
		if testnode.Text(command) == text {
			return true
		}
	}
	return false
}

func waitUntil(t *testing.T, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(patience); !condition(); time.Sleep(2 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("it did not come to that")
		}
	}
}
