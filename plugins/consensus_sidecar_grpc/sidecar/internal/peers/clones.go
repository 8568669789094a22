package peers

// Raft answers on the connection that asked, so a process on a copy of a member's data directory could lead although
// nobody can call it. The port therefore talks only to the process that answers at the member's address.

import (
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
	// likelierWait is the time for a likelier address to answer, after another one has.
	likelierWait = time.Second
)

// resident is the process that answers at an address. The process is "" before release 0.1.5.
type resident struct{ hostPort, process string }

type cloneRefusal struct {
	nodeID, hostPort string // of the member
	at               time.Time
	// repeated: the process was met again after the member was found. A single call may come from the member's previous
	// process, just before it ended.
	repeated bool
}

type clones struct {
	mu        sync.Mutex
	residents map[string]resident     // by node id
	refusals  map[string]cloneRefusal // by process
}

// checkClone returns the reason to refuse a process that gives this address, in a handshake that began at that time.
func (p *Port) checkClone(peer Address, process string, began time.Time) error {
	c := &p.clones
	c.mu.Lock()
	before := c.residents[peer.NodeID]
	c.mu.Unlock()
	member, isMember := p.greeter.witness.AddressOf(peer.NodeID)
	if !isMember || before.process == process {
		return nil
	}
	found, err := p.locate(peer, p.places(member, peer.HostPort))
	if err != nil {
		return err
	}
	if before.process != "" && before.process != found.process && before.hostPort != found.hostPort {
		p.hangUpOn(before.process)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.residents[peer.NodeID] = found
	if found.process == process {
		return nil
	}
	earlier, wasRefused := c.refusals[process]
	repeated := wasRefused && (earlier.repeated || earlier.at.Before(began))
	c.refusals[process] = cloneRefusal{peer.NodeID, found.hostPort, time.Now(), repeated}
	return fmt.Errorf("%s runs at %s, and the other process is a clone of it; stop the clone", peer.NodeID, found.hostPort)
}

// locate asks at all places at once, and returns the first in their order where the peer's data directory is in use.
func (p *Port) locate(peer Address, places []string) (resident, error) {
	ctx, cancel := context.WithTimeout(p.ctx, p.timeout)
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
			return resident{places[i], process}, nil
		}
	}
	return resident{}, fmt.Errorf("%s cannot be called back at %s; stop it if it is a clone, else check its "+
		"node.raft_advertise, its certificate and the firewall", peer.NodeID, peer.HostPort)
}

// Findings reports the clones that have called lately.
func (p *Port) Findings() (found []*pb.Finding) {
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
			Remedy:  "Stop the copy. The member is the process at " + cloned[nodeID],
		})
	}
	return found
}
