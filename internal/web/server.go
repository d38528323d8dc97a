// Package web is a node's HTTP server. It serves the liveness and readiness probes, Prometheus
// metrics, the status page and, optionally, profiles.
package web

import (
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/pprof"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// Limits on the resources that unauthenticated callers can hold.
const (
	maxConns       = 128
	maxHeaderBytes = 32 << 10
	readTimeout    = 5 * time.Second
	writeTimeout   = 30 * time.Second
	idleTimeout    = 90 * time.Second
)

// Node is the part of server.Node that a Server uses.
type Node interface {
	CheckReady() error
	MetricsHandler() http.Handler
}

// Config configures a Server.
type Config struct {
	TLS    *tls.Config // nil serves plain HTTP
	Pprof  bool        // serve /debug/pprof
	Logger *slog.Logger
}

// Server is an HTTP server for one node. It outlives the node at both ends, so that probes and
// profiles work during a slow startup or shutdown.
type Server struct {
	http *http.Server
	node atomic.Pointer[Node] // nil until SetNode

	mu struct {
		sync.Mutex
		conns []net.Conn // least recently active first
	}
}

// Serve accepts connections on l in the background and takes ownership of l.
func Serve(l net.Listener, cfg Config) *Server {
	s := &Server{}
	s.http = &http.Server{
		Handler: s.routes(cfg.Pprof), ConnState: s.limitConns, MaxHeaderBytes: maxHeaderBytes,
		ReadTimeout: readTimeout, WriteTimeout: writeTimeout, IdleTimeout: idleTimeout,
		// Anyone can cause these messages, for example with a failed TLS handshake.
		ErrorLog: slog.NewLogLogger(cfg.Logger.Handler(), slog.LevelDebug),
	}
	if cfg.TLS != nil {
		l = tls.NewListener(l, cfg.TLS)
	}
	go func() {
		if err := s.http.Serve(l); !errors.Is(err, http.ErrServerClosed) {
			cfg.Logger.Error("HTTP server failed", "err", err)
		}
	}()
	return s
}

// SetNode supplies the node once it has started.
func (s *Server) SetNode(n Node) { s.node.Store(&n) }

// Close closes the listener and aborts all requests.
func (s *Server) Close() error { return s.http.Close() }

func (s *Server) routes(profiles bool) http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /healthz", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "ok") })
	mux.HandleFunc("GET /readyz", s.withNode(serveReady))
	mux.HandleFunc("GET /metrics", s.withNode(func(w http.ResponseWriter, r *http.Request, n Node) {
		n.MetricsHandler().ServeHTTP(w, r)
	}))
	if profiles {
		mux.HandleFunc("GET /debug/pprof/", pprof.Index)
		mux.HandleFunc("GET /debug/pprof/profile", pprof.Profile)
		mux.HandleFunc("GET /debug/pprof/trace", pprof.Trace)
	}
	return mux
}

// withNode returns a handler that fails until the node has started and calls f afterward.
func (s *Server) withNode(f func(http.ResponseWriter, *http.Request, Node)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		n := s.node.Load()
		if n == nil {
			http.Error(w, "the node is starting", http.StatusServiceUnavailable)
			return
		}
		f(w, r, *n)
	}
}

func serveReady(w http.ResponseWriter, _ *http.Request, n Node) {
	if err := n.CheckReady(); err != nil {
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
		return
	}
	fmt.Fprintln(w, "ok")
}

// limitConns closes the least recently active connection when there are more than maxConns.
// Rejecting new connections instead would let idle ones block the liveness probe, and the node's
// supervisor would then kill it.
func (s *Server) limitConns(c net.Conn, state http.ConnState) {
	if t, ok := c.(*tls.Conn); ok {
		c = t.NetConn() // closing a TLS connection can block
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.conns = slices.DeleteFunc(s.mu.conns, func(o net.Conn) bool { return o == c })
	if state != http.StateClosed {
		s.mu.conns = append(s.mu.conns, c)
	}
	if len(s.mu.conns) > maxConns {
		_ = s.mu.conns[0].Close()
		s.mu.conns = slices.Delete(s.mu.conns, 0, 1)
	}
}
