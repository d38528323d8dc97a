package session

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/internal/syncutil"
)

const (
	// lateAfter is how long a request may take before its node is probed.
	lateAfter = 100 * time.Millisecond
	// probeInterval is the least time between two probes of a node.
	probeInterval = 250 * time.Millisecond
	// A node is slow if a probe takes longer than probeTimeout plus probeFactor times what another
	// node needs. The comparison keeps a busy or paused client from blaming the nodes.
	probeTimeout = 400 * time.Millisecond
	probeFactor  = 4
	// A node that is slow again within relapseTime must answer promptly for probation before it is
	// used again. After a single pause, one answer is enough.
	relapseTime = 30 * time.Second
	probation   = 5 * time.Second
)

// ErrSlow is the cause with which Watch cancels a request.
var ErrSlow = fmt.Errorf("%w: the node responds much more slowly than others", conn.ErrUnavailable)

// pace records whether a node keeps up with the others.
type pace struct {
	mu       sync.Mutex
	slow     bool
	probed   time.Time // when the latest comparison began
	restored time.Time // when the node last stopped being slow
}

// Node returns the session's node, or nil if it has left the cluster.
func (s *Session) Node() *Node {
	for _, n := range s.c.Nodes() {
		if n.ID == s.NodeID {
			return n
		}
	}
	return nil
}

// Slow reports whether reads should go to other nodes if they can.
func (n *Node) Slow() bool {
	n.pace.mu.Lock()
	defer n.pace.mu.Unlock()
	return n.pace.slow
}

// Watch returns a context for a request that another node could serve too. It is canceled if the node
// turns out to be slow while another is not. The caller must call stop, which returns ErrSlow in that
// case.
//
// A request that is late may just be waiting for the origin. Sending a second one at once, as hedging
// usually does, would then double the origin's load, so the node is probed first.
func (n *Node) Watch(ctx context.Context) (_ context.Context, stop func() error) {
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(lateAfter, func() {
		for !n.Slow() || !slices.ContainsFunc(n.c.Nodes(), (*Node).prompt) {
			n.compare()
			if !syncutil.Sleep(ctx, lateAfter/2) {
				return
			}
		}
		cancel(ErrSlow)
	})
	return ctx, func() error {
		timer.Stop()
		cancel(nil)
		if errors.Is(context.Cause(ctx), ErrSlow) {
			return ErrSlow
		}
		return nil
	}
}

// compare starts probing n and another node, unless that was done recently.
func (n *Node) compare() {
	n.pace.mu.Lock()
	defer n.pace.mu.Unlock()
	if time.Since(n.pace.probed) < probeInterval {
		return
	}
	n.pace.probed = time.Now()
	n.c.Go(func() {
		if n.lagsBehind(n.reference()) {
			n.avoid()
		}
	})
}

// reference returns a node to compare n with, or nil. The choice varies, in case it is slow too.
func (n *Node) reference() *Node {
	nodes := n.c.Nodes()
	first := int(n.c.cfg.Jitter(0) * float64(len(nodes)))
	for i := range nodes {
		if other := nodes[(first+i)%len(nodes)]; other != n && other.Live() != nil && !other.Slow() {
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
		n.ping(ctx)
		close(answered)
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
	ctx, cancel := context.WithTimeout(ctx, probation)
	defer cancel()
	return r.Ping(ctx)
}

// avoid marks n as slow until it answers promptly again or is disconnected.
func (n *Node) avoid() {
	n.pace.mu.Lock()
	already := n.pace.slow
	n.pace.slow = true
	relapsed := time.Since(n.pace.restored) < relapseTime
	n.pace.mu.Unlock()
	if already {
		return
	}
	n.c.cfg.Logger.Warn("node responds slowly; reading from other nodes", "node", n.ID)
	for promptSince := time.Now(); n.Live() != nil; {
		start := time.Now()
		answered := n.ping(n.ctx)
		if !answered || time.Since(start) > probeTimeout {
			promptSince = time.Now()
		}
		if answered && (!relapsed || time.Since(promptSince) >= probation) || !syncutil.Sleep(n.ctx, probeInterval) {
			break
		}
	}
	n.pace.mu.Lock()
	defer n.pace.mu.Unlock()
	n.pace.slow = false
	n.pace.restored = time.Now()
}
