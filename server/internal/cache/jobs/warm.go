package jobs

import (
	"cmp"
	"context"
	"math"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/index"
)

// maxConsecutiveFailures is the number of chunks in a row that may fail before a warm-up, a job
// that loads a prefix into the cache, gives up. Objects that have changed or are archived do not
// count.
const maxConsecutiveFailures = 2048

// boundRevision returns the ID of the revision that a job warms, measures or finds. It returns ""
// for a job of another kind.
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
	view, err := s.openPrefix(ctx, r)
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
	r.updateProgress(func(p *kvdv1.JobProgress) { p.Objects = p.TotalObjects - p.Failed })
	return s.finish(ctx, r, w.firstFailure, nil)
}

// openPrefix returns the objects with the job's prefix in its revision. It
// records their number and total size in the job's progress.
func (s *Service) openPrefix(ctx context.Context, r *run) (index.View, error) {
	c, err := s.cfg.Catalogs.Read(ctx, r.ns.GetId())
	if err != nil {
		return index.View{}, err
	}
	reader := s.cfg.Catalogs.NewReader(r.ns)
	id := boundRevision(r.job)
	revision, err := reader.Find(ctx, c, id, r.url())
	if revision == nil {
		return index.View{}, cmp.Or(err, catalog.UnknownRevision(id))
	}
	view := reader.View(revision).Prefix(string(r.job.Prefix))
	array, err := view.Array(ctx)
	if err != nil {
		return index.View{}, err
	}
	skipped, err := view.FirstSkipped(ctx)
	r.updateProgress(func(p *kvdv1.JobProgress) {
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
