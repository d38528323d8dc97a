package session

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/internal/backoff"
)

// handoverTimeout is how long a call waits for a leader with a full disk to be replaced.
const handoverTimeout = 10 * time.Second

// RPC makes one attempt at an RPC to n.
type RPC = func(ctx context.Context, n *Node, r *conn.Remote) error

// LeaderCall retries an RPC until it reaches a shard's leader.
type LeaderCall struct {
	Cluster *Cluster
	Shard   *Shard
	Op      string // operation name for error messages

	Overload *backoff.Backoff // if set, replaces the default backoff when the node is overloaded

	tries    int
	Timeouts int // number of attempts that timed out
	last     error
	lastNode uint64 // ID of the node tried last
}

// Run calls f until it succeeds, fails with a non-retryable error or ctx is done. ctx must have a
// deadline, and f must classify its errors with conn.FromRPC.
func (l *LeaderCall) Run(ctx context.Context, f RPC) error {
	backoff := l.Cluster.NewBackoff(l.Shard.ID)
	hinted := 0
	var firstReadOnly time.Time
	for {
		// Check before every attempt: a write sent after the deadline could still be applied.
		if l.Cluster.ctx.Err() != nil || ctx.Err() != nil {
			return l.Cluster.AbortError(ctx, l.Op, "shard "+fmt.Sprint(l.Shard.ID), l.last)
		}
		began := time.Now()
		err := l.Try(ctx, f)
		if err == nil {
			return nil
		}
		// An attempt that the deadline cut short says less than the refusal before it.
		cutShort := ctx.Err() != nil || deadlineReached(ctx, time.Since(began))
		refused := conn.Overloaded(l.last) || errors.Is(l.last, conn.ErrReadOnly)
		if !cutShort || !refused {
			l.last = err
		}
		if ctx.Err() != nil {
			l.Shard.hint.CompareAndSwap(l.lastNode, 0) // the next call should try another node
			continue
		}
		if errors.Is(err, conn.ErrDirtyLimit) {
			l.Cluster.warnWaiting(err)
		}
		if conn.Overloaded(err) {
			// The node is applying backpressure, so the route is still valid.
			l.Cluster.Pause(ctx, conn.RetryAfter(err)+cmp.Or(l.Overload, backoff).Next())
			continue
		}
		if errors.Is(err, conn.ErrReadOnly) && conn.RetryAfter(err) > 0 {
			// Another replica may take over, after which this node redirects the call.
			if firstReadOnly.IsZero() {
				firstReadOnly = time.Now()
			}
			if time.Since(firstReadOnly) < handoverTimeout {
				l.Cluster.Pause(ctx, conn.RetryAfter(err))
				continue
			}
		}
		if l.Cluster.Permanent(err) || errors.Is(err, conn.ErrOutcomeUnknown) || errors.Is(err, conn.ErrReadOnly) ||
			errors.Is(err, conn.ErrExhausted) {
			return fmt.Errorf("%s: %w", l.Op, err)
		}
		l.tries++
		if hint := conn.LeaderHint(err); hint != 0 && hint != l.lastNode && hinted < 2 {
			hinted++
			l.Shard.hint.Store(hint)
			continue
		}
		hinted = 0
		l.Shard.hint.Store(0)
		l.Cluster.RefreshRoute(ctx, l.Shard, l.Shard.route.Load())
		l.Cluster.Pause(ctx, max(backoff.Next(), conn.RetryAfter(err)))
	}
}

// Permanent reports whether a call should stop retrying. If a node of another cluster has taken
// over one member's address, the call continues as long as other members are connected.
func (c *Cluster) Permanent(err error) bool {
	if errors.Is(err, conn.ErrWrongCluster) {
		return len(c.Sessions()) == 0
	}
	return conn.Permanent(err)
}

// Try makes one attempt, with a timeout so that a hung node leaves time to try another.
func (l *LeaderCall) Try(ctx context.Context, f RPC) error {
	n := l.Cluster.Leader(l.Shard, l.tries)
	if n == nil {
		return fmt.Errorf("%w: no node is reachable", conn.ErrUnavailable)
	}
	l.lastNode = n.ID
	limit := n.c.RPCTimeout(l.Timeouts)
	began := time.Now()
	err := n.TryWithTimeout(ctx, limit, f)
	if err != nil && time.Since(began) >= limit*9/10 {
		l.Timeouts++
	}
	return err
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
		n.markResponsive()
	case took >= limit*9/10:
		// Treat a failure just before the limit as a timeout, because the server enforces the same
		// deadline and may reach it first.
		n.unresponsive.Store(true)
	case deadlineReached(ctx, took) && took >= AttemptTimeout:
		// The caller's own deadline expired. A slow disk can cause that once, so mark the node
		// unresponsive only if calls keep timing out for unresponsiveAfter.
		now := n.c.steady.Nanos()
		n.silentSince.CompareAndSwap(0, now-int64(took))
		if since := n.silentSince.Load(); since != 0 && now-since >= int64(unresponsiveAfter) {
			n.unresponsive.Store(true)
		}
	case ctx.Err() == nil && !deadlineReached(ctx, took):
		n.markResponsive() // an error response also shows that the node is alive
	}
	return err
}

// deadlineReached reports whether a call ended at or just before ctx's deadline. The margin allows
// for the server timing out first.
func deadlineReached(ctx context.Context, took time.Duration) bool {
	end, ok := ctx.Deadline()
	return ok && time.Until(end) <= took/10 && !errors.Is(ctx.Err(), context.Canceled)
}

// unresponsiveAfter is how long calls with short deadlines must keep timing out before the node is
// marked unresponsive.
const unresponsiveAfter = 3 * AttemptTimeout

func (n *Node) markResponsive() {
	n.unresponsive.Store(false)
	n.silentSince.Store(0)
}

// penalty is a sort key that places unresponsive nodes last.
func (n *Node) penalty() int {
	if n.unresponsive.Load() {
		return 1
	}
	return 0
}

// Leader returns the shard's most likely leader. The tries parameter counts earlier attempts;
// after repeated failures, the other nodes are returned in turn.
func (c *Cluster) Leader(sh *Shard, tries int) *Node {
	nodes := *c.nodes.Load()
	if n := nodes[sh.hint.Load()]; n != nil && !n.unresponsive.Load() {
		return n
	}
	if r := sh.route.Load(); r != nil && !r.Leader.ended.Load() && tries%3 != 2 {
		if n := nodes[r.Leader.NodeID]; n != nil && !n.unresponsive.Load() {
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
			if n := nodes[info.leader]; n != nil && !n.unresponsive.Load() {
				return n
			}
		}
	}
	// No known leader is usable, so try another node, which can redirect the call. Prefer
	// responsive nodes to avoid waiting for a timeout.
	all := c.Nodes()
	for i := range all {
		if n := all[(tries+i)%len(all)]; n.Live() != nil && !n.unresponsive.Load() {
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
// leader. Otherwise the spread parameter selects the first node, which balances load. Unresponsive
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
	slices.SortStableFunc(list, func(a, b *Node) int { return cmp.Compare(a.penalty(), b.penalty()) })
	return list
}
