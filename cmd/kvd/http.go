package main

import (
	"net"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/base/hostcheck"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/web"
)

// serveHTTP starts the HTTP server. It returns nil if --http-listen is off.
func (s *startSettings) serveHTTP(node server.Config) (*web.Server, error) {
	if s.httpListen == "" {
		if s.pprof {
			return nil, cliflags.Usagef("--pprof cannot be used with --http-listen=off")
		}
		return nil, nil
	}
	cfg := web.Config{Pprof: s.pprof, Logger: node.Logger}
	secure, err := server.LoadTLS(node.TLS, node.Logger)
	if err != nil {
		return nil, err
	}
	scheme := "http"
	if secure != nil {
		scheme = "https"
		cfg.TLS = secure.HTTPConfig()
	}
	if secure == nil && node.Auth.Mode != server.AuthTokens { // either stops DNS rebinding
		ownNames := []string{node.AdvertiseAddr, node.ListenAddr, s.httpListen}
		cfg.Hosts = hostcheck.New(append(ownNames, s.allowedHosts...)...)
	}
	listen := net.Listen
	if s.isPrivate() {
		listen = listenForOwnUser
	}
	l, err := listen("tcp", s.httpListen)
	if err != nil {
		return nil, cliflags.Usagef("--http-listen %s: %w; use a free port on an address of this host",
			s.httpListen, err)
	}
	node.Logger.Info("serving the status page, probes and metrics", "url", scheme+"://"+l.Addr().String())
	return web.Serve(l, cfg), nil
}
