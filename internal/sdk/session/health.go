package session

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/nodehealth"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/base/tcpinfo"
	"github.com/kvd-io/kvd/rdma"
)

// A late request is moved to another node only on evidence that its node is slow. While a request
// waits for the origin, or for the memory and drives of a busy host, the node sends heartbeats.
// Over TCP, the client also keeps waiting for as long as the kernel sees data move on the
// connection. Likewise, a session that is slow to open does not count as a failure if the node has
// sent anything meanwhile.

const (
	// lateAfter is how long a request may take before its node is probed.
	lateAfter = 100 * time.Millisecond
	// heartbeatInterval is how often a node reports that a request is still waiting for the origin.
	heartbeatInterval = 250 * time.Millisecond
	// probeInterval is the least time between two probes of a node.
	probeInterval = 250 * time.Millisecond
	// A node has failed if a probe takes longer than probeTimeout plus probeFactor times what another
	// node needs. The comparison keeps a busy or paused client from blaming the nodes.
	probeTimeout = 400 * time.Millisecond
	probeFactor  = 4
	// pingTimeout is short enough to renew the record of a hung node before it expires.
	pingTimeout = nodehealth.Penalty / 2
	// disconnectAfter is how long a failed node may answer no probe before its connection is closed,
	// in case only that connection is broken.
	disconnectAfter = 15 * time.Second
	// pollInterval is how often the connections of a node are looked at while a probe is late.
	pollInterval = 50 * time.Millisecond

	// A client may find minVerdicts nodes too slow at once, or a quarter of all if that is more, and
	// then one per verdictInterval.
	minVerdicts     = 3
	verdictInterval = 10 * time.Second
)

// ErrSlow is the cause with which Watch cancels a request.
var ErrSlow = fmt.Errorf("%w: the node responds much more slowly than others", kvd.ErrUnavailable)

// probes keeps concurrent requests from each probing their node.
type probes struct {
	comparedAt   atomic.Pointer[time.Time] // when the latest comparison began
	monitoring   atomic.Bool
	checkingPath atomic.Bool
}

// A verdictBudget limits how often probes move requests to other nodes, which repeats their transfers
// and their requests to the origin. If many nodes seem slow, the cause is more likely the client's own
// link. Requests to a node that does hang still time out. The zero value is a full budget.
type verdictBudget struct {
	mu       sync.Mutex
	refilled time.Time // when the budget is full again
}

// spend reports whether there is a verdict left in a cluster of the given size, and takes it.
func (b *verdictBudget) spend(nodes int) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	debt := max(0, time.Until(b.refilled)) + verdictInterval
	if debt > time.Duration(max(minVerdicts, nodes/4))*verdictInterval {
		return false
	}
	b.refilled = time.Now().Add(debt)
	return true
}

// Health returns the state of the node. One that has been tried and has no session has failed.
func (n *Node) Health() nodehealth.State {
	if n.sess.Load() == nil && !n.untried() {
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
	n.checkPath()
	if !n.probes.monitoring.CompareAndSwap(false, true) {
		return
	}
	n.c.Go(func() {
		defer n.probes.monitoring.Store(false)
		heard := time.Now()
		for n.Live() != nil && !n.healthy() {
			start := time.Now()
			answered := n.answersWithin(n.ctx, pingTimeout)
			network := tcpinfo.Info{RTT: n.linkInfo().RTT}
			if !answered || time.Now().After(network.Deadline(start, probeTimeout)) {
				n.health.Fail()
			}
			if answered {
				n.health.Answered()
				heard = time.Now()
			}
			if r, err := n.Remote(); err == nil && time.Since(latest(heard, r.LinkInfo().Active)) > disconnectAfter {
				r.Disconnect()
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
// usually does, would then double the origin's load, so the node is probed first. Calling heartbeat
// shows that the node is alive and waiting, which makes a probe unnecessary until the next one is late.
func (n *Node) Watch(ctx context.Context) (_ context.Context, heartbeat func(), stop func() error) {
	if !n.healthy() {
		return ctx, func() {}, func() error { return nil }
	}
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(n.probeDelay(), func() {
		for n.healthy() || !slices.ContainsFunc(n.c.members.All(), (*Node).healthy) {
			n.suspect()
			if !syncutil.Sleep(ctx, lateAfter) {
				return
			}
		}
		cancel(ErrSlow)
	})
	heartbeat = func() {
		if timer.Stop() {
			timer.Reset(heartbeatInterval + lateAfter)
		}
	}
	return ctx, heartbeat, func() error {
		timer.Stop()
		cancel(nil)
		if errors.Is(context.Cause(ctx), ErrSlow) {
			return ErrSlow
		}
		return nil
	}
}

// probeDelay returns how long a new request may take before the node is probed. One that must connect
// first gets longer, or the ranks of a job would add their probes to the load of starting together.
func (n *Node) probeDelay() time.Duration {
	if n.untried() {
		return heartbeatInterval + lateAfter
	}
	return lateAfter
}

// suspect starts comparing n with another node, unless that was done recently or n is
// moving data.
func (n *Node) suspect() {
	last := n.probes.comparedAt.Load()
	if last != nil && time.Since(*last) < probeInterval {
		return
	}
	moving := time.Since(n.linkInfo().Active) < lateAfter
	if moving || !n.probes.comparedAt.CompareAndSwap(last, new(time.Now())) {
		return
	}
	n.c.Go(func() {
		if !n.lagsBehind(n.reference()) {
			return
		}
		if n.healthy() {
			if !n.c.verdicts.spend(len(n.c.members.All())) {
				return
			}
			n.c.cfg.Logger.Warn("node responds slowly; reading from other nodes", "node", n.ID)
		}
		n.fail()
	})
}

// reference returns a node to compare n with, or nil. The choice varies, in case it is slow too.
// It connects to another node only if no healthy one is in use.
func (n *Node) reference() *Node {
	nodes := n.c.members.All()
	first := int(n.c.cfg.Jitter(0) * float64(len(nodes)))
	var spare *Node
	for i := range nodes {
		other := nodes[(first+i)%len(nodes)]
		switch {
		case other == n || !other.healthy():
		case other.Live() != nil:
			return other
		case spare == nil:
			spare = other
		}
	}
	if spare != nil {
		spare.need()
	}
	return spare
}

// lagsBehind reports whether n is much slower to answer a probe than the other node, which may be nil.
func (n *Node) lagsBehind(other *Node) bool {
	if other == nil {
		return false
	}
	ctx, cancel := context.WithCancel(n.ctx)
	defer cancel()
	p := n.startProbe(ctx)
	limit := probeTimeout
	// The other node is asked before and after the wait, because this process may pause during it.
	for range 2 {
		start := time.Now()
		if !other.answersWithin(ctx, pingTimeout) {
			return false
		}
		limit += probeFactor * time.Since(start)
		if p.await(ctx, limit) || ctx.Err() != nil {
			return false
		}
		limit += lateAfter / 2
	}
	return true
}

// answersWithin probes the node, and reports whether it answers before it has been silent for limit.
func (n *Node) answersWithin(ctx context.Context, limit time.Duration) bool {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	return n.startProbe(ctx).await(ctx, limit)
}

// A probe is a request that costs the node nothing.
type probe struct {
	node     *Node
	sent     time.Time
	heard    time.Time // the latest sign of life that await has seen
	answered chan struct{}
}

func (n *Node) startProbe(ctx context.Context) *probe {
	p := &probe{node: n, sent: time.Now(), answered: make(chan struct{})}
	n.c.Go(func() {
		if r, err := n.Remote(); err == nil && r.Ping(ctx) {
			close(p.answered)
		}
	})
	return p
}

// await reports whether the probe is answered before the node has been silent for limit. A node that
// is moving data is not silent, although the probe may be queued behind that data.
func (p *probe) await(ctx context.Context, limit time.Duration) bool {
	for wait := min(limit, pollInterval); wait > 0; {
		select {
		case <-p.answered:
			return true
		case <-ctx.Done():
			return false
		case <-time.After(wait):
		}
		link := p.node.linkInfo()
		p.heard = latest(p.heard, link.Active)
		link.Active = p.heard
		wait = min(time.Until(link.Deadline(p.sent, limit)), pollInterval)
	}
	return false
}

// linkInfo combines what is known about the node's gRPC and one-sided connections.
func (n *Node) linkInfo() (info tcpinfo.Info) {
	if r, err := n.Remote(); err == nil {
		info = r.LinkInfo().Merge(r.BulkLinkInfo())
	}
	if s := n.Live(); s != nil {
		if metered, ok := s.Conn.(rdma.Metered); ok {
			info = info.Merge(metered.LinkInfo())
		}
	}
	return info
}

func latest(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}
