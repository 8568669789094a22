package peers

// Raft responds on the connection of the request, so a process on a copy of a member's data directory could lead
// although no member can connect to it. The mux therefore talks only to the process that responds at the member's
// address.

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/peerpb"
)

const (
	// findingTTL is how long a clone stays a finding after its last call.
	findingTTL = 15 * time.Second
	// preferredAddressWait is how long to wait for a preferred address after another address has responded.
	preferredAddressWait = time.Second
)

// Process is one run of a peer's sidecar.
type Process struct {
	NodeID   string
	ID       string // "" before release 0.1.5
	HostPort string // where it was reached, or ""; the address that a peer advertises proves nothing
}

// acceptedProcess is the process that is accepted as a member.
type acceptedProcess struct {
	Process
	isUnlisted bool // it responded only at another address than the member's: it has moved, or is a clone
}

type cloneRefusal struct {
	nodeID, hostPort string // of the member
	at               time.Time
	// repeated: the process was met again after the member was found. A single call may come from the member's previous
	// process, just before it exited.
	repeated bool
}

type cloneDetector struct {
	mu       sync.Mutex
	accepted map[string]acceptedProcess // by node id
	refusals map[string]cloneRefusal    // by process
	// processes that contradicted this log, and have not responded at a member's address
	suspects     map[string]bool
	unknownPeers map[string]Process   // by node id; see unknown_peers.go
	deniedVoteAt map[string]time.Time // when an unknown peer was last refused a vote, by node id
	refusedBy    map[string]time.Time // when a peer last refused this node's data directory, by node id
}

// checkClone connects back to a peer, and returns its process or the reason to refuse it. began is the start of the
// peer's handshake.
func (m *Mux) checkClone(peer Address, process string, began time.Time) (Process, error) {
	c := &m.clones
	c.mu.Lock()
	before, isSuspect := c.accepted[peer.NodeID], c.suspects[process]
	c.mu.Unlock()
	member, isMember := m.handshaker.rollback.AddressOf(peer.NodeID)
	listed := m.listedAddress(member)
	switch {
	case !isMember && isSuspect:
		return Process{}, m.suspectError(peer.NodeID)
	case !isMember:
		return Process{NodeID: peer.NodeID, ID: process}, m.checkUnknownPeer(peer, process)
	case before.ID == process && !isSuspect && (!before.isUnlisted || peer.HostPort != listed):
		return before.Process, nil
	}
	found, isFound := m.locate(peer, m.dialAddresses(peer), m.timeout)
	if !isFound {
		return Process{}, m.dialBackError(peer, listed)
	}
	m.recordMeeting(member, found.HostPort)
	if before.HostPort != found.HostPort {
		m.disconnectOthers(found)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.accepted[peer.NodeID] = acceptedProcess{found, found.HostPort != listed}
	if found.HostPort == listed {
		delete(c.suspects, found.ID)
	}
	var err error
	switch {
	case found.ID != process:
		listed = found.HostPort
		err = cloneError(found)
	case c.suspects[process]:
		err = m.suspectError(peer.NodeID)
	default:
		return found, nil
	}
	earlier, wasRefused := c.refusals[process]
	repeated := wasRefused && (earlier.repeated || earlier.at.Before(began))
	c.refusals[process] = cloneRefusal{peer.NodeID, listed, time.Now(), repeated}
	return Process{}, err
}

func cloneError(original Process) error {
	return fmt.Errorf("%s runs at %s, and a second process with its id is a clone of it; stop the clone", original.NodeID, original.HostPort)
}

func (m *Mux) dialBackError(peer Address, listed string) error {
	if peer.HostPort != listed && !isWildcard(peer.HostPort) {
		return fmt.Errorf("%s connected, but is unreachable at %s, where %s lists it; stop it if it is a clone. If "+
			"the member runs at %s, set that in cluster.members of every node",
			peer.NodeID, listed, m.config.NodeID, peer.HostPort)
	}
	return fmt.Errorf("%s connected, but is unreachable at %s; stop it if it is a clone, else check its "+
		"node.raft_advertise, its certificate and the firewall", peer.NodeID, listed)
}

// AcceptedProcess returns the process that is accepted as a member; only its node id, if none was called back.
func (m *Mux) AcceptedProcess(nodeID string) Process {
	m.clones.mu.Lock()
	defer m.clones.mu.Unlock()
	return cmp.Or(m.clones.accepted[nodeID].Process, Process{NodeID: nodeID})
}

// IsAtUnlistedAddress reports whether a member's process responds only at an address other than its listed one.
func (m *Mux) IsAtUnlistedAddress(nodeID string) bool {
	m.clones.mu.Lock()
	defer m.clones.mu.Unlock()
	return m.clones.accepted[nodeID].isUnlisted
}

// RejectIfClone refuses a process that contradicts this member's log, until it responds at its member's address. If it
// has responded there, RejectIfClone does nothing and returns nil.
func (m *Mux) RejectIfClone(process Process) error {
	member, isMember := m.handshaker.rollback.AddressOf(process.NodeID)
	if isMember && process.HostPort == m.listedAddress(member) {
		return nil
	}
	if process.ID != "" {
		m.clones.mu.Lock()
		m.clones.suspects[process.ID] = true
		m.clones.mu.Unlock()
	}
	for _, connection := range m.connections(func(other peerInfo) bool {
		return other.nodeID == process.NodeID && (process.ID == "" || other.process == process.ID)
	}) {
		_ = connection.Close()
	}
	return m.suspectError(process.NodeID)
}

func (m *Mux) suspectError(nodeID string) error {
	return fmt.Errorf("%s conflicts with the Raft log of %s, and was not reached at its own member address; stop it "+
		"if it is a clone, else set its address in cluster.members of every node", nodeID, m.config.NodeID)
}

// locate dials all addresses at once, and returns the process at the first of them that has the peer's data
// directory.
func (m *Mux) locate(peer Address, addresses []string, timeout time.Duration) (Process, bool) {
	ctx, cancel := context.WithTimeout(m.ctx, timeout)
	defer cancel()
	responses := make([]chan string, len(addresses))
	for i, hostPort := range addresses {
		responses[i] = make(chan string, 1)
		go func() {
			defer close(responses[i])
			connection, err := m.dialAt(ctx, Address{HostPort: hostPort, NodeID: peer.NodeID}, peerpb.Kind_KIND_ASK)
			if err != nil {
				return
			}
			_ = connection.Close()
			if connection.welcome.GetDirectoryId() == peer.DirectoryID {
				responses[i] <- connection.welcome.GetIntroduction().GetProcess()
				time.AfterFunc(min(preferredAddressWait, m.timeout/4), cancel)
			}
		}()
	}
	for i, response := range responses {
		process, responded := "", false
		select {
		case process, responded = <-response:
		case <-ctx.Done():
			if responded = len(response) > 0; responded {
				process = <-response
			}
		}
		if responded {
			return Process{peer.NodeID, process, addresses[i]}, true
		}
	}
	return Process{}, false
}

// Findings reports clones, and nodes that are not where they should be.
func (m *Mux) Findings() []*pb.Finding {
	return slices.Concat(m.cloneFindings(), m.addressFindings(), m.unknownPeerFindings(), m.reuseFindings())
}

// recentNodes returns the sorted ids in unproven or refusedBy that are still findings, and forgets the others.
func (c *cloneDetector) recentNodes(refusedAt map[string]time.Time) []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(refusedAt, func(_ string, at time.Time) bool { return time.Since(at) > findingTTL })
	return slices.Sorted(maps.Keys(refusedAt))
}

func (m *Mux) cloneFindings() (found []*pb.Finding) {
	c := &m.clones
	c.mu.Lock()
	defer c.mu.Unlock()
	cloned := map[string]string{}
	for process, refusal := range c.refusals {
		if time.Since(refusal.at) > findingTTL {
			delete(c.refusals, process)
		} else if refusal.repeated {
			cloned[refusal.nodeID] = refusal.hostPort
		}
	}
	for _, nodeID := range slices.Sorted(maps.Keys(cloned)) {
		found = append(found, &pb.Finding{
			Check:   "cloned_member",
			Summary: "refuses a second process that runs as " + nodeID + ", on a copy of its data directory",
			Remedy:  "Stop the copy. The member is the process at " + cloned[nodeID] + "; if it has moved, correct cluster.members",
		})
	}
	return found
}
