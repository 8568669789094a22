package peers

// A member that was down while an id was removed and added again refuses the new node with that id. It cannot catch up
// while that node leads, and looks like a stopped member.

import (
	"fmt"
	"strings"
	"time"

	pb "raftkv/sidecar/internal/consensuspb"
)

// recordHandshakeResult remembers whether a peer has refused this node for its data directory.
func (m *Mux) recordHandshakeResult(nodeID string, err error) {
	c := &m.clones
	c.mu.Lock()
	defer c.mu.Unlock()
	if err == nil {
		delete(c.refusedBy, nodeID)
	} else if strings.Contains(err.Error(), fmt.Sprintf("refused: %s is %v", m.config.NodeID, ErrOtherDirectory)) {
		c.refusedBy[nodeID] = time.Now()
	}
}

// reuseFindings returns a warning for each peer that has recently refused this node for its data directory.
func (m *Mux) reuseFindings() (found []*pb.Finding) {
	me := m.config.NodeID
	if m.handshaker.local.DirectoryOf(me) != m.config.DirectoryID {
		// This node has lost its disk and was not added again, so the peers are right to refuse it.
		return nil
	}
	for _, nodeID := range m.clones.recentNodes(m.clones.refusedBy) {
		found = append(found, &pb.Finding{
			Check:   "other_node",
			Member:  nodeID,
			Summary: fmt.Sprintf("%s is running, but expects %s to have another data directory", nodeID, me),
			Remedy: fmt.Sprintf("Keep all data. If %[1]s is on an old volume, give it its newest one. Otherwise %[2]s has missed "+
				"that %[1]s was removed and added again: start all members, and let a third one lead", me, nodeID),
			Command: "raftkv members transfer THIRD_ID",
		})
	}
	return found
}
