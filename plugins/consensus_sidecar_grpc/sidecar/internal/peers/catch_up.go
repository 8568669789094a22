package peers

// A member that catches up gets one message in each round trip. Raft limits only a message's number of entries, and
// loads them all at once, so that limit must suit the largest entries. The transport adds further small ones.

import "github.com/hashicorp/raft"

// catchUpBytes is the size up to which entries are added to a message. Heartbeats queue behind the message on the
// leader's uplink, so it must take well under a lease at 1 Mbit/s.
const catchUpBytes = 32 << 10

// extendForCatchUp appends further committed entries to a request for a lagging member, so that it needs fewer round
// trips. Raft notices the added entries, and continues after the last one.
func (t *Transport) extendForCatchUp(id raft.ServerID, request *raft.AppendEntriesRequest) {
	next := request.PrevLogEntry + uint64(len(request.Entries)) + 1
	lastWithinCountLimit := request.PrevLogEntry + uint64(t.CatchUpEntries)
	last := min(request.LeaderCommitIndex, lastWithinCountLimit)
	if next > last {
		return
	}
	// Until the member has acknowledged the preceding entry, Raft is only probing for the point where the logs match.
	if !t.HasAcknowledged(id, request.PrevLogEntry) || !t.shouldReplicate(id, request.Term) {
		return
	}
	size := 0
	for _, entry := range request.Entries {
		size += len(entry.Data)
	}
	for ; next <= last && size < catchUpBytes; next++ {
		entry := &raft.Log{}
		if t.GetLog(next, entry) != nil {
			// The entry was compacted away, which Raft handles in its next message.
			return
		}
		size += len(entry.Data)
		if size <= catchUpBytes {
			request.Entries = append(request.Entries, entry)
		}
	}
}
