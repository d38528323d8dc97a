package catalog

import (
	"bytes"
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/dirset"
	"github.com/kvd-io/kvd/internal/objecturl"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
)

const (
	// MaxRoots limits the separately listed prefixes in the head, which a client downloads with
	// every batch. A further listing makes a revision like any other, but ordinary reads of its
	// prefix keep asking the origin.
	MaxRoots = 512

	// Retention is how long a revision is kept after it has stopped being the current one.
	Retention = 30 * 24 * time.Hour
	// Each prefix may keep maxRetained old revisions without a tag or lease. The total size of their
	// indexes is limited to retainedFactor times that of its newest revision's, or to
	// minRetainedBytes if that is more.
	maxRetained      = 256
	retainedFactor   = 4
	minRetainedBytes = 1 << 30

	// LeaseDuration is how long a reader's lease protects a revision from deletion. A lease is
	// extended only once half of it has passed, so that all the ranks of a training job together
	// cause a single write.
	LeaseDuration = 24 * time.Hour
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

// Invalidate makes nodes forget the sizes and versions that they have cached for objects outside
// any listed prefix, and ask the origin again.
func (c Catalog) Invalidate() { c.Head.Invalidations++ }

// IsExternal reports whether a key lies in a directory that another namespace writes to.
func (c Catalog) IsExternal(key []byte) bool {
	return dirset.Set(c.GetHead().GetExternal()).Contains(string(key))
}

// Revision returns the revision with an ID, or nil.
func (c Catalog) Revision(id string) *kvdv1.Revision {
	i := slices.IndexFunc(c.Revisions, func(r *kvdv1.Revision) bool { return r.Id == id })
	if i < 0 {
		return nil
	}
	return c.Revisions[i]
}

// Current returns the current revision of the longest listed prefix that key begins with, or nil.
func (c Catalog) Current(key []byte) (current *kvdv1.Revision) {
	for _, r := range c.Revisions {
		if isCurrent(r) && bytes.HasPrefix(key, r.Prefix) && len(r.Prefix) >= len(current.GetPrefix()) {
			current = r
		}
	}
	return current
}

func isCurrent(r *kvdv1.Revision) bool { return r.RetiredUnixMs == 0 }

// Usage returns the number and total size of the objects in the outermost listings at or under a prefix.
func (c Catalog) Usage(prefix []byte) (objects, size int64) {
	for _, root := range c.Head.Roots {
		if bytes.HasPrefix(root.Prefix, prefix) {
			r := c.Revision(root.Id)
			objects += r.GetObjects()
			size += r.GetBytes()
		}
	}
	return objects, size
}

// PartsOf returns the parts of a revision, each of which pairs a prefix with its listing index. A
// nil revision has none.
func (c Catalog) PartsOf(r *kvdv1.Revision) []*kvdv1.IndexPart {
	var parts []*kvdv1.IndexPart
	for _, number := range r.GetParts() {
		parts = append(parts, c.Parts[number])
	}
	return parts
}

// UnknownRevision returns the error for an ID that a catalog does not have.
func UnknownRevision(id string) error {
	return rpcerr.New(kvdv1.ErrorDetail_REASON_UNKNOWN_REVISION,
		"revision %.80q does not exist or has been collected", id)
}

// Lease protects a revision from deletion for at least half of LeaseDuration.
func (c Catalog) Lease(id string, now time.Time) error {
	r := c.Revision(id)
	if r == nil {
		return UnknownRevision(id)
	}
	if r.LeasedUntilUnixMs < now.Add(LeaseDuration/2).UnixMilli() {
		r.LeasedUntilUnixMs = now.Add(LeaseDuration).UnixMilli()
	}
	return nil
}

// Add records a revision without making it current. If an old revision has the same ID, r takes its
// place, and its retention starts again.
func (c Catalog) Add(r *kvdv1.Revision, now time.Time) {
	if existing := c.Revision(r.Id); existing == nil || !isCurrent(existing) {
		r.RetiredUnixMs = now.UnixMilli()
		c.put(r, now)
	}
}

// put makes r the last revision. It inherits the age and the lease of one with the same ID.
func (c Catalog) put(r *kvdv1.Revision, now time.Time) {
	if existing := c.Revision(r.Id); existing != nil {
		r.CreatedUnixMs = existing.CreatedUnixMs
		r.LeasedUntilUnixMs = existing.LeasedUntilUnixMs
	}
	r.CreatedUnixMs = cmp.Or(r.CreatedUnixMs, now.UnixMilli())
	c.Revisions = slices.DeleteFunc(c.Revisions, func(other *kvdv1.Revision) bool { return other.Id == r.Id })
	c.Revisions = append(c.Revisions, r)
}

// An Update is the result of listing or evicting a prefix.
type Update struct {
	Prefix []byte
	// Listings and Parts replace the catalog's listings and the head's parts, from which they differ
	// only under Prefix.
	Listings []*kvdv1.Listing
	Parts    []*kvdv1.IndexPart
}

// Publish applies an update, and gives each listing that overlaps its prefix a current revision. After
// an error, the catalog must be discarded.
func (c Catalog) Publish(ctx context.Context, reader *Reader, u Update, now time.Time) error {
	c.Listings = u.Listings
	c.Head.Parts = u.Parts
	c.retire(u.Prefix, now)
	for _, l := range c.Listings {
		if !objecturl.Overlap(string(l.Prefix), string(u.Prefix)) {
			continue
		}
		r, err := reader.NewRevision(ctx, c, l.Prefix, u.Parts)
		if err != nil {
			return err
		}
		c.put(r, now)
	}
	c.updateRoots()
	return nil
}

// retire turns the current revisions that overlap a prefix into old ones.
func (c Catalog) retire(prefix []byte, now time.Time) {
	for _, r := range c.Revisions {
		if isCurrent(r) && objecturl.Overlap(string(r.Prefix), string(prefix)) {
			r.RetiredUnixMs = now.UnixMilli()
		}
	}
}

func (c Catalog) updateRoots() {
	var current []*kvdv1.Revision
	for _, r := range c.Revisions {
		if isCurrent(r) {
			current = append(current, &kvdv1.Revision{Id: r.Id, Prefix: r.Prefix})
		}
	}
	slices.SortFunc(current, func(a, b *kvdv1.Revision) int { return bytes.Compare(a.Prefix, b.Prefix) })
	c.Head.Roots = Roots(current)
}

// partNumber returns the number under which c.Parts holds p, and adds p if necessary.
func (c Catalog) partNumber(p *kvdv1.IndexPart) uint64 {
	for number, other := range c.Parts {
		if other.Index == p.Index && bytes.Equal(other.Prefix, p.Prefix) {
			return number
		}
	}
	number := c.Next()
	c.Parts[number] = p
	return number
}

// Collect removes the old revisions that have neither a tag nor a lease, if they have expired or exceed
// the limits of their prefix. If the catalog is too large even so, it removes the oldest of the rest.
//
// An index does not count toward the limits if a current, tagged or leased revision uses it, and
// otherwise counts only once.
func (c Catalog) Collect(now time.Time) {
	tagged := c.taggedIDs()
	protected := func(r *kvdv1.Revision) bool {
		return isCurrent(r) || r.LeasedUntilUnixMs > now.UnixMilli() || tagged[r.Id]
	}
	kept := map[uint64]int64{}
	for _, r := range c.Revisions {
		if protected(r) {
			maps.Copy(kept, c.indexSizes(r))
		}
	}
	type allowance struct{ revisions, bytes int64 }
	allowances := map[string]*allowance{}
	collected := map[*kvdv1.Revision]bool{}
	for _, r := range slices.Backward(c.Revisions) {
		added := c.indexSizes(r)
		spare := allowances[string(r.Prefix)]
		if spare == nil {
			spare = &allowance{maxRetained, max(minRetainedBytes, retainedFactor*sum(added))}
			allowances[string(r.Prefix)] = spare
		}
		if protected(r) {
			continue
		}
		maps.DeleteFunc(added, func(id uint64, _ int64) bool { return kept[id] > 0 })
		expired := now.Sub(time.UnixMilli(r.RetiredUnixMs)) > Retention
		if expired || spare.revisions == 0 || sum(added) > spare.bytes {
			collected[r] = true
			continue
		}
		spare.revisions--
		spare.bytes -= sum(added)
		maps.Copy(kept, added)
	}
	c.remove(collected)

	excess := proto.Size(c.Catalog) - maxCatalogBytes
	for _, r := range c.Revisions {
		if excess > 0 && !protected(r) {
			collected[r] = true
			excess -= proto.Size(r)
		}
	}
	c.remove(collected)
}

// remove removes some revisions, and the parts that no other one uses.
func (c Catalog) remove(revisions map[*kvdv1.Revision]bool) {
	c.Revisions = slices.DeleteFunc(c.Revisions, func(r *kvdv1.Revision) bool { return revisions[r] })
	used := map[uint64]bool{}
	for _, r := range c.Revisions {
		for _, number := range r.Parts {
			used[number] = true
		}
	}
	maps.DeleteFunc(c.Parts, func(number uint64, _ *kvdv1.IndexPart) bool { return !used[number] })
}

// indexSizes returns the sizes in bytes of a revision's listing indexes, by index ID.
func (c Catalog) indexSizes(r *kvdv1.Revision) map[uint64]int64 {
	sizes := map[uint64]int64{}
	for _, p := range c.PartsOf(r) {
		sizes[p.Index] = p.IndexBytes
	}
	return sizes
}

func sum(sizes map[uint64]int64) (total int64) {
	for _, size := range sizes {
		total += size
	}
	return total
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

// recordWatermarkCluster records which cluster's Raft log the catalog's watermarks refer to, if any
// job has a watermark. A watermark is the log index up to which clients' writes have been uploaded
// to the origin. Listings need no check, because each copies its watermark from a job.
func (c Catalog) recordWatermarkCluster(cluster string) {
	if slices.ContainsFunc(c.Jobs, func(j *kvdv1.Job) bool { return j.Watermark != 0 }) {
		c.WatermarkClusterId = cluster
	}
}

// dropForeignWatermarks resets the catalog's watermarks if another cluster recorded them, as is the
// case after a restore or a recovery. A watermark is the Raft log index up to which clients' writes
// had been uploaded when a listing of the origin was made. This cluster's log indexes start again
// from the beginning, so an old watermark would wrongly claim that the listing includes new writes.
func (c Catalog) dropForeignWatermarks(cluster string) {
	if c.WatermarkClusterId == cluster {
		return
	}
	for _, l := range c.Listings {
		l.Watermark = 0
	}
	for _, j := range c.Jobs {
		j.Watermark = 0
	}
}

// uses reports whether a revision, a restore in progress or a running job refers to the listing
// index with the given ID.
func (c Catalog) uses(index uint64) bool {
	for _, p := range c.Parts {
		if p.Index == index {
			return true
		}
	}
	return slices.Contains(c.IncomingIndexes, index) ||
		slices.ContainsFunc(c.Running(), func(j *kvdv1.Job) bool { return j.Attempt == index })
}
