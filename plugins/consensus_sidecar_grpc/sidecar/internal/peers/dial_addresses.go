package peers

// This file decides at which addresses members are dialled. A member's listed address is the one in cluster.members,
// else the stored one. A clone would advertise another address, so an advertised address is trusted only until the
// member has been reached once.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/peerpb"
)

// selfDialInterval is the interval at which a node dials its own listed address until that is verified.
const selfDialInterval = time.Second

var errWrongAddress = errors.New("not connecting to peers: the member list has another address for this node")

// listedAddress returns a member's address in the setting cluster.members, or else the one that Raft has stored.
func (m *Mux) listedAddress(stored Address) string {
	return cmp.Or(m.config.Members[stored.NodeID], stored.HostPort)
}

// dialAddresses returns the addresses at which to dial a node, the preferred one first. That is its listed address:
// the one in the setting cluster.members, or else the one stored in Raft's membership.
func (m *Mux) dialAddresses(node Address) []string {
	stored := node
	// A process without a log, as in a dry run, has no membership to look in.
	if membership := m.handshaker.rollback; membership != nil {
		if member, isMember := membership.AddressOf(node.NodeID); isMember {
			stored = member
		}
	}
	listed := m.listedAddress(stored)
	addresses := []string{listed}
	for _, hostPort := range m.fallbackAddresses(node, listed) {
		// If the setting overrides the stored address, this node may be a clone whose original runs there.
		isStored := hostPort == stored.HostPort
		if hostPort != "" && !isStored && !slices.Contains(addresses, hostPort) {
			addresses = append(addresses, hostPort)
		}
	}
	return addresses
}

// fallbackAddresses returns where a node may run if it is not at its listed address. Elements may be "".
func (m *Mux) fallbackAddresses(node Address, listed string) []string {
	lastReached := m.Meetings()[node.NodeID]
	if lastReached == nil {
		// A clone would advertise another address, so advertised ones count only until the member has been reached.
		return []string{node.HostPort, m.unknownPeer(node.NodeID).HostPort}
	}
	if wasListChanged := lastReached.GetListed() != listed; wasListChanged {
		return nil
	}
	return []string{lastReached.GetAddress()}
}

// Meetings returns where each member was last reached, by node id.
func (m *Mux) Meetings() map[string]*peerpb.Meeting {
	m.mu.Lock()
	defer m.mu.Unlock()
	return maps.Clone(m.meetings)
}

// recordLastAddress records where a member has responded. That counts only while its listed address stays the same.
func (m *Mux) recordLastAddress(member Address, hostPort string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.meetings[member.NodeID] = &peerpb.Meeting{Listed: m.listedAddress(member), Address: hostPort}
}

// RestoreMeetings restores the addresses at which earlier processes reached the members. Call it before Raft starts.
func (m *Mux) RestoreMeetings(meetings map[string]*peerpb.Meeting) {
	m.mu.Lock()
	defer m.mu.Unlock()
	maps.Copy(m.meetings, meetings)
}

// CheckOwnAddress stops this node from dialling peers if it advertises a new address that is not its listed one.
// Peers that have never reached the member would trust that address.
func (m *Mux) CheckOwnAddress(stored Address) {
	listed, advertised := m.listedAddress(stored), m.config.Advertise
	meeting := m.Meetings()[stored.NodeID]
	isAsBefore := meeting.GetListed() == listed && meeting.GetAddress() == advertised
	if advertised != listed && !isAsBefore && !isWildcard(advertised) {
		m.unverifiedAddress.Store(&listed)
	}
}

func isWildcard(hostPort string) bool {
	parsed, err := netip.ParseAddrPort(hostPort)
	return err == nil && parsed.Addr().IsUnspecified()
}

// VerifyOwnAddress dials this node's address in the member list until this very process responds there, or the context
// is done. That is needed if the node advertises another address, which may just be another name for the same port.
func (m *Mux) VerifyOwnAddress(ctx context.Context) {
	for attempt := 0; ctx.Err() == nil; attempt++ {
		listed := m.unverifiedAddress.Load()
		if listed == nil {
			// There was never a doubt, or a peer's incoming connection has removed it.
			return
		}
		responder, hasResponded := m.locate(m.Raft().self, []string{*listed}, m.timeout)
		if hasResponded && responder.ID == m.handshaker.process {
			m.confirmOwnAddress()
			return
		}
		if attempt == 0 {
			finding := m.wrongAddressFinding(*listed)
			m.logger.Warn(finding.GetSummary(), "remedy", finding.GetRemedy())
		}
		select {
		case <-ctx.Done():
		case <-time.After(selfDialInterval):
		}
	}
}

// confirmOwnAddress records that a connection meant for this member has arrived here, so that it may dial peers.
func (m *Mux) confirmOwnAddress() {
	m.unverifiedAddress.Store(nil)
	if stored, isMember := m.handshaker.rollback.AddressOf(m.config.NodeID); isMember {
		m.recordLastAddress(stored, m.config.Advertise)
	}
}

func (m *Mux) wrongAddressFinding(listed string) *pb.Finding {
	return &pb.Finding{
		Check: "wrong_address", Critical: true,
		Summary: fmt.Sprintf("this node runs at %s on the data of the member at %s, so it does not connect to peers",
			m.config.Advertise, listed),
		Remedy: fmt.Sprintf("Stop it if it is a clone, or give it its own volume. If the member has moved, set %q = "+
			"%q in cluster.members of every node, beside the other members, and restart them",
			m.config.NodeID, m.config.Advertise),
	}
}

// addressFindings returns warnings about this node and other members that do not run at their listed addresses.
func (m *Mux) addressFindings() (found []*pb.Finding) {
	if listed := m.unverifiedAddress.Load(); listed != nil {
		found = append(found, m.wrongAddressFinding(*listed))
	}
	meetings := m.Meetings()
	delete(meetings, m.config.NodeID)
	for _, nodeID := range slices.Sorted(maps.Keys(meetings)) {
		stored, isMember := m.handshaker.rollback.AddressOf(nodeID)
		listed, address := meetings[nodeID].GetListed(), meetings[nodeID].GetAddress()
		if isMember && listed == m.listedAddress(stored) && address != listed {
			found = append(found, &pb.Finding{
				Check:   "unlisted_address",
				Summary: fmt.Sprintf("reached %s at %s, but the member list has it at %s", nodeID, address, listed),
				Remedy: fmt.Sprintf("If the member has moved, set %q = %q in cluster.members of every node, beside the "+
					"other members, and restart them one by one. Otherwise stop that copy", nodeID, address),
			})
		}
	}
	return found
}
