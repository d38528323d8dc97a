package jobs

import (
	"context"
	"errors"
	"io"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cache/readthrough"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/index"
)

const (
	// sortMemory is how many bytes of entries a listing job sorts in memory before it spills them to a file.
	sortMemory = 8 << 20
	// sequentialSortMemory is the same for a job beyond maxParallelListings.
	sequentialSortMemory = 1 << 20
)

// awaitListing returns the finished job of a listing that began after the client asked. It passes
// intermediate states to report.
func (s *Service) awaitListing(
	ctx context.Context, ns *kvdv1.NamespaceInfo, req *kvdv1.RunJobRequest, report func(*kvdv1.Job),
) (*kvdv1.Job, error) {
	asked := time.Now().Add(-time.Duration(req.GetMaxAgeMs()) * time.Millisecond)
	key := listingKey{
		namespace: ns.GetId(),
		prefix:    string(req.GetJob().GetPrefix()),
		requester: origin.RequesterOf(ctx),
		dryRun:    req.GetDryRun(),
	}
	if objecturl.IsImmutable(ns.GetOrigin()) {
		// One listing serves all prefixes for good, whenever it began.
		key.prefix = ""
		asked = time.Time{}
	}
	list := func(ctx context.Context, report func(*kvdv1.Job)) (*kvdv1.Job, error) {
		return s.runListing(origin.WithRequester(ctx, key.requester), ns, key, report)
	}
	return s.shared.await(ctx, key, asked, list, report)
}

// runListing performs one listing for all the clients that share it. If ctx ends, it cancels the job.
func (s *Service) runListing(
	ctx context.Context, ns *kvdv1.NamespaceInfo, key listingKey, report func(*kvdv1.Job),
) (*kvdv1.Job, error) {
	want := &kvdv1.Job{Id: newID(), Kind: kvdv1.Job_KIND_LIST, Prefix: []byte(key.prefix), Node: s.cfg.NodeID}
	if r := s.immutableRevision(ctx, ns); r != nil {
		want.Progress = &kvdv1.JobProgress{Revision: r.Id, Objects: r.Objects, Bytes: r.Bytes}
		return want, nil
	}
	if key.dryRun {
		return s.dryRun(ctx, ns, want, report), nil
	}
	j, err := s.await(ctx, ns, want, report)
	if ctx.Err() != nil {
		// If this fails, the job only wastes work.
		_, _ = s.cfg.Catalogs.Update(s.cfg.Life.Context(), ns.GetId(), s.cancel(want.Id))
	}
	return j, err
}

// dryRun performs a job of KIND_LIST outside the catalog, stores nothing, and returns the finished job.
func (s *Service) dryRun(
	ctx context.Context, ns *kvdv1.NamespaceInfo, job *kvdv1.Job, report func(*kvdv1.Job),
) *kvdv1.Job {
	r := &run{ns: ns, job: job, progress: &kvdv1.JobProgress{}}
	var reporter sync.WaitGroup
	defer reporter.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	reporter.Go(func() {
		for syncutil.Sleep(ctx, heartbeatInterval) {
			report(&kvdv1.Job{Id: job.Id, Kind: job.Kind, Prefix: job.Prefix, Node: job.Node, Progress: r.snapshot()})
		}
	})
	err := s.withListing(ctx, r, func(l listing) error {
		job.Progress = &kvdv1.JobProgress{Revision: l.ID}
		return nil
	})
	if err != nil {
		job.Error = jobError(err)
	}
	return job
}

// immutableRevision returns the stored revision of an origin that cannot change, such as a commit. It
// returns nil for any other origin, and if there is none that can be read.
func (s *Service) immutableRevision(ctx context.Context, ns *kvdv1.NamespaceInfo) *kvdv1.Revision {
	c, ok := s.cfg.Catalogs.Mirror.Get(ns.GetId())
	if !ok || !objecturl.IsImmutable(ns.GetOrigin()) {
		return nil
	}
	r := c.Latest(nil)
	if r == nil {
		return nil
	}
	if intact, _ := s.cfg.Catalogs.NewReader(ns).IsIntact(ctx, r); !intact {
		return nil
	}
	return r
}

// list runs a job of KIND_LIST. An empty prefix gets no revision, so a misspelled URL leaves nothing behind.
func (s *Service) list(ctx context.Context, r *run) error {
	return s.withListing(ctx, r, func(l listing) error {
		if l.Summary.Objects == 0 && l.Summary.Skipped == 0 {
			return s.finish(ctx, r, nil, nil)
		}
		return s.publish(ctx, r, l)
	})
}

// A listing is a revision whose index is in a scratch file.
type listing struct {
	index.Revision
	built *io.SectionReader
	view  index.View
}

// openListing opens an index that was built for the job's prefix.
func openListing(ctx context.Context, r *run, built *io.SectionReader) (listing, error) {
	view := index.NewView(index.NewReader(index.Section(built), nil))
	revision, err := view.Revision(ctx, r.ns.GetOrigin(), string(r.job.Prefix))
	return listing{Revision: revision, built: built, view: view}, err
}

// withListing lists the job's prefix in the origin. The result is valid until use returns.
func (s *Service) withListing(ctx context.Context, r *run, use func(listing) error) error {
	scratch, err := index.CreateScratch(s.cfg.ScratchDir)
	if err != nil {
		return sortError(err)
	}
	defer scratch.Close()
	built, err := s.build(ctx, r, scratch)
	if err != nil {
		return err
	}
	l, err := openListing(ctx, r, built)
	if err != nil {
		return err
	}
	return use(l)
}

// publish adds a listing to the catalog, and ends the job. It stores the index unless the catalog has the
// same revision with an intact one.
func (s *Service) publish(ctx context.Context, r *run, l listing) error {
	r.updateProgress(func(p *kvdv1.JobProgress) {
		p.Revision = l.ID
		p.Objects = l.Summary.Objects
		p.Bytes = l.Summary.Bytes
		p.Skipped = l.Summary.Skipped
	})
	// The update is repeated after each conflict, so the results of its slow steps are kept.
	intact := map[uint64]bool{}
	putIndex := sync.OnceValue(func() error { return s.cfg.Catalogs.PutIndex(ctx, r.ns.GetId(), r.job.Attempt, l.built) })
	return s.finish(ctx, r, nil, func(c catalog.Catalog) (err error) {
		record := c.Revision(l.ID)
		if _, checked := intact[record.GetIndex()]; record != nil && !checked {
			intact[record.Index], err = s.cfg.Catalogs.NewReader(r.ns).IsIntact(ctx, record)
			if err != nil {
				return err
			}
		}
		if !intact[record.GetIndex()] {
			if err := putIndex(); err != nil {
				return err
			}
			record = catalog.NewRevision(l.Revision, r.job.Attempt, l.built.Size())
		}
		c.Add(record, clock.Latest(s.cfg.Clock))
		c.Collect(s.cfg.Clock.Now())
		return nil
	})
}

// listingSlots returns the semaphore that enforces a namespace's maxParallelListings.
func (s *Service) listingSlots(namespace uint32) *semaphore.Weighted {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.listings[namespace] == nil {
		maps.DeleteFunc(s.mu.listings, func(id uint32, _ *semaphore.Weighted) bool { return s.cfg.Namespaces.Dropped(id) })
		s.mu.listings[namespace] = semaphore.NewWeighted(maxParallelListings)
	}
	return s.mu.listings[namespace]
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
	slots := s.listingSlots(r.ns.GetId())
	parallel := slots.TryAcquire(1)
	memory := sequentialSortMemory
	if parallel {
		defer slots.Release(1)
		memory = sortMemory
	}
	sorter := index.NewSorter(scratch, r.ns.GetOrigin(), memory)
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
	if parallel {
		err = walk(ctx, store, string(r.job.Prefix), visit, restart)
	} else {
		err = walkSequentially(origin.WithSnapshot(ctx), store, string(r.job.Prefix), visit)
	}
	if err != nil {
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
