package writeback

import (
	"context"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// This file removes the records of finished jobs, by the steps of pruning (space.go). See package cleanup.

// ForgetIdle removes the clean records that were neither uploaded nor read within the idle time, except under
// the active directories.
func (s *Service) ForgetIdle(ctx context.Context, ns *kvdv1.NamespaceInfo, active []string, idle time.Duration) error {
	return s.asLeader(ctx, ns, func(ctx context.Context, l *leader) error { return l.forgetIdle(ctx, active, idle) })
}

func (l *leader) forgetIdle(ctx context.Context, active []string, idle time.Duration) error {
	watermarks, err := l.uploader.queue.Watermarks()
	if err != nil {
		return rpcerr.FromEngine(err)
	}
	isKept := l.recordsInUse(active, idle)
	return l.scanClean(nil, watermarks, func(page []record) error {
		page = slices.DeleteFunc(page, isKept)
		if len(page) == 0 {
			return ctx.Err()
		}
		return l.forget(ctx, page)
	})
}

// recordsInUse returns a function that reports whether ForgetIdle keeps a record.
func (l *leader) recordsInUse(active []string, idle time.Duration) func(record) bool {
	for dir, read := range l.lastRead.Range {
		if time.Since(read.(time.Time)) >= idle {
			l.lastRead.CompareAndDelete(dir, read)
		}
	}
	trees := map[string]bool{}
	for _, dir := range active {
		trees[dir] = true
	}
	return func(r record) bool {
		name := string(layout.WriteBackName(r.key))
		_, wasRead := l.lastRead.Load(dirset.Dir(name))
		uploaded, _ := l.uploader.uploadTimes.Get(r.version)
		isActive := slices.ContainsFunc(dirset.Ancestors(name), func(dir string) bool { return trees[dir] })
		return wasRead || isActive || time.Since(uploaded) < idle
	}
}

// HasOpenBlobs reports whether a client may yet complete a large value or a multipart blob.
func (s *Service) HasOpenBlobs(ctx context.Context, ns *kvdv1.NamespaceInfo) (bool, error) {
	r, err := s.cfg.Shards.Barrier(ctx, s.shardOf(ns))
	if err != nil {
		return false, err
	}
	open, err := r.Multiparts(&kvdv1.ListMultipartsRequest{NamespaceId: ns.GetId()}, 1)
	if err != nil {
		return false, rpcerr.FromEngine(err)
	}
	return len(open.GetBlobs()) > 0 || r.Usage(ns.GetId()).OpenBytes > 0, nil
}

// AwaitProposals implements ownership.Queues.
func (s *Service) AwaitProposals(ctx context.Context, ns *kvdv1.NamespaceInfo) error {
	return s.asLeader(ctx, ns, func(ctx context.Context, l *leader) error { return l.Commit(ctx) })
}

// AddRecordDirs implements ownership.Queues.
func (s *Service) AddRecordDirs(ctx context.Context, ns *kvdv1.NamespaceInfo, dirs dirset.Set) (dirset.Set, error) {
	options := engine.ListOptions{
		Prefix:     layout.WriteBackKey(ns.GetId(), nil),
		StartAfter: layout.WatermarkKey(ns.GetId()),
		KeysOnly:   true,
		Limit:      maxSteps,
		MaxBytes:   256 << 10,
	}
	err := s.asLeader(ctx, ns, func(ctx context.Context, l *leader) error {
		for ctx.Err() == nil {
			items, more, err := l.replica.Store.List(ns.GetId(), options)
			if err != nil {
				return rpcerr.FromEngine(err)
			}
			for _, it := range items {
				options.StartAfter = it.Key
				if name := string(layout.WriteBackName(it.Key)); !dirs.Contains(name) {
					dirs = dirs.Union(dirset.Set{dirset.Dir(name)})
				}
			}
			if !more {
				break
			}
		}
		return ctx.Err()
	})
	return dirs, err
}
