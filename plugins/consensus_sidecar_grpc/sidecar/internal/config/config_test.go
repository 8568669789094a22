package config_test

import (
	"encoding/json"
	"fmt"
	"maps"
	"strings"
	"testing"

	"raftkv/sidecar/internal/config"
)

var whole = map[string]any{
	"protocol": 1, "session": strings.Repeat("ab", 16), "node_id": "n1", "cluster_name": "raftkv",
	"directory": "/d", "sidecar_address": "unix:/s", "node_address": "127.0.0.1:50051",
	"bind": "127.0.0.1:8088", "advertise": "127.0.0.1:8088",
}

func read(t *testing.T, changes map[string]any) (*config.Config, error) {
	t.Helper()
	line := maps.Clone(whole)
	for name, value := range changes {
		if line[name] = value; value == nil {
			delete(line, name)
		}
	}
	data, err := json.Marshal(line)
	if err != nil {
		t.Fatal(err)
	}
	return config.Read(append(data, '\n'))
}

// Omitted settings have the documented defaults.
func TestOmittedSettingsGetDefaults(t *testing.T) {
	c, err := read(t, nil)
	if err != nil {
		t.Fatal(err)
	}
	if c.HeartbeatTimeoutMS != 500 || c.BatchEntries() != 64 || c.KeepBytes != 64<<20 || c.TLS != nil {
		t.Fatalf("%+v", c)
	}
}

// The defaults for distant members never override or contradict a value that is set.
func TestDerivedValuesYieldToSettings(t *testing.T) {
	for wanted, changes := range map[string]map[string]any{
		"500ms 62.5ms 500ms 64 1024": nil,
		"250ms 62.5ms 250ms 64 1024": {"heartbeat_timeout_ms": 250, "election_timeout_ms": 250, "peer_timeout_ms": 250},
		"500ms 62.5ms 1.5s 64 1024":  {"heartbeat_timeout_ms": 3_000, "election_timeout_ms": 3_000},
		"400ms 100ms 500ms 7 7":      {"leader_lease_timeout_ms": 400, "max_append_entries": 7},
	} {
		c, err := read(t, changes)
		if err != nil {
			t.Fatal(changes, err)
		}
		found := fmt.Sprint(c.LeaderLease(), c.HandlerTimeout(), c.TransfereeTimeout(), c.BatchEntries(), c.CatchUpEntries())
		if found != wanted {
			t.Error(changes, found)
		}
	}
}

// Invalid values are refused, and the error names them.
func TestInvalidValuesAreRefusedByName(t *testing.T) {
	for name, c := range map[string]struct {
		changes map[string]any
		reason  string
	}{
		"another release":        {map[string]any{"protocol": 2, "other": 1}, "make sidecar"},
		"unknown name":           {map[string]any{"election": 5}, "election"},
		"no session":             {map[string]any{"session": nil}, "session"},
		"no node id":             {map[string]any{"node_id": ""}, "node_id"},
		"elections too early":    {map[string]any{"election_timeout_ms": 100}, "election_timeout_ms"},
		"lease too long":         {map[string]any{"leader_lease_timeout_ms": 600}, "leader_lease_timeout_ms"},
		"too many entries":       {map[string]any{"max_append_entries": 2000}, "max_append_entries"},
		"impatient":              {map[string]any{"node_timeout_ms": 3000}, "node_timeout_ms"},
		"node elsewhere":         {map[string]any{"node_address": "10.0.0.1:50051"}, "node_address"},
		"open to everybody":      {map[string]any{"bind": "0.0.0.0:8088"}, "any host could join"},
		"short secret":           {map[string]any{"secret": "c2hvcnQ="}, "at least 16 bytes"},
		"half of TLS":            {map[string]any{"tls": map[string]any{"certificate": "c"}}, "together"},
		"no port":                {map[string]any{"advertise": "127.0.0.1"}, "advertise"},
		"log level":              {map[string]any{"log_level": "loud"}, "log_level"},
		"a text for a number":    {map[string]any{"keep_entries": "many"}, "keep_entries"},
		"cluster id of no digit": {map[string]any{"cluster_id": "x"}, "cluster_id"},
	} {
		t.Run(name, func(t *testing.T) {
			if _, err := read(t, c.changes); err == nil || !strings.Contains(err.Error(), c.reason) {
				t.Fatal(err)
			}
		})
	}
	for _, line := range []string{"", "{}", "[1]", "{\"protocol\": 1} {}", strings.Repeat("x", 1<<17)} {
		if _, err := config.Read([]byte(line)); err == nil {
			t.Fatalf("%.20q was taken", line)
		}
	}
}

// An address beyond loopback is accepted with a secret, with TLS, or with insecure = true.
func TestNonLoopbackBindNeedsSecretOrTLSOrInsecure(t *testing.T) {
	for _, changes := range []map[string]any{
		{"secret": "MDEyMzQ1Njc4OWFiY2RlZg=="}, {"insecure": true},
		{"tls": map[string]any{"certificate": "c", "key": "k", "authority": "a"}},
	} {
		changes["bind"] = "10.0.0.1:8088"
		if _, err := read(t, changes); err != nil {
			t.Fatal(err)
		}
	}
}
