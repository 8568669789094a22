package peers

import (
	"time"

	"github.com/hashicorp/raft"
)

// NoteHeartbeat records an accepted heartbeat that took this long.
func (t *Transport) NoteHeartbeat(id raft.ServerID, took time.Duration) {
	t.recordHeartbeat(id, true, true, took)
}

// BelongsTo is Address.belongsTo.
var BelongsTo = Address.belongsTo
