package client

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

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

// CacheChanges counts the objects that a Refresh or Evict affected. If a node fails during the
// call, the counts may be too low.
type CacheChanges struct {
	Listed  int64 `json:"listed"` // found in the origin
	Added   int64 `json:"added"`
	Changed int64 `json:"changed"`
	Removed int64 `json:"removed"`
}

// Refresh lists a prefix of a cache namespace's origin again. Once it returns, reads and listings
// see every change that the origin had when it was called. Unchanged objects stay cached. It
// requires write permission.
func (c *Client) Refresh(ctx context.Context, prefix []byte) (CacheChanges, error) {
	return c.syncPrefix(ctx, "refresh", kvdv1.SyncRequest_MODE_REFRESH, prefix, nil)
}

// Evict removes the objects under a prefix of a cache namespace from memory and disk, and discards
// the cached listing of the prefix. It does not contact the origin. It requires write permission.
func (c *Client) Evict(ctx context.Context, prefix []byte) (CacheChanges, error) {
	return c.syncPrefix(ctx, "evict", kvdv1.SyncRequest_MODE_EVICT, prefix, nil)
}

func (c *Client) syncPrefix(
	ctx context.Context, op string, mode kvdv1.SyncRequest_Mode, prefix []byte, progress func(listed int64),
) (changes CacheChanges, err error) {
	req := &kvdv1.SyncRequest{NamespaceId: c.cluster.Namespace().ID, Prefix: prefix, Mode: mode}
	err = c.cluster.CallOwner(ctx, op, prefix, func(call *conn.CacheCall) error {
		return call.Sync(req, func(r *kvdv1.SyncResponse) {
			changes = CacheChanges{r.GetListed(), r.GetAdded(), r.GetChanged(), r.GetRemoved()}
			if progress != nil {
				progress(changes.Listed)
			}
		})
	})
	return changes, err
}

// WarmOptions configures [Client.Warm].
type WarmOptions struct {
	// BytesPerSecond limits the average rate at which the cluster reads the origin. Zero is unlimited.
	BytesPerSecond int64
	// Progress, if set, is called frequently and never concurrently. It must not block.
	Progress func(WarmProgress)
}

// WarmProgress is the state of a warm-up. While the origin is being listed, only TotalObjects is
// set.
type WarmProgress struct {
	Objects      int64 `json:"objects"`
	TotalObjects int64 `json:"total_objects"`
	Bytes        int64 `json:"bytes"`
	TotalBytes   int64 `json:"total_bytes"`
	// FetchedBytes is the part of Bytes that was not cached already.
	FetchedBytes int64 `json:"fetched_bytes"`
	// MissingBytes is set at the end. It counts the bytes that are not cached, because they did not
	// fit or their node has failed.
	MissingBytes int64 `json:"missing_bytes"`
}

// Warm makes the nodes fetch all objects with the prefix from a cache namespace's origin, in
// parallel. No data passes through the caller. Cached chunks are skipped, so calling Warm again
// resumes an interrupted call. Like [Client.List], it lists the origin only if the prefix has not
// been listed.
//
// Warm continues past individual objects that cannot be read, and then returns the first error.
func (c *Client) Warm(ctx context.Context, prefix []byte, opts WarmOptions) (WarmProgress, error) {
	if opts.BytesPerSecond < 0 {
		return WarmProgress{}, fmt.Errorf("warm: %w: BytesPerSecond must not be negative", ErrInvalid)
	}
	if opts.Progress == nil {
		opts.Progress = func(WarmProgress) {}
	}
	w := &warmer{c: c, prefix: prefix, opts: opts}
	if err := w.count(ctx); err != nil {
		return w.progress, err
	}
	err := w.eachGroup(ctx, kvdv1.FetchRequest_MODE_WARM, w.loaded)
	if err = cmp.Or(err, w.firstErr); err == nil {
		err = w.eachGroup(ctx, kvdv1.FetchRequest_MODE_LOCATE, w.located)
	}
	w.report(ctx, w.progress)
	return w.progress, err
}

// warmer is the state of one Client.Warm call. It lists the prefix again whenever it needs to visit
// the objects, instead of keeping the listing in memory.
type warmer struct {
	c      *Client
	prefix []byte
	opts   WarmOptions

	mu       sync.Mutex
	progress WarmProgress
	firstErr error
	paidAt   time.Time // when the rate limit allows the next fetch
	reported time.Time
}

func (w *warmer) count(ctx context.Context) error {
	_, err := w.c.syncPrefix(ctx, "list", kvdv1.SyncRequest_MODE_LIST, w.prefix, func(listed int64) {
		w.opts.Progress(WarmProgress{TotalObjects: listed})
	})
	if err != nil {
		return err
	}
	for it, err := range w.c.List(ctx, w.prefix, KeysOnly()) {
		if err != nil {
			return err
		}
		w.progress.TotalObjects++
		if w.progress.TotalBytes += it.Size; it.Size == 0 {
			w.progress.Objects++
		}
	}
	w.opts.Progress(w.progress)
	return nil
}

// eachGroup fetches the chunks of all objects in key order, in batches, and passes each finished
// batch to f.
func (w *warmer) eachGroup(ctx context.Context, mode kvdv1.FetchRequest_Mode, f func(context.Context, []chunk.Chunk) error) error {
	nodes := len(w.c.cluster.Owners(ctx))
	maxBytes := int64(nodes) * warmGroupBytes
	if rate := w.opts.BytesPerSecond; rate > 0 && mode == kvdv1.FetchRequest_MODE_WARM {
		maxBytes = min(maxBytes, rate/(4*warmGroups)) // keep a quarter second's worth in flight
	}
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(warmGroups)
	var group []chunk.Chunk
	var size int64
	flush := func() {
		reads := group
		group, size = nil, 0
		g.Go(func() error {
			if mode == kvdv1.FetchRequest_MODE_WARM {
				w.c.chunks.Warm(ctx, reads)
			} else {
				w.c.chunks.Locate(ctx, reads)
			}
			return f(ctx, reads)
		})
	}
	for it, err := range w.c.List(ctx, w.prefix, KeysOnly()) {
		m, decodeErr := layout.DecodeManifest(it.Pin)
		if err = cmp.Or(err, decodeErr, ctx.Err()); err != nil {
			return cmp.Or(g.Wait(), err)
		}
		for i := range m.Chunks() {
			group, size = append(group, chunk.Chunk{Key: it.Key, Manifest: &m, Index: i}), size+int64(m.ChunkLen(i))
			if size >= maxBytes || len(group) >= nodes*layout.MaxCacheBatch/2 {
				flush()
			}
		}
	}
	flush()
	return g.Wait()
}

// loaded adds a finished batch of chunks to the warm-up's progress and then waits for the rate
// limit. If every chunk in the batch failed, it ends the warm-up, because the origin is most likely
// unusable.
func (w *warmer) loaded(ctx context.Context, reads []chunk.Chunk) error {
	w.mu.Lock()
	before, p, now := w.progress, &w.progress, time.Now()
	for _, r := range reads {
		if w.firstErr = cmp.Or(w.firstErr, r.Err); r.Err != nil {
			continue
		}
		if p.Bytes += int64(r.Len()); r.Index == r.Manifest.Chunks()-1 {
			p.Objects++
		}
		if r.Tier == kvdv1.Tier_TIER_ORIGIN {
			p.FetchedBytes += int64(r.Len())
		}
	}
	pause := max(w.paidAt.Sub(now), 0)
	if rate := w.opts.BytesPerSecond; rate > 0 {
		pause += time.Duration(float64(p.FetchedBytes-before.FetchedBytes) / float64(rate) * float64(time.Second))
	}
	after, due := *p, now.Sub(w.reported) >= warmReportInterval
	if w.paidAt = now.Add(pause); due {
		w.reported = now
	}
	w.opts.Progress(after)
	w.mu.Unlock()

	if len(reads) > 0 && after.Bytes == before.Bytes {
		return reads[0].Err
	}
	if due {
		w.report(ctx, after)
	}
	syncutil.Sleep(ctx, pause)
	return ctx.Err()
}

func (w *warmer) located(_ context.Context, reads []chunk.Chunk) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, r := range reads {
		if r.Err != nil {
			return r.Err
		}
		if r.Tier == kvdv1.Tier_TIER_ORIGIN {
			w.progress.MissingBytes += int64(r.Len())
		}
	}
	return nil
}

// report sends the warm-up's progress to one node. It ignores failures, which affect only metrics.
func (w *warmer) report(ctx context.Context, p WarmProgress) {
	_ = session.OwnerOf(w.c.cluster.Owners(ctx), layout.KeyHash{}, nil).CallCache(ctx, func(call *conn.CacheCall) error {
		return call.ReportWarm(&kvdv1.WarmReport{
			NamespaceId: w.c.cluster.Namespace().ID, DoneBytes: p.Bytes, TotalBytes: p.TotalBytes,
		})
	})
}
