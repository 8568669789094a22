package peers_test

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"log/slog"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"raftkv/sidecar/internal/config"
	"raftkv/sidecar/internal/peerpb"
	"raftkv/sidecar/internal/peers"
)

const day = 24 * time.Hour

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// issue writes a new CA and a certificate from it for 127.0.0.1. Both are a year old, and expire after the given
// times.
func issue(t *testing.T, folder string, ownLeft, authorityLeft time.Duration, uses ...x509.ExtKeyUsage) *config.TLS {
	t.Helper()
	write := func(file, kind string, data []byte) string {
		path := filepath.Join(folder, file)
		must(t, os.WriteFile(path, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: data}), 0o600))
		return path
	}
	template := func(name string, left time.Duration) (*x509.Certificate, *ecdsa.PrivateKey) {
		key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
		must(t, err)
		return &x509.Certificate{
			SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: name}, IsCA: name == "ca",
			BasicConstraintsValid: true, NotBefore: time.Now().Add(-365 * day), NotAfter: time.Now().Add(left),
			IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		}, key
	}
	ca, caKey := template("ca", authorityLeft)
	own, ownKey := template("member", ownLeft)
	own.ExtKeyUsage = uses
	caDER, err := x509.CreateCertificate(rand.Reader, ca, ca, &caKey.PublicKey, caKey)
	must(t, err)
	ownDER, err := x509.CreateCertificate(rand.Reader, own, ca, &ownKey.PublicKey, caKey)
	must(t, err)
	keyDER, err := x509.MarshalECPrivateKey(ownKey)
	must(t, err)
	return &config.TLS{
		Certificate: write("own.pem", "CERTIFICATE", ownDER), Key: write("key.pem", "EC PRIVATE KEY", keyDER),
		Authority: write("ca.pem", "CERTIFICATE", caDER),
	}
}

type logged struct {
	mu    sync.Mutex
	lines bytes.Buffer
}

func (l *logged) Write(line []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.lines.Write(line)
}

func (l *logged) count(text string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Count(l.lines.String(), text)
}

func open(t *testing.T, nodeID string, files *config.TLS, timeoutMS int) *peers.Mux {
	t.Helper()
	port, _ := openLogged(t, nodeID, files, timeoutMS)
	return port
}

func openLogged(t *testing.T, nodeID string, files *config.TLS, timeoutMS int) (*peers.Mux, *logged) {
	t.Helper()
	one, _ := ends()
	one.config.NodeID, one.config.TLS, one.config.PeerTimeoutMS = nodeID, files, timeoutMS
	return listen(t, one)
}

func listen(t *testing.T, one end) (*peers.Mux, *logged) {
	t.Helper()
	handshaker, err := peers.NewHandshaker(&one.config, one.known)
	must(t, err)
	log := &logged{}
	port, err := peers.Listen(&one.config, handshaker, slog.New(slog.NewTextHandler(log, nil)))
	must(t, err)
	t.Cleanup(port.Close)
	return port, log
}

// connect opens a connection to the node n2, and closes it.
func connect(t *testing.T, caller, called *peers.Mux) error {
	t.Helper()
	line := called.Listener(peerpb.Kind_KIND_CALLS)
	address := peers.Address{HostPort: line.Addr().String(), NodeID: "n2"}
	connection, err := caller.Dial(context.Background(), address, peerpb.Kind_KIND_CALLS)
	if err != nil {
		return err
	}
	accepted, err := line.Accept()
	must(t, err)
	_ = accepted.Close()
	_ = connection.Close()
	return nil
}

// A certificate that is only for clients does not admit a member, although the members' CA has signed it.
func TestClientCertificateIsRefusedOnThePeerPort(t *testing.T) {
	for _, uses := range [][]x509.ExtKeyUsage{{x509.ExtKeyUsageClientAuth}, {x509.ExtKeyUsageClientAuth, x509.ExtKeyUsageServerAuth}} {
		caller, called := issue(t, t.TempDir(), day, day, uses...), issue(t, t.TempDir(), day, day)
		caller.Authority, called.Authority = called.Authority, caller.Authority
		err := connect(t, open(t, "n1", caller, 20_000), open(t, "n2", called, 20_000))
		if (err == nil) != (len(uses) == 2) {
			t.Fatal(uses, err)
		}
	}
}

// With TLS, only a peer with a certificate from the CA gets as far as the peer handshake, as caller or as listener.
func TestTLSRequiresACertificateFromTheCA(t *testing.T) {
	ours, theirs := issue(t, t.TempDir(), day, day), issue(t, t.TempDir(), day, day)
	theirs.Authority = ours.Authority // the stranger accepts the member, so that only the member's check can refuse
	for name, c := range map[string]struct {
		caller, called *config.TLS
		timeoutMS      int
		works          bool
	}{
		"both from the CA":         {ours, ours, 20_000, true},
		"caller from another CA":   {theirs, ours, 20_000, false},
		"listener from another CA": {ours, theirs, 20_000, false},
		"caller without TLS":       {nil, ours, 500, false}, // both ends wait then
	} {
		t.Run(name, func(t *testing.T) {
			caller, called := open(t, "n1", c.caller, c.timeoutMS), open(t, "n2", c.called, 20_000)
			if err := connect(t, caller, called); (err == nil) != c.works {
				t.Fatal(err)
			}
		})
	}
}

// The time until a certificate or its CA expires is reported, and an upcoming or past expiry is logged once.
func TestCertificateExpiryIsReportedInAdvance(t *testing.T) {
	for name, c := range map[string]struct {
		own, authority time.Duration
		soon, ended    int
	}{
		"far away":            {100 * day, 200 * day, 0, 0},
		"own soon":            {3 * day, 200 * day, 1, 0},
		"authority soon":      {100 * day, 3 * day, 1, 0},
		"own has ended":       {-day, 200 * day, 0, 1},
		"authority has ended": {100 * day, -day, 0, 1},
	} {
		t.Run(name, func(t *testing.T) {
			port, log := openLogged(t, "n1", issue(t, t.TempDir(), c.own, c.authority), 20_000)
			port.CertificateLeft()
			left, has := port.CertificateLeft()
			if !has || (left-min(c.own, c.authority)).Abs() > time.Hour {
				t.Fatal(left, has)
			}
			if log.count("expires soon") != c.soon || log.count("has expired") != c.ended {
				t.Fatal(log.lines.String())
			}
		})
	}
	plain := open(t, "n1", nil, 20_000)
	if _, has := plain.CertificateLeft(); has {
		t.Fatal("a certificate without TLS")
	}
}

// New files take effect without a restart, and half-replaced ones break nothing.
func TestRenewedCertificatesNeedNoRestart(t *testing.T) {
	folder := t.TempDir()
	files := issue(t, folder, -day, 200*day)
	caller, log := openLogged(t, "n1", files, 20_000)
	called := open(t, "n2", files, 20_000)
	if err := connect(t, caller, called); err == nil || !strings.Contains(err.Error(), "expired") {
		t.Fatal(err)
	}
	issue(t, folder, 100*day, 200*day)
	must(t, connect(t, caller, called))
	must(t, os.WriteFile(files.Key, nil, 0o600))
	must(t, connect(t, caller, called))
	must(t, os.Remove(files.Authority))
	must(t, connect(t, caller, called))
	if log.count("new TLS files are in use") != 1 || log.count("the previous ones stay in use") != 1 {
		t.Fatal(log.lines.String())
	}
}
