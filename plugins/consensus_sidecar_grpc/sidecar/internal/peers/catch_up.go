package peers

// A member that catches up gets one message in each round trip. Raft limits only a message's number of entries, and
// loads them all at once, so that limit must suit the largest entries. The transport adds further small ones.

import "github.com/hashicorp/raft"

// catchUpBytes is the size up to which entries are added to a message. Heartbeats queue behind the message on the
// leader's uplink, so it must take well under a lease at 1 Mbit/s.
const catchUpBytes = 32 << 10

// extendForCatchUp adds committed entries to a request that continues a member's log. Raft continues after the last
// entry in the request.
func (t *Transport) extendForCatchUp(id raft.ServerID, request *raft.AppendEntriesRequest) {
	next := request.PrevLogEntry + uint64(len(request.Entries)) + 1
	last := min(request.LeaderCommitIndex, request.PrevLogEntry+uint64(t.CatchUpEntries))
	if next > last || !t.HasAcknowledged(id, request.PrevLogEntry) || !t.shouldReplicate(id, request.Term) {
		return
	}
	size := 0
	for _, entry := range request.Entries {
		size += len(entry.Data)
	}
	for ; next <= last && size < catchUpBytes; next++ {
		entry := &raft.Log{}
		if t.GetLog(next, entry) != nil { // it was trimmed, which Raft handles in its next message
			return
		}
		if size += len(entry.Data); size <= catchUpBytes {
			request.Entries = append(request.Entries, entry)
		}
	}
}
