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

// ownCallInterval is the pause between the calls of a displaced node to its own listed address.
const ownCallInterval = time.Second

var errDisplaced = errors.New("this node calls nobody, as it is not at its listed address")

// addressOf returns a member's listed address.
func (p *Port) addressOf(stored Address) string {
	return cmp.Or(p.config.Members[stored.NodeID], stored.HostPort)
}

// places returns the addresses at which to dial a node: its listed address, then the one where it was last reached.
// An overridden address is never among them: if this node is a clone, the original runs there.
func (p *Port) places(named Address) []string {
	stored := named
	if p.greeter.witness != nil {
		if member, isMember := p.greeter.witness.AddressOf(named.NodeID); isMember {
			stored = member
		}
	}
	listed := p.addressOf(stored)
	var unlisted []string
	switch meeting := p.Meetings()[named.NodeID]; {
	case meeting == nil:
		unlisted = []string{named.HostPort, p.guest(named.NodeID).HostPort}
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
func (p *Port) Meetings() map[string]*peerpb.Meeting {
	p.mu.Lock()
	defer p.mu.Unlock()
	return maps.Clone(p.meetings)
}

func (p *Port) noteMeeting(member Address, hostPort string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.meetings[member.NodeID] = &peerpb.Meeting{Listed: p.addressOf(member), Address: hostPort}
}

// Recall restores the addresses at which earlier processes reached the members. Call it before Raft starts.
func (p *Port) Recall(meetings map[string]*peerpb.Meeting) {
	p.mu.Lock()
	defer p.mu.Unlock()
	maps.Copy(p.meetings, meetings)
}

// CheckOwnAddress stops this node from dialling peers if it advertises a new address that is not its listed one.
// Peers of release 0.1.6, and those that have never reached the member, would trust that address.
func (p *Port) CheckOwnAddress(stored Address) {
	listed, named := p.addressOf(stored), p.config.Advertise
	meeting := p.Meetings()[stored.NodeID]
	isAsBefore := meeting.GetListed() == listed && meeting.GetAddress() == named
	if named != listed && !isAsBefore && !isWildcard(named) {
		p.displacedFrom.Store(&listed)
	}
}

func isWildcard(hostPort string) bool {
	parsed, err := netip.ParseAddrPort(hostPort)
	return err == nil && parsed.Addr().IsUnspecified()
}

// SeekOwnAddress returns once this node is not displaced. Its listed address may be another name for the same port.
func (p *Port) SeekOwnAddress(ctx context.Context) {
	for attempt := 0; ctx.Err() == nil; attempt++ {
		listed := p.displacedFrom.Load()
		if listed == nil {
			return
		}
		found, isFound := p.locate(p.Raft().self, []string{*listed}, p.timeout)
		if isFound && found.ID == p.greeter.process {
			p.confirmOwnAddress()
			return
		}
		if attempt == 0 {
			finding := p.wrongAddress(*listed)
			p.logger.Warn(finding.GetSummary(), "remedy", finding.GetRemedy())
		}
		select {
		case <-ctx.Done():
		case <-time.After(ownCallInterval):
		}
	}
}

// confirmOwnAddress records that a call for this member has arrived here.
func (p *Port) confirmOwnAddress() {
	p.displacedFrom.Store(nil)
	if stored, isMember := p.greeter.witness.AddressOf(p.config.NodeID); isMember {
		p.noteMeeting(stored, p.config.Advertise)
	}
}

func (p *Port) wrongAddress(listed string) *pb.Finding {
	return &pb.Finding{
		Check: "wrong_address", Critical: true,
		Summary: fmt.Sprintf("it runs at %s on the data of the member at %s, so it waits", p.config.Advertise, listed),
		Remedy: fmt.Sprintf("Stop it if it is a copy, or give it its own volume. If the member has moved, set %q = %q in "+
			"cluster.members of every node, beside the other members, and restart them", p.config.NodeID, p.config.Advertise),
	}
}

func (p *Port) addressFindings() (found []*pb.Finding) {
	if listed := p.displacedFrom.Load(); listed != nil {
		found = append(found, p.wrongAddress(*listed))
	}
	meetings := p.Meetings()
	delete(meetings, p.config.NodeID)
	for _, nodeID := range slices.Sorted(maps.Keys(meetings)) {
		stored, isMember := p.greeter.witness.AddressOf(nodeID)
		listed, address := meetings[nodeID].GetListed(), meetings[nodeID].GetAddress()
		if isMember && listed == p.addressOf(stored) && address != listed {
			found = append(found, &pb.Finding{
				Check:   "unlisted_address",
				Summary: fmt.Sprintf("has met %s at %s, but lists it at %s", nodeID, address, listed),
				Remedy: fmt.Sprintf("If the member has moved, set %q = %q in cluster.members of every node, beside the "+
					"other members, and restart them one by one. Otherwise stop that copy", nodeID, address),
			})
		}
	}
	return found
}
