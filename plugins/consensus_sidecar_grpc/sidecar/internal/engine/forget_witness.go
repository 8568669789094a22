package engine

// The peer that reported this member's data loss (the witness) may have been a clone, so an operator can discard its
// report. The operator may be wrong too, so this member then votes only once it has reached the real member.

import (
	"fmt"
	"slices"
	"strings"

	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/peerpb"
	"raftkv/sidecar/internal/peers"
	"raftkv/sidecar/internal/state"
)

const forgetAdvice = "If the peer that reported this was only a clone of a member, stop it, " +
	"and run `raftkv forget-witness` here"

// ForgetWitness returns the stored refusal, and drops it if that is confirmed. All marks stay.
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

// checkVote returns an error while this member has yet to reach a forgotten witness that is still a member.
func (d *rollbackDetector) checkVote() error {
	servers := d.engine.servers()
	d.mu.Lock()
	defer d.mu.Unlock()
	var awaited []string
	for _, server := range servers {
		nodeID := string(server.ID)
		mayBeWitness := slices.Contains(d.forgotten, "") && !peers.IsObserver(server) // older than observers
		if !d.verified[nodeID] && (slices.Contains(d.forgotten, nodeID) || mayBeWitness) {
			awaited = append(awaited, nodeID)
		}
	}
	if len(awaited) > 0 {
		return fmt.Errorf("does not vote until it has checked its log against %s", strings.Join(awaited, ", "))
	}
	if len(servers) > 0 {
		d.forgotten = nil
	}
	return nil
}
