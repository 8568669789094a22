package engine

import (
	"slices"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/peers"
)

// servers returns the members, committed or not.
func (e *Engine) servers() []raft.Server {
	e.mu.Lock()
	running, stopped, last := e.running, e.stopped, e.lastServers
	e.mu.Unlock()
	switch {
	case running != nil:
		return running.raft.GetConfiguration().Configuration().Servers
	case stopped:
		return last
	}
	return e.loggedServers()
}

// loggedServers returns the members from the log while Raft does not run. The result is cached, as only Bootstrap
// appends then.
func (e *Engine) loggedServers() []raft.Server {
	_, last, err := e.logBounds()
	if err != nil {
		return nil
	}
	e.membersCache.mu.Lock()
	defer e.membersCache.mu.Unlock()
	if e.membersCache.last != last || e.membersCache.servers == nil {
		e.membersCache.last, e.membersCache.servers = last, e.serversAt(last)
	}
	return e.membersCache.servers
}

// serversAt returns the members as of an index: those of the last membership entry up to it, or else those of the last
// snapshot.
func (e *Engine) serversAt(index uint64) []raft.Server {
	for first, _ := e.store.FirstIndex(); index >= first && index > 0; index-- {
		var entry raft.Log
		if e.store.GetLog(index, &entry) == nil && entry.Type == raft.LogConfiguration {
			return raft.DecodeConfiguration(entry.Data).Servers
		}
	}
	return e.stateFile.Get().Base.Servers
}

// committedServers returns the members as of the newest committed change. Servers that an uncommitted change adds are
// listed as learners, and those that it removes are still listed.
func (e *Engine) committedServers(running *running) []raft.Server {
	committed := running.machine.Members()
	servers := committed.Servers
	if snapshot := e.stateFile.Get().Base; snapshot.Index > committed.Index {
		servers = snapshot.Servers
	}
	latest := e.servers()
	if len(servers) == 0 {
		// No committed membership is known yet.
		return latest
	}
	servers = slices.Clone(servers)
	for _, server := range latest {
		if _, isCommitted := findServer(servers, string(server.ID)); !isCommitted {
			server.Suffrage = raft.Nonvoter
			servers = append(servers, server)
		}
	}
	return servers
}

// isLearner reports whether a member is still joining: it is neither a voter nor an observer yet.
func isLearner(server raft.Server) bool {
	return server.Suffrage != raft.Voter && !peers.IsObserver(server)
}

// voters returns the members that have a vote in the latest membership, committed or not.
func voters(raftNode *raft.Raft) []raft.Server {
	var found []raft.Server
	for _, server := range raftNode.GetConfiguration().Configuration().Servers {
		if server.Suffrage == raft.Voter {
			found = append(found, server)
		}
	}
	return found
}
