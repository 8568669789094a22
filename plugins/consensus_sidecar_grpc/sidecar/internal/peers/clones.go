package peers

// Raft responds on the connection of the request, so a process on a copy of a member's data directory could lead
// although no member can connect to it. The port therefore talks only to the process that responds at the member's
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
	// cloneShown is how long a clone stays a finding after its last call.
	cloneShown = 15 * time.Second
	// likelierWait is how long to wait for a preferred address after another address has responded.
	likelierWait = time.Second
)

// Process is one run of a peer's sidecar.
type Process struct {
	NodeID   string
	ID       string // "" before release 0.1.5
	HostPort string // where it was reached, or ""; the address that a peer advertises proves nothing
}

// resident is the process that is accepted as a member.
type resident struct {
	Process
	isAway bool // it responded only at another address than the member's: it has moved, or is a clone
}

type cloneRefusal struct {
	nodeID, hostPort string // of the member
	at               time.Time
	// repeated: the process was met again after the member was found. A single call may come from the member's previous
	// process, just before it exited.
	repeated bool
}

type clones struct {
	mu        sync.Mutex
	residents map[string]resident     // by node id
	refusals  map[string]cloneRefusal // by process
	// processes that contradicted this log, and have not responded at a member's address
	copies    map[string]bool
	guests    map[string]Process   // by node id; see guests.go
	unproven  map[string]time.Time // when a guest was last refused a vote, by node id
	refusedBy map[string]time.Time // when a peer last refused this node's data directory, by node id
}

// checkClone connects back to a peer, and returns its process or the reason to refuse it. began is the start of the
// peer's handshake.
func (p *Port) checkClone(peer Address, process string, began time.Time) (Process, error) {
	c := &p.clones
	c.mu.Lock()
	before, isCopy := c.residents[peer.NodeID], c.copies[process]
	c.mu.Unlock()
	member, isMember := p.greeter.witness.AddressOf(peer.NodeID)
	home := p.addressOf(member)
	switch {
	case !isMember && isCopy:
		return Process{}, p.copyError(peer.NodeID)
	case !isMember:
		return Process{NodeID: peer.NodeID, ID: process}, p.checkGuest(peer, process)
	case before.ID == process && !isCopy && (!before.isAway || peer.HostPort != home):
		return before.Process, nil
	}
	found, isFound := p.locate(peer, p.places(peer), p.timeout)
	if !isFound {
		return Process{}, p.callBackError(peer, home)
	}
	p.noteMeeting(member, found.HostPort)
	if before.HostPort != found.HostPort {
		p.hangUpOnOthers(found)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.residents[peer.NodeID] = resident{found, found.HostPort != home}
	if found.HostPort == home {
		delete(c.copies, found.ID)
	}
	var err error
	switch {
	case found.ID != process:
		home = found.HostPort
		err = cloneError(found)
	case c.copies[process]:
		err = p.copyError(peer.NodeID)
	default:
		return found, nil
	}
	earlier, wasRefused := c.refusals[process]
	repeated := wasRefused && (earlier.repeated || earlier.at.Before(began))
	c.refusals[process] = cloneRefusal{peer.NodeID, home, time.Now(), repeated}
	return Process{}, err
}

func cloneError(original Process) error {
	return fmt.Errorf("%s runs at %s, and the other process is a clone of it; stop the clone", original.NodeID, original.HostPort)
}

func (p *Port) callBackError(peer Address, listed string) error {
	if peer.HostPort != listed && !isWildcard(peer.HostPort) {
		return fmt.Errorf("%s cannot be called back at %s, where %s lists it; stop it if it is a copy. If the member runs "+
			"at %s, set that in cluster.members of every node", peer.NodeID, listed, p.config.NodeID, peer.HostPort)
	}
	return fmt.Errorf("%s cannot be called back at %s; stop it if it is a clone, else check its "+
		"node.raft_advertise, its certificate and the firewall", peer.NodeID, listed)
}

// Resident returns the process that is accepted as a member; only its node id, if none was called back.
func (p *Port) Resident(nodeID string) Process {
	p.clones.mu.Lock()
	defer p.clones.mu.Unlock()
	return cmp.Or(p.clones.residents[nodeID].Process, Process{NodeID: nodeID})
}

// IsAway reports whether a member's process responds only at an address other than its listed one.
func (p *Port) IsAway(nodeID string) bool {
	p.clones.mu.Lock()
	defer p.clones.mu.Unlock()
	return p.clones.residents[nodeID].isAway
}

// DismissCopy refuses a process that contradicts this member's log, until it responds at its member's address. If it
// has responded there, DismissCopy does nothing and returns nil.
func (p *Port) DismissCopy(process Process) error {
	member, isMember := p.greeter.witness.AddressOf(process.NodeID)
	if isMember && process.HostPort == p.addressOf(member) {
		return nil
	}
	if process.ID != "" {
		p.clones.mu.Lock()
		p.clones.copies[process.ID] = true
		p.clones.mu.Unlock()
	}
	for _, connection := range p.connections(func(other otherEnd) bool {
		return other.nodeID == process.NodeID && (process.ID == "" || other.process == process.ID)
	}) {
		_ = connection.Close()
	}
	return p.copyError(process.NodeID)
}

func (p *Port) copyError(nodeID string) error {
	return fmt.Errorf("%s contradicts the log of %s, and has not answered at that member's address; stop it if it is "+
		"a copy, else set its address in cluster.members of every node", nodeID, p.config.NodeID)
}

// locate dials all addresses at once, and returns the process at the first of them that has the peer's data
// directory.
func (p *Port) locate(peer Address, places []string, timeout time.Duration) (Process, bool) {
	ctx, cancel := context.WithTimeout(p.ctx, timeout)
	defer cancel()
	answers := make([]chan string, len(places))
	for i, hostPort := range places {
		answers[i] = make(chan string, 1)
		go func() {
			defer close(answers[i])
			connection, err := p.dialAt(ctx, Address{HostPort: hostPort, NodeID: peer.NodeID}, peerpb.Kind_KIND_ASK)
			if err != nil {
				return
			}
			_ = connection.Close()
			if connection.welcome.GetDirectoryId() == peer.DirectoryID {
				answers[i] <- connection.welcome.GetIntroduction().GetProcess()
				time.AfterFunc(min(likelierWait, p.timeout/4), cancel)
			}
		}()
	}
	for i, answer := range answers {
		process, answered := "", false
		select {
		case process, answered = <-answer:
		case <-ctx.Done():
			if answered = len(answer) > 0; answered {
				process = <-answer
			}
		}
		if answered {
			return Process{peer.NodeID, process, places[i]}, true
		}
	}
	return Process{}, false
}

// Findings reports clones, and nodes that are not where they should be.
func (p *Port) Findings() []*pb.Finding {
	return slices.Concat(p.cloneFindings(), p.addressFindings(), p.guestFindings(), p.reuseFindings())
}

// recentNodes returns the sorted ids in unproven or refusedBy that are still findings, and forgets the others.
func (c *clones) recentNodes(refusedAt map[string]time.Time) []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(refusedAt, func(_ string, at time.Time) bool { return time.Since(at) > cloneShown })
	return slices.Sorted(maps.Keys(refusedAt))
}

func (p *Port) cloneFindings() (found []*pb.Finding) {
	c := &p.clones
	c.mu.Lock()
	defer c.mu.Unlock()
	cloned := map[string]string{}
	for process, refusal := range c.refusals {
		if time.Since(refusal.at) > cloneShown {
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
