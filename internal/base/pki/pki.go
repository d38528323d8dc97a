// Package pki issues the certificates of a cluster and defines how they are stored.
//
// One CA can sign both nodes and clients. A client certificate names no host and does not allow
// server authentication, so its holder cannot act as a node.
package pki

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"regexp"
	"syscall"
	"time"
)

// File names in a credentials directory. The first three are those of a Kubernetes TLS secret.
const (
	CAFile        = "ca.crt"
	CertFile      = "tls.crt"
	KeyFile       = "tls.key"
	RootTokenFile = "root.token"
)

// RenewBefore is how long before its expiry a certificate is due for renewal.
const RenewBefore = 30 * 24 * time.Hour

const (
	caLifetime = 10 * 365 * 24 * time.Hour
	// clockSkew backdates certificates, so that they are valid on hosts with a slow clock.
	clockSkew = time.Hour
)

// KeyPair is a PEM-encoded certificate and its private key.
type KeyPair struct{ Cert, Key []byte }

// NewCA returns a self-signed CA that is valid for ten years.
func NewCA() (KeyPair, error) {
	return sign(&x509.Certificate{
		Subject:               pkix.Name{CommonName: "kvd CA " + rand.Text()[:8]},
		NotAfter:              time.Now().Add(caLifetime),
		IsCA:                  true,
		BasicConstraintsValid: true,
		MaxPathLenZero:        true,
		KeyUsage:              x509.KeyUsageCertSign,
	}, nil, nil)
}

var dnsName = regexp.MustCompile(`^(\*\.)?[\w-]+(\.[\w-]+)*$`)

// Issue returns a node certificate that is valid for the given hosts. Without hosts, it returns a
// client certificate. A host is an IP address or a DNS name, optionally with a leading wildcard.
func Issue(ca KeyPair, name string, lifetime time.Duration, hosts ...string) (KeyPair, error) {
	issuer, err := tls.X509KeyPair(ca.Cert, ca.Key)
	if err != nil {
		return KeyPair{}, fmt.Errorf("load CA: %w", err)
	}
	cert := &x509.Certificate{
		Subject: pkix.Name{CommonName: name}, NotAfter: time.Now().Add(lifetime),
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	switch {
	case !issuer.Leaf.IsCA:
		return KeyPair{}, errors.New("load CA: its certificate is not permitted to sign other certificates")
	case cert.NotAfter.After(issuer.Leaf.NotAfter):
		return KeyPair{}, fmt.Errorf("the CA is valid only until %s; choose a shorter lifetime or run "+
			"kvctl cert ca --renew",
			issuer.Leaf.NotAfter.Format(time.DateOnly))
	case len(hosts) > 0:
		cert.ExtKeyUsage = append(cert.ExtKeyUsage, x509.ExtKeyUsageServerAuth)
	}
	for _, host := range hosts {
		switch ip := net.ParseIP(host); {
		case ip != nil:
			cert.IPAddresses = append(cert.IPAddresses, ip)
		case dnsName.MatchString(host):
			cert.DNSNames = append(cert.DNSNames, host)
		default:
			return KeyPair{}, fmt.Errorf("invalid host %q: expected a DNS name or an IP address without a port", host)
		}
	}
	return sign(cert, issuer.Leaf, issuer.PrivateKey)
}

// sign generates a key for cert and signs it. If issuer is nil, the certificate is self-signed.
func sign(cert, issuer *x509.Certificate, issuerKey any) (KeyPair, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return KeyPair{}, err
	}
	if issuer == nil {
		issuer, issuerKey = cert, key
	}
	cert.NotBefore = time.Now().Add(-clockSkew)
	certDER, err := x509.CreateCertificate(rand.Reader, cert, issuer, key.Public(), issuerKey)
	if err != nil {
		return KeyPair{}, err
	}
	keyDER, err := x509.MarshalPKCS8PrivateKey(key)
	return KeyPair{
		Cert: pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certDER}),
		Key:  pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyDER}),
	}, err
}

// Exposed reports whether a secret file is accessible to more users than necessary. Group read
// access is necessary if another user owns the file, which is how Kubernetes mounts secrets.
func Exposed(file fs.FileInfo) bool {
	mode := file.Mode().Perm()
	if stat, ok := file.Sys().(*syscall.Stat_t); ok && int(stat.Uid) != os.Geteuid() {
		mode &^= 0o040
	}
	return mode&0o077 != 0
}
