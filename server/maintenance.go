package server

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/internal/clock"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/store/kv"
	"github.com/kvd-io/kvd/server/internal/store/quota"
	"github.com/kvd-io/kvd/storage/engine"
)

const (
	maintenanceInterval = time.Second
	maxSweepInterval    = 5 * time.Second

	// The Raft log can be truncated only below what the engine has flushed, and an engine with few
	// writes rarely flushes by itself. A log of flushLogBytes therefore forces a flush, at most
	// once per minFlushInterval.
	flushLogBytes    = 256 << 20
	minFlushInterval = 30 * time.Second
)

// runMaintenance performs the periodic tasks that never wait for another node.
func (n *Node) runMaintenance(ctx context.Context) {
	var lastFlush time.Time
	every(ctx, n.cfg.Clock, maintenanceInterval, func() {
		n.arena.Tick()
		n.checkDisk()
		now := n.cfg.Clock.Now()
		if n.engine.Metrics().LogBytes >= flushLogBytes && now.Sub(lastFlush) >= minFlushInterval {
			lastFlush = now
			if err := n.engine.Flush(); err != nil {
				n.log.Warn("failed to flush storage for log truncation; will retry", "err", err)
			}
		}
		n.replicas.SweepPending()
		n.replicas.SettleDoubt()
		n.snapshots.Sweep()
		n.checkTrust()
		n.cache.Reconcile(n.namespaces)
		n.holder.Prefault(n.namespaces.List())
		n.registerCacheCapacity()
	})
}

// checkTrust records that the node's tokens are current, or ends their sessions if they are too old.
func (n *Node) checkTrust() {
	if n.cfg.Auth.Mode != AuthTokens {
		return
	}
	if err := n.trust.Renew(); err != nil {
		n.log.Warn("failed to save when the tokens were last confirmed; will retry", "err", err)
	}
	if !n.trust.Holds() {
		n.tokens.CancelAll()
	}
}

// runExpiry deletes expired tokens, keys and leases. It has its own goroutine because it waits for
// quorums.
func (n *Node) runExpiry(ctx context.Context) {
	every(ctx, n.cfg.Clock, kv.ExpiryInterval, func() {
		n.metaClient.ExpireTokens(ctx)
		n.kv.Expire(ctx)
		n.kv.ExpireLeases(ctx)
	})
}

// runSweeper periodically deletes the chunks of abandoned uploads and replaced values.
func (n *Node) runSweeper(ctx context.Context) {
	every(ctx, n.cfg.Clock, min(n.cfg.ChunkGrace/4, maxSweepInterval), func() {
		if err := n.sweeper.Sweep(ctx); err != nil && ctx.Err() == nil {
			n.log.Info("failed to garbage collect unused chunks; will retry", "err", err)
		}
	})
}

// runQuotas enforces storage quotas and removes the remaining data of dropped namespaces.
func (n *Node) runQuotas(ctx context.Context) {
	every(ctx, n.cfg.Clock, quota.Interval, func() {
		n.sessions.CloseDropped(n.namespaces.Dropped)
		err := errors.Join(n.quotas.Reconcile(ctx), n.kv.AbortDropped(ctx, n.namespaces.Dropped))
		if err != nil && ctx.Err() == nil {
			n.log.Info("failed to delete keys over a storage quota or in a dropped namespace; will retry", "err", err)
		}
	})
}

// runCollector reclaims disk space. It has its own goroutine because garbage collection can take
// seconds.
func (n *Node) runCollector(ctx context.Context) {
	every(ctx, n.cfg.Clock, maintenanceInterval, func() {
		if err := n.collect(ctx); err != nil && ctx.Err() == nil {
			n.log.Warn("failed to reclaim disk space; will retry", "err", err)
		}
	})
}

func (n *Node) collect(ctx context.Context) error {
	return n.engine.Collect(ctx, engine.CollectOptions{
		LowDisk: n.disk.Low(),
		TruncateLog: func(group, index uint64) {
			if g := n.host.Group(raft.GroupID(group)); g != nil {
				g.TrimLog(index)
			}
		},
	})
}

func (n *Node) checkDisk() {
	if err := n.refreshDisk(); err != nil {
		n.log.Error("failed to check free disk space", "err", err)
	}
}

// refreshDisk measures the free space, and logs if the node stops or resumes accepting writes.
func (n *Node) refreshDisk() error {
	changed, err := n.disk.Refresh()
	if !changed {
		return err
	}
	if reason := n.disk.ReadOnlyReason(); reason != "" {
		n.log.Error("rejecting writes because disk space is low", "reason", reason)
	} else {
		n.log.Info("disk space recovered; accepting writes")
	}
	return nil
}

func every(ctx context.Context, c clock.Clock, interval time.Duration, f func()) {
	ticker := c.NewTicker(interval)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C():
			f()
		case <-ctx.Done():
			return
		}
	}
}
