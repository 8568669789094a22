// Package config reads the line of JSON that a node writes to its sidecar, and checks it.
package config

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"regexp"
	"strings"
	"time"
)

// Protocol is the version of the calls between node and sidecar (proto/consensus.proto) and of the messages between
// sidecars.
const Protocol = 1

// Config has the values that docs-boundary.md describes.
type Config struct {
	Protocol int    `json:"protocol"`
	Session  string `json:"session"`

	NodeID      string `json:"node_id"`
	ClusterName string `json:"cluster_name"`
	ClusterID   string `json:"cluster_id"`
	DirectoryID string `json:"directory_id"`
	Directory   string `json:"directory"`

	SidecarAddress string `json:"sidecar_address"`
	NodeAddress    string `json:"node_address"`
	Bind           string `json:"bind"`
	Advertise      string `json:"advertise"`
	Secret         string `json:"secret"`
	TLS            *TLS   `json:"tls"`
	Insecure       bool   `json:"insecure"`

	// These two are set while a cluster changes to another secret, or to TLS.
	PreviousSecret  string `json:"previous_secret"`
	AcceptClearText bool   `json:"accept_clear_text"`

	// Members has addresses by node id, as in this node's current configuration.
	Members map[string]string `json:"members"`

	HeartbeatTimeoutMS   int `json:"heartbeat_timeout_ms"`
	ElectionTimeoutMS    int `json:"election_timeout_ms"`
	LeaderLeaseTimeoutMS int `json:"leader_lease_timeout_ms"` // 0 if unset; see derived.go
	CommitTimeoutMS      int `json:"commit_timeout_ms"`
	MaxAppendEntries     int `json:"max_append_entries"` // 0 if unset; see derived.go
	DiskTimeoutMS        int `json:"disk_timeout_ms"`
	NodePatienceMS       int `json:"node_patience_ms"`
	NodeTimeoutMS        int `json:"node_timeout_ms"`
	PeerTimeoutMS        int `json:"peer_timeout_ms"`

	KeepEntries     uint64 `json:"keep_entries"`
	KeepBytes       uint64 `json:"keep_bytes"`
	LogSegmentBytes int    `json:"log_segment_bytes"`
	CacheBytes      int    `json:"cache_bytes"`
	LogLevel        string `json:"log_level"`
}

// TLS has the paths of PEM files.
type TLS struct {
	Certificate string `json:"certificate"`
	Key         string `json:"key"`
	Authority   string `json:"authority"`
}

// lineBytesMax limits the line's length before it is parsed.
const lineBytesMax = 64 << 10

// Read parses the line of JSON that a node sends its sidecar, fills in defaults, and validates the result.
func Read(line []byte) (*Config, error) {
	if len(line) > lineBytesMax {
		return nil, fmt.Errorf("the configuration has more than %d bytes", lineBytesMax)
	}
	c := defaults()
	// Check the protocol version first: another release may use other field names.
	var version struct {
		Protocol int `json:"protocol"`
	}
	if err := json.Unmarshal(line, &version); err != nil {
		return nil, fmt.Errorf("the configuration is not a JSON object: %w", err)
	}
	if version.Protocol != Protocol {
		return nil, fmt.Errorf("the node uses protocol %d, but this sidecar uses %d: rebuild it with `make sidecar`",
			version.Protocol, Protocol)
	}
	decoder := json.NewDecoder(bytes.NewReader(line))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(c); err != nil {
		return nil, fmt.Errorf("invalid configuration: %w", err)
	}
	if _, err := decoder.Token(); !errors.Is(err, io.EOF) {
		return nil, errors.New("invalid configuration: unexpected data after the object")
	}
	return c, c.check()
}

func defaults() *Config {
	return &Config{
		HeartbeatTimeoutMS: 500,
		ElectionTimeoutMS:  500,
		CommitTimeoutMS:    25,
		DiskTimeoutMS:      5_000,
		NodePatienceMS:     3_000,
		NodeTimeoutMS:      30_000,
		PeerTimeoutMS:      3_000,
		KeepEntries:        10_000,
		KeepBytes:          64 << 20,
		LogSegmentBytes:    16 << 20,
		CacheBytes:         32 << 20,
		LogLevel:           "info",
	}
}

var hexID = regexp.MustCompile(`^[0-9a-f]{32}$`)

// check returns one error that lists all invalid settings, or nil if there are none.
func (c *Config) check() error {
	var problems []error
	rejectIf := func(condition bool, format string, arguments ...any) {
		if condition {
			problems = append(problems, fmt.Errorf(format, arguments...))
		}
	}
	rejectIf(!hexID.MatchString(c.Session), "session: must be 32 hex digits")
	rejectIf(c.NodeID == "" || len(c.NodeID) > 64, "node_id: must have 1 to 64 bytes")
	rejectIf(c.ClusterName == "" || len(c.ClusterName) > 64, "cluster_name: must have 1 to 64 bytes")
	rejectIf(c.ClusterID != "" && !hexID.MatchString(c.ClusterID), "cluster_id: must be 32 hex digits or empty")
	rejectIf(c.DirectoryID != "" && !hexID.MatchString(c.DirectoryID), "directory_id: must be 32 hex digits or empty")
	rejectIf(c.Directory == "", "directory is missing")
	for name, milliseconds := range map[string]int{
		"heartbeat_timeout_ms":    c.HeartbeatTimeoutMS,
		"election_timeout_ms":     c.ElectionTimeoutMS,
		"leader_lease_timeout_ms": int(c.LeaderLease().Milliseconds()),
	} {
		rejectIf(milliseconds < 5, "%s: must be at least 5", name)
	}
	rejectIf(c.CommitTimeoutMS < 1, "commit_timeout_ms: must be at least 1")
	rejectIf(c.ElectionTimeoutMS < c.HeartbeatTimeoutMS, "election_timeout_ms must be at least heartbeat_timeout_ms")
	rejectIf(c.LeaderLeaseTimeoutMS > c.HeartbeatTimeoutMS,
		"leader_lease_timeout_ms must be at most heartbeat_timeout_ms, or two members could lead at once")
	rejectIf(c.BatchEntries() < 1 || c.BatchEntries() > 1024, "max_append_entries: must be 1 to 1024")
	rejectIf(c.DiskTimeoutMS < 100, "disk_timeout_ms: must be at least 100")
	rejectIf(c.NodePatienceMS < 100, "node_patience_ms: must be at least 100")
	rejectIf(c.NodeTimeoutMS <= c.NodePatienceMS, "node_timeout_ms must be above node_patience_ms")
	rejectIf(c.PeerTimeoutMS < c.ElectionTimeoutMS, "peer_timeout_ms must be at least election_timeout_ms")
	rejectIf(c.KeepEntries < 1, "keep_entries: must be at least 1")
	rejectIf(c.LogSegmentBytes < 64<<10, "log_segment_bytes: must be at least %d", 64<<10)
	rejectIf(c.CacheBytes < 0, "cache_bytes: must be at least 0")
	if _, err := c.Level(); err != nil {
		problems = append(problems, err)
	}
	problems = append(problems, c.checkAddresses()...)
	problems = append(problems, c.checkAuthentication()...)
	return errors.Join(problems...)
}

// checkAddresses returns an error for each invalid address.
func (c *Config) checkAddresses() []error {
	var problems []error
	for name, address := range map[string]string{
		"sidecar_address": c.SidecarAddress, "node_address": c.NodeAddress,
	} {
		if !strings.HasPrefix(address, "unix:/") && !isLoopback(address) {
			problems = append(problems, fmt.Errorf(
				"%s must be unix:/path or host:port on loopback, as node and sidecar share a machine", name))
		}
	}
	for name, address := range map[string]string{"bind": c.Bind, "advertise": c.Advertise} {
		if _, _, err := net.SplitHostPort(address); err != nil {
			problems = append(problems, fmt.Errorf("%s must be host:port: %w", name, err))
		}
	}
	return problems
}

// checkAuthentication returns an error for each problem with the secrets and TLS settings that authenticate peers.
func (c *Config) checkAuthentication() []error {
	var problems []error
	secret, err := c.SecretBytes()
	if err != nil {
		problems = append(problems, err)
	}
	if _, err := c.PreviousSecretBytes(); err != nil {
		problems = append(problems, err)
	}
	authenticatesPeers := len(secret) > 0 || c.RequiresTLS()
	if !authenticatesPeers && !c.Insecure && !isLoopback(c.Bind) {
		problems = append(problems, errors.New(
			"bind is not a loopback address, so any host could join: set a secret, TLS or insecure = true"))
	}
	if c.TLS != nil && (c.TLS.Certificate == "" || c.TLS.Key == "" || c.TLS.Authority == "") {
		problems = append(problems, errors.New("tls: set certificate, key and authority together"))
	}
	return problems
}

func isLoopback(address string) bool {
	host, _, err := net.SplitHostPort(address)
	if err != nil {
		return false
	}
	if host == "localhost" {
		return true
	}
	ip, err := netip.ParseAddr(host)
	return err == nil && ip.IsLoopback()
}

// RequiresTLS reports whether every peer must show a certificate.
func (c *Config) RequiresTLS() bool { return c.TLS != nil && !c.AcceptClearText }

// SecretBytes decodes the cluster's secret; empty if there is none.
func (c *Config) SecretBytes() ([]byte, error) { return decodeSecret("secret", c.Secret) }

// PreviousSecretBytes decodes the secret that is being replaced; empty if there is none.
func (c *Config) PreviousSecretBytes() ([]byte, error) {
	return decodeSecret("previous_secret", c.PreviousSecret)
}

func decodeSecret(name, text string) ([]byte, error) {
	secret, err := base64.StdEncoding.DecodeString(text)
	if err != nil {
		return nil, fmt.Errorf("%s must be base64: %w", name, err)
	}
	if len(secret) > 0 && len(secret) < 16 {
		return nil, fmt.Errorf("%s must have at least 16 bytes, not %d", name, len(secret))
	}
	return secret, nil
}

// Level returns the lowest level to log.
func (c *Config) Level() (slog.Level, error) {
	var level slog.Level
	if err := level.UnmarshalText([]byte(c.LogLevel)); err != nil {
		return 0, errors.New("log_level must be debug, info, warn or error")
	}
	return level, nil
}

// Milliseconds converts a count to a duration.
func Milliseconds(count int) time.Duration { return time.Duration(count) * time.Millisecond }
