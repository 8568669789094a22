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

// ErrMismatch means that the store and the log do not belong together, so a retry does not help.
var ErrMismatch = errors.New("the store does not match the Raft log")

func mismatch(format string, arguments ...any) error {
	return fmt.Errorf("%w: %s", ErrMismatch, fmt.Sprintf(format, arguments...))
}

// CheckConsistency returns ErrMismatch if the node's store does not belong to this Raft log: both must have the same
// history id (epoch), and the store's last applied entry must be one of the log's. saved.Base is the position of the
// latest snapshot, after which the log begins. docs-boundary.md has a table of all cases.
func CheckConsistency(store *pb.NodeState, saved state.Data, log raft.LogStore) error {
	storeHistoryID := hex.EncodeToString(store.GetHistoryId())
	areBothIDsKnown := saved.HistoryID != "" && storeHistoryID != ""
	if areBothIDsKnown && storeHistoryID != saved.HistoryID {
		return mismatch("store epoch %s differs from log epoch %s; use the store and log of one data directory, "+
			"or replace the node", storeHistoryID, saved.HistoryID)
	}
	lastIndex, err := log.LastIndex()
	if err != nil {
		return err
	}
	logEnd := max(lastIndex, saved.Base.Index)
	appliedIndex := store.GetApplied().GetIndex()
	switch {
	case appliedIndex < saved.Base.Index:
		return mismatch("the store is at index %d, but the log begins after %d: the store is an older copy; "+
			"replace the node", appliedIndex, saved.Base.Index)
	case appliedIndex > logEnd:
		// Only a snapshot can put the store ahead of the log. saved.Ahead is the index that the last one reached.
		if saved.Installing || appliedIndex <= saved.Ahead {
			return nil
		}
		return mismatch("the store is at index %d, but the log ends at %d: entries that this member acknowledged are "+
			"lost; %s", appliedIndex, logEnd, report.ReplaceAdvice)
	case appliedIndex == 0:
		// An empty store fits any complete log.
		return nil
	}
	return checkAppliedTerm(store.GetApplied(), saved.Base, log)
}

// checkAppliedTerm returns ErrMismatch if the store's last applied entry has another term in the log. base is the
// position of the latest snapshot, whose own entry the log may no longer have.
func checkAppliedTerm(applied *pb.Position, base state.Base, log raft.LogStore) error {
	termInLog := base.Term
	if applied.GetIndex() > base.Index {
		var entry raft.Log
		err := log.GetLog(applied.GetIndex(), &entry)
		if errors.Is(err, raft.ErrLogNotFound) {
			// A snapshot's data may be newer than its index. If the log begins above it, there is nothing to compare.
			return nil
		}
		if err != nil {
			return err
		}
		termInLog = entry.Term
	}
	if termInLog != applied.GetTerm() {
		return mismatch("entry %d has term %d in the store, but term %d in the log: they have diverged; replace the node",
			applied.GetIndex(), applied.GetTerm(), termInLog)
	}
	return nil
}
