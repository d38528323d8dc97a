package tcp

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"math"
	"net"
	"time"

	"github.com/kvd-io/kvd/rdma"
)

// Provider configures the TCP transport. The zero value listens on loopback only.
type Provider struct {
	// ListenAddr is the host:port that a target listens on. The default is "127.0.0.1:0".
	ListenAddr string
	// AdvertiseAddr is the host or host:port that clients dial. The default is the listen address
	// or, if that is a wildcard, all unicast addresses of the host.
	AdvertiseAddr string
	// ServerTLS, if set, makes a target require TLS 1.3. It is cloned; use GetCertificate or
	// GetConfigForClient to rotate certificates. Set ClientAuth and ClientCAs for mutual TLS. A
	// client needs a token even if it has a certificate.
	//
	// Clients verify the dialed host if the certificate covers all advertised addresses, and the
	// first name in the certificate otherwise. To inspect the certificate, the target calls the
	// callbacks with a synthetic ClientHelloInfo that has no Conn.
	ServerTLS *tls.Config
	// ClientTLS must be set if and only if the target uses TLS. The provider clones it, so use
	// GetClientCertificate to rotate certificates. ClientTLS.ServerName overrides the name that the
	// target advertises.
	ClientTLS *tls.Config
	// RootCAs, if set, returns the CAs that a new connection trusts in place of ClientTLS.RootCAs.
	RootCAs func() *x509.CertPool

	// MaxConnections limits a target's pending and established connections. Beyond it, Accept
	// returns ErrExhausted. The default is 16384. Auxiliary connections may add a thirty-second of it.
	MaxConnections int
	// MaxReadBytes limits the size of one READ. It must be below 4 GiB and defaults to 16 MiB.
	MaxReadBytes int64
	// MaxInFlight is how many batches may be outstanding on one connection; a Post
	// beyond it completes with ErrExhausted. Default 16384.
	MaxInFlight int

	// AcceptTimeout is how long a client has to connect after Accept. The default is 10s.
	AcceptTimeout time.Duration
	// HandshakeTimeout limits the server side of the handshake, including TLS. The default is 5s.
	HandshakeTimeout time.Duration
}

const defaultConnectTimeout = 5 * time.Second

var _ rdma.Provider = Provider{}

// Name implements rdma.Provider.
func (p Provider) Name() string { return "tcp" }

func (p Provider) withDefaults() Provider {
	p.ListenAddr = cmp.Or(p.ListenAddr, "127.0.0.1:0")
	p.MaxConnections = cmp.Or(p.MaxConnections, 16384)
	p.MaxReadBytes = cmp.Or(p.MaxReadBytes, 16<<20)
	p.MaxInFlight = cmp.Or(p.MaxInFlight, 16384)
	p.AcceptTimeout = cmp.Or(p.AcceptTimeout, 10*time.Second)
	p.HandshakeTimeout = cmp.Or(p.HandshakeTimeout, 5*time.Second)
	return p
}

// Validate returns an error if the settings are invalid.
func (p Provider) Validate() error {
	p = p.withDefaults()
	var errs []error
	bad := func(field string, got any, want string) {
		errs = append(errs, fmt.Errorf("tcp: %s is %v: want %s", field, got, want))
	}
	if _, _, err := net.SplitHostPort(p.ListenAddr); err != nil {
		bad("ListenAddr", p.ListenAddr, "host:port")
	}
	if len(p.AdvertiseAddr) > maxAddrLen-len(":65535") {
		bad("AdvertiseAddr", p.AdvertiseAddr, "at most 249 bytes")
	}
	if p.MaxConnections < 0 {
		bad("MaxConnections", p.MaxConnections, "more than 0")
	}
	if p.MaxReadBytes < 0 || p.MaxReadBytes > math.MaxUint32 {
		bad("MaxReadBytes", p.MaxReadBytes, "1 to 4 GiB - 1")
	}
	if p.MaxInFlight < 0 {
		bad("MaxInFlight", p.MaxInFlight, "more than 0")
	}
	if p.AcceptTimeout < 0 {
		bad("AcceptTimeout", p.AcceptTimeout, "more than 0")
	}
	if p.HandshakeTimeout < 0 {
		bad("HandshakeTimeout", p.HandshakeTimeout, "more than 0")
	}
	if t := p.ServerTLS; t != nil && t.GetConfigForClient == nil {
		if len(t.Certificates) == 0 && t.GetCertificate == nil {
			bad("ServerTLS", "missing a certificate", "Certificates or GetCertificate")
		}
		if t.ClientAuth >= tls.VerifyClientCertIfGiven && t.ClientCAs == nil {
			// Without ClientCAs, crypto/tls would verify clients against the system roots and
			// accept any publicly trusted certificate.
			bad("ServerTLS", "missing ClientCAs", "the CA that signs clients' certificates")
		}
	}
	return errors.Join(errs...)
}

// deadPeerTimeout closes a connection whose data or keepalive probes go unacknowledged for this long.
// It does not detect a paused process, whose kernel still acknowledges.
const deadPeerTimeout = 30 * time.Second

// keepAlive probes rarely, because a node has thousands of idle connections. Those of a dead host end
// sooner, with the sessions that they belong to.
var keepAlive = net.KeepAliveConfig{Enable: true, Idle: 2 * time.Minute, Interval: 10 * time.Second, Count: 3}
