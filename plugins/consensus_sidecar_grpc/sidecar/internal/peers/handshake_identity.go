package peers

// The part of a handshake that finds members whose log was rolled back, and clones.

import (
	"encoding/hex"
	"time"

	"raftkv/sidecar/internal/peerpb"
)

// RollbackDetector knows which committed entries the members have synced; see engine/rollback_detection.go.
type RollbackDetector interface {
	// Marks returns the marks by node id. A mark is the newest committed entry that a member is known to have synced.
	Marks() map[string]*peerpb.Mark
	// LastIndex returns the last index of this member's log.
	LastIndex() (uint64, error)
	// CheckPeer returns the reason to refuse a peer whose log ends before its mark, which may be nil.
	CheckPeer(nodeID, directoryID string, lastIndex uint64, mark *peerpb.Mark) error
	// CheckOwn returns an error if this member lacks the mark that a process shows it, which may be nil. It then stops
	// the sidecar, unless Mux.RejectIfClone refuses that process.
	CheckOwn(from Process, mark *peerpb.Mark) error
	// AddressOf returns a node's address in the membership; false if it is no member.
	AddressOf(nodeID string) (Address, bool)
}

// introducer makes and checks introductions: the part of a handshake with a process's id, its last log index and the
// receiver's mark. The handshakers of both secrets share it.
type introducer struct {
	// rollback is nil in a process without a log, which neither sends nor checks introductions.
	rollback   RollbackDetector
	process    string
	checkClone func(peer Address, process string, began time.Time) (Process, error)
}

// SetRollbackDetector makes the handshaker check introductions. Call it before Listen.
func (i *introducer) SetRollbackDetector(rollback RollbackDetector) {
	i.rollback, i.process = rollback, hex.EncodeToString(nonce())
}

func (i *introducer) marks() map[string]*peerpb.Mark {
	if i.rollback == nil {
		return nil
	}
	return i.rollback.Marks()
}

func (i *introducer) introduce(advertise string, mark *peerpb.Mark) (*peerpb.Introduction, error) {
	if i.rollback == nil {
		return nil, nil
	}
	last, err := i.rollback.LastIndex()
	return &peerpb.Introduction{Process: i.process, Address: advertise, LastIndex: last, Mark: mark}, err
}

// shouldCheck reports whether a peer's introduction is to be checked. A process without a log sends none.
func (i *introducer) shouldCheck(kind peerpb.Kind, theirs *peerpb.Introduction) bool {
	return i.rollback != nil && theirs != nil && kind != peerpb.Kind_KIND_ASK
}
