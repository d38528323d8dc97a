package object

import (
	"cmp"
	"context"
	"iter"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/time/rate"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/chunk"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// A warm-up keeps up to warmGroups batches of chunks in flight. The size of a batch is limited
	// to about warmGroupBytes times the number of nodes.
	warmGroups     = 4
	warmGroupBytes = 8 << 20
	// warmReportInterval is how often a warm-up publishes its progress in the cluster's metrics.
	warmReportInterval = time.Second
)

// WarmProgress is the state of a warm-up. Package client documents the fields.
type WarmProgress struct {
	Objects      int64
	TotalObjects int64
	Bytes        int64
	TotalBytes   int64
	FetchedBytes int64
	MissingBytes int64
}

// Warm makes the nodes fetch all objects with the prefix from the origin. If bytesPerSecond is
// positive, it limits the average rate. Calls of progress are never concurrent.
func (ns *Namespace) Warm(ctx context.Context, prefix []byte, bytesPerSecond int64, progress func(WarmProgress)) (WarmProgress, error) {
	w := &warmer{
		ns: ns, prefix: prefix, notify: progress,
		limiter: rate.NewLimiter(rate.Inf, 0),
		reports: rate.Sometimes{Interval: warmReportInterval},
	}
	if err := w.count(ctx); err != nil {
		return w.progress, err
	}
	nodes := len(ns.cluster.Owners(ctx))
	limit := groupLimit{chunks: nodes * layout.MaxCacheBatch / 2, bytes: int64(nodes) * warmGroupBytes}
	fetchLimit := limit
	if bytesPerSecond > 0 {
		fetchLimit.bytes = min(limit.bytes, bytesPerSecond/(4*warmGroups)) // keep a quarter second's worth in flight
		largestGroup := int(fetchLimit.bytes) + layout.MaxObjectSize
		w.limiter = rate.NewLimiter(rate.Limit(bytesPerSecond), largestGroup)
		w.limiter.ReserveN(time.Now(), largestGroup) // groups pay afterward, so start without credit
	}
	err := w.eachGroup(ctx, fetchLimit, w.fetch)
	if err == nil {
		err = w.firstErr
	}
	if err == nil {
		err = w.eachGroup(ctx, limit, w.locate)
	}
	w.report(ctx, w.progress)
	return w.progress, err
}

// warmer is the state of one warm-up. It lists the prefix again whenever it needs to visit the
// objects, instead of keeping the listing in memory.
type warmer struct {
	ns      *Namespace
	prefix  []byte
	notify  func(WarmProgress)
	limiter *rate.Limiter // of bytes fetched from the origin
	reports rate.Sometimes

	mu       sync.Mutex
	progress WarmProgress
	firstErr error
}

func (w *warmer) count(ctx context.Context) error {
	_, err := w.ns.Sync(ctx, "list", kvdv1.SyncRequest_MODE_LIST, w.prefix, func(listed int64) {
		w.notify(WarmProgress{TotalObjects: listed})
	})
	if err != nil {
		return err
	}
	for page, err := range w.ns.List(ctx, Query{Prefix: w.prefix}) {
		if err != nil {
			return err
		}
		for _, it := range page {
			w.progress.TotalObjects++
			w.progress.TotalBytes += int64(it.GetSize())
			if it.GetSize() == 0 {
				w.progress.Objects++ // it has no chunk to fetch
			}
		}
	}
	w.notify(w.progress)
	return nil
}

// chunks iterates over the chunks of all objects in key order.
func (w *warmer) chunks(ctx context.Context) iter.Seq2[chunk.Chunk, error] {
	return func(yield func(chunk.Chunk, error) bool) {
		for page, err := range w.ns.List(ctx, Query{Prefix: w.prefix}) {
			if err != nil {
				yield(chunk.Chunk{}, err)
				return
			}
			for _, it := range page {
				m, err := layout.DecodeManifest(it.GetManifest())
				if err != nil {
					yield(chunk.Chunk{}, err)
					return
				}
				for i := range m.Chunks() {
					if !yield(chunk.Chunk{Key: it.GetKey(), Manifest: &m, Index: i}, nil) {
						return
					}
				}
			}
		}
	}
}

// groupLimit ends a group of chunks once it has reached either size.
type groupLimit struct {
	chunks int
	bytes  int64
}

// eachGroup passes all chunks to f, in groups of which several are processed concurrently.
func (w *warmer) eachGroup(ctx context.Context, limit groupLimit, f func(context.Context, []chunk.Chunk) error) error {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(warmGroups)
	start := func(group []chunk.Chunk) { g.Go(func() error { return f(ctx, group) }) }
	var group []chunk.Chunk
	var size int64
	for c, err := range w.chunks(ctx) {
		if err := cmp.Or(err, ctx.Err()); err != nil {
			return cmp.Or(g.Wait(), err)
		}
		group = append(group, c)
		size += int64(c.Len())
		if size >= limit.bytes || len(group) >= limit.chunks {
			start(group)
			group = nil
			size = 0
		}
	}
	if len(group) > 0 {
		start(group)
	}
	return g.Wait()
}

// fetch warms a group of chunks and then waits for the rate limit, since only the responses tell
// which chunks had to be fetched. If every chunk failed, it ends the warm-up, because the origin is
// most likely unusable.
func (w *warmer) fetch(ctx context.Context, group []chunk.Chunk) error {
	w.ns.chunks.Warm(ctx, group)
	before, after := w.add(group)
	if after.Bytes == before.Bytes {
		return group[0].Err
	}
	w.reports.Do(func() { w.report(ctx, after) })
	fetched := int(after.FetchedBytes - before.FetchedBytes)
	syncutil.Sleep(ctx, w.limiter.ReserveN(time.Now(), fetched).Delay())
	return ctx.Err()
}

// add adds a group of chunks to the progress, which it returns from before and after.
func (w *warmer) add(group []chunk.Chunk) (before, after WarmProgress) {
	w.mu.Lock()
	defer w.mu.Unlock()
	before = w.progress
	for _, c := range group {
		if c.Err != nil {
			w.firstErr = cmp.Or(w.firstErr, c.Err)
			continue
		}
		w.progress.Bytes += int64(c.Len())
		if c.Index == c.Manifest.Chunks()-1 {
			w.progress.Objects++
		}
		if c.Tier == kvdv1.Tier_TIER_ORIGIN {
			w.progress.FetchedBytes += int64(c.Len())
		}
	}
	w.notify(w.progress)
	return before, w.progress
}

// locate counts the chunks of a group that are not cached.
func (w *warmer) locate(ctx context.Context, group []chunk.Chunk) error {
	w.ns.chunks.Locate(ctx, group)
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, c := range group {
		if c.Err != nil {
			return c.Err
		}
		if c.Tier == kvdv1.Tier_TIER_ORIGIN {
			w.progress.MissingBytes += int64(c.Len())
		}
	}
	return nil
}

// report sends the warm-up's progress to one node. It ignores failures, which affect only metrics.
func (w *warmer) report(ctx context.Context, p WarmProgress) {
	_ = session.OwnerOf(w.ns.cluster.Owners(ctx), layout.KeyHash{}, nil).CallCache(ctx, func(call *conn.CacheCall) error {
		return call.ReportWarm(&kvdv1.WarmReport{
			NamespaceId: w.ns.cluster.Namespace().ID, DoneBytes: p.Bytes, TotalBytes: p.TotalBytes,
		})
	})
}
