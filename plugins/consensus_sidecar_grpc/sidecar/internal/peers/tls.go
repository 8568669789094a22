package peers

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"sync"
	"time"

	"raftkv/sidecar/internal/config"
)

const (
	// expiryNotice is how long before its expiry a certificate is logged, but at most the last third of its life.
	expiryNotice = 14 * 24 * time.Hour
	// problemLogInterval is the interval at which the same problem is logged again.
	problemLogInterval = time.Hour
)

// These are the positions of the files in certificates.pems.
const (
	certificatePEM = iota
	keyPEM
	authorityPEM
)

// ErrTLS means that the configured TLS files cannot be used.
var ErrTLS = errors.New("tls")

// certificates follows the files for mutual TLS, so that a renewal needs no restart. TLS checks a certificate only
// when a connection begins: a cluster runs on after its certificates have expired, until a member reconnects. So the
// expiry has to be announced.
type certificates struct {
	files  *config.TLS
	logger *slog.Logger

	mu         sync.Mutex
	pems       [3]string // certificate, key and CA, as last read
	loadErr    error     // why pems are not in use
	config     *tls.Config
	expires    time.Time
	warnBefore time.Duration
	loggedAt   map[string]time.Time // by log message
}

// loadCertificates reads the files; nil without TLS.
func loadCertificates(files *config.TLS, logger *slog.Logger) (*certificates, error) {
	if files == nil {
		return nil, nil
	}
	c := &certificates{files: files, logger: logger}
	if err := c.reload(); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrTLS, err)
	}
	return c, nil
}

// current rereads the TLS files, and returns the configuration for a new connection and the time at which its
// certificate expires, which it logs if that is near. While the files are unusable, for example half replaced, it
// returns the last usable configuration.
func (c *certificates) current() (*tls.Config, time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	previous := c.config
	if err := c.reload(); err != nil {
		c.logThrottled(c.logger.Warn, "the TLS files are unusable, so the previous ones stay in use", "reason", err.Error())
	}
	logFields := []any{"file", c.files.Certificate, "expires", c.expires.UTC().Format(time.RFC3339)}
	if c.config != previous {
		c.logger.Info("new TLS files are in use", logFields...)
	}
	switch left := time.Until(c.expires); {
	case left <= 0:
		c.logThrottled(c.logger.Error, "this member's certificate or its CA has expired, so new connections between "+
			"members fail; replace the files, no restart is needed", logFields...)
	case left < c.warnBefore:
		c.logThrottled(c.logger.Warn, "this member's certificate or its CA expires soon; replace the files, no "+
			"restart is needed", logFields...)
	}
	return c.config, c.expires
}

func (c *certificates) logThrottled(log func(string, ...any), message string, fields ...any) {
	if at, wasLogged := c.loggedAt[message]; !wasLogged || time.Since(at) >= problemLogInterval {
		c.loggedAt[message] = time.Now()
		log(message, fields...)
	}
}

// reload reads the files, and puts them to use if they have changed.
func (c *certificates) reload() error {
	var pems [3]string
	for i, path := range []string{c.files.Certificate, c.files.Key, c.files.Authority} {
		data, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		pems[i] = string(data)
	}
	if pems != c.pems || c.config == nil {
		c.pems, c.loggedAt = pems, map[string]time.Time{}
		c.loadErr = c.use([]byte(pems[certificatePEM]), []byte(pems[keyPEM]), []byte(pems[authorityPEM]))
	}
	return c.loadErr
}

// use builds the TLS configuration from the content of the files. After an error, the previous one stays in use.
func (c *certificates) use(chain, key, authority []byte) error {
	own, err := tls.X509KeyPair(chain, key)
	if err != nil {
		return err
	}
	pool := x509.NewCertPool()
	if !pool.AppendCertsFromPEM(authority) {
		return fmt.Errorf("%s holds no certificate", c.files.Authority)
	}
	c.config = &tls.Config{
		MinVersion:   tls.VersionTLS13,
		Certificates: []tls.Certificate{own},
		RootCAs:      pool,
		ClientCAs:    pool,
		ClientAuth:   tls.RequireAndVerifyClientCert,

		VerifyConnection: refuseClients,
	}
	first := firstToExpire(own, pool)
	c.expires, c.warnBefore = first.NotAfter, min(expiryNotice, first.NotAfter.Sub(first.NotBefore)/3)
	return nil
}

// refuseClients refuses a certificate that is only for clients, which the members' CA may sign too.
func refuseClients(state tls.ConnectionState) error {
	uses := state.PeerCertificates[0].ExtKeyUsage
	if len(uses) == 0 || slices.Contains(uses, x509.ExtKeyUsageServerAuth) || slices.Contains(uses, x509.ExtKeyUsageAny) {
		return nil
	}
	return errors.New("the peer's certificate is not a member's: it must allow both serverAuth and clientAuth")
}

// firstToExpire returns the certificate whose expiry breaks the chain from this member to its CA. Of several chains,
// as during a change of the CA, the longest-lived one counts. Without any chain, it returns the member's certificate.
func firstToExpire(own tls.Certificate, authorities *x509.CertPool) *x509.Certificate {
	chains, err := chainsToAuthority(own, authorities)
	if err != nil {
		return own.Leaf
	}
	byExpiry := func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) }
	var earliestOfEachChain []*x509.Certificate
	for _, chain := range chains {
		earliestOfEachChain = append(earliestOfEachChain, slices.MinFunc(chain, byExpiry))
	}
	return slices.MaxFunc(earliestOfEachChain, byExpiry)
}

// chainsToAuthority returns the chains from this member's certificate to a CA, even if they have expired.
func chainsToAuthority(own tls.Certificate, authorities *x509.CertPool) ([][]*x509.Certificate, error) {
	options := x509.VerifyOptions{
		Roots: authorities, Intermediates: x509.NewCertPool(), KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny},
	}
	for _, der := range own.Certificate[1:] {
		if intermediate, err := x509.ParseCertificate(der); err == nil {
			options.Intermediates.AddCert(intermediate)
		}
	}
	if chains, err := own.Leaf.Verify(options); err == nil {
		return chains, nil
	}
	// A part of the chain may have expired, but it was valid when the certificate was issued.
	options.CurrentTime = own.Leaf.NotBefore
	return own.Leaf.Verify(options)
}
