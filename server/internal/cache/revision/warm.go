package revision

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"math"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/clock"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/storage/index"
)

// maxConsecutiveFailures is the number of chunks in a row that may fail before a warm-up, a job
// that loads a prefix into the cache, gives up. Objects that have changed or are archived do not
// count.
const maxConsecutiveFailures = 2048

// boundRevision returns the ID of the revision that a job warms, measures or finds. Either the client
// chose that revision, or an earlier attempt at the job began with it. The result is "" if the job is
// of another kind or is not bound yet, and so uses the current revision.
func boundRevision(j *kvdv1.Job) string {
	switch j.Kind {
	case kvdv1.Job_KIND_WARM, kvdv1.Job_KIND_MEASURE, kvdv1.Job_KIND_FIND:
		return j.GetProgress().GetRevision()
	}
	return ""
}

// warm runs a job of KIND_WARM or KIND_MEASURE. For KIND_WARM, it first has the nodes cache all
// objects with the job's prefix. For both kinds, it then counts how many bytes of those objects are
// cached.
func (s *Service) warm(ctx context.Context, r *run) error {
	id, err := s.revisionToWarm(ctx, r)
	if err != nil {
		return err
	}
	view, err := s.openPrefix(ctx, r, id)
	if err != nil {
		return err
	}
	d := s.newDispatcher(r)
	w := &warmer{run: r}
	if r.job.Kind == kvdv1.Job_KIND_WARM {
		limits := d.warmLimits(r.job.BytesPerSecond)
		if err := d.sendToOwners(ctx, view, kvdv1.FetchRequest_MODE_WARM, limits, w.fetched); err != nil {
			return err
		}
	}
	limits := batchLimits{inFlight: d.minInFlight(), bytes: math.MaxInt64}
	if err := d.sendToOwners(ctx, view, kvdv1.FetchRequest_MODE_LOCATE, limits, w.located); err != nil {
		return err
	}
	// So far the job has named a revision that may be of a wider prefix, which lets equal requests join it.
	warmed, err := view.Revision(ctx, r.ns.GetOrigin(), string(r.job.Prefix))
	if err != nil {
		return err
	}
	r.updateProgress(func(p *kvdv1.JobProgress) {
		p.Objects = p.TotalObjects - p.Failed
		if id != "" {
			p.Revision = warmed.ID
		}
	})
	return s.finish(ctx, r, w.firstFailure, nil)
}

// revisionToWarm returns the ID of the revision that the job works on, and first lists its prefix if
// necessary. It returns "" if the origin has nothing there.
func (s *Service) revisionToWarm(ctx context.Context, r *run) (string, error) {
	if id := boundRevision(r.job); id != "" {
		return id, nil
	}
	want := &kvdv1.Job{Id: newID(), Kind: kvdv1.Job_KIND_LIST, Prefix: r.job.Prefix}
	listing, err := s.await(ctx, r.ns, want, func(j *kvdv1.Job) {
		r.updateProgress(func(p *kvdv1.JobProgress) { p.TotalObjects = j.GetProgress().GetObjects() })
	})
	if err != nil {
		return "", err
	}
	return listing.GetProgress().GetRevision(), rpcerr.FromItem(listing.Error)
}

// openPrefix returns the objects with the job's prefix in a revision, or in the head if id is empty. It
// records their number and total size in the job's progress.
func (s *Service) openPrefix(ctx context.Context, r *run, id string) (index.View, error) {
	c, err := s.cfg.Catalogs.Read(ctx, r.ns.GetId())
	if err != nil {
		return index.View{}, err
	}
	reader := s.cfg.Catalogs.NewReader(r.ns)
	parts := c.Head.Parts
	if id != "" {
		revision, err := reader.Find(ctx, c, id, r.url())
		if revision == nil {
			return index.View{}, cmp.Or(err, catalog.UnknownRevision(id))
		}
		parts = c.PartsOf(revision)
	}
	view := reader.View(r.job.Prefix, parts)
	array, err := view.Array(ctx)
	if err != nil {
		return index.View{}, err
	}
	skipped, err := view.FirstSkipped(ctx)
	r.updateProgress(func(p *kvdv1.JobProgress) {
		p.Revision = id
		p.TotalObjects = array.Summary.Objects
		p.TotalBytes = array.Summary.Bytes
		p.Skipped = array.Summary.Skipped
		p.SkippedExample = skipped.Version
	})
	return view, err
}

// warmer turns the outcomes of chunk requests into a job's progress.
type warmer struct {
	run *run

	// The fields from here on are guarded by run.mu.
	firstFailure        error
	consecutiveFailures int
	nextFetch           time.Time // when the rate limit allows the next fetch
}

// fetched records the outcomes of a batch of warmed chunks, and then waits as long as the job's
// rate limit requires. It returns an error if too many chunks in a row have failed.
func (w *warmer) fetched(ctx context.Context, chunks []*chunk) error {
	var pause time.Duration
	var fatal error
	w.run.updateProgress(func(p *kvdv1.JobProgress) {
		before := p.FetchedBytes
		for _, c := range chunks {
			w.count(p, c)
			if w.consecutiveFailures >= maxConsecutiveFailures {
				fatal = c.Err
			}
		}
		pause = w.charge(p.FetchedBytes - before)
	})
	if fatal != nil {
		return fatal
	}
	if pause > 0 {
		syncutil.Sleep(ctx, pause)
	}
	return nil
}

func (w *warmer) count(p *kvdv1.JobProgress, c *chunk) {
	c.object.pending--
	if c.Err == nil {
		w.consecutiveFailures = 0
		p.Bytes += c.size
		if c.Tier == kvdv1.Tier_TIER_ORIGIN {
			p.FetchedBytes += c.size
		}
		if c.object.pending == 0 && !c.object.failed {
			p.Objects++
		}
		return
	}
	switch rpcerr.ReasonOf(c.Err) {
	// These errors concern a single object and are no sign that the origin is failing, so they do
	// not count as consecutive failures.
	case kvdv1.ErrorDetail_REASON_ORIGIN_CHANGED, kvdv1.ErrorDetail_REASON_ORIGIN_ARCHIVED:
	default:
		w.consecutiveFailures++
	}
	if w.firstFailure == nil {
		w.firstFailure = c.Err
	}
	if !c.object.failed {
		c.object.failed = true
		p.Failed++
	}
}

// charge counts fetched bytes against the job's rate limit, and returns how long to wait before
// fetching more.
func (w *warmer) charge(bytes int64) time.Duration {
	rate := w.run.job.BytesPerSecond
	if rate == 0 {
		return 0
	}
	if now := time.Now(); w.nextFetch.Before(now) {
		w.nextFetch = now
	}
	w.nextFetch = w.nextFetch.Add(time.Duration(bytes) * time.Second / time.Duration(rate))
	return time.Until(w.nextFetch)
}

// located adds the chunks of a batch that are cached to the job's progress.
func (w *warmer) located(_ context.Context, chunks []*chunk) error {
	w.run.updateProgress(func(p *kvdv1.JobProgress) {
		for _, c := range chunks {
			if c.Err == nil && c.Tier != kvdv1.Tier_TIER_ORIGIN {
				p.CachedBytes += c.size
			}
		}
	})
	return nil
}

// evict removes the objects with the job's prefix from the nodes' caches, and then removes the
// listings under that prefix from the catalog.
//
// If a listing's index is damaged, evict cannot find all the objects, but still removes the
// listing. The chunks that it misses stay cached until newer data displaces them.
func (s *Service) evict(ctx context.Context, r *run) error {
	view, dropErr := s.openPrefix(ctx, r, "")
	if dropErr == nil {
		dropErr = s.newDispatcher(r).dropEverywhere(ctx, view)
	}
	if dropErr != nil && !errors.Is(dropErr, index.ErrDamaged) {
		return dropErr
	}
	if err := s.dropIndexes(ctx, r); err != nil {
		return err
	}
	reader := s.cfg.Catalogs.NewReader(r.ns)
	return s.finish(ctx, r, nil, func(c catalog.Catalog) error {
		update := c.Without(r.job.Prefix)
		if dropErr != nil && catalog.Longest(update.Parts, r.job.Prefix) != nil {
			// A damaged index kept the job from finding all the chunks to evict. That is tolerated
			// if the job removes the damaged listing. This listing, however, covers a wider prefix
			// than the job's and stays in the catalog, so the job must fail.
			return dropErr
		}
		if err := c.Publish(ctx, reader, update, clock.Latest(s.cfg.Clock)); err != nil {
			return err
		}
		// Once the prefix's listing is removed, nodes look up its objects in the origin one by one,
		// and cache their sizes and versions. Nodes may still have such entries from before the
		// prefix was listed. Those may be outdated, so invalidate them.
		c.Invalidate()
		c.Collect(s.cfg.Clock.Now())
		r.updateProgress(func(p *kvdv1.JobProgress) {
			p.Objects = p.TotalObjects
			p.Bytes = p.TotalBytes
		})
		return nil
	})
}

// dropIndexes removes the indexes at or under the job's prefix, of any revision, from the nodes' caches.
func (s *Service) dropIndexes(ctx context.Context, r *run) error {
	c, err := s.cfg.Catalogs.Read(ctx, r.ns.GetId())
	if err != nil {
		return err
	}
	for _, p := range c.Parts {
		if bytes.HasPrefix(p.Prefix, r.job.Prefix) {
			s.cfg.Cache.DropIndex(ctx, r.ns.GetId(), p)
		}
	}
	return nil
}
