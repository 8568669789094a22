package engine_test

import (
	"context"
	"encoding/base64"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"raftkv/sidecar/internal/config"
	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/engine"
	"raftkv/sidecar/internal/report"
	"raftkv/sidecar/internal/state"
	"raftkv/sidecar/internal/testnode"
)

const (
	patience  = 60 * time.Second
	timeoutMS = 20_000
)

// member of a cluster on loopback: an engine that can be stopped and opened again, and a node that keeps running.
type member struct {
	t      *testing.T
	config config.Config
	node   *testnode.Node
	faults *testnode.Faults
	engine *engine.Engine
}

type cluster struct {
	t       *testing.T
	members []*member
}

var directories atomic.Uint64

func newMember(t *testing.T, nodeID string, change func(*config.Config)) *member {
	t.Helper()
	m := &member{t: t, node: testnode.New(t), faults: testnode.NewFaults()}
	address := testnode.FreeAddress(t)
	m.config = config.Config{
		Session: testnode.Session, NodeID: nodeID, ClusterName: "raftkv",
		DirectoryID: fmt.Sprintf("%032x", directories.Add(1)), Directory: t.TempDir(),
		NodeAddress: m.node.Address, Bind: address, Advertise: address,
		// Under the race detector on a busy machine, a member may be paused for a second.
		HeartbeatTimeoutMS: 1_500, ElectionTimeoutMS: 1_500, LeaderLeaseTimeoutMS: 1_500, CommitTimeoutMS: 5,
		MaxAppendEntries: 64, DiskTimeoutMS: 60_000, NodePatienceMS: 20_000, NodeTimeoutMS: 60_000, PeerTimeoutMS: 20_000,
		KeepEntries: 100_000, KeepBytes: 1 << 30, LogSegmentBytes: 1 << 20, CacheBytes: 1 << 20,
	}
	if change != nil {
		change(&m.config)
	}
	return m
}

func (m *member) open() {
	m.t.Helper()
	logger := slog.New(slog.NewTextHandler(io.Discard, nil))
	if os.Getenv("SIDECAR_TEST_LOG") != "" {
		logger = report.New(os.Stderr, slog.LevelInfo).With("node", m.config.NodeID)
	}
	settings := m.config
	opened, err := engine.Open(&settings, m.node.Wire(), logger, m.faults)
	if err != nil {
		m.t.Fatal(err)
	}
	m.engine = opened
	m.t.Cleanup(func() { opened.Stop(false, 0) })
}

func (m *member) start() {
	m.t.Helper()
	if err := m.engine.Start(m.node.State()); err != nil {
		m.t.Fatal(err)
	}
}

func (m *member) again() {
	m.t.Helper()
	m.open()
	m.start()
}

func (m *member) stop() { m.engine.Stop(false, time.Second) }

func (m *member) submit(texts ...string) []*pb.SubmitResult {
	request := &pb.SubmitRequest{TimeoutMs: timeoutMS}
	for _, text := range texts {
		request.Entries = append(request.Entries, testnode.Entry(text))
	}
	return m.engine.Submit(context.Background(), request).GetResults()
}

// mustSubmit retries entries that were certainly not applied, like a client during an election; it returns their
// positions.
func (m *member) mustSubmit(texts ...string) []*pb.Position {
	m.t.Helper()
	positions := map[string]*pb.Position{}
	for left, deadline := texts, time.Now().Add(patience); len(left) > 0; {
		submitted := left
		left = nil
		for i, result := range m.submit(submitted...) {
			switch {
			case result.GetOutcome() == pb.Outcome_OUTCOME_DONE:
				positions[submitted[i]] = result.GetPosition()
			case result.GetRetryable() && time.Now().Before(deadline):
				left = append(left, submitted[i])
			default:
				m.t.Fatalf("%s: %v", m.config.NodeID, result)
			}
		}
		if len(left) > 0 {
			time.Sleep(10 * time.Millisecond) // an election is running
		}
	}
	var found []*pb.Position
	for _, text := range texts {
		found = append(found, positions[text])
	}
	return found
}

func (m *member) has(text string) bool {
	return slices.ContainsFunc(m.node.Commands(), func(entry []byte) bool { return testnode.Text(entry) == text })
}

func (m *member) change(change *pb.ChangeRequest) *pb.ChangeResponse {
	change.TimeoutMs = timeoutMS
	return m.engine.Change(context.Background(), change)
}

// mustChange retries a membership change across leader changes. A retry may find that the change was already made.
func (m *member) mustChange(change *pb.ChangeRequest) {
	m.t.Helper()
	deadline := time.Now().Add(patience)
	for try := 0; ; try++ {
		response := m.change(change)
		if response.GetOutcome() == pb.Outcome_OUTCOME_DONE || try > 0 && response.GetCode() == "no_such_member" {
			return
		}
		if response.GetCode() != "" || time.Now().After(deadline) {
			m.t.Fatalf("%v: %v", change, response)
		}
		time.Sleep(10 * time.Millisecond)
	}
}

func addOf(m *member) *pb.ChangeRequest {
	return &pb.ChangeRequest{Change: &pb.ChangeRequest_Add{
		Add: &pb.Member{NodeId: m.config.NodeID, Address: m.config.Advertise},
	}}
}

func removeOf(m *member) *pb.ChangeRequest {
	return &pb.ChangeRequest{Change: &pb.ChangeRequest_Remove{Remove: m.config.NodeID}}
}

func transferTo(nodeID string) *pb.ChangeRequest {
	return &pb.ChangeRequest{Change: &pb.ChangeRequest_Transfer{Transfer: nodeID}}
}

func (c *cluster) wanted() []*pb.Member {
	var members []*pb.Member
	for _, m := range c.members {
		members = append(members, &pb.Member{NodeId: m.config.NodeID, Address: m.config.Advertise})
	}
	return members
}

// begin starts a cluster: the first member queries its peers, then bootstraps.
func begin(t *testing.T, count int, change func(*config.Config)) *cluster {
	t.Helper()
	c := &cluster{t: t}
	for i := range count {
		c.members = append(c.members, newMember(t, fmt.Sprintf("n%d", i+1), change))
	}
	for _, m := range c.members {
		m.open()
	}
	c.bootstrap(c.members[0])
	for _, m := range c.members {
		m.start()
	}
	// Only the first member has bootstrapped. The others cannot campaign until it has sent them the membership.
	for _, m := range c.members {
		waitFor(t, "the membership", func() bool { return len(m.engine.Status().GetMembership().GetMembers()) == count })
	}
	c.leader()
	return c
}

// three starts three members that have all applied "kept", and returns their leader.
func three(t *testing.T, change func(*config.Config)) (*cluster, *member) {
	t.Helper()
	c := begin(t, 3, change)
	leader := c.leader()
	leader.mustSubmit("kept")
	agree(t, c.members, "kept")
	return c, leader
}

func (c *cluster) bootstrap(m *member) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	if first, err := m.engine.CheckBeforeBootstrap(ctx, c.wanted()); err != nil || !first {
		c.t.Fatal(first, err)
	}
	if err := m.engine.Bootstrap(c.wanted(), &pb.Position{}); err != nil {
		c.t.Fatal(err)
	}
}

// leader returns the leader once all members agree on it.
func (c *cluster) leader() *member {
	c.t.Helper()
	return leaderOf(c.t, c.members)
}

func leaderOf(t *testing.T, members []*member) *member {
	t.Helper()
	var found *member
	waitFor(t, "a leader", func() bool {
		for _, m := range members {
			if m.engine.Status().GetRole() == pb.Role_ROLE_LEADER {
				found = m
				return !slices.ContainsFunc(members, func(other *member) bool {
					return other.engine.Status().GetLeader() != m.config.NodeID
				})
			}
		}
		return false
	})
	return found
}

func (c *cluster) others(than *member) []*member {
	return slices.DeleteFunc(slices.Clone(c.members), func(m *member) bool { return m == than })
}

// agree checks that these members have applied the same commands, each once.
func agree(t *testing.T, members []*member, texts ...string) {
	t.Helper()
	for _, m := range members {
		for _, text := range texts {
			waitFor(t, text+" at "+m.config.NodeID, func() bool { return m.has(text) })
		}
	}
	var first []string
	for i, m := range members {
		var found []string
		for _, entry := range m.node.Commands() {
			found = append(found, testnode.Text(entry))
		}
		if i == 0 {
			first = found
		}
		if !slices.Equal(found, first) {
			t.Fatalf("%s has %v, %s has %v", m.config.NodeID, found, members[0].config.NodeID, first)
		}
		if faults := m.node.Faults(); len(faults) > 0 {
			t.Fatalf("%s: %v", m.config.NodeID, faults)
		}
		if faults := m.faults.Found(); len(faults) > 0 {
			t.Fatalf("%s: %v", m.config.NodeID, faults)
		}
	}
	if slices.Sort(first); len(slices.Compact(slices.Clone(first))) != len(first) {
		t.Fatalf("something was applied twice: %v", first)
	}
}

func waitFor(t *testing.T, what string, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(patience); !condition(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("it did not come to %s", what)
		}
	}
}

// install records what a sidecar records before its node installs a snapshot.
func install(t *testing.T, m *member) {
	t.Helper()
	file, err := state.Open(m.config.Directory)
	if err != nil {
		t.Fatal(err)
	}
	if err := file.Update(func(r *state.Data) { r.Installing = true }); err != nil {
		t.Fatal(err)
	}
}

func secretOf(text string) string { return base64.StdEncoding.EncodeToString([]byte(text)) }
