package session

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/internal/clock"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

// Special values for Config.Transport.
const (
	TransportAuto = "auto"
	TransportGRPC = "grpc"
)

// Config configures a Cluster. Package client documents the fields and applies their defaults.
type Config struct {
	conn.Config
	Namespace  string
	ClientName string

	Transport           string
	Providers           []rdma.Provider
	HostID              string
	RequireRDMA         bool
	RequireTLS          bool
	AllowPlaintextReads bool

	DialTimeout        time.Duration
	CallTimeout        time.Duration
	StallTimeout       time.Duration
	RetryMin, RetryMax time.Duration

	Jitter func(id uint64) float64
	Clock  interface{ Now() time.Time }
}

// NewBackoff returns an exponential backoff from first to limit, with jitter keyed by id.
func (c *Config) NewBackoff(id uint64, first, limit time.Duration) *backoff.Backoff {
	return &backoff.Backoff{Min: first, Max: limit, Jitter: func() float64 { return c.Jitter(id) }}
}

// A Cluster is a client's view of one namespace of a cluster: its nodes, the session with each, and
// the route to each shard's leader. It is safe for concurrent use.
type Cluster struct {
	cfg            Config
	steady         clock.Steady // monotonic view of cfg.Clock
	pool           *conn.Pool
	transports     []*transport
	transportNames []string // "grpc", followed by the name of each entry in the transports field

	ctx      context.Context // canceled by Close
	cancel   context.CancelFunc
	nodes    atomic.Pointer[map[uint64]*Node] // copy-on-write
	changed  syncutil.Notifier                // notified when a session or route changes
	epochs   atomic.Uint32                    // the last value assigned to a nodeBoot.epoch
	serials  atomic.Uint32                    // the last value assigned to a Session.serial
	info     atomic.Pointer[Namespace]        // set by the first session
	inflight singleflight.Group               // deduplicates concurrent metadata requests

	failedReports atomic.Uint32 // moves ReportLoaders on to the next node

	pathFallbacks   [MaxTransports][pathReasonCount]atomic.Uint64
	topologyUpdates atomic.Uint64

	waitWarning, blockedWarning warning

	membersMu sync.Mutex // serializes membership updates
	members   membership // guarded by membersMu

	mu struct {
		sync.Mutex // also serializes updates to Cluster.nodes
		closed     bool
		boots      map[uint64]*nodeBoot // each node's latest process incarnation, by node ID
	}
	tasks syncutil.Group
}

// Namespace holds the parameters that all nodes must agree on. Only the elements of the shard slice
// are mutable.
type Namespace struct {
	ID         uint32
	Origin     string // empty for a replicated namespace
	WritesBack bool   // has an origin and is writable
	Immutable  bool
	OneSided   bool
	Seed       uint64
	Shards     uint32
	maxKey     int
	maxName    int // of a new object in the origin, if WritesBack
	MaxValue   int
	ChunkGrace time.Duration // how long a replaced large value stays readable without a hold
	OriginTTL  time.Duration // if set, reads follow the origin and lag it by at most this long
	shardState []Shard       // indexed by shard ID; element 0 is unused
}

// Source says where the namespace's chunks come from, for the message of a timeout.
func (ns *Namespace) Source() string {
	if ns.Origin == "" {
		return "reading chunks"
	}
	return "cache of origin " + ns.Origin
}

// Namespace returns the parameters of the namespace. The caller must not modify them.
func (c *Cluster) Namespace() *Namespace { return c.info.Load() }

// Config returns the configuration. The caller must not modify it.
func (c *Cluster) Config() *Config { return &c.cfg }

// ID returns the ID of the cluster.
func (c *Cluster) ID() string { return c.pool.ClusterID() }

// Context returns a context that is done once Close has been called.
func (c *Cluster) Context() context.Context { return c.ctx }

// Tasks returns the group of background goroutines that Close waits for.
func (c *Cluster) Tasks() *syncutil.Group { return &c.tasks }

// Go runs f in one of the goroutines of Tasks. It returns false if the Cluster is closed.
func (c *Cluster) Go(f func()) bool { return c.tasks.Go(f) }

// Nanos returns a monotonic time in nanoseconds.
func (c *Cluster) Nanos() int64 { return c.steady.Nanos() }

// NanosAt converts t to the scale of Nanos.
func (c *Cluster) NanosAt(t time.Time) int64 { return c.steady.At(t) }

// Shard returns the shard with the given ID. IDs start at 1.
func (c *Cluster) Shard(id uint32) *Shard { return &c.Namespace().shardState[id] }

// HashKey returns the key's hash and shard.
func (c *Cluster) HashKey(key []byte) (layout.KeyHash, *Shard) {
	ns := c.Namespace()
	h := layout.HashKey(ns.Seed, key)
	return h, &ns.shardState[h.Shard(ns.Shards)]
}

// StoredKey returns the key under which a write to key is stored.
func (c *Cluster) StoredKey(key []byte) []byte {
	if ns := c.Namespace(); ns.WritesBack {
		return layout.WrittenKey(ns.ID, key)
	}
	return key
}

// CheckKey returns conn.ErrInvalid if applications cannot use the key.
func (c *Cluster) CheckKey(key []byte) error {
	switch limit := c.Namespace().maxKey; {
	case len(key) == 0:
		return fmt.Errorf("%w: empty key: keys must be 1 to %d bytes", conn.ErrInvalid, c.keyLimit())
	case len(key) > layout.MaxKeySize || limit > 0 && len(key) > limit:
		return fmt.Errorf("%w: key of %d bytes exceeds the limit of %d", conn.ErrKeyTooLong, len(key), c.keyLimit())
	case layout.IsChunkKey(key):
		return fmt.Errorf("%w: keys that start with %d 0xff bytes are reserved", conn.ErrInvalid, len(layout.ChunkPrefix))
	}
	return nil
}

func (c *Cluster) keyLimit() int {
	if limit := c.Namespace().maxKey; limit > 0 && limit < layout.MaxKeySize {
		return limit
	}
	return layout.MaxKeySize
}

// Close closes all sessions and connections and waits for the background goroutines.
func (c *Cluster) Close() error {
	c.mu.Lock()
	if c.mu.closed {
		c.mu.Unlock()
		return nil
	}
	c.mu.closed = true
	c.mu.Unlock()
	c.flushReports()
	c.cancel()
	c.pool.Close()
	var errs []error
	for _, t := range c.transports {
		errs = append(errs, t.close())
	}
	c.tasks.Close()
	return errors.Join(errs...)
}
