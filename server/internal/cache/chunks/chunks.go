// Package chunks is the client with which a node reads chunks from other nodes. It performs no
// authorization. There are four kinds of chunks:
//
//   - A cached chunk is part of an origin's object. It is read from its owner (owners.go), a relay
//     (relay.go) or a previous owner. Package readthrough explains those roles.
//   - An evictable chunk is read like a cached one, but only the owner in its receipt has it.
//   - A write-back chunk is part of a piece, and is read from the piece's holders (writeback.go).
//   - A replicated chunk is read from a replica of its Raft group (replicated.go).
//
// The package shares its ranking of nodes and its failover with the client library, so both ask the
// same node for a chunk. It is otherwise much smaller, because it READs only whole chunks, at
// addresses that a response supplies.
//
// # Reading a cached or write-back chunk
//
//  1. Reader.fetch gets a session with the other node, which provides a connection for one-sided
//     READs (session.go).
//  2. transfer.request sends a Fetch request. For each chunk, the response has a checksum and
//     either an address or the data.
//  3. transfer.collect READs the addresses, verifies the data, and passes it to the caller.
//  4. If a chunk could not be read or verified, for example because the other node has reused the
//     memory, Reader.fetch asks once more, for the data itself.
//
// A call has no deadline, so that a slow origin or a full link is not mistaken for a failure. It
// ends when the other node does not answer a ping (call.go).
//
// # Invariants
//
//  1. A chunk's data is passed on only if it matches the checksum in the other node's response,
//     because that node may overwrite the memory at any time.
//  2. Requests form no cycle, which could deadlock. A host cache asks a relay or an owner, and a
//     relay asks an owner. An owner asks previous owners or holders, and only for what they have.
//  3. No READ writes to a buffer after the call that posted it has returned, because the caller may
//     then reuse the buffer for another chunk.
package chunks

import (
	"cmp"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"golang.org/x/sync/semaphore"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/cluster/peerhealth"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
)

// Members describes the cluster's nodes. membership.Manager implements it.
type Members interface {
	// Members returns the nodes that can own chunks, and the version of that list.
	Members() ([]*kvdv1.Member, uint64)
	// Node returns a node's entry in the cluster's list of nodes, or nil.
	Node(id uint64) *kvdv1.NodeRecord
	// SinceAnyHeartbeat returns the time since the last heartbeat of any connected node but the
	// given one, or zero if there is no such node.
	SinceAnyHeartbeat(except uint64) time.Duration
}

// Peers reaches the other nodes. peer.Transport implements it.
type Peers interface {
	peer.Dialer
	// Unresponsive pings a node, and reports whether it has been silent for limit. It does not block.
	Unresponsive(id raft.NodeID, limit time.Duration) bool
}

// Config configures a Reader. All fields except Providers, ReadBytes and Metrics are required.
type Config struct {
	NodeID   uint64
	HashSeed uint64
	Replicas Replicas
	Router   *router.Router
	Members  Members
	Dialer   Peers
	Health   *peerhealth.Table

	// Providers lists the transports for reading other nodes' memory directly (one-sided READs), in
	// order of preference.
	Providers []rdma.Provider
	// ReadBytes limits the bytes being read from other nodes' memory at once. The default is 64
	// MiB.
	ReadBytes int64

	Logger  *slog.Logger
	Metrics prometheus.Registerer
}

// Reader reads the chunks of any namespace from other nodes. It is safe for concurrent use.
type Reader struct {
	cfg      Config
	sessions *sessionPool
	// readMemory limits the total bytes being read from other nodes' memory at once.
	readMemory *semaphore.Weighted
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
