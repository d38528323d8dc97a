package listing

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/internal/backoff"
)

// maxRedirects is the number of retries that follow a node's hint about the leader without backing
// off. It is limited because nodes can point at each other during an election.
const maxRedirects = 2

// router implements Router with a client's sessions.
type router struct {
	cluster  *session.Cluster
	stale    bool // any replica may answer
	backoff  *backoff.Backoff
	nodes    map[uint64]*session.Node // those that Route has returned
	retries  int
	timeouts atomic.Int32 // number of requests that timed out
}

// NewRouter returns a Router for one page with the given consistency. The context of its calls must
// have a deadline.
func NewRouter(c *session.Cluster, consistency kvdv1.Consistency) Router {
	return &router{
		cluster: c,
		stale:   consistency == kvdv1.Consistency_CONSISTENCY_STALE,
		backoff: c.NewBackoff(0),
		nodes:   map[uint64]*session.Node{},
	}
}

func (r *router) Shards() uint32 { return r.cluster.Namespace().Shards }

func (r *router) Route(shard uint32) uint64 {
	sh := r.cluster.Shard(shard)
	var n *session.Node
	if !r.stale {
		n = r.cluster.Leader(sh, r.retries)
	} else if replicas := r.cluster.Replicas(sh, uint64(shard), true); len(replicas) > 0 {
		n = replicas[r.retries%len(replicas)]
	}
	if n == nil {
		return 0
	}
	r.nodes[n.ID] = n
	return n.ID
}

func (r *router) List(ctx context.Context, node uint64, req *kvdv1.ListRequest) (*kvdv1.ListResponse, map[uint32]error) {
	failed := map[uint32]error{}
	n := r.nodes[node]
	page, err := r.call(ctx, n, req)
	for _, shard := range req.GetShards() {
		sh := r.cluster.Shard(shard)
		itemErr := page.GetErrors()[shard]
		switch {
		case err != nil:
			// Even if the error names a leader, it does not say of which shard.
			failed[shard] = err
			sh.SetHint(0)
		case itemErr != nil:
			failed[shard] = conn.FromDetail(n.Addr(), itemErr.GetDetail(), itemErr.GetMessage())
			sh.SetHint(conn.LeaderHint(failed[shard]))
		case !r.stale:
			sh.Observe(page.GetApplied()[shard])
		}
	}
	return page, failed
}

// call sends req to n, which is nil if no node is known.
func (r *router) call(ctx context.Context, n *session.Node, req *kvdv1.ListRequest) (*kvdv1.ListResponse, error) {
	if n == nil {
		return nil, fmt.Errorf("%w: no node is reachable", conn.ErrUnavailable)
	}
	var page *kvdv1.ListResponse
	limit := r.cluster.RPCTimeout(int(r.timeouts.Load()))
	began := time.Now()
	err := n.TryWithTimeout(ctx, limit, func(ctx context.Context, _ *session.Node, remote *conn.Remote) (err error) {
		page, err = remote.KV.List(ctx, req)
		return conn.FromRPC(remote.Addr, err)
	})
	if err != nil && time.Since(began) >= limit*9/10 {
		r.timeouts.Add(1)
	}
	return page, err
}

func (r *router) PrepareRetry(ctx context.Context, failed map[uint32]error) error {
	shards := slices.Sorted(maps.Keys(failed))
	redirected := r.retries < maxRedirects
	var wait time.Duration
	for _, shard := range shards {
		err := failed[shard]
		if r.cluster.Permanent(err) {
			return fmt.Errorf("list: %w", err)
		}
		redirected = redirected && conn.LeaderHint(err) != 0
		wait = max(wait, conn.RetryAfter(err))
		if !r.stale && !conn.Overloaded(err) {
			sh := r.cluster.Shard(shard)
			r.cluster.RefreshRouteAsync(sh, sh.Route())
		}
	}
	r.retries++
	if !redirected {
		r.cluster.Pause(ctx, max(wait, r.backoff.Next()))
	}
	if ctx.Err() != nil || r.cluster.Context().Err() != nil {
		return r.cluster.AbortError(ctx, "list", fmt.Sprint("shard ", shards[0]), failed[shards[0]])
	}
	return nil
}
