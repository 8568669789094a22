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

func readAndCheck() (map[string]string, error) {
	var asked dryRunRequest
	if err := json.NewDecoder(os.Stdin).Decode(&asked); err != nil {
		return nil, err
	}
	if asked.Config == nil {
		return nil, peers.CheckFiles(asked.TLS)
	}
	settings, err := config.Read(asked.Config)
	if err != nil {
		return nil, err
	}
	return peers.DryRun(settings, asked.Members)
}
