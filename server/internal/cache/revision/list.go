package revision

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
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

// sortMemory is how many bytes of entries a listing job sorts in memory before it spills them to a
// file.
const sortMemory = 8 << 20

// list lists the origin into a local listing index, and then makes the result the namespace's
// current revision.
func (s *Service) list(ctx context.Context, r *run) error {
	slots := s.listingSlots(listingQueue{r.ns.GetId(), r.job.Kind})
	if err := slots.Acquire(ctx, 1); err != nil {
		return err
	}
	defer slots.Release(1)
	scratch, err := os.CreateTemp(s.cfg.ScratchDir, "listing-")
	if err != nil {
		return sortError(err)
	}
	defer scratch.Close()
	// The file is unlinked at once, so that a crash leaves nothing behind.
	if err := os.Remove(scratch.Name()); err != nil {
		return sortError(err)
	}
	built, err := s.build(ctx, r, scratch)
	if err != nil {
		return err
	}
	p := &publication{
		run:      r,
		store:    s.cfg.Catalogs,
		built:    built,
		indexes:  newIndexes(s.cfg.Catalogs, r.ns),
		readable: map[uint64]bool{},
	}
	p.indexes.add(r.job.Attempt, index.Section(built))
	return s.finish(ctx, r, nil, func(c catalog.Catalog) error {
		revision, parts, err := p.prepare(ctx, c)
		// Nodes cache the sizes and versions of objects that they have looked up in the origin.
		// Publishing a listing normally supersedes those. If a refresh publishes nothing, or if
		// reads ignore listings (FollowsOrigins), the cached values must be invalidated instead, or
		// clients would still see the old objects after the refresh.
		if r.job.Kind == kvdv1.Job_KIND_REFRESH && (revision == nil || s.cfg.FollowsOrigins) {
			c.Invalidate()
		}
		if revision == nil {
			return err
		}
		c.Publish(revision, parts, clock.Latest(s.cfg.Clock))
		c.Collect(s.cfg.Clock.Now())
		return c.CheckSize()
	})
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
	sorter := index.NewSorter(scratch, sortMemory)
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
			e := entryOf(o)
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
	restart := func() { r.updateProgress((*kvdv1.JobProgress).Reset) }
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
func entryOf(o origin.Object) index.Entry {
	if o.Err != nil {
		prefix, path := origin.SplitSkipped(o.Key)
		return index.SkippedEntry(path, prefix, o.ExplainSkipped())
	}
	return index.Entry{Key: o.Key, Size: o.Size, ModTime: readthrough.ModTime(o), Version: o.Version}
}

// A publication adds a finished listing of the origin to a namespace's catalog, as a new revision.
// The update is retried whenever another job changes the catalog first, so the publication
// remembers the results of the steps whose cost grows with the size of the listing.
type publication struct {
	run     *run
	store   *catalog.Store
	built   *io.SectionReader
	indexes *indexes

	compared bool
	uploaded bool
	readable map[uint64]bool // whether each listing index is intact, by ID
}

// prepare adds the job's finished listing to c.Listings, and stores its index in the cluster if
// necessary. It returns the revision to publish, and the revision's parts, which say which index
// covers each key prefix. The revision is nil if there is nothing to publish.
func (p *publication) prepare(ctx context.Context, c catalog.Catalog) (*kvdv1.Revision, []*kvdv1.IndexPart, error) {
	job := p.run.job
	p.run.updateProgress(func(progress *kvdv1.JobProgress) { progress.Revision = c.Head.Revision })
	listed, err := p.indexes.summarize(ctx, &kvdv1.IndexPart{Index: job.Attempt})
	if err != nil {
		return nil, nil, err
	}
	current := c.PartsOf(c.Current())
	// An empty listing of a prefix that was never listed is normally not published. The exception
	// is a refresh of a prefix that is opened for writing. It usually starts empty, and the listing lets
	// clients learn that a key does not exist even while the origin is down.
	keepEmpty := job.Kind == kvdv1.Job_KIND_REFRESH && meta.OwnsAll(p.run.ns, string(job.Prefix))
	isEmpty := listed.Objects == 0 && listed.Skipped == 0
	if isEmpty && !keepEmpty && !p.indexes.view(current).Overlaps(string(job.Prefix)) {
		// The user may not have put the dataset in the origin yet. If the empty listing were
		// published, readers would see no objects under the prefix until the next refresh.
		return nil, nil, nil
	}
	finished := &kvdv1.Listing{
		Prefix:        job.Prefix,
		Order:         job.Order,
		StartedUnixMs: job.StartedUnixMs,
		Skipped:       listed.Skipped,
		Watermark:     job.Watermark,
	}
	listings, parts := c.Overlay(finished, job.Attempt, job.Kind == kvdv1.Job_KIND_REFRESH)
	limit := catalog.MaxFirstListedParts
	if job.Kind == kvdv1.Job_KIND_REFRESH {
		limit = catalog.MaxParts
	}
	if max(len(listings), len(parts)) > limit {
		return nil, nil, rpcerr.New(kvdv1.ErrorDetail_REASON_QUOTA_EXCEEDED,
			"the namespace has reached its limit of %d separately "+
				"listed prefixes; run kvctl refresh on a prefix that contains several of them", limit)
	}
	if err := p.compare(ctx, current, parts); err != nil {
		return nil, nil, err
	}
	if err := p.indexes.complete(ctx, parts); err != nil {
		return nil, nil, err
	}
	revision, err := p.indexes.identify(ctx, parts)
	if err != nil {
		return nil, nil, err
	}
	parts, err = p.reuseOrUpload(ctx, c.PartsOf(c.Revision(revision.Id)), parts)
	if err != nil {
		return nil, nil, err
	}
	c.Listings = listings
	p.run.updateProgress(func(progress *kvdv1.JobProgress) {
		progress.Revision = revision.Id
		progress.Objects = listed.Objects
		progress.Bytes = listed.Bytes
		progress.Skipped = listed.Skipped
	})
	return revision, parts, nil
}

// compare records how many objects the listing adds, changes and removes. Unless the job is forced,
// it rejects a listing that removes more than half of the objects, because that usually means that
// the origin is a directory whose file system is not mounted.
func (p *publication) compare(ctx context.Context, from, to []*kvdv1.IndexPart) error {
	if p.compared {
		return nil
	}
	prefix := p.run.job.Prefix
	before := p.indexes.view(from).Prefix(string(prefix))
	after := p.indexes.view(to).Prefix(string(prefix))
	n, err := countChanges(ctx, before, after)
	if errors.Is(err, index.ErrDamaged) {
		// The previous listing's index is damaged, so it cannot be compared with the new one.
		// Failing would leave no way to replace the damaged index. Estimate the numbers of added
		// and removed objects from the object counts in the catalog instead.
		n, err = countChanges(ctx, index.View{}, after)
		for _, root := range catalog.Roots(from) {
			if bytes.HasPrefix(root.Prefix, prefix) {
				n.before += root.Objects
			}
		}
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

// reuseOrUpload returns the parts, each a key prefix with its listing index, with which to publish
// a revision. If the catalog already has an identical revision, existing holds its parts.
// reuseOrUpload returns those, unless their indexes are damaged or their number is too close to
// catalog.MaxParts, beyond which listings fail. Otherwise it stores the index that the job has
// built, and returns fresh, the parts computed from the new listing.
func (p *publication) reuseOrUpload(
	ctx context.Context, existing, fresh []*kvdv1.IndexPart,
) ([]*kvdv1.IndexPart, error) {
	if len(existing) > 0 && len(existing) <= max(len(fresh), catalog.MaxParts/2) {
		readable, err := p.verify(ctx, existing)
		if err != nil || readable {
			return existing, err
		}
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
			view := p.indexes.view([]*kvdv1.IndexPart{part}).Prefix(string(p.run.job.Prefix))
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
