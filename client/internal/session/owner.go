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
	"github.com/kvd-io/kvd/storage/layout"
)

// ownerPenalty is how long a failed node is avoided. Its chunks are requested from other nodes
// during that time.
const ownerPenalty = 5 * time.Second

// Owners returns the nodes among which cached chunks are distributed. If clients disagree about
// this set, a chunk may be fetched from the origin twice, but results remain correct.
func (c *Cluster) Owners(ctx context.Context) []*Node {
	all := c.Nodes()
	for _, n := range all {
		// Otherwise a new Cluster would see only the node that it dialed as live, and would fetch
		// every chunk from that node.
		n.AwaitFirstAttempt(ctx)
	}
	for _, eligible := range [...]func(*Node) bool{(*Node).prompt, (*Node).usable} {
		owners := slices.DeleteFunc(slices.Clone(all), func(n *Node) bool { return !eligible(n) })
		if len(owners) > 0 {
			return owners
		}
	}
	return all
}

// usable reports whether the node is connected and has not failed recently.
func (n *Node) usable() bool {
	return n.sess.Load() != nil && n.avoidUntil.Load() <= n.c.steady.Nanos()
}

func (n *Node) prompt() bool { return n.usable() && !n.Slow() }

// Score ranks the node as an owner of the key with hash h. The highest score wins.
func (n *Node) Score(h layout.KeyHash) float64 {
	m := n.member.Load()
	return h.Score(cmp.Or(m.GetCacheId(), n.ID), m.GetCacheWeight())
}

// OwnerOf uses rendezvous hashing to choose the node that caches the key with hash h. It never
// chooses the node passed as except, and returns nil if there is no other candidate.
func OwnerOf(nodes []*Node, h layout.KeyHash, except *Node) (owner *Node) {
	best := 0.0
	for _, n := range nodes {
		if score := n.Score(h); score > best && n != except {
			owner = n
			best = score
		}
	}
	return owner
}

// CallCache makes one attempt at a request to the node's cache. n may be nil.
func (n *Node) CallCache(ctx context.Context, f func(*conn.CacheCall) error) error {
	if n == nil {
		return fmt.Errorf("%w: no node is reachable", conn.ErrUnavailable)
	}
	r, err := n.Remote()
	if err != nil {
		return err
	}
	// Wait longer for a response than other RPCs do. Giving up on a node that is merely busy would
	// make another node fetch the same chunks from the origin.
	err = conn.Idempotent(r.CallCache(ctx, 2*n.c.cfg.ConnectTimeout, f))
	switch {
	case err == nil:
		n.markResponsive()
	case ctx.Err() != nil:
		return n.c.AbortError(ctx, fmt.Sprint("read from node ", n.ID), "waiting for origin "+n.c.Namespace().Origin, nil)
	case n.c.NodeFailed(err) && !conn.Overloaded(err) && !conn.DeadlineReached(ctx, AttemptTimeout):
		n.avoidUntil.Store(n.c.steady.Nanos() + int64(ownerPenalty))
	}
	return err
}

type failFastKey struct{}

// FailFast returns a context whose requests do not wait for the end of an outage of the origin. It is for
// callers that have another answer.
func FailFast(ctx context.Context) context.Context {
	return context.WithValue(ctx, failFastKey{}, true)
}

// FailsFast reports whether ctx comes from FailFast.
func FailsFast(ctx context.Context) bool { return ctx.Value(failFastKey{}) != nil }

// maxOriginOwners is the number of nodes that CallOwner asks if they cannot use the origin.
const maxOriginOwners = 3

// CallOwner sends a cache request, with retries, to the node chosen by hashing name. All clients
// therefore use the same node for the same name. If that node cannot use the origin, the next ones are
// asked. If the origin is unavailable to them too, CallOwner waits for it.
func (c *Cluster) CallOwner(ctx context.Context, op string, name []byte, f func(*conn.CacheCall) error) error {
	h := layout.HashKey(c.Namespace().Seed, name)
	var asked []*Node
	var outage error // the latest ErrOriginUnavailable
	recoverable := false
	for retry := (CacheRetry{Cluster: c}); ; {
		owners := slices.DeleteFunc(slices.Clone(c.Owners(ctx)), func(n *Node) bool { return slices.Contains(asked, n) })
		owner := OwnerOf(owners, h, nil)
		err := owner.CallCache(ctx, f)
		switch {
		case err == nil:
			return nil
		case errors.Is(err, conn.ErrOrigin):
			if errors.Is(err, conn.ErrOriginUnavailable) {
				outage = err
				recoverable = true
			}
			asked = append(asked, owner)
			if len(owners) > 1 && len(asked) < maxOriginOwners {
				continue
			}
			if !recoverable {
				return fmt.Errorf("%s: %w", op, err)
			}
			if FailsFast(ctx) {
				return fmt.Errorf("%s: %w", op, outage)
			}
		case !c.NodeFailed(err):
			return fmt.Errorf("%s: %w", op, err)
		}
		asked = nil
		recoverable = false
		err = retry.Wait(ctx, op, 1, err)
		if outage != nil && errors.Is(err, context.DeadlineExceeded) {
			return fmt.Errorf("%s: %w (%w)", op, outage, context.DeadlineExceeded)
		}
		if err != nil {
			return err
		}
	}
}

// NodeFailed reports whether a cache request failed because of the node and should be retried.
// Origin errors are not the node's failures: it still serves what it has cached.
func (c *Cluster) NodeFailed(err error) bool {
	if errors.Is(err, conn.ErrWrongCluster) {
		return !c.Permanent(err)
	}
	return conn.Retryable(err) && !errors.Is(err, conn.ErrOrigin) && !errors.Is(err, conn.ErrReadOnly)
}

// CacheRetry holds the backoff state for retrying a cache request.
type CacheRetry struct {
	Cluster  *Cluster
	Attempts int
	pending  int // items still unfinished after the last attempt
	backoff  *backoff.Backoff
	failing  time.Time // start of the current run of failures
}

// Wait backs off after a failure, or returns the call's final error. If ctx has no deadline, the
// call fails after CallTimeout without progress. An overload response restarts that timeout.
func (r *CacheRetry) Wait(ctx context.Context, op string, pending int, last error) error {
	r.Attempts++
	if r.backoff == nil {
		r.backoff = r.Cluster.NewBackoff(0)
	}
	if pending != r.pending || conn.Overloaded(last) {
		r.pending = pending
		r.failing = time.Now()
	}
	if errors.Is(last, context.DeadlineExceeded) {
		return last
	}
	_, hasDeadline := ctx.Deadline()
	expired := !hasDeadline && time.Since(r.failing) > r.Cluster.cfg.CallTimeout
	if expired || !r.Cluster.Pause(ctx, conn.RetryAfter(last)+r.backoff.Next()) {
		return r.Cluster.AbortError(ctx, op, "cache of origin "+r.Cluster.Namespace().Origin, last)
	}
	return nil
}
