package peers

// Dry runs for `raftkv config check` and `raftkv doctor`: they check whether a new sidecar could use the current
// files, and whether the members would accept its connections.

import (
	"bytes"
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

// CheckFiles returns an error if a sidecar could not use these TLS files; nil files mean no TLS. OpenSSL knows more
// kinds of keys than Go, so the node cannot check this itself.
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
	return checkAuthorities(files.Authority, []byte(loaded.pems[authorityPEM]), issuers)
}

// checkAuthorities checks the PEM bundle of CA certificates that was read from path. Go skips a certificate that it
// cannot use. That is an error only if no usable one is among the issuers of this member's own chain.
func checkAuthorities(path string, bundle []byte, issuers [][]byte) error {
	var unusableErr error
	for block, rest := pem.Decode(bundle); block != nil; block, rest = pem.Decode(rest) {
		authority, err := parseUsable(block.Bytes)
		if err != nil {
			// Blocks of other types, such as keys, are not expected to parse.
			if block.Type == "CERTIFICATE" {
				unusableErr = fmt.Errorf("%s contains a CA certificate that Go cannot use: %w", path, err)
			}
			continue
		}
		for _, issuer := range issuers {
			if bytes.Equal(authority.RawSubject, issuer) {
				return nil
			}
		}
	}
	return unusableErr
}

// parseUsable parses a certificate, and returns an error if Go does not support its kind of key.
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
		tried.Go(func() {
			connection, err := m.Dial(m.ctx, Address{HostPort: hostPort, NodeID: nodeID}, peerpb.Kind_KIND_ASK)
			if err == nil {
				_ = connection.Close()
				return
			}
			mu.Lock()
			defer mu.Unlock()
			failed[nodeID] = err.Error()
		})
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
