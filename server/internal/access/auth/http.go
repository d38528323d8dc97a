package auth

import (
	"crypto/tls"
	"net"
	"net/http"
	"net/netip"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	grpcpeer "google.golang.org/grpc/peer"
)

// HTTPConfig is like ServerConfig, but for the HTTP listener. It never requires a client
// certificate, because liveness probes cannot present one.
func (t *TLS) HTTPConfig() *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS12,
		GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
			cfg := t.serverConfig()
			// Disable HTTP/2, so that each connection carries one request at a time and the limit
			// on connections also limits concurrent requests.
			cfg.NextProtos = []string{"http/1.1"}
			if cfg.ClientAuth == tls.RequireAndVerifyClientCert {
				cfg.ClientAuth = tls.VerifyClientCertIfGiven
			}
			return cfg, nil
		},
	}
}

// HTTPClient authenticates the sender of an HTTP request, as the Client method does for gRPC. A
// token is sufficient, since browsers rarely have a client certificate. If token authentication is
// off and the node requires mutual TLS, the caller must present a certificate.
func (a *Authenticator) HTTPClient(r *http.Request) (Principal, error) {
	t := a.Credentials.TLS
	if a.Config.Mode != ModeTokens && t != nil && t.serverConfig().ClientAuth == tls.RequireAndVerifyClientCert &&
		(r.TLS == nil || len(r.TLS.VerifiedChains) == 0) {
		return Principal{}, denied("a client certificate is required")
	}
	from, _ := netip.ParseAddrPort(r.RemoteAddr) // an unparsable address is treated as non-loopback
	p := &grpcpeer.Peer{Addr: net.TCPAddrFromAddrPort(from)}
	if r.TLS != nil {
		p.AuthInfo = credentials.TLSInfo{State: *r.TLS}
	}
	ctx := metadata.NewIncomingContext(r.Context(), metadata.MD{AuthorizationKey: r.Header.Values("Authorization")})
	ctx = grpcpeer.NewContext(ctx, p)
	principal, err := a.Client(ctx)
	if IsUnknownToken(err) {
		return a.Recheck(ctx)
	}
	return principal, err
}
