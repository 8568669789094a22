package engine

import (
	"slices"

	"github.com/hashicorp/raft"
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

// serversAt returns the members as of an index of the log, or of its base.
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
	found := committed.Servers
	if base := e.stateFile.Get().Base; base.Index > committed.Index { // a snapshot has a newer membership
		found = base.Servers
	}
	newest := e.servers()
	if len(found) == 0 {
		return newest
	}
	found = slices.Clone(found)
	for _, server := range newest {
		if _, isSettled := findServer(found, string(server.ID)); !isSettled {
			server.Suffrage = raft.Nonvoter
			found = append(found, server)
		}
	}
	return found
}

func voters(raftNode *raft.Raft) []raft.Server {
	var found []raft.Server
	for _, server := range raftNode.GetConfiguration().Configuration().Servers {
		if server.Suffrage == raft.Voter {
			found = append(found, server)
		}
	}
	return found
}
