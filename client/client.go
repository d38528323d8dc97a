package client

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/singleflight"

	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/loccache"
	"github.com/kvd-io/kvd/client/internal/writer"
	"github.com/kvd-io/kvd/internal/clock"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/storage/layout"
)

// Client reads and writes one namespace. It is safe for concurrent use. It does not retain keys or
// values after a call returns.
type Client struct {
	cfg            Config
	steady         clock.Steady // monotonic view of cfg.Clock
	pool           *conn.Pool
	transports     []*transport
	transportNames []string // "grpc", followed by the name of each entry in the transports field
	cache          *loccache.Cache
	count          counters

	ctx       context.Context // canceled by Close
	cancel    context.CancelFunc
	nodes     atomic.Pointer[map[uint64]*node] // copy-on-write
	changed   syncutil.Notifier                // notified when a session or route changes
	epochs    atomic.Uint32                    // the last value assigned to a nodeBoot.epoch
	serials   atomic.Uint32                    // the last value assigned to a session.serial
	info      atomic.Pointer[cluster]          // set by the first session
	scheduler batchScheduler
	inflight  singleflight.Group // deduplicates concurrent metadata requests
	writes    *writer.Streams
	bulk      *writer.Window // shared by large Puts, PutMany and all Writers
	getPool   sync.Pool      // of *getState

	membersMu sync.Mutex // serializes membership updates
	members   membership // guarded by membersMu

	mu struct {
		sync.Mutex // also serializes updates to Client.nodes
		closed     bool
		boots      map[uint64]*nodeBoot // each node's latest process incarnation, by node ID
	}
	tasks syncutil.Group
}

// cluster holds the parameters that all nodes must agree on. Only the elements of the shard slice
// are mutable.
type cluster struct {
	namespace uint32
	origin    string // empty for a replicated namespace
	immutable bool
	oneSided  bool
	seed      uint64
	shards    uint32
	maxKey    int
	maxValue  int
	shard     []shard // indexed by shard ID; element 0 is unused
}

func (c *Client) cluster() *cluster { return c.info.Load() }

// Close closes all sessions and connections. In-flight calls fail with [ErrClosed],
// [ErrUnavailable] or, for writes already sent, [ErrOutcomeUnknown].
func (c *Client) Close() error {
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

// Stats returns a snapshot of the Client's counters.
func (c *Client) Stats() Stats {
	s := c.count.snapshot(c.transportNames)
	for _, n := range c.sortedNodes() {
		s.Peers = append(s.Peers, n.stats())
	}
	return s
}

// ShardOf returns the key's shard, numbered from 1. The mapping never changes for a cluster.
func (c *Client) ShardOf(key []byte) uint32 {
	info := c.info.Load()
	return layout.HashKey(info.seed, key).Shard(info.shards)
}
