package engine

import (
	"context"
	"time"

	"github.com/hashicorp/raft"

	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/logstore"
	"raftkv/sidecar/internal/peerpb"
	"raftkv/sidecar/internal/peers"
)

// HasDistantVoter reports whether a peer's measured round trip is long enough for pipelined replication.
func (e *Engine) HasDistant() bool {
	running, err := e.requireRunning()
	return err == nil && running.transport.HasDistantVoter(3*time.Millisecond)
}

// IsConfirmedBy reports whether this member would serve the asker's read-index request without a heartbeat round.
func (e *Engine) IsConfirmedBy(asker string, term uint64) bool {
	_, ok := e.reads.confirmedByAsker(&pb.ReadIndexRequest{Asker: asker, AskerTerm: term})
	return ok
}

// AreMajority exports areMajority for tests.
var AreMajority = areMajority

// KeepUpWait exports transfereeWait for tests.
var KeepUpWait = transfereeWait

// Promote makes a member a voter without contacting it, as if it had stopped right after it caught up.
func (e *Engine) Promote(member peers.Address) error {
	running, err := e.requireRunning()
	if err != nil {
		return err
	}
	return running.raft.AddVoter(raft.ServerID(member.NodeID), member.Encode(), 0, 0).Error()
}

// ProbeAll runs one round of probes, which also closes the connections that are no longer needed.
func (e *Engine) ProbeAll() { e.probeAll(e.ctx, listTimeout) }

// ConnectToLeader returns the connection over which this member forwards requests.
func (e *Engine) ConnectToLeader() (peerpb.PeerClient, error) {
	_, found, err := e.waitForLeader(e.ctx)
	if err != nil {
		return nil, err
	}
	return e.clients.WaitReady(e.ctx, found.address)
}

// WrapDisk puts a wrapper between the log store and its disk. Call it right after Open.
func (e *Engine) WrapDisk(wrap func(logstore.Disk) logstore.Disk) error {
	outer, err := logstore.Open(wrap(e.store), e.faults, time.Hour, e.config.CacheBytes)
	if err == nil {
		outer.Base, e.store = e.store.Base, outer
	}
	return err
}

// SaveMarksUntil runs a second loop that saves the marks.
func (e *Engine) SaveMarksUntil(ctx context.Context) { e.rollback.saveLoop(ctx) }

// AttemptTransfer runs one attempt of Raft, without the checks that precede it.
func (e *Engine) AttemptTransfer(nodeID string) error {
	running, err := e.requireRunning()
	if err != nil {
		return err
	}
	server, _ := findServer(e.servers(), nodeID)
	return e.attemptTransfer(running, server)
}

// SetLearnerSilenceMax changes how long a member that is being added may be silent. Call it before a change.
func (e *Engine) SetLearnerSilenceMax(limit time.Duration) { e.learnerSilenceMax = limit }

// SetIsReceiving replaces TCP's report on whether a member is receiving a snapshot. Call it before a change.
func (e *Engine) SetIsReceiving(isReceiving func(nodeID string) bool) { e.isReceiving = isReceiving }

// IndexThatFreesSegment returns the index up to which this member would trim its log on a nearly full disk.
func (e *Engine) IndexThatFreesSegment() (uint64, error) {
	running, err := e.requireRunning()
	if err != nil {
		return 0, err
	}
	return e.indexThatFreesSegment(running), nil
}
