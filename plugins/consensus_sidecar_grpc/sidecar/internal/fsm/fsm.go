package fsm

import (
	"context"
	"io"
	"sync/atomic"

	"github.com/hashicorp/raft"
)

// Machine is the node as Raft sees it, a raft.BatchingFSM.
type Machine struct {
	applier *Applier
	ctx     context.Context // cancelled when the sidecar stops

	members atomic.Pointer[Members]
}

// Members are the servers as of a committed entry.
type Members struct {
	Index   uint64
	Servers []raft.Server
}

// NewMachine returns a state machine that has these members until Raft reports a change. It works until the context
// is done.
func NewMachine(ctx context.Context, applier *Applier, members Members) *Machine {
	m := &Machine{applier: applier, ctx: ctx}
	m.members.Store(&members)
	return m
}

// Members returns the members as of the newest change that Raft has reported.
func (m *Machine) Members() *Members { return m.members.Load() }

// Apply handles one entry.
func (m *Machine) Apply(entry *raft.Log) any { return m.ApplyBatch([]*raft.Log{entry})[0] }

// ApplyBatch reports committed entries to the applier and does not wait for the node, so that a leader with a stuck
// node can still transfer leadership. The node itself returns results to clients. ApplyBatch never fails, because
// Raft would skip the entries.
func (m *Machine) ApplyBatch(logs []*raft.Log) []any {
	for _, entry := range logs {
		if entry.Type == raft.LogConfiguration {
			m.members.Store(&Members{entry.Index, raft.DecodeConfiguration(entry.Data).Servers})
		}
	}
	m.applier.SetCommitIndex(logs[len(logs)-1].Index)
	return make([]any, len(logs))
}

// Snapshot contains no data, because the node's store is the snapshot; see Snapshots.
func (m *Machine) Snapshot() (raft.FSMSnapshot, error) { return &durableSnapshot{m}, nil }

// Restore has nothing to do: the node has installed the snapshot already.
func (m *Machine) Restore(stream io.ReadCloser) error { return stream.Close() }

// durableSnapshot is the node's assurance that its store is durable up to the applied index.
type durableSnapshot struct{ machine *Machine }

// Persist makes the node's store durable up to the snapshot's index, and then records that index as the log's base.
func (p *durableSnapshot) Persist(raftSink raft.SnapshotSink) error {
	snapshot := raftSink.(*sink)
	if err := p.machine.applier.MakeDurable(p.machine.ctx, snapshot.base.Index); err != nil {
		return err
	}
	return snapshot.advanceBase()
}

// Release does nothing.
func (p *durableSnapshot) Release() {}
