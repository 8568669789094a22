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

// listedAddress returns a member's listed address.
func (m *Mux) listedAddress(stored Address) string {
	return cmp.Or(m.config.Members[stored.NodeID], stored.HostPort)
}

// dialAddresses returns the addresses at which to dial a node: its listed address, then the one where it was last
// reached. An overridden address is never among them: if this node is a clone, the original runs there.
func (m *Mux) dialAddresses(named Address) []string {
	stored := named
	if m.handshaker.rollback != nil {
		if member, isMember := m.handshaker.rollback.AddressOf(named.NodeID); isMember {
			stored = member
		}
	}
	listed := m.listedAddress(stored)
	var unlisted []string
	switch meeting := m.Meetings()[named.NodeID]; {
	case meeting == nil:
		unlisted = []string{named.HostPort, m.unknownPeer(named.NodeID).HostPort}
	case meeting.GetListed() == listed:
		unlisted = []string{meeting.GetAddress()}
	}
	found := []string{listed}
	for _, hostPort := range unlisted {
		if hostPort != "" && hostPort != stored.HostPort && !slices.Contains(found, hostPort) {
			found = append(found, hostPort)
		}
	}
	return found
}

// Meetings returns where each member was last reached, by node id.
func (m *Mux) Meetings() map[string]*peerpb.Meeting {
	m.mu.Lock()
	defer m.mu.Unlock()
	return maps.Clone(m.meetings)
}

func (m *Mux) recordMeeting(member Address, hostPort string) {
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
// Peers of release 0.1.6, and those that have never reached the member, would trust that address.
func (m *Mux) CheckOwnAddress(stored Address) {
	listed, named := m.listedAddress(stored), m.config.Advertise
	meeting := m.Meetings()[stored.NodeID]
	isAsBefore := meeting.GetListed() == listed && meeting.GetAddress() == named
	if named != listed && !isAsBefore && !isWildcard(named) {
		m.unverifiedAddress.Store(&listed)
	}
}

func isWildcard(hostPort string) bool {
	parsed, err := netip.ParseAddrPort(hostPort)
	return err == nil && parsed.Addr().IsUnspecified()
}

// VerifyOwnAddress returns once this node's listed address is verified. That may be another name for the same port.
func (m *Mux) VerifyOwnAddress(ctx context.Context) {
	for attempt := 0; ctx.Err() == nil; attempt++ {
		listed := m.unverifiedAddress.Load()
		if listed == nil {
			return
		}
		found, isFound := m.locate(m.Raft().self, []string{*listed}, m.timeout)
		if isFound && found.ID == m.handshaker.process {
			m.confirmOwnAddress()
			return
		}
		if attempt == 0 {
			finding := m.wrongAddress(*listed)
			m.logger.Warn(finding.GetSummary(), "remedy", finding.GetRemedy())
		}
		select {
		case <-ctx.Done():
		case <-time.After(selfDialInterval):
		}
	}
}

// confirmOwnAddress records that a call for this member has arrived here.
func (m *Mux) confirmOwnAddress() {
	m.unverifiedAddress.Store(nil)
	if stored, isMember := m.handshaker.rollback.AddressOf(m.config.NodeID); isMember {
		m.recordMeeting(stored, m.config.Advertise)
	}
}

func (m *Mux) wrongAddress(listed string) *pb.Finding {
	return &pb.Finding{
		Check: "wrong_address", Critical: true,
		Summary: fmt.Sprintf("this node runs at %s on the data of the member at %s, so it does not connect to peers",
			m.config.Advertise, listed),
		Remedy: fmt.Sprintf("Stop it if it is a clone, or give it its own volume. If the member has moved, set %q = "+
			"%q in cluster.members of every node, beside the other members, and restart them",
			m.config.NodeID, m.config.Advertise),
	}
}

func (m *Mux) addressFindings() (found []*pb.Finding) {
	if listed := m.unverifiedAddress.Load(); listed != nil {
		found = append(found, m.wrongAddress(*listed))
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
