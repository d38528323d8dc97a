package server

import (
	"context"
	"time"
)

const (
	upkeepInterval = time.Second

	flushLogBytes = 256 << 20 // bytes of log on disk
	flushPause    = 30 * time.Second
)

// upkeep is what a node does about once a second: it gives quarantined memory free and
// looks at the disk. It waits for no other node.
func (n *Node) upkeep(ctx context.Context) {
	tick := n.cfg.Clock.NewTicker(upkeepInterval)
	defer tick.Stop()
	for {
		select {
		case <-tick.C():
		case <-ctx.Done():
			return
		}
		n.arena.Tick()
		if changed, err := n.disk.Refresh(); err != nil {
			n.log.Error("the disk can not be looked at", "err", err)
		} else if changed {
			if why := n.disk.ReadOnlyReason(); why != "" {
				n.log.Error("writes are refused", "reason", why)
			} else {
				n.log.Info("writes are taken again: the disk has room")
			}
		}
		n.flushForTheLog()
		n.replicas.SweepStaged()
		n.snapshots.Sweep()
	}
}

// expiry proposes, about once a second, for the shards that this node leads, what is
// to expire. It waits for each entry, and so, where a shard has lost its quorum, for
// a while: then upkeep must not.
func (n *Node) expiry(ctx context.Context) {
	tick := n.cfg.Clock.NewTicker(upkeepInterval)
	defer tick.Stop()
	for {
		select {
		case <-tick.C():
		case <-ctx.Done():
			return
		}
		n.metaClient.ExpireTokens(ctx)
		n.kv.Expire(ctx)
	}
}

// flushForTheLog makes what is applied durable once the log has grown: the log is cut
// only below that, and a store that takes few writes flushes seldom by itself.
func (n *Node) flushForTheLog() {
	if n.engine.Metrics().LogBytes < flushLogBytes || n.cfg.Clock.Now().Sub(n.flushed) < flushPause {
		return
	}
	n.flushed = n.cfg.Clock.Now()
	if err := n.engine.Flush(); err != nil {
		n.log.Warn("the state could not be flushed, so the log can not be cut; it will be tried again", "err", err)
	}
}
