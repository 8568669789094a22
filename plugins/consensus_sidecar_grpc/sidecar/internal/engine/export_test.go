package engine

import (
	"time"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/peers"
)

// HasDistant reports whether this member knows that another one is far enough for a pipeline.
func (e *Engine) HasDistant() bool {
	running, err := e.now()
	return err == nil && running.transport.HasDistant(3*time.Millisecond)
}

// KeepUpWait is keepUpWait.
var KeepUpWait = keepUpWait

// Promote gives a member a vote without asking it, as if it had stopped right after it caught up.
func (e *Engine) Promote(member peers.Address) error {
	running, err := e.now()
	if err != nil {
		return err
	}
	return running.raft.AddVoter(raft.ServerID(member.NodeID), member.Encode(), 0, 0).Error()
}
