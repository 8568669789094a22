package peers

// A guest is a peer that is not in this node's member list: a member that was added while this node was down, or a
// removed one. This node connects back to the address that the guest advertises. A guest that does not respond there
// may still bring this node up to date, but gets no vote.

import (
	"fmt"
	"time"

	pb "raftkv/sidecar/internal/consensuspb"
)

// guest returns the process that has last responded for a node while that was no member.
func (p *Port) guest(nodeID string) Process {
	p.clones.mu.Lock()
	defer p.clones.mu.Unlock()
	return p.clones.guests[nodeID]
}

// checkGuest returns an error if another process responds at the guest's address.
func (p *Port) checkGuest(peer Address, process string) error {
	if p.guest(peer.NodeID).ID == process {
		return nil
	}
	found, isFound := p.locate(peer, []string{p.addressOf(peer)}, p.timeout/2) // the rest is for the handshake
	if !isFound {
		return nil
	}
	p.hangUpOnOthers(found)
	p.clones.mu.Lock()
	defer p.clones.mu.Unlock()
	p.clones.guests[peer.NodeID] = found
	if found.ID != process {
		return cloneError(found)
	}
	return nil
}

// checkCandidate reports whether all of a guest's requests come from the process that was called back. If not, it
// closes the connections, so that the next request is checked again.
func (p *Port) checkCandidate(nodeID string) bool {
	known := p.guest(nodeID)
	known.NodeID = nodeID
	hadOthers := p.hangUpOnOthers(known)
	p.clones.mu.Lock()
	defer p.clones.mu.Unlock()
	if hadOthers || known.ID == "" {
		p.clones.unproven[nodeID] = time.Now()
		return false
	}
	delete(p.clones.unproven, nodeID)
	return true
}

func (p *Port) guestFindings() (found []*pb.Finding) {
	for _, nodeID := range p.clones.recentNodes(p.clones.unproven) {
		found = append(found, &pb.Finding{
			Check:   "unknown_candidate",
			Summary: fmt.Sprintf("refuses its vote to %s, which it does not know as a member and cannot call back", nodeID),
			Remedy: fmt.Sprintf("Stop %s if it is a copy. Otherwise set its node.raft_advertise to an address that this "+
				"node can reach, and restart it", nodeID),
		})
	}
	return found
}
