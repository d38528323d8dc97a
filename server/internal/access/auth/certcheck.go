package auth

import (
	"cmp"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"
)

var errUnusableCert = errors.New("unusable certificate")

// checkLeaf rejects a certificate that no client or peer would accept.
func (m *tlsMaterial) checkLeaf() error {
	allows := func(usage x509.ExtKeyUsage) bool {
		all := m.leaf.ExtKeyUsage
		return len(all) == 0 || slices.Contains(all, usage) || slices.Contains(all, x509.ExtKeyUsageAny)
	}
	switch {
	case time.Now().After(m.leaf.NotAfter):
		return fmt.Errorf("%w: it expired at %s; replace it with kvctl cert node --renew",
			errUnusableCert, m.leaf.NotAfter.Format(time.RFC3339))
	case !allows(x509.ExtKeyUsageServerAuth), m.peers != nil && !allows(x509.ExtKeyUsageClientAuth):
		return fmt.Errorf("%w: its extended key usage must include serverAuth and clientAuth; "+
			"create one with kvctl cert node", errUnusableCert)
	}
	return nil
}

// checkHost rejects a certificate that is not valid for the given host name or IP address. It does
// nothing if that argument is empty.
func (m *tlsMaterial) checkHost(host string) error {
	if host == "" || m.leaf.VerifyHostname(host) == nil {
		return nil
	}
	names := slices.Clone(m.leaf.DNSNames)
	for _, ip := range m.leaf.IPAddresses {
		names = append(names, ip.String())
	}
	return fmt.Errorf("%w: it covers [%s] but not the advertised host %s; "+
		"pass --advertise with the name in that list that belongs to this host, "+
		"or add the host with kvctl cert node --renew %[3]s",
		errUnusableCert, strings.Join(names, ", "), host)
}

// checkChain returns an error if the node's certificate does not chain to the CA that signs node
// certificates.
func (m *tlsMaterial) checkChain() error {
	if _, err := m.chains(); err != nil {
		return fmt.Errorf("%w: %w; check --tls-peer-ca and this host's clock", errUnusableCert, err)
	}
	return nil
}

// chains returns the valid chains from the node's certificate to the peer CAs or, without any, to the system's.
func (m *tlsMaterial) chains() ([][]*x509.Certificate, error) {
	intermediates := x509.NewCertPool()
	for _, der := range m.cert.Certificate[1:] {
		if c, err := x509.ParseCertificate(der); err == nil {
			intermediates.AddCert(c)
		}
	}
	return m.leaf.Verify(x509.VerifyOptions{Roots: m.peers, Intermediates: intermediates})
}

// chainExpiry returns when the last of the chains expires or, if there is none, the certificate itself.
func (m *tlsMaterial) chainExpiry() time.Time {
	chains, err := m.chains()
	if err != nil {
		return m.leaf.NotAfter
	}
	byExpiry := func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) }
	var firstToExpire []*x509.Certificate
	for _, chain := range chains {
		firstToExpire = append(firstToExpire, slices.MinFunc(chain, byExpiry))
	}
	return slices.MaxFunc(firstToExpire, byExpiry).NotAfter
}

// SetAddress checks that peers will accept the certificate of a node that advertises addr, and
// requires renewed certificates to cover the same host. It does nothing if t is nil.
func (t *TLS) SetAddress(addr string) error {
	if t == nil {
		return nil
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	m := t.mu.current
	host, _, _ := net.SplitHostPort(addr)
	if t.cfg.ServerName != "" {
		host = t.cfg.ServerName
		if err := m.leaf.VerifyHostname(host); err != nil {
			return fmt.Errorf("--tls-cert %s: %w: %w; change --tls-server-name", t.cfg.CertFile, errUnusableCert, err)
		}
	}
	if m.peers == nil {
		// No CA for authenticating other nodes is configured, so only clients verify this node's
		// certificate. Clients can be told to expect a name other than the node's host, so a
		// certificate that does not cover the host causes only a warning.
		if err := m.checkHost(host); err != nil {
			t.log.Warn("the certificate does not cover the advertised host; clients must set --server-name to verify this node",
				"err", err)
		}
		return nil
	}
	if err := cmp.Or(m.checkHost(host), m.checkChain()); err != nil {
		return fmt.Errorf("--tls-cert %s: %w", t.cfg.CertFile, err)
	}
	t.mu.host = host
	return nil
}
