package engine

import (
	"encoding/hex"

	"raftkv/sidecar/internal/peers"
)

// localState gives the handshaker access to the engine's state.
type localState struct{ engine *Engine }

func (s localState) History() ([]byte, string) {
	saved := s.engine.stateFile.Get()
	history, err := hex.DecodeString(saved.HistoryID)
	if err != nil {
		history = nil
	}
	if saved.ClusterID != "" {
		return history, saved.ClusterID
	}
	return history, s.engine.config.ClusterID
}

func (s localState) DirectoryOf(nodeID string) string {
	server, _ := findServer(s.engine.servers(), nodeID)
	address, _ := peers.Decode(server.Address)
	return address.DirectoryID
}

func (s localState) IsOnlyMember() bool {
	servers := s.engine.servers()
	return len(servers) == 1 && servers[0].ID == s.engine.me
}

func (s localState) ClosedReason() string {
	if _, err := s.engine.requireRunning(); err != nil {
		return s.engine.config.NodeID + ": " + err.Error()
	}
	return ""
}
