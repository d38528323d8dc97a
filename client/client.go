package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/clock"
	"github.com/kvd-io/kvd/storage/layout"
)

// Client reads and writes one namespace. It is safe for concurrent use. It does not retain keys or
// values after a call returns.
type Client struct {
	cfg            Config
	steady         clock.Steady // monotonic view of cfg.Clock
	pool           *pool
	transports     []*transport
	transportNames []string // "grpc", followed by the names of transports
	cache          *cache
	count          counters

	ctx       context.Context // canceled by Close
	cancel    context.CancelFunc
	nodes     atomic.Pointer[map[uint64]*node] // copy-on-write
	changed   broadcast                        // notified when a session or route changes
	epochs    atomic.Uint32                    // last nodeBoot.epoch assigned
	serials   atomic.Uint32                    // last session.serial assigned
	info      atomic.Pointer[cluster]          // set by the first session
	scheduler batchScheduler
	inflight  singleflight.Group // deduplicates concurrent metadata requests
	strays    sync.Map           // nodes of other clusters that were logged

	membersMu sync.Mutex // serializes membership updates
	members   membership // guarded by membersMu

	mu struct {
		sync.Mutex // also serializes updates to nodes
		closed     bool
		boots      map[uint64]*nodeBoot // latest boot by node ID
	}
	tasks tasks
}

// cluster holds the parameters that all nodes must agree on. Only the elements of shard are
// mutable.
type cluster struct {
	id        string
	namespace uint32
	immutable bool
	oneSided  bool
	seed      uint64
	shards    uint32
	maxKey    int
	maxValue  int
	shard     []shard // indexed by shard ID; element 0 is unused
}

// namespaceGrace is how long Dial retries an unknown namespace, which may have just been created.
const namespaceGrace = 300 * time.Millisecond

// Dial returns a Client once one node has accepted a session. It connects to the other nodes in the
// background. Slow, overloaded and starting nodes are retried with jittered backoff until ctx is
// done or Config.DialTimeout expires. Dial fails immediately if every endpoint refuses the
// connection or rejects the client.
//
// The Client is bound to Config.ClusterID or, if that is empty, to the cluster that the endpoints
// report. Nodes of any other cluster reject its requests. Dial returns [ErrWrongCluster] if the
// endpoints disagree; it waits only briefly for slow ones and logs a mismatch that it finds later.
//
// Other errors are [ErrInvalid], [ErrUnavailable], [ErrIncompatible], [ErrUnknownNamespace],
// [ErrDenied] and [ErrNoRDMA].
func Dial(ctx context.Context, cfg Config) (*Client, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.withDefaults()
	p, err := newPool(cfg)
	if err != nil {
		return nil, err
	}
	c := &Client{cfg: cfg, steady: clock.NewSteady(cfg.Clock), pool: p, cache: newCache(cfg.CacheEntries)}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.nodes.Store(&map[uint64]*node{})
	c.mu.boots = map[uint64]*nodeBoot{}
	if err := c.initTransports(); err != nil {
		return nil, errors.Join(err, c.Close())
	}
	ctx, cancel := context.WithTimeout(ctx, cfg.DialTimeout)
	defer cancel()
	ids := c.askIdentities()
	err = c.dialFirst(ctx)
	if differ := ids.decide(ctx, &cfg); differ != nil {
		err = differ
	}
	if err == nil && cfg.RequireRDMA {
		err = c.awaitRDMA(ctx)
	}
	if err != nil {
		_ = c.Close() // the dial error is more useful
		return nil, fmt.Errorf("dial: %w", err)
	}
	return c, nil
}

// dialStagger is how long Dial waits for one endpoint before also trying the next, so that an
// unresponsive host does not cost a full ConnectTimeout.
const dialStagger = 200 * time.Millisecond

// dialFirst asks the endpoints until one opens a session. It waits for nodes that are
// starting.
func (c *Client) dialFirst(ctx context.Context) error {
	graceEnds := time.Now().Add(namespaceGrace)
	for {
		s, failures := c.dialRound(ctx)
		if s != nil {
			c.addNode(s.nodeID, s.remote.addr, s)
			return nil
		}
		unknown, starting := 0, 0
		for _, err := range failures {
			if errors.Is(err, ErrUnknownNamespace) {
				unknown++
			}
			if reasonOf(err) == kvdv1.ErrorDetail_REASON_NOT_READY {
				starting++
			}
		}
		if starting > 0 && sleep(ctx, namespaceGrace/10) {
			continue
		}
		if unknown > 0 && time.Now().Before(graceEnds) && sleep(ctx, namespaceGrace/10) {
			continue
		}
		return dialFailed(failures)
	}
}

// dialRound tries each endpoint once, with staggered starts. It returns the first session that
// opens or, if none does, each endpoint's error.
func (c *Client) dialRound(ctx context.Context) (*session, []error) {
	type result struct {
		i   int
		s   *session
		err error
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	results := make(chan result, len(c.cfg.Endpoints))
	failures := make([]error, len(c.cfg.Endpoints))
	started, open := 0, 0
	// Close any sessions that open after the first.
	defer func() {
		c.tasks.spawn(func() {
			for ; open > 0; open-- {
				if r := <-results; r.s != nil {
					r.s.close()
					r.s.stream.stop()
				}
			}
		})
	}()
	for {
		var next <-chan time.Time
		if started < len(failures) {
			i := started
			if started++; !c.tasks.spawn(func() {
				s, err := c.openSession(ctx, c.ctx, c.cfg.Endpoints[i], 0)
				results <- result{i, s, err}
			}) {
				return nil, []error{ErrClosed}
			}
			open++
			next = time.After(dialStagger)
		}
		select {
		case r := <-results:
			open--
			if r.s != nil {
				return r.s, nil
			}
			failures[r.i] = r.err
			if open == 0 && started == len(failures) {
				return nil, failures
			}
		case <-next:
		}
	}
}

// dialFailed puts the failures of all endpoints into one sentence. Its class is the
// most telling one.
func dialFailed(failures []error) error {
	class := ErrUnavailable
	for _, of := range []error{ErrUnknownNamespace, ErrWrongCluster, ErrDenied, ErrInvalid, ErrIncompatible, ErrUnavailable} {
		for _, err := range failures {
			if errors.Is(err, of) {
				if len(failures) == 1 {
					return err
				}
				class = of
				return &rpcError{class: class, text: "no endpoint accepted a session: " + sentence(failures)}
			}
		}
	}
	return &rpcError{class: class, text: "no endpoint accepted a session: " + sentence(failures)}
}

// sentence joins what went wrong at each node. What several of them say alike is said
// once.
func sentence(errs []error) string {
	type saying struct {
		words string
		nodes []string // addresses; none: the words name no node, or do it in their own way
	}
	var info []saying
	for _, err := range errs {
		node, words := "", err.Error()
		if rest, ok := strings.CutPrefix(words, "node at "); ok {
			if addr, after, ok := strings.Cut(rest, ": "); ok && !strings.Contains(addr, " ") {
				node, words = addr, after
			}
		}
		i := slices.IndexFunc(info, func(s saying) bool { return s.words == words && (node == "") == (len(s.nodes) == 0) })
		if i < 0 {
			info, i = append(info, saying{words: words}), len(info)
		}
		if node != "" && !slices.Contains(info[i].nodes, node) {
			info[i].nodes = append(info[i].nodes, node)
		}
	}
	parts := make([]string, len(info))
	for i, s := range info {
		switch len(s.nodes) {
		case 0:
			parts[i] = s.words
		case 1:
			parts[i] = "node at " + s.nodes[0] + ": " + s.words
		default:
			parts[i] = "nodes at " + strings.Join(s.nodes, ", ") + ": " + s.words
		}
	}
	return strings.Join(parts, "; ")
}

// adoptCluster records the cluster parameters reported by the first session and checks that later
// sessions report the same ones.
func (c *Client) adoptCluster(o *kvdv1.SessionOpened) error {
	switch {
	case o.GetLayoutVersion() != layout.Version:
		return fmt.Errorf("%w: node uses memory layout %d but this client reads layout %d; use a client that matches the node's version",
			ErrIncompatible, o.GetLayoutVersion(), layout.Version)
	case o.GetShards() == 0 || o.GetShards() > maxShards:
		return fmt.Errorf("%w: shard count %d is not between 1 and %d", ErrIncompatible, o.GetShards(), maxShards)
	case c.cfg.ClusterID != "" && o.GetClusterId() != c.cfg.ClusterID:
		return fmt.Errorf("%w: the node is of cluster %s: want %s", ErrWrongCluster, o.GetClusterId(), c.cfg.ClusterID)
	}
	k := &cluster{
		id: o.GetClusterId(), namespace: o.GetNamespaceId(), immutable: o.GetImmutable(), oneSided: o.GetOneSided(),
		seed: o.GetHashSeed(), shards: o.GetShards(),
		maxKey: int(o.GetMaxKeyBytes()), maxValue: int(o.GetMaxValueBytes()),
		shard: make([]shard, o.GetShards()+1),
	}
	for i := range k.shard {
		k.shard[i].id = uint32(i)
	}
	if c.info.CompareAndSwap(nil, k) {
		return nil
	}
	have := c.info.Load()
	if have.id != k.id {
		return fmt.Errorf("%w: the node is of cluster %s: the others are of %s", ErrWrongCluster, k.id, have.id)
	}
	if have.seed != k.seed || have.shards != k.shards || have.namespace != k.namespace || have.immutable != k.immutable {
		return fmt.Errorf("%w: namespace or shard configuration differs between nodes; reconnect", ErrIncompatible)
	}
	return nil
}

// maxShards is the largest shard count that the client accepts from a node.
const maxShards = 1 << 16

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
	c.cancel()
	c.pool.close()
	var errs []error
	for _, t := range c.transports {
		errs = append(errs, t.close())
	}
	c.tasks.wait()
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

// Get reads a key into newly allocated memory. It returns [ErrNotFound] if the key does not exist
// and [ErrUnavailable] if the read does not complete before the deadline.
func (c *Client) Get(ctx context.Context, key []byte, opts ...ReadOption) (Value, error) {
	return c.GetInto(ctx, key, nil, opts...)
}
