package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/pprof"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/server"
)

// metricsServer serves /metrics and /debug/pprof. Profiles are available before the node has
// started, to help debug a stuck startup. A nil metricsServer is valid and does nothing.
type metricsServer struct {
	http *http.Server
	node atomic.Pointer[server.Node]
}

// listenMetrics starts a server on addr. It returns nil if addr is empty.
func listenMetrics(addr string, log *slog.Logger) (*metricsServer, error) {
	if addr == "" {
		return nil, nil
	}
	l, err := net.Listen("tcp", addr)
	if err != nil {
		return nil, usageError{fmt.Errorf("metrics-listen %s: %w", addr, err)}
	}
	m := &metricsServer{}
	mux := http.NewServeMux()
	mux.HandleFunc("/metrics", func(w http.ResponseWriter, r *http.Request) {
		node := m.node.Load()
		if node == nil {
			http.Error(w, "the node is starting", http.StatusServiceUnavailable)
			return
		}
		node.MetricsHandler().ServeHTTP(w, r)
	})
	mux.HandleFunc("/debug/pprof/", pprof.Index)
	mux.HandleFunc("/debug/pprof/profile", pprof.Profile)
	mux.HandleFunc("/debug/pprof/trace", pprof.Trace)
	m.http = &http.Server{Handler: mux, ReadHeaderTimeout: 5 * time.Second}
	go func() {
		if err := m.http.Serve(l); !errors.Is(err, http.ErrServerClosed) {
			log.Error("metrics server failed", "err", err)
		}
	}()
	return m, nil
}

// setNode starts serving the metrics of n.
func (m *metricsServer) setNode(n *server.Node) {
	if m != nil {
		m.node.Store(n)
	}
}

// metricsGrace limits how long shutdown waits for in-flight requests, so that a long profile or a
// stalled client cannot delay it.
const metricsGrace = time.Second

// stop shuts the server down, aborting requests that outlast metricsGrace.
func (m *metricsServer) stop(ctx context.Context) error {
	if m == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, metricsGrace)
	defer cancel()
	if m.http.Shutdown(ctx) == nil {
		return nil
	}
	return m.http.Close()
}

// close shuts the server down immediately. It is safe to call after stop.
func (m *metricsServer) close() {
	if m != nil {
		_ = m.http.Close()
	}
}
