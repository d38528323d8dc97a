package session

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// RPC makes one attempt at an RPC to n.
type RPC = func(ctx context.Context, n *Node, r *conn.Remote) error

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
		n.timedOut(began)
	case conn.DeadlineReached(ctx, took) && took >= AttemptTimeout:
		// The caller's own deadline expired, which a slow disk can cause too.
		n.suspect()
	case ctx.Err() == nil && !conn.DeadlineReached(ctx, took):
		n.health.Answered() // an error response also shows that the node is alive
	}
	return err
}

// timedOut records that a request has timed out. That is not the node's failure if it has been moving
// data meanwhile.
func (n *Node) timedOut(sent time.Time) {
	if n.linkInfo().Active.After(sent.Add(time.Since(sent) / 2)) {
		n.suspect()
	} else {
		n.fail()
	}
}

// TryBulk calls f once, for a request that is large or may wait. It gives up when the node has been silent
// for ConnectTimeout.
func (n *Node) TryBulk(ctx context.Context, f RPC) error {
	return n.tryWhileAlive(ctx, n.c.cfg.ConnectTimeout, func() bool { return true }, f)
}

// tryWhileAlive calls f once. It gives up when the node has been silent for limit, or when wanted
// returns false. Sending a large request again to a node that is working on it would only add to the
// congestion that has delayed it.
func (n *Node) tryWhileAlive(ctx context.Context, limit time.Duration, wanted func() bool, f RPC) error {
	r, err := n.Remote()
	if err != nil {
		return err
	}
	call, abandon := context.WithCancel(ctx)
	defer abandon()
	check := time.AfterFunc(limit/2, func() {
		defer abandon()
		for wanted() {
			if !n.answersWithin(call, limit/2) {
				if call.Err() == nil {
					n.fail()
				}
				return
			}
			if !syncutil.Sleep(call, limit/2) {
				return
			}
		}
	})
	defer check.Stop()
	err = f(call, n, r)
	switch {
	case err == nil:
		n.health.Answered()
	case call.Err() != nil && ctx.Err() == nil:
		return fmt.Errorf("%w: %s did not respond in time", kvd.ErrUnavailable, conn.NodeName(r.Addr))
	}
	return err
}

// CallCache makes one attempt at a request to the node's cache, and records the node's health.
func (n *Node) CallCache(ctx context.Context, f func(*conn.CacheCall) error) error {
	r, err := n.Remote()
	if err != nil {
		return err
	}
	// Wait longer for a response than other RPCs do. Giving up on a node that is merely busy would
	// make another node fetch the same chunks from the origin.
	silence := 2 * n.c.cfg.ConnectTimeout
	source := n.c.Namespace().Origin
	var originTimeout time.Duration
	if source != "" {
		originTimeout = n.c.cfg.OriginTimeout
	}
	err = conn.Idempotent(r.CallCache(ctx, silence, originTimeout, f))
	switch {
	case err == nil:
		n.health.Answered()
	case errors.Is(err, conn.ErrOriginTimeout):
		return fmt.Errorf("%w: %s has not answered node %d for %v; check the bucket, or allow a longer timeout",
			err, source, n.ID, originTimeout)
	case ctx.Err() != nil:
		return n.c.AbortError(ctx, fmt.Sprint("read from node ", n.ID), n.c.Namespace().Source(), nil)
	case conn.NodeFault(err) && !conn.Overloaded(err) && !conn.DeadlineReached(ctx, AttemptTimeout):
		n.fail()
	}
	return err
}
