package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/storage/layout"
)

// ownerPenalty is how long a failed node is avoided. Its chunks are requested from other nodes
// during that time.
const ownerPenalty = 5 * time.Second

// owners returns the nodes among which cached chunks are distributed. If clients disagree about
// this set, a chunk may be fetched from the origin twice, but results remain correct.
func (c *Client) owners(ctx context.Context) []*node {
	all := c.sortedNodes()
	live := slices.DeleteFunc(slices.Clone(all), func(n *node) bool {
		// Wait for the first attempt to connect to n. Otherwise a new Client would see only the
		// node that it dialed as live, and would fetch every chunk from that node.
		select {
		case <-n.tried:
		case <-ctx.Done():
		}
		return n.sess.Load() == nil || n.avoidUntil.Load() > c.steady.Nanos()
	})
	if len(live) == 0 {
		return all
	}
	return live
}

// ownerOf uses rendezvous hashing to choose the node that caches the key with hash h. It never
// chooses the node passed as except, and returns nil if there is no other candidate.
func ownerOf(nodes []*node, h layout.KeyHash, except *node) (owner *node) {
	var best uint64
	for _, n := range nodes {
		if w := h.Weight(n.id); w >= best && n != except {
			owner, best = n, w
		}
	}
	return owner
}

// callCache makes one attempt at a request to the node's cache. n may be nil.
func (n *node) callCache(ctx context.Context, f func(*conn.CacheCall) error) error {
	if n == nil {
		return fmt.Errorf("%w: no node is reachable", ErrUnavailable)
	}
	r, err := n.remote()
	if err != nil {
		return err
	}
	// Wait longer for a response than other RPCs do. Giving up on a node that is merely busy would
	// make another node fetch the same chunks from the origin.
	switch err = conn.Idempotent(r.CallCache(ctx, 2*n.c.cfg.ConnectTimeout, f)); {
	case err == nil:
		n.markResponsive()
	case ctx.Err() != nil:
		return n.c.abortError(ctx, fmt.Sprint("read from node ", n.id), "waiting for origin "+n.c.Origin(), nil)
	case n.c.nodeFailed(err) && !conn.Overloaded(err) && !deadlineReached(ctx, attemptTimeout):
		n.avoidUntil.Store(n.c.steady.Nanos() + int64(ownerPenalty))
	}
	return err
}

// callOwner sends a cache request, with retries, to the node chosen by hashing name. All clients
// therefore use the same node for the same name.
func (c *Client) callOwner(ctx context.Context, op string, name []byte, f func(*conn.CacheCall) error) error {
	h := layout.HashKey(c.cluster().seed, name)
	for retry := (cacheRetry{c: c}); ; {
		switch err := ownerOf(c.owners(ctx), h, nil).callCache(ctx, f); {
		case err == nil:
			return nil
		case !c.nodeFailed(err):
			return fmt.Errorf("%s: %w", op, err)
		default:
			if err := retry.wait(ctx, op, 1, err); err != nil {
				return err
			}
		}
	}
}

// nodeFailed reports whether a cache request failed because of the node and should be retried.
// Origin errors are final, because the node has already retried them.
func (c *Client) nodeFailed(err error) bool {
	if errors.Is(err, ErrWrongCluster) {
		return !c.permanent(err)
	}
	return Retryable(err) && !errors.Is(err, ErrOrigin) && !errors.Is(err, ErrReadOnly)
}

// cacheRetry holds the backoff state for retrying a cache request.
type cacheRetry struct {
	c        *Client
	attempts int
	pending  int // items still unfinished after the last attempt
	backoff  *conn.Backoff
	failing  time.Time // start of the current run of failures
}

// wait backs off after a failure, or returns the call's final error. If ctx has no deadline, the
// call fails after CallTimeout without progress. An overload response restarts that timeout.
func (r *cacheRetry) wait(ctx context.Context, op string, pending int, last error) error {
	if r.attempts++; r.backoff == nil {
		r.backoff = r.c.newBackoff(0)
	}
	if pending != r.pending || conn.Overloaded(last) {
		r.pending, r.failing = pending, time.Now()
	}
	if errors.Is(last, context.DeadlineExceeded) {
		return last
	}
	_, hasDeadline := ctx.Deadline()
	expired := !hasDeadline && time.Since(r.failing) > r.c.cfg.CallTimeout
	if expired || !r.c.pauseFor(ctx, conn.RetryAfter(last)+r.backoff.Next()) {
		return r.c.abortError(ctx, op, "cache of origin "+r.c.Origin(), last)
	}
	return nil
}
