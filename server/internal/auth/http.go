package auth

import "crypto/tls"

// HTTPConfig is like ServerConfig, but for the HTTP listener. It never requires a client
// certificate, because liveness probes cannot present one.
func (t *TLS) HTTPConfig() *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS12,
		GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
			cfg := t.serverConfig()
			// Without HTTP/2, the connection limit also limits concurrent requests.
			cfg.NextProtos = []string{"http/1.1"}
			if cfg.ClientAuth == tls.RequireAndVerifyClientCert {
				cfg.ClientAuth = tls.VerifyClientCertIfGiven
			}
			return cfg, nil
		},
	}
}
