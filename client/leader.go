package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client/internal/conn"
)

// rpcFunc makes one attempt at an RPC to n.
type rpcFunc func(ctx context.Context, n *node, r *conn.Remote) error

// leaderCall retries an RPC until it reaches a shard's leader.
type leaderCall struct {
	c  *Client
	sh *shard
	op string // operation name for error messages

	overload *conn.Backoff // if set, replaces the default backoff when the node is overloaded

	tries    int
	timeouts int // number of attempts that timed out
	last     error
	lastNode uint64 // ID of the node tried last
}

// run calls f until it succeeds, fails with a non-retryable error or ctx is done. ctx must have a
// deadline, and f must classify its errors with conn.FromRPC.
func (l *leaderCall) run(ctx context.Context, f rpcFunc) error {
	backoff := l.c.newBackoff(l.sh.id)
	hinted := 0
	for {
		// Check before every attempt: a write sent after the deadline could still be applied.
		if l.c.ctx.Err() != nil || ctx.Err() != nil {
			return l.c.abortError(ctx, l.op, "shard "+fmt.Sprint(l.sh.id), l.last)
		}
		err := l.try(ctx, f)
		if err == nil {
			return nil
		}
		l.last = err
		if ctx.Err() != nil {
			l.sh.hint.CompareAndSwap(l.lastNode, 0) // the next call should try another node
			continue
		}
		if conn.Overloaded(err) {
			// The node is applying backpressure, so the route is still valid.
			l.c.pauseFor(ctx, conn.RetryAfter(err)+cmp.Or(l.overload, backoff).Next())
			continue
		}
		if l.c.permanent(err) || errors.Is(err, ErrOutcomeUnknown) || errors.Is(err, ErrReadOnly) ||
			errors.Is(err, ErrExhausted) {
			return fmt.Errorf("%s: %w", l.op, err)
		}
		l.tries++
		if hint := conn.LeaderHint(err); hint != 0 && hint != l.lastNode && hinted < 2 {
			hinted++
			l.sh.hint.Store(hint)
			continue
		}
		hinted = 0
		l.sh.hint.Store(0)
		l.c.refreshRoute(ctx, l.sh, l.sh.route.Load())
		l.c.pauseFor(ctx, max(backoff.Next(), conn.RetryAfter(err)))
	}
}

// permanent reports whether a call should stop retrying. If a node of another cluster has taken
// over one member's address, the call continues as long as other members are connected.
func (c *Client) permanent(err error) bool {
	if errors.Is(err, ErrWrongCluster) {
		return len(c.liveSessions()) == 0
	}
	return conn.Permanent(err)
}

// try makes one attempt, with a timeout so that a hung node leaves time to try another.
func (l *leaderCall) try(ctx context.Context, f rpcFunc) error {
	n := l.c.leaderNode(l.sh, l.tries)
	if n == nil {
		return fmt.Errorf("%w: no node is reachable", ErrUnavailable)
	}
	l.lastNode = n.id
	limit := n.c.rpcTimeout(l.timeouts)
	began := time.Now()
	err := n.tryWithTimeout(ctx, limit, f)
	if err != nil && time.Since(began) >= limit*9/10 {
		l.timeouts++
	}
	return err
}

// rpcTimeout doubles ConnectTimeout for each earlier timeout, so that a large value on a slow link
// eventually gets through.
func (c *Client) rpcTimeout(timeouts int) time.Duration {
	return c.cfg.ConnectTimeout << min(timeouts, 8)
}

// try calls f once, bounded by ConnectTimeout.
func (n *node) try(ctx context.Context, f rpcFunc) error {
	return n.tryWithTimeout(ctx, n.c.cfg.ConnectTimeout, f)
}

func (n *node) tryWithTimeout(ctx context.Context, limit time.Duration, f rpcFunc) error {
	r, err := n.remote()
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
	case deadlineReached(ctx, took) && took >= attemptTimeout:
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
const unresponsiveAfter = 3 * attemptTimeout

func (n *node) markResponsive() {
	n.unresponsive.Store(false)
	n.silentSince.Store(0)
}

// penalty is a sort key that places unresponsive nodes last.
func (n *node) penalty() int {
	if n.unresponsive.Load() {
		return 1
	}
	return 0
}

// leaderNode returns the shard's most likely leader. The tries parameter counts earlier attempts;
// after repeated failures, the other nodes are returned in turn.
func (c *Client) leaderNode(sh *shard, tries int) *node {
	nodes := *c.nodes.Load()
	if n := nodes[sh.hint.Load()]; n != nil && !n.unresponsive.Load() {
		return n
	}
	if r := sh.route.Load(); r != nil && !r.leader.ended.Load() && tries%3 != 2 {
		if n := nodes[r.leader.nodeID]; n != nil && !n.unresponsive.Load() {
			return n
		}
	}
	sessions := c.liveSessions()
	if tries%3 != 2 {
		for _, s := range sessions {
			info := s.replicas[sh.id].info.Load()
			if info == nil || info.leader == 0 || c.sessionOf(info.leader) == nil {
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
	all := c.sortedNodes()
	for i := range all {
		if n := all[(tries+i)%len(all)]; n.live() != nil && !n.unresponsive.Load() {
			return n
		}
	}
	for i := range all {
		if n := all[(tries+i)%len(all)]; n.live() != nil {
			return n
		}
	}
	if len(all) > 0 {
		return all[tries%len(all)]
	}
	return nil
}

func (c *Client) newBackoff(shard uint32) *conn.Backoff {
	return c.cfg.newBackoff(uint64(shard), c.cfg.RetryMin, c.cfg.RetryMax, 0.5)
}
