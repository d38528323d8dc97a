package kvstore

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/kvstore/kv"
	"github.com/kvd-io/kvd/storage/engine"
)

const (
	collectInterval  = time.Second
	maxSweepInterval = 5 * time.Second
	// urgentSweeps is the number of sweeps in each interval while room is short.
	urgentSweeps = 5

	// The Raft log can be truncated only below what the engine has flushed, and an engine with few
	// writes rarely flushes by itself. A log of flushLogBytes therefore forces a flush, at most
	// once per minFlushInterval.
	flushLogBytes    = 256 << 20
	minFlushInterval = 30 * time.Second
)

// Start starts the background tasks of a node that is serving. They end when the node stops. Each
// has its own goroutine, because it may wait for a quorum or take seconds.
func (s *Store) Start() {
	s.every(kv.ExpiryInterval, s.expire)
	s.cfg.Life.Go(func(ctx context.Context) { s.RunSweeps(ctx, s.ShortOfRoom.Load, s.sweep) })
	s.every(collectInterval, func(ctx context.Context) {
		if err := s.Collect(ctx); err != nil && ctx.Err() == nil {
			s.cfg.Logger.Warn("failed to reclaim disk space; will retry", "err", err)
		}
	})
	s.cfg.Life.Go(s.Arena.Prefault)
	s.cfg.Life.Go(s.Integrity.Run)
	s.cfg.Life.Go(s.Integrity.RunScrubber)
	s.cfg.Life.Go(s.Reconciler.Run)
}

func (s *Store) every(interval time.Duration, task func(context.Context)) {
	s.cfg.Life.Go(func(ctx context.Context) {
		clock.Every(ctx, s.cfg.Clock, interval, func() { task(ctx) })
	})
}

// RunSweeps periodically calls sweep, which looks for parts of large values that can be deleted, until ctx is
// done. It does so more often while isUrgent returns true.
func (s *Store) RunSweeps(ctx context.Context, isUrgent func() bool, sweep func(context.Context)) {
	ticks := 0
	clock.Every(ctx, s.cfg.Clock, min(s.cfg.ChunkGrace/4, maxSweepInterval)/urgentSweeps, func() {
		ticks++
		if ticks%urgentSweeps == 0 || isUrgent() {
			sweep(ctx)
		}
	})
}

// Tick performs the periodic tasks that never wait for another node. Call it every second, from one
// goroutine.
func (s *Store) Tick() {
	s.Arena.Tick()
	s.Arena.RemoveNamespaces(s.cluster.Namespaces.Dropped)
	for _, r := range s.Replicas.All() {
		r.NotifyDropped(s.cluster.Namespaces.Dropped)
	}
	s.checkDisk()
	now := s.cfg.Clock.Now()
	if s.Engine.Metrics().LogBytes >= flushLogBytes && now.Sub(s.lastFlush) >= minFlushInterval {
		s.lastFlush = now
		if err := s.Engine.Flush(); err != nil {
			s.cfg.Logger.Warn("failed to flush storage for log truncation; will retry", "err", err)
		}
	}
	s.Replicas.SweepPending()
	s.Replicas.ClearTornLog()
	s.Snapshots.Sweep()
}

// expire deletes expired access tokens and keys, and expires the leases of file locks.
func (s *Store) expire(ctx context.Context) {
	s.cluster.Meta.ExpireTokens(ctx)
	s.KV.Expire(ctx)
	s.KV.ExpireLeases(ctx)
}

// sweep deletes the chunks of abandoned blobs and of overwritten or deleted values.
func (s *Store) sweep(ctx context.Context) {
	if err := s.Sweeper.Sweep(ctx); err != nil && ctx.Err() == nil {
		s.cfg.Logger.Info("failed to garbage collect unused chunks; will retry", "err", err)
	}
}

// EnforceQuotas refreshes the usage that counts against storage quotas, and removes the
// remaining data of dropped namespaces. Call it every quota.Interval, from one goroutine.
func (s *Store) EnforceQuotas(ctx context.Context) {
	err := errors.Join(s.Quotas.Reconcile(ctx), s.KV.AbortDropped(ctx, s.cluster.Namespaces.Dropped))
	if err != nil && ctx.Err() == nil {
		s.cfg.Logger.Info("failed to delete the keys of a dropped namespace; will retry", "err", err)
	}
}

// Collect runs one round of the engine's garbage collection, which reclaims disk space.
func (s *Store) Collect(ctx context.Context) error {
	return s.Engine.Collect(ctx, engine.CollectOptions{
		LowDisk: s.cluster.Disk.Low(),
		TruncateLog: func(group, index uint64) {
			if g := s.Host.Group(raft.GroupID(group)); g != nil {
				g.TrimLog(index)
			}
		},
	})
}

func (s *Store) checkDisk() {
	if err := s.RefreshDisk(); err != nil {
		s.cfg.Logger.Error("failed to check free disk space", "err", err)
	}
}

// RefreshDisk measures the free space, and logs if the node stops or resumes accepting writes.
func (s *Store) RefreshDisk() error {
	changed, err := s.cluster.Disk.Refresh()
	if !changed {
		return err
	}
	if reason := s.cluster.Disk.ReadOnlyReason(); reason != "" {
		s.cfg.Logger.Error("rejecting writes because disk space is low", "reason", reason)
	} else {
		s.cfg.Logger.Info("disk space recovered; accepting writes")
	}
	return nil
}
