package main

import (
	"encoding/json"
	"os"

	"raftkv/sidecar/internal/config"
	"raftkv/sidecar/internal/peers"
)

// dryRunRequest is the input of the command `try`: the files to check, or a configuration and the members to connect to.
type dryRunRequest struct {
	TLS     *config.TLS       `json:"tls"`
	Config  json.RawMessage   `json:"config"`
	Members map[string]string `json:"members"`
}

// dryRunResult is the output of the command `try`.
type dryRunResult struct {
	Refusal   string            `json:"refusal,omitempty"`   // why a sidecar would not start
	Unreached map[string]string `json:"unreached,omitempty"` // reasons by node id
}

func dryRun() {
	unreached, err := readAndCheck()
	response := dryRunResult{Unreached: unreached}
	if err != nil {
		response.Refusal = err.Error()
	}
	_ = json.NewEncoder(os.Stdout).Encode(response)
}

// readAndCheck reads a dryRunRequest from standard input. Without a configuration, it checks only the TLS files. With
// one, it connects to the members, and returns the reason for each one that it could not reach, by node id.
func readAndCheck() (map[string]string, error) {
	var request dryRunRequest
	if err := json.NewDecoder(os.Stdin).Decode(&request); err != nil {
		return nil, err
	}
	if request.Config == nil {
		return nil, peers.CheckFiles(request.TLS)
	}
	settings, err := config.Read(request.Config)
	if err != nil {
		return nil, err
	}
	return peers.DryRun(settings, request.Members)
}
