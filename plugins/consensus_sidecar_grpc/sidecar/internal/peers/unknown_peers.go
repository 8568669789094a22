package peers

// An unknown peer is not in this node's member list: a member that was added while this node was down, or a
// removed one. This node connects back to the address that the peer advertises. A peer that does not respond there
// may still bring this node up to date, but gets no vote.

import (
	"fmt"
	"time"

	pb "raftkv/sidecar/internal/consensuspb"
)

// unknownPeer returns the process that has last responded for a node while that was no member.
func (m *Mux) unknownPeer(nodeID string) Process {
	m.clones.mu.Lock()
	defer m.clones.mu.Unlock()
	return m.clones.unknownPeers[nodeID]
}

// checkUnknownPeer returns an error if another process responds at an unknown peer's address.
func (m *Mux) checkUnknownPeer(peer Address, process string) error {
	if m.unknownPeer(peer.NodeID).ID == process {
		return nil
	}
	// Half of the timeout is left for the rest of the peer's own handshake.
	found, isFound := m.locate(peer, []string{m.listedAddress(peer)}, m.timeout/2)
	if !isFound {
		// An unreachable peer may still bring this node up to date; checkCandidate denies it a vote.
		return nil
	}
	m.disconnectOthers(found)
	m.clones.mu.Lock()
	defer m.clones.mu.Unlock()
	m.clones.unknownPeers[peer.NodeID] = found
	if found.ID != process {
		return cloneError(found)
	}
	return nil
}

// checkCandidate reports whether all of an unknown peer's requests come from the process that was called back. If not,
// it closes the connections, so that the next request is checked again.
func (m *Mux) checkCandidate(nodeID string) bool {
	known := m.unknownPeer(nodeID)
	known.NodeID = nodeID
	hadOthers := m.disconnectOthers(known)
	m.clones.mu.Lock()
	defer m.clones.mu.Unlock()
	if hadOthers || known.ID == "" {
		m.clones.deniedVoteAt[nodeID] = time.Now()
		return false
	}
	delete(m.clones.deniedVoteAt, nodeID)
	return true
}

func (m *Mux) unknownPeerFindings() (found []*pb.Finding) {
	for _, nodeID := range m.clones.recentNodes(m.clones.deniedVoteAt) {
		found = append(found, &pb.Finding{
			Check:   "unknown_candidate",
			Summary: fmt.Sprintf("refuses its vote to %s, which is not in its member list and is unreachable", nodeID),
			Remedy: fmt.Sprintf("Stop %s if it is a clone. Otherwise set its node.raft_advertise to an address that "+
				"this node can reach, and restart it", nodeID),
		})
	}
	return found
}
