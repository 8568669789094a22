package peers

// Dry runs for `raftkv config check` and `raftkv doctor`: they check whether a new sidecar could use the current
// files, and whether the members would accept its connections.

import (
	"context"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"time"

	"raftkv/sidecar/internal/config"
	"raftkv/sidecar/internal/peerpb"
)

// dryRunTimeout limits a dry run regardless of the sidecar's timeouts, because an operator waits for it.
const dryRunTimeout = 30 * time.Second

// CheckFiles returns why a sidecar could not work with these files. OpenSSL knows more kinds of keys than Go, so the
// node cannot tell.
func CheckFiles(files *config.TLS) error {
	loaded, err := loadCertificates(files, slog.New(slog.DiscardHandler))
	if loaded == nil {
		return err
	}
	own := loaded.config.Certificates[0]
	issuers := [][]byte{own.Leaf.RawIssuer}
	for _, der := range own.Certificate[1:] {
		intermediate, err := parseUsable(der)
		if err != nil {
			return fmt.Errorf("%s contains a CA certificate that Go cannot use: %w", files.Certificate, err)
		}
		issuers = append(issuers, intermediate.RawIssuer)
	}
	// Go skips a CA that it cannot use, which matters only if this member's chain needs it.
	var skipped error
	for block, rest := pem.Decode([]byte(loaded.pems[2])); block != nil; block, rest = pem.Decode(rest) {
		authority, err := parseUsable(block.Bytes)
		if err != nil && block.Type == "CERTIFICATE" {
			skipped = fmt.Errorf("%s contains a CA certificate that Go cannot use: %w", files.Authority, err)
		}
		for _, issuer := range issuers {
			if err == nil && string(authority.RawSubject) == string(issuer) {
				return nil
			}
		}
	}
	return skipped
}

func parseUsable(der []byte) (*x509.Certificate, error) {
	certificate, err := x509.ParseCertificate(der)
	if err == nil && certificate.PublicKeyAlgorithm == x509.UnknownPublicKeyAlgorithm {
		return nil, errors.New("unsupported public key algorithm")
	}
	return certificate, err
}

// DryRun opens a connection to each member, given as addresses by node id, and closes it after the handshake. It returns
// the reasons for failures by node id. A connection of KIND_ASK changes nothing at the other end, in any release.
func DryRun(c *config.Config, members map[string]string) (map[string]string, error) {
	handshaker, err := NewHandshaker(c, emptyState{c.ClusterID})
	if err != nil {
		return nil, err
	}
	quiet := slog.New(slog.DiscardHandler)
	secured, err := loadCertificates(c.TLS, quiet)
	if err != nil {
		return nil, err
	}
	m := &Mux{
		resolver: newResolver(net.DefaultResolver.LookupHost),
		config:   c, handshaker: handshaker, logger: quiet, tls: secured, ctx: context.Background(),
		timeout: min(dryRunTimeout, config.Milliseconds(c.PeerTimeoutMS)), open: map[*trackedConnection]peerInfo{},
	}
	failed := map[string]string{}
	var mu sync.Mutex
	var tried sync.WaitGroup
	for nodeID, hostPort := range members {
		tried.Add(1)
		go func() {
			defer tried.Done()
			connection, err := m.Dial(m.ctx, Address{HostPort: hostPort, NodeID: nodeID}, peerpb.Kind_KIND_ASK)
			if err == nil {
				_ = connection.Close()
				return
			}
			mu.Lock()
			defer mu.Unlock()
			failed[nodeID] = err.Error()
		}()
	}
	tried.Wait()
	return failed, nil
}

// emptyState is the LocalState of a process without a log.
type emptyState struct{ clusterID string }

func (s emptyState) History() ([]byte, string) { return nil, s.clusterID }
func (emptyState) DirectoryOf(string) string   { return "" }
func (emptyState) IsOnlyMember() bool          { return false }
func (emptyState) ClosedReason() string        { return "" }
