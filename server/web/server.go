// Package web is a node's HTTP server. It serves the liveness and readiness probes, Prometheus
// metrics, the status page and, optionally, profiles.
//
// The status page is plain JavaScript with no build step. It shows the nodes' Prometheus metrics, of
// which each node keeps ten minutes, so it agrees with an operator's dashboards. The serving node
// collects samples only while someone is looking, and filters them by each viewer's token.
//
// "kvctl status" does not fetch the page's data, because the HTTP port may be closed, but asks the
// nodes itself. Only an operator's token can run the health checks, so with any other token the command
// treats each silent server as a possible outage.
//
// The page shares its health checks and its diagnosis with "kvctl status", so the two agree. It
// says whether a job waits only if kvd's loader has measured the training loop's own wait. A
// loader's workers run ahead of the loop, so they can be busy without delaying it, and can seem
// idle while it starves. The wait of other loaders is not measured, because a sampler is not called
// when a wait begins, and wrapping PyTorch's iterators would change private methods for the whole
// process. Reconsider that if PyTorch offers a hook.
//
// The metrics need no token, because Prometheus would otherwise hold one that can read every
// namespace. They show a namespace's ID in place of its URL, since a hash would let anyone confirm
// a guess.
//
// This package is not public: it may change in any release.
package web

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/pprof"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/connlimit"
	"github.com/kvd-io/kvd/internal/base/hostcheck"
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
	Address() string
	ClusterID() string
	CheckReady(context.Context) error
	Authenticate(*http.Request) (operator bool, visible []*kvdv1.NamespaceInfo, err error)
	Connect(addr string) (grpc.ClientConnInterface, error)
	ServeMetrics(w http.ResponseWriter, r *http.Request, visible []*kvdv1.NamespaceInfo)
}

// Config configures a Server.
type Config struct {
	TLS   *tls.Config // nil serves plain HTTP
	Pprof bool        // serve /debug/pprof
	// Hosts, if set, limits the names under which the status page and the profiles are served. Probes
	// and metrics are public even with tokens, and their callers may use any name.
	Hosts  *hostcheck.Policy
	Logger *slog.Logger
}

// Server is an HTTP server for one node. It starts before the node and stops after it, so that
// probes work during a slow startup or shutdown.
type Server struct {
	http      *http.Server
	node      atomic.Pointer[Node] // nil until SetNode
	snapshots snapshotCache
}

// Serve accepts connections on l in the background and takes ownership of l.
func Serve(l net.Listener, cfg Config) *Server {
	s := &Server{}
	s.http = &http.Server{
		Handler: s.routes(cfg), MaxHeaderBytes: maxHeaderBytes,
		ReadTimeout: readTimeout, WriteTimeout: writeTimeout, IdleTimeout: idleTimeout,
		// Log net/http's errors at debug level, because anyone can cause them, for example with a
		// failed TLS handshake.
		ErrorLog: slog.NewLogLogger(cfg.Logger.Handler(), slog.LevelDebug),
	}
	l = connlimit.Listen(l, maxConns)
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

func (s *Server) routes(cfg Config) http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /healthz", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "ok") })
	mux.HandleFunc("GET /readyz", s.withNode(serveReady))
	mux.HandleFunc("GET /metrics", s.withNode(func(w http.ResponseWriter, r *http.Request, n Node) {
		n.ServeMetrics(w, r, visibleTo(r, n, cfg.Hosts))
	}))
	mux.Handle("GET /", checkHost(cfg.Hosts, s.privateRoutes(cfg.Pprof)))
	return mux
}

// visibleTo returns the namespaces whose URLs the sender of a request for the metrics may learn. A request that
// the status page would refuse still gets the metrics, so that the expiry of a token does not end the monitoring.
func visibleTo(r *http.Request, n Node, hosts *hostcheck.Policy) []*kvdv1.NamespaceInfo {
	if hosts != nil && hosts.Check(r.Context(), r.Host, r.Header.Get("Origin")) != nil {
		return nil
	}
	_, visible, _ := n.Authenticate(r) // there are none after an error
	return visible
}

func checkHost(hosts *hostcheck.Policy, next http.Handler) http.Handler {
	if hosts == nil {
		return next
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := hosts.Check(r.Context(), r.Host, r.Header.Get("Origin")); err != nil {
			http.Error(w, err.Error(), http.StatusForbidden)
			return
		}
		next.ServeHTTP(w, r)
	})
}

func (s *Server) privateRoutes(profiles bool) http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /api/status", s.withNode(s.serveStatus))
	mux.HandleFunc("GET /", serveStatic)
	if profiles {
		mux.HandleFunc("GET /debug/pprof/", s.forOperators(pprof.Index))
		mux.HandleFunc("GET /debug/pprof/profile", s.forOperators(pprof.Profile))
		mux.HandleFunc("GET /debug/pprof/trace", s.forOperators(pprof.Trace))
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

func (s *Server) forOperators(next http.HandlerFunc) http.HandlerFunc {
	return s.withNode(func(w http.ResponseWriter, r *http.Request, n Node) {
		switch operator, _, err := n.Authenticate(r); {
		case err != nil:
			writeAuthError(w, err)
		case !operator:
			http.Error(w, "an operator token is required", http.StatusForbidden)
		default:
			next(w, r)
		}
	})
}

func writeAuthError(w http.ResponseWriter, err error) {
	code := http.StatusServiceUnavailable
	switch status.Code(err) {
	case codes.Unauthenticated:
		w.Header().Set("WWW-Authenticate", "Bearer")
		code = http.StatusUnauthorized
	case codes.PermissionDenied:
		code = http.StatusForbidden
	}
	http.Error(w, status.Convert(err).Message(), code)
}

func serveReady(w http.ResponseWriter, r *http.Request, n Node) {
	if err := n.CheckReady(r.Context()); err != nil {
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
		return
	}
	fmt.Fprintln(w, "ok")
}
