package fsm

import (
	"encoding/hex"
	"errors"
	"fmt"

	"github.com/hashicorp/raft"

	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/report"
	"raftkv/sidecar/internal/state"
)

// ErrMismatch: the store and the log do not belong together, and a retry does not help.
var ErrMismatch = errors.New("the store does not match the Raft log")

func mismatch(format string, arguments ...any) error {
	return fmt.Errorf("%w: %s", ErrMismatch, fmt.Sprintf(format, arguments...))
}

// CheckConsistency checks whether a store with this state belongs to the log, by the table in docs-boundary.md.
func CheckConsistency(found *pb.NodeState, saved state.Data, log raft.LogStore) error {
	applied := found.GetApplied()
	history := hex.EncodeToString(found.GetHistoryId())
	if saved.HistoryID != "" && history != "" && history != saved.HistoryID {
		return mismatch("store epoch %s differs from log epoch %s; use the store and log of one data directory, "+
			"or replace the node", history, saved.HistoryID)
	}
	last, err := log.LastIndex()
	if err != nil {
		return err
	}
	base := saved.Base
	end := max(last, base.Index)
	switch {
	case applied.GetIndex() < base.Index:
		return mismatch("the store is at index %d, but the log begins after %d: the store is an older copy; "+
			"replace the node", applied.GetIndex(), base.Index)
	case applied.GetIndex() > end && !saved.Installing && applied.GetIndex() > saved.Ahead:
		return mismatch("the store is at index %d, but the log ends at %d: entries that this member acknowledged are "+
			"lost; %s", applied.GetIndex(), end, report.ReplaceAdvice)
	case applied.GetIndex() == 0 || applied.GetIndex() > end:
		return nil
	}
	term := base.Term
	if applied.GetIndex() > base.Index {
		var entry raft.Log
		if err := log.GetLog(applied.GetIndex(), &entry); err != nil {
			// the snapshot's data was newer than its label, and the log begins above it
			if errors.Is(err, raft.ErrLogNotFound) {
				return nil
			}
			return err
		}
		term = entry.Term
	}
	if term != applied.GetTerm() {
		return mismatch("entry %d has term %d in the store, but term %d in the log: they have diverged; replace the node",
			applied.GetIndex(), applied.GetTerm(), term)
	}
	return nil
}
