package session

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// A node that stops answering may be down, or only the path from this host to it may be broken, as when a firewall
// drops its packets. In the second case the cluster sees nothing wrong, so the node keeps its shards, and requests
// for them would stall until the path returns. The client tells the two cases apart by asking the node through
// another one. If it answers there, the client connects to it again, through a tunnel if necessary (package conn).

const (
	// pathSilence is how long a node may be silent before it is asked through another.
	pathSilence = time.Second
	// A node is more often down than cut off. Its thousands of clients therefore ask for it less and less often.
	detourMin = time.Second
	detourMax = 30 * time.Second
)

// checkPath makes sure in the background that the node answers, by a detour if there is one. It does not block.
func (n *Node) checkPath() {
	if !n.c.pool.CanRelay() || !n.probes.checkingPath.CompareAndSwap(false, true) {
		return
	}
	n.c.Go(func() {
		defer n.probes.checkingPath.Store(false)
		var next time.Time
		pause := detourMin
		for !n.answersWithin(n.ctx, pathSilence) && n.ctx.Err() == nil {
			if time.Now().Before(next) {
				continue
			}
			if n.takeDetour() {
				break
			}
			next = time.Now().Add(pause)
			pause = min(2*pause, detourMax)
		}
		syncutil.Sleep(n.ctx, probeInterval)
	})
}

// takeDetour reports whether the node answers through another node. If it then still does not answer on its
// connection, that connection is replaced.
func (n *Node) takeDetour() bool {
	other := n.reference()
	if other == nil {
		return false
	}
	r, err := n.Remote()
	if err != nil {
		return false
	}
	via, err := other.Remote()
	if err != nil || via.Relayed() {
		return false
	}
	detour := conn.Detour{Via: via, Address: n.Member().GetAddress()}
	ctx, cancel := context.WithTimeout(n.ctx, n.c.cfg.ConnectTimeout)
	defer cancel()
	if !n.c.pool.PingThrough(ctx, r, detour) {
		return false
	}
	if n.answersWithin(n.ctx, probeTimeout) { // the node had only paused
		return true
	}
	// Once its session has ended, any member list moves a node from its alias to its advertised address.
	advertised, err := n.c.pool.Get(detour.Address)
	if err == nil && advertised != r && !n.connectedAt(detour.Address) {
		advertised.Reconnect(detour)
	}
	r.Reconnect(detour)
	return true
}
