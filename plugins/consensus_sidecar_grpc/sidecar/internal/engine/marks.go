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

const recoverAdvice = "stop all nodes, keep their data directories, and run `raftkv recover`"

// marks implements peers.Witness.
type marks struct {
	engine *Engine
	own    atomic.Uint64 // index of this member's mark

	mu      sync.Mutex
	all     map[string]*peerpb.Mark // by node id
	refused map[string]*peerpb.Mark // the marks that members were found to lack
	refusal *pb.Refusal             // why this member must not run; witnesses.go clears it

	forgotten []string        // as in peerpb.SavedMarks
	clearedBy map[string]bool // members that were reached at their addresses since the start

	saving     sync.Mutex
	saved      *peerpb.SavedMarks
	saveFailed bool
}

func loadMarks(e *Engine) *marks {
	saved, err := state.LoadMarks(e.config.Directory)
	if err != nil {
		e.logger.Warn("the members' marks cannot be read, and are learned anew", "reason", err.Error())
	}
	m := &marks{
		engine: e, all: map[string]*peerpb.Mark{}, refused: map[string]*peerpb.Mark{},
		refusal:   &pb.Refusal{Reason: saved.GetRefusal(), Witness: saved.GetWitness(), Address: saved.GetAddress()},
		forgotten: saved.GetForgotten(), clearedBy: map[string]bool{e.config.NodeID: true}, saved: saved,
	}
	for nodeID, mark := range saved.GetMarks() {
		m.advance(nodeID, mark)
	}
	return m
}

// start returns ErrRefused if this member must not take part.
func (m *marks) start(applied *pb.Position) error {
	e := m.engine
	if err := m.checkOwnMark(); err != nil {
		return err
	}
	if reason := m.ownRefusal(); reason != "" {
		return refused("%s. %s", reason, forgetAdvice)
	}
	if e.termAt(applied.GetIndex()) == applied.GetTerm() {
		m.note(e.config.NodeID, e.config.DirectoryID, applied.GetIndex())
	}
	return nil
}

func (m *marks) checkOwnMark() error {
	if loss := m.ownLoss(m.known()[m.engine.config.NodeID]); loss != "" {
		return refused("%s. The node's own records show this, and they cannot be forgotten", loss)
	}
	return nil
}

// ------------------------------------------------------------------------------------------------------------ learning

// Marks brings the marks up to date, and returns a copy.
func (m *marks) Marks() map[string]*peerpb.Mark {
	e := m.engine
	if running, err := e.now(); err == nil {
		committed := running.raft.CommitIndex()
		m.note(e.config.NodeID, e.config.DirectoryID, committed)
		for member, index := range running.transport.Synced() {
			if m.isPeer(member.NodeID, member.DirectoryID) {
				m.note(member.NodeID, member.DirectoryID, min(index, committed))
			}
		}
	}
	return m.known()
}

func (m *marks) known() map[string]*peerpb.Mark {
	m.mu.Lock()
	defer m.mu.Unlock()
	return maps.Clone(m.all)
}

// note records that a member has synced a committed entry of this log.
func (m *marks) note(nodeID, directoryID string, index uint64) {
	if term := m.engine.termAt(index); term > 0 && directoryID != "" {
		m.advance(nodeID, &peerpb.Mark{DirectoryId: directoryID, Index: index, Term: term})
	}
}

// merge adopts the marks from a member's probe response, unless that member is not at its listed address.
func (m *marks) merge(from string, theirs map[string]*peerpb.Mark, isAway bool) {
	for nodeID, mark := range theirs {
		if !isAway && m.isPeer(nodeID, mark.GetDirectoryId()) {
			m.advance(nodeID, mark)
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.clearedBy[from] = m.clearedBy[from] || !isAway
	delete(m.refused, from) // the refused process was a stale clone, or the right disk is back
}

// isPeer reports whether a data directory is that of another member.
func (m *marks) isPeer(nodeID, directoryID string) bool {
	member, isMember := m.AddressOf(nodeID)
	return isMember && nodeID != m.engine.config.NodeID && cmp.Or(member.DirectoryID, directoryID) == directoryID
}

func (m *marks) advance(nodeID string, mark *peerpb.Mark) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if old := m.all[nodeID]; old.GetDirectoryId() == mark.GetDirectoryId() && old.GetIndex() >= mark.GetIndex() {
		return
	}
	m.all[nodeID] = mark
	if nodeID == m.engine.config.NodeID {
		m.own.Store(mark.GetIndex())
	}
}

func (m *marks) keepSaving(ctx context.Context) {
	for ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case <-time.After(probeEvery):
		}
		m.save()
	}
}

// save makes the marks durable. A failure only weakens the check, so the sidecar continues.
func (m *marks) save() {
	m.saving.Lock()
	defer m.saving.Unlock()
	now := &peerpb.SavedMarks{Marks: m.Marks(), Meetings: m.engine.port.Meetings()}
	m.mu.Lock()
	now.Refusal, now.Witness, now.Address = m.refusal.GetReason(), m.refusal.GetWitness(), m.refusal.GetAddress()
	now.Forgotten = m.forgotten
	m.mu.Unlock()
	if proto.Equal(now, m.saved) {
		return
	}
	err := state.SaveMarks(m.engine.config.Directory, now)
	if err == nil {
		m.saved = now
	} else if !m.saveFailed {
		m.engine.logger.Warn("the members' marks cannot be saved", "reason", err.Error())
	}
	m.saveFailed = err != nil
}

// ------------------------------------------------------------------------------------------------------------ checking

func (m *marks) AddressOf(nodeID string) (peers.Address, bool) {
	server, _ := find(m.engine.servers(), nodeID)
	address, err := peers.Decode(server.Address)
	return address, err == nil
}

// LastIndex reads the log before its base: the log is trimmed only after the base has moved.
func (m *marks) LastIndex() (uint64, error) {
	last, err := m.engine.store.LastIndex()
	return max(last, m.engine.remembered.Get().Base.Index), err
}

func (m *marks) CheckPeer(nodeID, directoryID string, lastIndex uint64, mark *peerpb.Mark) error {
	if mark.GetDirectoryId() != directoryID || lastIndex >= mark.GetIndex() {
		return nil
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.refused[nodeID] = mark
	return errors.New(describeLoss(nodeID, mark))
}

func (m *marks) CheckOwn(from peers.Process, mark *peerpb.Mark) error {
	if reason := m.ownLoss(mark); reason != "" {
		return m.refuse(from, reason)
	}
	return nil
}

// ownLoss returns the reason to stop if this member lacks its mark, else "". It reads in the order of LastIndex.
func (m *marks) ownLoss(mark *peerpb.Mark) string {
	e := m.engine
	if mark.GetDirectoryId() != e.config.DirectoryID || e.termAt(mark.GetIndex()) == mark.GetTerm() ||
		mark.GetIndex() < e.remembered.Get().Base.Index || e.ctx.Err() != nil { // a closed log shows no entries
		return ""
	}
	return fmt.Sprintf("%s. If the member has a newer data directory elsewhere, run only that one. "+
		"Otherwise, if the other members have a leader, start a node with a new id and an empty data directory, "+
		"then `raftkv members replace %s NEW_ID ADDRESS`. If no majority is left, %s on the newest",
		describeLoss(e.config.NodeID, mark), e.config.NodeID, recoverAdvice)
}

// checkLeader stops this member if a current leader has another entry than the one that was committed here. Raft would
// overwrite it.
func (m *marks) checkLeader(leader []byte, leaderTerm, index, term uint64) error {
	e := m.engine
	if index > m.own.Load() {
		return nil
	}
	if here := e.termAt(index); here == 0 || here == term {
		return nil
	}
	if running, err := e.now(); err != nil || leaderTerm < running.raft.CurrentTerm() {
		return err
	}
	return m.refuse(e.port.Resident(string(leader)), fmt.Sprintf("entry %d of the leader is not the one that was committed here: logs have diverged. "+
		"Other members have lost data, and %s may have the only copy of acknowledged writes, so keep its data "+
		"directory. To go on from its data, %s here", index, e.config.NodeID, recoverAdvice))
}

// refuse stops this sidecar, and keeps all later ones from starting. If the witness has not responded at its member's
// address, the witness is refused instead.
func (m *marks) refuse(witness peers.Process, reason string) error {
	if err := m.engine.port.DismissCopy(witness); err != nil {
		return err
	}
	reason = fmt.Sprintf("%s. The witness is %s at %s", reason, witness.NodeID, witness.HostPort)
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.refusal.GetReason() == "" {
		m.refusal = &pb.Refusal{Reason: reason, Witness: witness.NodeID, Address: witness.HostPort}
		go func() {
			m.engine.port.HangUp()
			m.save()
			m.engine.faults.Fatal(report.ExitMisfit, reason+". "+forgetAdvice)
		}()
	}
	return errors.New(reason)
}

func (m *marks) ownRefusal() string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.refusal.GetReason()
}

func (m *marks) findings() (found []*pb.Finding) {
	if err := m.checkVote(); err != nil {
		found = append(found, &pb.Finding{
			Check: "awaits_witness", Summary: err.Error(),
			Remedy: "Start each at the address that this node has for it. Remove a member that is gone for good; if no " +
				"leader is left for that, " + recoverAdvice + " on the newest",
		})
	}
	servers := m.engine.servers()
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, server := range servers {
		if mark := m.refused[string(server.ID)]; mark != nil {
			found = append(found, &pb.Finding{
				Check: "rolled_back", Critical: !peers.IsObserver(server),
				Summary: "refuses a member: " + describeLoss(string(server.ID), mark),
				Remedy: fmt.Sprintf("If that was a copy of %[1]s, stop it and start the member. If no majority is left, "+
					"%[2]s on the newest. Otherwise replace %[1]s with a new node", server.ID, recoverAdvice),
				Command: fmt.Sprintf("raftkv members replace %s NEW_ID ADDRESS", server.ID),
			})
		}
	}
	return found
}

func describeLoss(nodeID string, mark *peerpb.Mark) string {
	return fmt.Sprintf("%s lacks committed entry %d, which it had synced: its disk was put back to an earlier state, "+
		"it is an old clone, or the end of its log is damaged", nodeID, mark.GetIndex())
}
