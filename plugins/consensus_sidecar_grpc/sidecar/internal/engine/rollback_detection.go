package engine

// A member's mark is the newest committed entry that it is known to have synced. Raft never takes such an entry out
// of a log, so a member that lacks its mark has lost data, as after its machine was rolled back to a disk snapshot.
// Each member keeps the marks of all, and sends a peer its mark in every handshake.
//
// A copy of a member has its ids and its secret, but another history. So marks are learned only from the process that
// responds at a member's address, and only that process can be the witness whose report stops this member.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/peerpb"
	"raftkv/sidecar/internal/peers"
	"raftkv/sidecar/internal/report"
	"raftkv/sidecar/internal/state"
)

const recoverAdvice = "stop all nodes, keep their data directories, and run `raftkv recover` on the newest of " +
	"those that served clients last; a higher term on another node does not count"

// rollbackDetector implements peers.RollbackDetector.
type rollbackDetector struct {
	engine   *Engine
	ownIndex atomic.Uint64 // index of this member's mark

	mu      sync.Mutex
	marks   map[string]*peerpb.Mark // by node id
	refused map[string]*peerpb.Mark // the marks that members were found to lack
	refusal *pb.Refusal             // why this member must not run; forget_witness.go clears it

	// forgotten has the witnesses whose reports an operator dismissed. This member must reach them before it votes.
	forgotten []string
	verified  map[string]bool // members that were reached at their addresses since the start

	saving     sync.Mutex
	saved      *peerpb.SavedMarks
	saveFailed bool
}

func newRollbackDetector(e *Engine) *rollbackDetector {
	saved, err := state.LoadMarks(e.config.Directory)
	if err != nil {
		e.logger.Warn("cannot read the rollback detection state; rebuilding it", "reason", err.Error())
	}
	d := &rollbackDetector{
		engine: e, marks: map[string]*peerpb.Mark{}, refused: map[string]*peerpb.Mark{},
		refusal:   &pb.Refusal{Reason: saved.GetRefusal(), Witness: saved.GetWitness(), Address: saved.GetAddress()},
		forgotten: saved.GetForgotten(), verified: map[string]bool{e.config.NodeID: true}, saved: saved,
	}
	for nodeID, mark := range saved.GetMarks() {
		d.advance(nodeID, mark)
	}
	return d
}

// start returns ErrRefused if this member is known to have lost data. Otherwise it advances this member's mark to the
// node's applied position.
func (d *rollbackDetector) start(applied *pb.Position) error {
	e := d.engine
	if err := d.checkOwnMark(); err != nil {
		return err
	}
	if reason := d.ownRefusal(); reason != "" {
		return refused("%s. %s", reason, forgetAdvice)
	}
	if e.termAt(applied.GetIndex()) == applied.GetTerm() {
		d.recordSynced(e.config.NodeID, e.config.DirectoryID, applied.GetIndex())
	}
	return nil
}

func (d *rollbackDetector) checkOwnMark() error {
	if loss := d.describeOwnLoss(d.copyMarks()[d.engine.config.NodeID]); loss != "" {
		return refused("%s. This node detected the data loss itself, so `raftkv forget-witness` cannot help", loss)
	}
	return nil
}

// ------------------------------------------------------------------------------------------------------------ learning

// Marks updates the marks from Raft's current state, and returns a copy of them by node id. A member's mark is the
// newest committed entry that it is known to have synced.
func (d *rollbackDetector) Marks() map[string]*peerpb.Mark {
	e := d.engine
	if running, err := e.requireRunning(); err == nil {
		committed := running.raft.CommitIndex()
		d.recordSynced(e.config.NodeID, e.config.DirectoryID, committed)
		for member, index := range running.transport.Synced() {
			if d.isPeer(member.NodeID, member.DirectoryID) {
				d.recordSynced(member.NodeID, member.DirectoryID, min(index, committed))
			}
		}
	}
	return d.copyMarks()
}

func (d *rollbackDetector) copyMarks() map[string]*peerpb.Mark {
	d.mu.Lock()
	defer d.mu.Unlock()
	return maps.Clone(d.marks)
}

// recordSynced records that a member has synced a committed entry of this log.
func (d *rollbackDetector) recordSynced(nodeID, directoryID string, index uint64) {
	if term := d.engine.termAt(index); term > 0 && directoryID != "" {
		d.advance(nodeID, &peerpb.Mark{DirectoryId: directoryID, Index: index, Term: term})
	}
}

// merge adopts the marks (the newest committed entry that each member has synced) from the probe response of the member
// from. With isUnlisted, the response came from another address than the member's listed one. It may then be a clone's,
// so its marks are ignored.
func (d *rollbackDetector) merge(from string, theirs map[string]*peerpb.Mark, isUnlisted bool) {
	for nodeID, mark := range theirs {
		if !isUnlisted && d.isPeer(nodeID, mark.GetDirectoryId()) {
			d.advance(nodeID, mark)
		}
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if !isUnlisted {
		d.verified[from] = true
	}
	// The member responds again, so a process that was refused earlier was a stale clone, or the right disk is back.
	delete(d.refused, from)
}

// isPeer reports whether a data directory is that of another member.
func (d *rollbackDetector) isPeer(nodeID, directoryID string) bool {
	member, isMember := d.AddressOf(nodeID)
	return isMember && nodeID != d.engine.config.NodeID && cmp.Or(member.DirectoryID, directoryID) == directoryID
}

// advance stores a member's mark, unless a mark at least as new is known for the same data directory.
func (d *rollbackDetector) advance(nodeID string, mark *peerpb.Mark) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if old := d.marks[nodeID]; old.GetDirectoryId() == mark.GetDirectoryId() && old.GetIndex() >= mark.GetIndex() {
		return
	}
	d.marks[nodeID] = mark
	if nodeID == d.engine.config.NodeID {
		d.ownIndex.Store(mark.GetIndex())
	}
}

func (d *rollbackDetector) saveLoop(ctx context.Context) {
	// The final save is needed even if the stop comes during a periodic save, whose marks are older.
	defer d.save()
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(probeInterval):
			d.save()
		}
	}
}

// save writes the marks to disk if they have changed. A failure only weakens rollback detection, so the sidecar
// continues, and logs only the first of consecutive failures.
func (d *rollbackDetector) save() {
	d.saving.Lock()
	defer d.saving.Unlock()
	now := &peerpb.SavedMarks{Marks: d.Marks(), Meetings: d.engine.mux.Meetings()}
	d.mu.Lock()
	now.Refusal, now.Witness, now.Address = d.refusal.GetReason(), d.refusal.GetWitness(), d.refusal.GetAddress()
	now.Forgotten = d.forgotten
	d.mu.Unlock()
	if proto.Equal(now, d.saved) {
		return
	}
	err := state.SaveMarks(d.engine.config.Directory, now)
	if err == nil {
		d.saved = now
	} else if !d.saveFailed {
		d.engine.logger.Warn("cannot save the rollback detection state", "reason", err.Error())
	}
	d.saveFailed = err != nil
}

// ------------------------------------------------------------------------------------------------------------ checking

func (d *rollbackDetector) AddressOf(nodeID string) (peers.Address, bool) {
	server, _ := findServer(d.engine.servers(), nodeID)
	address, err := peers.Decode(server.Address)
	return address, err == nil
}

// LastIndex returns the last index of this member's log, or that of its snapshot if the log is empty. It reads the log
// first, because the log is trimmed only after the snapshot's index has moved.
func (d *rollbackDetector) LastIndex() (uint64, error) {
	last, err := d.engine.store.LastIndex()
	return max(last, d.engine.stateFile.Get().Base.Index), err
}

func (d *rollbackDetector) CheckPeer(nodeID, directoryID string, lastIndex uint64, mark *peerpb.Mark) error {
	if mark.GetDirectoryId() != directoryID || lastIndex >= mark.GetIndex() {
		return nil
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.refused[nodeID] = mark
	return errors.New(describeLoss(nodeID, mark))
}

func (d *rollbackDetector) CheckOwn(from peers.Process, mark *peerpb.Mark) error {
	if reason := d.describeOwnLoss(mark); reason != "" {
		return d.stopOnReport(from, reason)
	}
	return nil
}

// describeOwnLoss returns the reason to stop if this member's log lacks the entry that a mark says it had synced, and
// otherwise "".
func (d *rollbackDetector) describeOwnLoss(mark *peerpb.Mark) string {
	e := d.engine
	if mark.GetDirectoryId() != e.config.DirectoryID {
		return ""
	}
	// The log is read before the snapshot's index, so that a concurrent trim cannot look like a loss.
	isInLog := e.termAt(mark.GetIndex()) == mark.GetTerm()
	if isInLog || mark.GetIndex() < e.stateFile.Get().Base.Index {
		return ""
	}
	if e.ctx.Err() != nil {
		// The sidecar is stopping, and a closed log shows no entries.
		return ""
	}
	return fmt.Sprintf("%s. If the member has a newer data directory elsewhere, run only that one. Otherwise, if the "+
		"other members have a leader, move this data directory aside, start a node with a new id, then `raftkv "+
		"members replace %s NEW_ID ADDRESS`. If no majority is left, %s. A member that was down during the "+
		"rollback has the lost writes: recover it separately, and export them",
		describeLoss(e.config.NodeID, mark), e.config.NodeID, recoverAdvice)
}

// checkLeader stops this member if the current leader's entry at index, which has the given term, differs from the
// entry that was committed here. Raft would overwrite the committed entry.
func (d *rollbackDetector) checkLeader(leader []byte, leaderTerm, index, term uint64) error {
	e := d.engine
	if isKnownCommitted := index <= d.ownIndex.Load(); !isKnownCommitted {
		return nil
	}
	ownTerm := e.termAt(index)
	if isTrimmed := ownTerm == 0; isTrimmed || ownTerm == term {
		return nil
	}
	running, err := e.requireRunning()
	if err != nil {
		return err
	}
	if leaderTerm < running.raft.CurrentTerm() {
		// A deposed leader may have entries that were never committed, and Raft rejects its messages anyway.
		return nil
	}
	return d.stopOnReport(e.mux.AcceptedProcess(string(leader)), fmt.Sprintf("entry %d of the leader is not the one "+
		"that was committed here: logs have diverged. Other members have lost data, and %s may have the only copy of "+
		"acknowledged writes, so keep its data directory. The other members may have newer writes, so leave them "+
		"running. To export this node's keys, make it a separate cluster with `raftkv recover`",
		index, e.config.NodeID))
}

// stopOnReport stops this sidecar because a peer, the witness, has shown that data was lost. The refusal is stored, so
// that later sidecars do not start either. A witness that has not responded at its member's address may be a clone, and
// is refused instead.
func (d *rollbackDetector) stopOnReport(witness peers.Process, reason string) error {
	if err := d.engine.mux.RejectIfClone(witness); err != nil {
		return err
	}
	reason = fmt.Sprintf("%s. The witness is %s at %s", reason, witness.NodeID, witness.HostPort)
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.refusal.GetReason() == "" {
		d.refusal = &pb.Refusal{Reason: reason, Witness: witness.NodeID, Address: witness.HostPort}
		go func() {
			d.engine.mux.DisconnectAll()
			d.save()
			d.engine.faults.Fatal(report.ExitMismatch, reason+". "+forgetAdvice)
		}()
	}
	return errors.New(reason)
}

func (d *rollbackDetector) ownRefusal() string {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.refusal.GetReason()
}

// findings returns the problems to show in this member's status: that it does not vote until it has reached certain
// peers, and each member that it refuses because that member has lost committed entries.
func (d *rollbackDetector) findings() (found []*pb.Finding) {
	if err := d.checkVote(); err != nil {
		found = append(found, &pb.Finding{
			Check: "awaits_witness", Summary: err.Error(),
			Remedy: "Start those members at the addresses that this node has for them. Remove a member that is gone " +
				"for good; if no leader is left for that, " + recoverAdvice + " on the node with the newest data",
		})
	}
	servers := d.engine.servers()
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, server := range servers {
		if mark := d.refused[string(server.ID)]; mark != nil {
			found = append(found, &pb.Finding{
				Check: "rolled_back", Critical: !peers.IsObserver(server),
				Summary: "refuses a member: " + describeLoss(string(server.ID), mark),
				Remedy: fmt.Sprintf("If that was a copy of %[1]s, stop it and start the member. If no majority is left, "+
					"%[2]s. Otherwise replace %[1]s with a new node", server.ID, recoverAdvice),
				Command: fmt.Sprintf("raftkv members replace %s NEW_ID ADDRESS", server.ID),
			})
		}
	}
	return found
}

func describeLoss(nodeID string, mark *peerpb.Mark) string {
	return fmt.Sprintf("%s lacks committed entry %d, which it had synced: its disk was put back to an earlier "+
		"state, it is an old clone, or the end of its log is damaged", nodeID, mark.GetIndex())
}
