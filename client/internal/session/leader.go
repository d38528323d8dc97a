package session

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/internal/backoff"
)

// RPC makes one attempt at an RPC to n.
type RPC = func(ctx context.Context, n *Node, r *conn.Remote) error

// Permanent reports whether a call should stop retrying. If a node of another cluster has taken
// over one member's address, the call continues as long as other members are connected.
func (c *Cluster) Permanent(err error) bool {
	if errors.Is(err, conn.ErrWrongCluster) {
		return len(c.Sessions()) == 0
	}
	return conn.Permanent(err)
}

// RPCTimeout doubles ConnectTimeout for each earlier timeout, so that a large value on a slow link
// eventually gets through.
func (c *Cluster) RPCTimeout(timeouts int) time.Duration {
	return c.cfg.ConnectTimeout << min(timeouts, 8)
}

// Try calls f once, bounded by ConnectTimeout.
func (n *Node) Try(ctx context.Context, f RPC) error {
	return n.TryWithTimeout(ctx, n.c.cfg.ConnectTimeout, f)
}

// TryWithTimeout calls f once, bounded by limit, and records whether the node responded.
func (n *Node) TryWithTimeout(ctx context.Context, limit time.Duration, f RPC) error {
	r, err := n.Remote()
	if err != nil {
		return err
	}
	call, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	began := time.Now()
	err = f(call, n, r)
	took := time.Since(began)
	switch {
	case err == nil:
		n.health.Answered()
	case took >= limit*9/10:
		// Treat a failure just before the limit as a timeout, because the server enforces the same
		// deadline and may reach it first.
		n.fail()
	case conn.DeadlineReached(ctx, took) && took >= AttemptTimeout:
		// The caller's own deadline expired, which a slow disk can cause too.
		n.suspect()
	case ctx.Err() == nil && !conn.DeadlineReached(ctx, took):
		n.health.Answered() // an error response also shows that the node is alive
	}
	return err
}

// Leader returns the shard's most likely leader. The tries parameter counts earlier attempts;
// after repeated failures, the other nodes are returned in turn.
func (c *Cluster) Leader(sh *Shard, tries int) *Node {
	nodes := *c.nodes.Load()
	if n := nodes[sh.hint.Load()]; n != nil && !n.silent() {
		return n
	}
	if r := sh.route.Load(); r != nil && !r.Leader.ended.Load() && tries%3 != 2 {
		if n := nodes[r.Leader.NodeID]; n != nil && !n.silent() {
			return n
		}
	}
	sessions := c.Sessions()
	if tries%3 != 2 {
		for _, s := range sessions {
			info := s.replicas[sh.ID].info.Load()
			if info == nil || info.leader == 0 || c.Session(info.leader) == nil {
				continue
			}
			// n is nil if the node was added after the nodes map was loaded.
			if n := nodes[info.leader]; n != nil && !n.silent() {
				return n
			}
		}
	}
	// No known leader is usable, so try another node, which can redirect the call. Prefer
	// responsive nodes to avoid waiting for a timeout.
	all := c.Nodes()
	for i := range all {
		if n := all[(tries+i)%len(all)]; n.Live() != nil && !n.silent() {
			return n
		}
	}
	for i := range all {
		if n := all[(tries+i)%len(all)]; n.Live() != nil {
			return n
		}
	}
	if len(all) > 0 {
		return all[tries%len(all)]
	}
	return nil
}

// NewBackoff returns the default backoff for retrying a request to a shard.
func (c *Cluster) NewBackoff(shard uint32) *backoff.Backoff {
	return c.cfg.NewBackoff(uint64(shard), c.cfg.RetryMin, c.cfg.RetryMax)
}

// Replicas returns the nodes that hold the shard. If leaderFirst is set, the list starts at the
// leader. Otherwise the spread parameter selects the first node, which balances load. Unhealthy
// nodes come last.
func (c *Cluster) Replicas(sh *Shard, spread uint64, leaderFirst bool) []*Node {
	var leader uint64
	var list []*Node
	nodes := c.Nodes()
	for _, n := range nodes {
		s := n.Live()
		if s == nil {
			continue
		}
		info := s.replicas[sh.ID].info.Load()
		if info == nil || !info.local {
			continue
		}
		list = append(list, n)
		if leader == 0 {
			leader = info.leader
		}
	}
	if rt := sh.route.Load(); rt != nil {
		leader = rt.Leader.NodeID
	}
	if len(list) == 0 {
		list = nodes // the client has no connection to any replica, so try every node
	}
	if len(list) == 0 {
		return nil
	}
	first := int(spread % uint64(len(list)))
	if i := slices.IndexFunc(list, func(n *Node) bool { return n.ID == leader }); i >= 0 && leaderFirst {
		first = i
	}
	list = slices.Concat(list[first:], list[:first])
	slices.SortStableFunc(list, func(a, b *Node) int { return cmp.Compare(a.health.State(), b.health.State()) })
	return list
}
