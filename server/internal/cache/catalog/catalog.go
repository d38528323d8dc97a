package catalog

import (
	"bytes"
	"cmp"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

const (
	// LeaseDuration is how long a revision counts as in use after it was listed or read.
	LeaseDuration = 24 * time.Hour
	// minLeaseExtension is the least by which a lease is extended, so that all the ranks of a training
	// job together cause a single write.
	minLeaseExtension = 30 * time.Minute
	// maxInvalidationBytes is the size above which the oldest invalidations are merged, because clients fetch
	// them with each batch of reads.
	maxInvalidationBytes = 4 << 10
)

// Catalog is the record of one cache namespace's revisions, tags and jobs. Its methods return
// status errors.
type Catalog struct {
	*kvdv1.Catalog
}

// Next advances the catalog's sequence, and returns a number greater than all that it has returned
// before.
func (c Catalog) Next() uint64 {
	c.Sequence++
	return c.Sequence
}

// Invalidate makes live clients stop using their cached metadata for some directories. They keep
// the metadata of all other directories, so that unrelated jobs need not ask the origin again.
func (c Catalog) Invalidate(dirs dirset.Set) {
	if len(dirs) == 0 {
		return
	}
	isCovered := func(i *kvdv1.Invalidation) bool { return dirs.ContainsAll(i.Directories) }
	all := slices.DeleteFunc(slices.Clone(c.Head.Invalidations), isCovered)
	all = append(all, &kvdv1.Invalidation{Version: c.Head.Version + 1, Directories: dirs})
	for len(all) > 2 && proto.Size(&kvdv1.Head{Invalidations: all}) > maxInvalidationBytes {
		oldest := dirset.Set(all[0].Directories).Union(all[1].Directories)
		all[1] = &kvdv1.Invalidation{Version: all[1].Version, Directories: oldest.Tree()}
		all = all[1:]
	}
	c.Head.Invalidations = all
}

// InUse reports whether the catalog has a tag, a running job, a restore in progress or a leased revision.
func (c Catalog) InUse(now time.Time) bool {
	isLeased := func(r *kvdv1.Revision) bool { return r.LeasedUntilUnixMs > now.UnixMilli() }
	return len(c.Tags)+len(c.Running())+len(c.IncomingIndexes) > 0 || slices.ContainsFunc(c.Revisions, isLeased)
}

// Revision returns the revision with an ID, or nil.
func (c Catalog) Revision(id string) *kvdv1.Revision {
	i := slices.IndexFunc(c.Revisions, func(r *kvdv1.Revision) bool { return r.Id == id })
	if i < 0 {
		return nil
	}
	return c.Revisions[i]
}

// Latest returns the revision of exactly this prefix that was added last, or nil. The origin may have
// changed since.
func (c Catalog) Latest(prefix []byte) *kvdv1.Revision {
	for _, r := range slices.Backward(c.Revisions) {
		if bytes.Equal(r.Prefix, prefix) {
			return r
		}
	}
	return nil
}

// Usage returns the number and total size of the objects in the latest revisions of the outermost prefixes.
func (c Catalog) Usage() (objects, size int64) {
	latest := map[string]*kvdv1.Revision{}
	for _, r := range c.Revisions {
		latest[string(r.Prefix)] = r
	}
	var outer *kvdv1.Revision
	for _, prefix := range slices.Sorted(maps.Keys(latest)) {
		if r := latest[prefix]; outer == nil || !bytes.HasPrefix(r.Prefix, outer.Prefix) {
			outer = r
			objects += r.Objects
			size += r.Bytes
		}
	}
	return objects, size
}

// UnknownRevision returns the error for an ID that a catalog does not have.
func UnknownRevision(id string) error {
	return rpcerr.New(kvdv1.ErrorDetail_REASON_UNKNOWN_REVISION,
		"revision %.80q does not exist or has been collected", id)
}

// Lease records that a revision is in use.
func (c Catalog) Lease(id string, now time.Time) error {
	r := c.Revision(id)
	if r == nil {
		return UnknownRevision(id)
	}
	extendLease(r, now)
	return nil
}

func extendLease(r *kvdv1.Revision, now time.Time) {
	if r.LeasedUntilUnixMs < now.Add(LeaseDuration-minLeaseExtension).UnixMilli() {
		r.LeasedUntilUnixMs = now.Add(LeaseDuration).UnixMilli()
	}
}

// Add makes r the latest revision of its prefix, and leases it.
func (c Catalog) Add(r *kvdv1.Revision, now time.Time) {
	r.CreatedUnixMs = cmp.Or(r.CreatedUnixMs, now.UnixMilli())
	c.put(r)
	extendLease(r, now)
}

// put makes r the latest revision of its prefix. It replaces one with the same ID, whose age and lease
// it inherits.
func (c Catalog) put(r *kvdv1.Revision) {
	if existing := c.Revision(r.Id); existing != nil {
		r.CreatedUnixMs = existing.CreatedUnixMs
		r.LeasedUntilUnixMs = max(r.LeasedUntilUnixMs, existing.LeasedUntilUnixMs)
		i := slices.Index(c.Revisions, existing)
		if existing == c.Latest(r.Prefix) {
			// Keeping its place spares an unchanged dataset a new version, which goes to every node.
			c.Revisions[i] = r
			return
		}
		c.Revisions = slices.Delete(c.Revisions, i, i+1)
	}
	c.Revisions = append(c.Revisions, r)
}

// Job returns the job with an ID, or nil.
func (c Catalog) Job(id uint64) *kvdv1.Job {
	i := slices.IndexFunc(c.Jobs, func(j *kvdv1.Job) bool { return j.Id == id })
	if i < 0 {
		return nil
	}
	return c.Jobs[i]
}

// Running returns the jobs that have not finished.
func (c Catalog) Running() []*kvdv1.Job {
	return slices.DeleteFunc(slices.Clone(c.Jobs), func(j *kvdv1.Job) bool { return j.FinishedUnixMs != 0 })
}

// uses reports whether a revision, a restore in progress or a running job refers to the listing
// index with the given ID.
func (c Catalog) uses(index uint64) bool {
	for _, r := range c.Revisions {
		if r.Index == index {
			return true
		}
	}
	return slices.Contains(c.IncomingIndexes, index) ||
		slices.ContainsFunc(c.Running(), func(j *kvdv1.Job) bool { return j.Attempt == index })
}
