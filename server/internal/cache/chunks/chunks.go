// Package chunks is how a node reaches chunks that may be on other nodes: replicated chunks at their
// replicas (replicated.go), cached chunks at their owners (owners.go), and written chunks at the holders
// of their pieces (holders.go). It ranks nodes and fails over between them as clients do, so both ask
// the same node for a chunk. The data of all but replicated chunks (fetch.go) travels in one-sided READs
// (link.go) where possible. The package performs no authorization.
//
// # Invariants
//
//  1. A chunk's data is passed on only if it matches the checksum in the other node's response.
//  2. Requests form no cycle. A node that reads through asks a relay or an owner, a relay asks an
//     owner, and an owner asks its predecessors, or the holders, only for what they have.
//  3. No READ writes to a buffer after the call that posted it has returned.
package chunks

import (
	"cmp"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"golang.org/x/sync/semaphore"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/server/internal/cluster/health"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
)

// Members describes the cluster's nodes. membership.Manager implements it.
type Members interface {
	// Members returns the nodes that can own chunks, and the version of that list.
	Members() ([]*kvdv1.Member, uint64)
	// Node returns a node's entry in the registry, or nil.
	Node(id uint64) *kvdv1.NodeRecord
	// SinceLastSeen returns the time since a node's last heartbeat, or false if there was none.
	SinceLastSeen(id uint64) (time.Duration, bool)
}

// Config configures a Reader. All fields except Providers, ReadBytes and Metrics are required.
type Config struct {
	NodeID   uint64
	HashSeed uint64
	Replicas Replicas
	Router   *router.Router
	Members  Members
	Dialer   peer.Dialer
	Health   *health.Table

	// Providers lists the transports for one-sided READs, in order of preference.
	Providers []rdma.Provider
	// ReadBytes limits the data of the READs in flight. The default is 64 MiB.
	ReadBytes int64

	Logger  *slog.Logger
	Metrics prometheus.Registerer
}

// Reader reads the chunks of all namespaces. It is safe for concurrent use.
type Reader struct {
	cfg        Config
	sessions   *sessionPool
	readMemory *semaphore.Weighted // in bytes
	late       lateResponses
	bytes      *prometheus.CounterVec
}

// NewReader returns a Reader, which the caller must close.
func NewReader(cfg Config) *Reader {
	cfg.ReadBytes = cmp.Or(cfg.ReadBytes, 64<<20)
	r := &Reader{cfg: cfg, readMemory: semaphore.NewWeighted(cfg.ReadBytes)}
	r.sessions = newSessionPool(&r.cfg)
	r.bytes = promauto.With(cfg.Metrics).NewCounterVec(prometheus.CounterOpts{
		Name: "kvd_cache_peer_bytes_total",
		Help: "Bytes of cached chunks that this node has read from other nodes, by transport.",
	}, []string{"namespace", "transport"})
	return r
}

// Close ends the sessions with other nodes. No call may be running.
func (r *Reader) Close() error { return r.sessions.close() }
