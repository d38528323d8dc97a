package session

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/internal/nodehealth"
	"github.com/kvd-io/kvd/internal/syncutil"
)

const (
	// lateAfter is how long a request may take before its node is probed.
	lateAfter = 100 * time.Millisecond
	// probeInterval is the least time between two probes of a node.
	probeInterval = 250 * time.Millisecond
	// A node has failed if a probe takes longer than probeTimeout plus probeFactor times what another
	// node needs. The comparison keeps a busy or paused client from blaming the nodes.
	probeTimeout = 400 * time.Millisecond
	probeFactor  = 4
	// pingTimeout is short enough to renew the record of a hung node before it expires.
	pingTimeout = nodehealth.Penalty / 2
)

// errSlow is the cause with which Watch cancels a request.
var errSlow = fmt.Errorf("%w: the node responds much more slowly than others", conn.ErrUnavailable)

// probes keeps concurrent requests from each probing their node.
type probes struct {
	comparedAt atomic.Int64 // Unix nanoseconds at which the latest comparison began
	monitoring atomic.Bool
}

// Health returns the state of the node. One without a session has failed.
func (n *Node) Health() nodehealth.State {
	if n.sess.Load() == nil {
		return nodehealth.Failed
	}
	return n.health.State()
}

func (n *Node) healthy() bool { return n.Health() == nodehealth.Healthy }

// silent reports whether a request has failed and the node has not answered since. Unlike Health, it
// does not count a missing session, which an RPC does not need.
func (n *Node) silent() bool { return n.health.State() == nodehealth.Failed }

// fail records a failure, and probes the node until it is healthy again or disconnected. Requests
// therefore never have to find out whether it still hangs.
func (n *Node) fail() {
	n.health.Fail()
	if !n.probes.monitoring.CompareAndSwap(false, true) {
		return
	}
	n.c.Go(func() {
		defer n.probes.monitoring.Store(false)
		for n.Live() != nil && !n.healthy() {
			start := time.Now()
			answered := n.ping(n.ctx)
			if !answered || time.Since(start) > probeTimeout {
				n.health.Fail()
			}
			if answered {
				n.health.Answered()
			}
			if !syncutil.Sleep(n.ctx, probeInterval) {
				return
			}
		}
	})
}

// Watch returns a context for a request that another node could serve too. It is canceled if the node
// stops being healthy while another is. The caller must call stop, which returns the reason in that
// case. A node that is already unhealthy is the request's last resort, and is not watched.
//
// A request that is late may just be waiting for the origin. Sending a second one at once, as hedging
// usually does, would then double the origin's load, so the node is probed first.
func (n *Node) Watch(ctx context.Context) (_ context.Context, stop func() error) {
	if !n.healthy() {
		return ctx, func() error { return nil }
	}
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(lateAfter, func() {
		for n.healthy() || !slices.ContainsFunc(n.c.members.All(), (*Node).healthy) {
			n.suspect()
			if !syncutil.Sleep(ctx, lateAfter/2) {
				return
			}
		}
		cancel(errSlow)
	})
	return ctx, func() error {
		timer.Stop()
		cancel(nil)
		if errors.Is(context.Cause(ctx), errSlow) {
			return errSlow
		}
		return nil
	}
}

// suspect starts comparing n with another node, unless that was done recently.
func (n *Node) suspect() {
	last := n.probes.comparedAt.Load()
	now := time.Now().UnixNano()
	recent := now >= last && now-last < int64(probeInterval)
	if recent || !n.probes.comparedAt.CompareAndSwap(last, now) {
		return
	}
	n.c.Go(func() {
		if !n.lagsBehind(n.reference()) {
			return
		}
		if n.healthy() {
			n.c.cfg.Logger.Warn("node responds slowly; reading from other nodes", "node", n.ID)
		}
		n.fail()
	})
}

// reference returns a node to compare n with, or nil. The choice varies, in case it is slow too.
func (n *Node) reference() *Node {
	nodes := n.c.members.All()
	first := int(n.c.cfg.Jitter(0) * float64(len(nodes)))
	for i := range nodes {
		if other := nodes[(first+i)%len(nodes)]; other != n && other.healthy() {
			return other
		}
	}
	return nil
}

// lagsBehind reports whether n is much slower to answer a probe than the other node, which may be nil.
func (n *Node) lagsBehind(other *Node) bool {
	if other == nil {
		return false
	}
	ctx, cancel := context.WithCancel(n.ctx)
	defer cancel()
	answered := make(chan struct{})
	n.c.Go(func() {
		if n.ping(ctx) {
			close(answered)
		}
	})
	limit := probeTimeout
	// The other node is asked before and after the wait, because this process may pause during it.
	for range 2 {
		start := time.Now()
		if !other.ping(ctx) {
			return false
		}
		select {
		case <-answered:
			return false
		case <-ctx.Done():
			return false
		case <-time.After(limit + probeFactor*time.Since(start)):
		}
		limit = lateAfter / 2
	}
	return true
}

// ping makes a request that costs the node nothing, and reports whether it was answered.
func (n *Node) ping(ctx context.Context) bool {
	r, err := n.Remote()
	if err != nil {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, pingTimeout)
	defer cancel()
	return r.Ping(ctx)
}
