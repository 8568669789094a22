package engine

// The peer that reported this member's data loss (the witness) may have been a clone, so an operator can discard its
// report. The operator may be wrong too, so this member then votes only once it has reached the real member.

import (
	"fmt"
	"slices"
	"strings"

	"github.com/hashicorp/raft"
	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/peerpb"
	"raftkv/sidecar/internal/peers"
	"raftkv/sidecar/internal/state"
)

const forgetAdvice = "If the peer that reported this was only a clone of a member, stop it, " +
	"and run `raftkv forget-witness` here"

// ForgetWitness returns the stored refusal to start, which names the witness: the peer that reported this member's data
// loss. With confirmed, it also clears the refusal, and records that this member must reach that peer before it votes.
// It cannot clear a loss that this member detects in its own log.
func (e *Engine) ForgetWitness(confirmed bool) (*pb.Refusal, error) {
	d := e.rollback
	if _, err := e.requireRunning(); err == nil {
		return nil, refused("`raftkv forget-witness` requires a stopped node")
	}
	if err := d.checkOwnMark(); err != nil {
		return nil, err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	refusal := d.refusal
	if confirmed && refusal.GetReason() != "" {
		saved := &peerpb.SavedMarks{
			Marks: d.marks, Forgotten: append(d.forgotten, refusal.GetWitness()), Meetings: e.mux.Meetings(),
		}
		if err := state.SaveMarks(e.config.Directory, saved); err != nil {
			return nil, refused("cannot write to the data directory: %v; correct that, and retry", err)
		}
		d.refusal, d.forgotten = &pb.Refusal{}, saved.GetForgotten()
	}
	return refusal, nil
}

// checkVote returns an error while this member must not vote. After an operator has dismissed a peer's report that this
// member lost data (`raftkv forget-witness`), it votes only once it has reached that peer, or the peer was removed.
func (d *rollbackDetector) checkVote() error {
	servers := d.engine.servers()
	d.mu.Lock()
	defer d.mu.Unlock()
	var awaited []string
	for _, server := range servers {
		nodeID := string(server.ID)
		if !d.verified[nodeID] && mayBeWitness(server, d.forgotten) {
			awaited = append(awaited, nodeID)
		}
	}
	if len(awaited) > 0 {
		return fmt.Errorf("does not vote until it has checked its log against %s", strings.Join(awaited, ", "))
	}
	if isMembershipKnown := len(servers) > 0; isMembershipKnown {
		// Every dismissed witness was reached or removed, so none needs to be awaited after a restart.
		d.forgotten = nil
	}
	return nil
}

// unknownWitness stands for the witness of a refusal that was stored by a release that did not record its id.
const unknownWitness = ""

// mayBeWitness reports whether a member may be one of the witnesses. An unknown witness may be any member but an
// observer, because such refusals are older than observers.
func mayBeWitness(server raft.Server, witnesses []string) bool {
	return slices.Contains(witnesses, string(server.ID)) ||
		(slices.Contains(witnesses, unknownWitness) && !peers.IsObserver(server))
}
