package revision

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/clock"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cache/readthrough"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/storage/origin"
)

const (
	// sortMemory is how many bytes of entries a listing job sorts in memory before it spills them to a
	// file.
	sortMemory = 8 << 20
	// maxReusedParts is the number of parts above which a refresh replaces them by its own index, even
	// if it has found no change.
	maxReusedParts = 16
)

// list lists the job's prefix in the origin, and makes the result its current revision.
func (s *Service) list(ctx context.Context, r *run) error {
	scratch, err := index.CreateScratch(s.cfg.ScratchDir)
	if err != nil {
		return sortError(err)
	}
	defer scratch.Close()
	built, err := s.build(ctx, r, scratch)
	if err != nil {
		return err
	}
	p, err := newPublication(ctx, s.cfg.Catalogs, r, built)
	if err != nil {
		return err
	}
	return s.finish(ctx, r, nil, func(c catalog.Catalog) error {
		if err := p.apply(ctx, c, clock.Latest(s.cfg.Clock)); err != nil {
			return err
		}
		// Nodes cache the sizes and versions of objects that they have looked up in the origin.
		// Publishing a listing normally supersedes those. If a refresh publishes nothing, or if
		// reads ignore listings (FollowsOrigins), the cached values must be invalidated instead, or
		// clients would still see the old objects after the refresh.
		if r.job.Kind == kvdv1.Job_KIND_REFRESH && (c.Current(r.job.Prefix) == nil || s.cfg.FollowsOrigins) {
			c.Invalidate()
		}
		return s.makeRoom(c)
	})
}

// makeRoom collects old revisions after something was added to c, and fails if c is still too large.
func (s *Service) makeRoom(c catalog.Catalog) error {
	c.Collect(s.cfg.Clock.Now())
	return c.CheckSize()
}

// A listingQueue identifies a group of listing jobs of which at most maxListings run at once. Each
// namespace has its own groups, so that an origin that hangs does not block other namespaces.
// Refreshes have their own group, so that they do not wait behind first-time listings, which any
// reader can start.
type listingQueue struct {
	namespace uint32
	kind      kvdv1.Job_Kind
}

func (s *Service) listingSlots(q listingQueue) *semaphore.Weighted {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.listings[q] == nil {
		s.mu.listings[q] = semaphore.NewWeighted(maxListings)
	}
	return s.mu.listings[q]
}

// sortError converts an error of an index.Sorter or of its scratch file to a status error.
func sortError(err error) error {
	if errors.Is(err, index.ErrInvalidEntry) {
		return rpcerr.Invalid("list the origin: %v; move the object, or list a prefix without it", err)
	}
	return rpcerr.New(kvdv1.ErrorDetail_REASON_READ_ONLY,
		"sort the listing: %v; check the volume of the node's data directory, "+
			"which needs about 120 free bytes per object", err)
}

// build lists the job's prefix in the origin, and returns the sorted listing index, which it writes
// to scratch.
func (s *Service) build(ctx context.Context, r *run, scratch index.Scratch) (*io.SectionReader, error) {
	store, err := s.cfg.Cache.Origin(r.ns)
	if err != nil {
		return nil, err
	}
	slots := s.listingSlots(listingQueue{r.ns.GetId(), r.job.Kind})
	if err := slots.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer slots.Release(1)
	sorter := index.NewSorter(scratch, r.ns.GetOrigin(), sortMemory)
	// If the origin becomes unavailable, the job retries for as long as it has already spent
	// listing, because failing would waste that much work. The job then fails, and the client tries
	// another node. If the origin is rate limiting, the job retries for all of maxOutage, because a
	// new listing would run into the same limit.
	start := time.Now()
	var elapsed atomic.Int64
	ctx = origin.WithRetryPolicy(ctx, func(failing time.Duration, err error) bool {
		if errors.Is(err, origin.ErrRateLimited) {
			return failing < maxOutage
		}
		return failing < min(time.Duration(elapsed.Load()), maxOutage)
	})
	visit := func(objects []origin.Object) error {
		elapsed.Store(int64(time.Since(start)))
		var listed index.Summary
		for _, o := range objects {
			e := entryOf(r.ns.GetOrigin(), o)
			if err := sorter.Add(e); err != nil {
				return sortError(err)
			}
			switch {
			case e.IsSkipped():
				r.updateProgress(func(p *kvdv1.JobProgress) {
					p.Skipped++
					p.SkippedExample = e.Version
				})
			case !e.IsMarker():
				listed.Objects++
				listed.Bytes += o.Size
			}
		}
		r.updateProgress(func(p *kvdv1.JobProgress) {
			p.Objects += listed.Objects
			p.Bytes += listed.Bytes
		})
		return nil
	}
	// walk calls restart before it lists the prefix again from the beginning. The progress counters
	// are reset so that no object counts twice. The sorter needs no reset, because it drops
	// repeated keys.
	restart := func() {
		r.updateProgress(func(p *kvdv1.JobProgress) {
			p.Reset()
			p.Revision = boundRevision(r.job)
		})
	}
	if err := walk(ctx, store, string(r.job.Prefix), visit, restart); err != nil {
		return nil, err
	}
	built, err := sorter.Finish(ctx)
	if err != nil {
		return nil, sortError(err)
	}
	return built, nil
}

// entryOf returns the entry with which an index records a listed object.
func entryOf(base string, o origin.Object) index.Entry {
	if o.Err != nil {
		prefix, path := origin.SplitSkipped(o.Key)
		return index.SkippedEntry(base+path, prefix, o.ExplainSkipped())
	}
	return index.Entry{Key: o.Key, Size: o.Size, ModTime: readthrough.ModTime(o), Version: o.Version}
}

// A publication adds a finished listing of the origin to a namespace's catalog, as a new revision.
// The update is retried whenever another job changes the catalog first, so the publication
// remembers the results of the steps whose cost grows with the size of the listing.
type publication struct {
	run    *run
	store  *catalog.Store
	built  *io.SectionReader
	part   *kvdv1.IndexPart // of built
	listed index.Revision   // what built contains
	reader *catalog.Reader

	compared bool
	uploaded bool
	readable map[uint64]bool // whether each listing index is intact, by ID
}

func newPublication(ctx context.Context, store *catalog.Store, r *run, built *io.SectionReader) (*publication, error) {
	part := &kvdv1.IndexPart{Prefix: r.job.Prefix, Index: r.job.Attempt, IndexBytes: built.Size()}
	reader := store.NewReader(r.ns)
	reader.Use(part.Index, index.Section(built))
	listed, err := reader.Read(ctx, part.Prefix, []*kvdv1.IndexPart{part})
	if err != nil {
		return nil, err
	}
	r.updateProgress(func(progress *kvdv1.JobProgress) {
		progress.Objects = listed.Summary.Objects
		progress.Bytes = listed.Summary.Bytes
		progress.Skipped = listed.Summary.Skipped
	})
	return &publication{
		run:      r,
		store:    store,
		built:    built,
		part:     part,
		listed:   listed,
		reader:   reader,
		readable: map[uint64]bool{},
	}, nil
}

// apply adds the job's finished listing to c, and stores its index in the cluster if necessary.
func (p *publication) apply(ctx context.Context, c catalog.Catalog, now time.Time) error {
	job := p.run.job
	isNew := len(catalog.Serving(c.Head.Parts, job.Prefix)) == 0
	// An empty listing of a prefix that was never listed is normally not published. The exception
	// is a refresh of a prefix that is opened for writing. It usually starts empty, and the listing lets
	// clients learn that a key does not exist even while the origin is down.
	keepEmpty := job.Kind == kvdv1.Job_KIND_REFRESH && meta.OwnsAll(p.run.ns, string(job.Prefix))
	isEmpty := p.listed.Summary.Objects == 0 && p.listed.Summary.Skipped == 0
	if isNew && isEmpty && !keepEmpty {
		// The user may not have put the dataset in the origin yet. If the empty listing were
		// published, readers would see no objects under the prefix until the next refresh.
		return nil
	}
	if isNew && len(c.Head.Roots) >= catalog.MaxRoots {
		return p.add(ctx, c, now)
	}
	finished := &kvdv1.Listing{
		Prefix:        job.Prefix,
		Order:         job.Order,
		StartedUnixMs: job.StartedUnixMs,
		Skipped:       p.listed.Summary.Skipped,
		Watermark:     job.Watermark,
	}
	update := c.Overlay(finished, p.part, job.Kind == kvdv1.Job_KIND_REFRESH)
	if err := p.compare(ctx, c, update.Parts); err != nil {
		return err
	}
	var err error
	update.Parts, err = p.reuseOrUpload(ctx, c.Head.Parts, update.Parts)
	if err != nil {
		return err
	}
	if err := c.Publish(ctx, p.reader, update, now); err != nil {
		return err
	}
	current, err := p.reader.Narrow(ctx, c, c.Current(job.Prefix), job.Prefix)
	p.run.updateProgress(func(progress *kvdv1.JobProgress) { progress.Revision = current.GetId() })
	return err
}

// add adds the listing to c as a revision that is not current, and leases it for the job's client.
func (p *publication) add(ctx context.Context, c catalog.Catalog, now time.Time) error {
	parts, err := p.reuseOrUpload(ctx, c.PartsOf(c.Revision(p.listed.ID)), []*kvdv1.IndexPart{p.part})
	if err != nil {
		return err
	}
	r, err := p.reader.NewRevision(ctx, c, p.part.Prefix, parts)
	if err != nil {
		return err
	}
	c.Add(r, now)
	p.run.updateProgress(func(progress *kvdv1.JobProgress) { progress.Revision = r.Id })
	return c.Lease(r.Id, now)
}

// compare records how many objects the listing adds, changes and removes. Unless the job is forced,
// it rejects a listing that removes more than half of the objects, because that usually means that
// the origin is a directory whose file system is not mounted.
func (p *publication) compare(ctx context.Context, c catalog.Catalog, to []*kvdv1.IndexPart) error {
	if p.compared {
		return nil
	}
	prefix := p.run.job.Prefix
	before := p.reader.View(prefix, c.Head.Parts)
	after := p.reader.View(prefix, to)
	n, err := countChanges(ctx, before, after)
	if errors.Is(err, index.ErrDamaged) {
		// The previous listing's index is damaged, so it cannot be compared with the new one.
		// Failing would leave no way to replace the damaged index. Estimate the numbers of added
		// and removed objects from the object counts in the catalog instead.
		n, err = countChanges(ctx, index.View{}, after)
		n.before, _ = c.Usage(prefix)
		n.removed = max(n.before-n.added, 0)
		n.added = max(n.added-n.before, 0)
	}
	if err != nil {
		return err
	}
	p.run.updateProgress(func(progress *kvdv1.JobProgress) {
		progress.Added = n.added
		progress.Changed = n.changed
		progress.Removed = n.removed
	})
	if 2*n.removed > n.before && p.run.ns.HasQueue() {
		deleted, err := p.countDeleted(ctx, before, after)
		if err != nil && !errors.Is(err, index.ErrDamaged) {
			return err
		}
		n.removed -= deleted
		n.before -= deleted
	}
	if 2*n.removed > n.before && !p.run.job.Force {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_MASS_REMOVAL,
			"the origin no longer has %d of the %d objects with prefix %q; "+
				"check that it is complete and mounted", n.removed, n.before, prefix)
	}
	p.compared = true
	return nil
}

// countDeleted counts the objects that are missing from the new listing because clients deleted
// them through kvd. compare excludes them when it checks whether suspiciously many objects have
// vanished from the origin.
func (p *publication) countDeleted(ctx context.Context, before, after index.View) (n int64, err error) {
	for change, err := range index.Diff(ctx, before, after) {
		if err != nil {
			return n, err
		}
		if change.New.Key != "" {
			continue
		}
		deleted, err := p.store.Deleted(ctx, p.run.ns.GetId(), change.Old.Key)
		if err != nil {
			return n, err
		}
		if deleted {
			n++
		}
	}
	return n, nil
}

// changes holds the number of objects before a listing, and the numbers that it adds, changes and
// removes.
type changes struct{ before, added, changed, removed int64 }

func countChanges(ctx context.Context, before, after index.View) (changes, error) {
	old, err := before.Array(ctx)
	if err != nil {
		return changes{}, err
	}
	if old.Summary.Objects == 0 {
		all, err := after.Array(ctx)
		return changes{added: all.Summary.Objects}, err
	}
	n := changes{before: old.Summary.Objects}
	for change, err := range index.Diff(ctx, before, after) {
		switch {
		case err != nil:
			return changes{}, err
		case change.Old.Key == "":
			n.added++
		case change.New.Key == "":
			n.removed++
		default:
			n.changed++
		}
	}
	return n, nil
}

// reuseOrUpload returns the existing parts if they can stand in for the fresh ones. Otherwise it stores
// the index that the job has built, and returns the fresh ones.
func (p *publication) reuseOrUpload(
	ctx context.Context, existing, fresh []*kvdv1.IndexPart,
) ([]*kvdv1.IndexPart, error) {
	reusable, err := p.canReuse(ctx, existing, fresh)
	if err != nil || reusable {
		return existing, err
	}
	id := p.run.job.Attempt
	if !p.uploaded && slices.ContainsFunc(fresh, func(part *kvdv1.IndexPart) bool { return part.Index == id }) {
		if err := p.store.PutIndex(ctx, p.run.ns.GetId(), id, p.built); err != nil {
			return nil, err
		}
		p.uploaded = true
	}
	return fresh, nil
}

// canReuse reports whether, under the job's prefix, the existing parts are few and intact, and have the
// same entries as the fresh ones.
func (p *publication) canReuse(ctx context.Context, existing, fresh []*kvdv1.IndexPart) (bool, error) {
	prefix := p.part.Prefix
	existing = catalog.Serving(existing, prefix)
	if catalog.Longest(existing, prefix) == nil || len(existing) > maxReusedParts {
		return false, nil
	}
	before, err := p.reader.View(prefix, existing).Array(ctx)
	if errors.Is(err, index.ErrDamaged) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	after, err := p.reader.View(prefix, fresh).Array(ctx)
	if err != nil || before.Summary != after.Summary {
		return false, err
	}
	return p.verify(ctx, existing)
}

func readAll(ctx context.Context, view index.View) error {
	for _, err := range view.All(ctx) {
		if err != nil {
			return err
		}
	}
	return nil
}

// verify reports whether the listing indexes of the given parts are intact, by reading all their
// entries under the job's prefix.
func (p *publication) verify(ctx context.Context, parts []*kvdv1.IndexPart) (bool, error) {
	for _, part := range parts {
		if _, known := p.readable[part.Index]; !known {
			view := p.reader.View(p.part.Prefix, []*kvdv1.IndexPart{part})
			err := readAll(ctx, view)
			if err != nil && !errors.Is(err, index.ErrDamaged) {
				return false, fmt.Errorf("check the previous index: %w", err)
			}
			p.readable[part.Index] = err == nil
		}
		if !p.readable[part.Index] {
			return false, nil
		}
	}
	return true, nil
}
