package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/loccache"
	"github.com/kvd-io/kvd/client/internal/writer"
	"github.com/kvd-io/kvd/internal/clock"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/storage/layout"
)

// namespaceGrace is how long Dial retries an unknown namespace, which may have just been created.
const namespaceGrace = 300 * time.Millisecond

// Dial returns a Client once one node has accepted a session. It connects to the other nodes in the
// background. Slow, overloaded and starting nodes are retried with jittered backoff until ctx is
// done or Config.DialTimeout expires. Dial fails immediately if every endpoint refuses the
// connection or rejects the client.
//
// The Client is bound to Config.ClusterID or, if that is empty, to the cluster that the endpoints
// report. Nodes of any other cluster reject its requests. Dial returns [ErrWrongCluster] if the
// endpoints report different clusters. It waits only briefly for slow endpoints, so a mismatch
// found after Dial has returned is only logged.
//
// Other errors are [ErrInvalid], [ErrUnavailable], [ErrIncompatible], [ErrUnknownNamespace],
// [ErrDenied] and [ErrNoRDMA].
func Dial(ctx context.Context, cfg Config) (*Client, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.WithDefaults()
	p, err := conn.NewPool(cfg.connConfig())
	if err != nil {
		return nil, err
	}
	c := &Client{cfg: cfg, steady: clock.NewSteady(cfg.Clock), pool: p, cache: loccache.New(cfg.CacheEntries)}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.bulk = writer.NewWindow()
	c.writes = writer.NewStreams(c.ctx, &c.tasks, cfg.Jitter)
	c.getPool.New = func() any { return newGetState(c) }
	c.nodes.Store(&map[uint64]*node{})
	c.mu.boots = map[uint64]*nodeBoot{}
	if err := c.initTransports(); err != nil {
		return nil, errors.Join(err, c.Close())
	}
	ctx, cancel := context.WithTimeout(ctx, cfg.DialTimeout)
	defer cancel()
	err = c.dialFirst(ctx)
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

// dialFirst opens the first session. It retries until ctx is done as long as any endpoint's failure
// may be temporary.
func (c *Client) dialFirst(ctx context.Context) error {
	graceEnds := time.Now().Add(namespaceGrace)
	temporary := func(err error) bool {
		if e, ok := errors.AsType[*conn.Error](err); ok && e.Misconfigured {
			return false
		}
		return Retryable(err) || errors.Is(err, ErrUnknownNamespace) && time.Now().Before(graceEnds)
	}
	backoff := c.cfg.newBackoff(0, reopenMin, c.cfg.RetryMax, 0.5)
	var last error
	for round := 0; ; round++ {
		s, failures := c.dialRound(ctx, c.rpcTimeout(round))
		if s != nil {
			c.addNode(s.nodeID, s.remote.Addr, s)
			return nil
		}
		// Keep the previous errors if ctx interrupted this attempt, because they show the real
		// cause.
		if last == nil || ctx.Err() == nil {
			last = conn.Join(failures)
		}
		if !slices.ContainsFunc(failures, temporary) || !syncutil.Sleep(ctx, backoff.Next()) {
			return last
		}
	}
}

// dialRound tries each endpoint once, with staggered starts. It returns the first session that
// opens or, if none does, each endpoint's error.
func (c *Client) dialRound(ctx context.Context, timeout time.Duration) (*session, []error) {
	if len(c.cfg.Endpoints) > 1 { // a single endpoint needs no check that the cluster IDs agree
		if failures := c.pool.Discover(ctx); failures != nil {
			return nil, failures
		}
	}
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
		c.tasks.Go(func() {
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
			if started++; !c.tasks.Go(func() {
				s, err := c.openSession(ctx, c.ctx, c.cfg.Endpoints[i], 0, timeout)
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

// adoptCluster records the cluster parameters reported by the first session and checks that later
// sessions report the same ones.
func (c *Client) adoptCluster(o *kvdv1.SessionOpened) error {
	switch {
	case o.GetLayoutVersion() != layout.Version:
		return fmt.Errorf("%w: node uses memory layout %d but this client reads layout %d; use a client that matches the node's version",
			ErrIncompatible, o.GetLayoutVersion(), layout.Version)
	case o.GetShards() == 0 || o.GetShards() > maxShards:
		return fmt.Errorf("%w: shard count %d is not between 1 and %d", ErrIncompatible, o.GetShards(), maxShards)
	}
	if err := c.pool.Bind(o.GetClusterId()); err != nil {
		return err
	}
	k := &cluster{
		namespace: o.GetNamespaceId(), immutable: o.GetImmutable(), oneSided: o.GetOneSided(),
		seed: o.GetHashSeed(), shards: o.GetShards(), origin: o.GetOrigin(),
		maxKey: int(o.GetMaxKeyBytes()), maxValue: int(o.GetMaxInlineBytes()),
		shard: make([]shard, o.GetShards()+1),
	}
	for i := range k.shard {
		k.shard[i].id = uint32(i)
	}
	if c.info.CompareAndSwap(nil, k) {
		return nil
	}
	have := c.info.Load()
	if have.seed != k.seed || have.shards != k.shards || have.namespace != k.namespace ||
		have.immutable != k.immutable {
		return fmt.Errorf("%w: namespace or shard configuration differs between nodes; close this client and dial again", ErrIncompatible)
	}
	return nil
}

// maxShards is the largest shard count that the client accepts from a node.
const maxShards = 1 << 16
