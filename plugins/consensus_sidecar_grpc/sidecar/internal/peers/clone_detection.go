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
	NodeID string
	// ID differs between any two processes. It is "" for a process that has sent no introduction.
	ID string
	// HostPort is the address at which the process was reached, or "". An address that it only advertises proves nothing.
	HostPort string
}

// acceptedProcess is the process that is accepted as a member.
type acceptedProcess struct {
	Process
	// isUnlisted means that the process responded only at another address than the member's: it has moved, or is a
	// clone.
	isUnlisted bool
}

// cloneRefusal records that a process was refused as a clone of a member.
type cloneRefusal struct {
	nodeID, hostPort string // of the member
	at               time.Time
	// repeated means that the process was met again after the member was found. A single call may come from the
	// member's previous process, just before it exited.
	repeated bool
}

// cloneDetector holds what the mux has learned about the identity of peers. A clone is a second process that runs on a
// copy of a member's data directory.
type cloneDetector struct {
	mu       sync.Mutex
	accepted map[string]acceptedProcess // by node id
	refusals map[string]cloneRefusal    // by process
	// suspects has the ids of processes that contradicted this log, and have not responded at a member's address.
	suspects     map[string]bool
	unknownPeers map[string]Process   // by node id; see unknown_peers.go
	deniedVoteAt map[string]time.Time // when an unknown peer was last refused a vote, by node id
	refusedBy    map[string]time.Time // when a peer last refused this node's data directory, by node id
}

// checkClone returns the process behind a peer's connection, or an error if it may be a clone: a second process on a
// copy of a member's data directory. It dials the member back, and accepts only the process that responds there.
// A suspect is a process that has contradicted this node's log.
func (m *Mux) checkClone(peer Address, processID string, handshakeBegan time.Time) (Process, error) {
	c := &m.clones
	c.mu.Lock()
	accepted, isSuspect := c.accepted[peer.NodeID], c.suspects[processID]
	c.mu.Unlock()
	member, isMember := m.handshaker.rollback.AddressOf(peer.NodeID)
	if !isMember {
		if isSuspect {
			return Process{}, m.suspectError(peer.NodeID)
		}
		return Process{NodeID: peer.NodeID, ID: processID}, m.checkUnknownPeer(peer, processID)
	}

	listed := m.listedAddress(member)
	isAlreadyAccepted := accepted.ID == processID && !isSuspect
	// A process that was reached only elsewhere is dialled again, in case it now responds at the listed address.
	needsRecheck := accepted.isUnlisted && peer.HostPort == listed
	if isAlreadyAccepted && !needsRecheck {
		return accepted.Process, nil
	}

	responder, hasResponded := m.locate(peer, m.dialAddresses(peer), m.timeout)
	if !hasResponded {
		return Process{}, m.dialBackError(peer, listed)
	}
	m.recordLastAddress(member, responder.HostPort)
	if hasMoved := accepted.HostPort != responder.HostPort; hasMoved {
		m.disconnectOthers(responder)
	}
	return m.acceptResponder(responder, listed, processID, handshakeBegan)
}

// acceptResponder accepts the process that responded to a dial-back as the member, whose configured address is listed.
// It returns an error if the peer being checked, processID, is another process, or is still suspected of being a clone.
func (m *Mux) acceptResponder(responder Process, listed, processID string, handshakeBegan time.Time) (Process, error) {
	c := &m.clones
	c.mu.Lock()
	defer c.mu.Unlock()
	isAtListedAddress := responder.HostPort == listed
	c.accepted[responder.NodeID] = acceptedProcess{Process: responder, isUnlisted: !isAtListedAddress}
	if isAtListedAddress {
		// Responding at the member's own address clears a process of suspicion.
		delete(c.suspects, responder.ID)
	}
	if responder.ID != processID {
		c.recordRefusal(processID, responder.NodeID, responder.HostPort, handshakeBegan)
		return Process{}, cloneError(responder)
	}
	if c.suspects[processID] {
		c.recordRefusal(processID, responder.NodeID, listed, handshakeBegan)
		return Process{}, m.suspectError(responder.NodeID)
	}
	return responder, nil
}

// recordRefusal records that a process was refused as a clone of the member at hostPort. The caller holds c.mu.
func (c *cloneDetector) recordRefusal(processID, nodeID, hostPort string, handshakeBegan time.Time) {
	earlier, wasRefused := c.refusals[processID]
	// Handshakes that overlap count as one refusal.
	repeated := wasRefused && (earlier.repeated || earlier.at.Before(handshakeBegan))
	c.refusals[processID] = cloneRefusal{nodeID: nodeID, hostPort: hostPort, at: time.Now(), repeated: repeated}
}

func cloneError(original Process) error {
	return fmt.Errorf("%s runs at %s, and a second process with its id is a clone of it; stop the clone", original.NodeID, original.HostPort)
}

// dialBackError explains that a peer which has connected cannot be reached at its member's listed address.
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

// locate finds the process that runs on a peer's data directory. It dials all addresses at once, and returns the
// process at the earliest address in the list that responds in time, or false if none does.
func (m *Mux) locate(peer Address, addresses []string, timeout time.Duration) (Process, bool) {
	ctx, cancel := context.WithTimeout(m.ctx, timeout)
	defer cancel()
	// Each channel receives the id of the process at its address, or is closed empty.
	processIDs := make([]chan string, len(addresses))
	for i, hostPort := range addresses {
		processIDs[i] = make(chan string, 1)
		go func() {
			defer close(processIDs[i])
			if processID, isFound := m.queryProcessID(ctx, peer, hostPort); isFound {
				processIDs[i] <- processID
				// Now that there is a result, earlier addresses in the list get only a little more time.
				time.AfterFunc(min(preferredAddressWait, m.timeout/4), cancel)
			}
		}()
	}
	for i, result := range processIDs {
		if processID, isFound := receiveProcessID(ctx, result); isFound {
			return Process{NodeID: peer.NodeID, ID: processID, HostPort: addresses[i]}, true
		}
	}
	return Process{}, false
}

// queryProcessID returns the id of the process at an address, or false unless it runs on the peer's data directory.
func (m *Mux) queryProcessID(ctx context.Context, peer Address, hostPort string) (string, bool) {
	connection, err := m.dialAt(ctx, Address{HostPort: hostPort, NodeID: peer.NodeID}, peerpb.Kind_KIND_ASK)
	if err != nil {
		return "", false
	}
	_ = connection.Close()
	if connection.welcome.GetDirectoryId() != peer.DirectoryID {
		return "", false
	}
	return connection.welcome.GetIntroduction().GetProcess(), true
}

// receiveProcessID waits for a value until the context is done. A value that has arrived counts even after that.
func receiveProcessID(ctx context.Context, result <-chan string) (processID string, isFound bool) {
	select {
	case processID, isFound = <-result:
		return processID, isFound
	case <-ctx.Done():
		if len(result) > 0 {
			return <-result, true
		}
		return "", false
	}
}

// Findings reports clones, and nodes that are not where they should be.
func (m *Mux) Findings() []*pb.Finding {
	return slices.Concat(m.cloneFindings(), m.addressFindings(), m.unknownPeerFindings(), m.reuseFindings())
}

// recentNodes returns the sorted node ids in deniedVoteAt or refusedBy that are recent enough to report, and forgets
// the others.
func (c *cloneDetector) recentNodes(refusedAt map[string]time.Time) []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(refusedAt, func(_ string, at time.Time) bool { return time.Since(at) > findingTTL })
	return slices.Sorted(maps.Keys(refusedAt))
}

// cloneFindings returns a warning for the operator about each member of which a clone was recently refused. It also
// forgets refusals that have expired.
func (m *Mux) cloneFindings() (findings []*pb.Finding) {
	c := &m.clones
	c.mu.Lock()
	defer c.mu.Unlock()
	memberAddresses := map[string]string{}
	for processID, refusal := range c.refusals {
		if time.Since(refusal.at) > findingTTL {
			delete(c.refusals, processID)
			continue
		}
		// A single refusal is no proof: it may have hit the member's previous process, just before that exited.
		if refusal.repeated {
			memberAddresses[refusal.nodeID] = refusal.hostPort
		}
	}
	for _, nodeID := range slices.Sorted(maps.Keys(memberAddresses)) {
		findings = append(findings, &pb.Finding{
			Check:   "cloned_member",
			Summary: "refuses a second process that runs as " + nodeID + ", on a copy of its data directory",
			Remedy: "Stop the copy. The member is the process at " + memberAddresses[nodeID] +
				"; if it has moved, correct cluster.members",
		})
	}
	return findings
}
