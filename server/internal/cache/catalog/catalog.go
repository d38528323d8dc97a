package catalog

import (
	"bytes"
	"maps"
	"regexp"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/dirset"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
)

const (
	// MaxParts limits the parts of a revision, each of which pairs a prefix with its listing index.
	// A client downloads the list of parts whenever it looks up the current revision.
	MaxParts = 320
	// MaxFirstListedParts replaces MaxParts as the limit when a prefix is listed for the first
	// time. Any client with read access can cause such a listing. The lower limit keeps those
	// clients from using up all parts, which would make refreshes fail.
	MaxFirstListedParts = 256
	maxTags             = 1000

	// Retention is how long a revision (a version of a dataset) is kept after it has stopped being
	// the current one.
	Retention = 30 * 24 * time.Hour
	// Old revisions without a tag or lease may together keep maxRetainedIndexes listing indexes.
	// The total size of those is limited to retainedFactor times the size of the current revision's
	// indexes, or to minRetainedBytes if that is more.
	maxRetainedIndexes = 256
	retainedFactor     = 4
	minRetainedBytes   = 1 << 30

	// LeaseDuration is how long a reader's lease protects a revision from deletion. A lease is
	// extended only once half of it has passed, so that all the ranks of a training job together
	// cause a single write.
	LeaseDuration = 24 * time.Hour
)

// Catalog is the record of one cache namespace's revisions (dataset versions), tags and jobs. Its
// methods return status errors.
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

// Current returns the current revision, the dataset version that reads use by default, or nil if
// nothing is listed.
func (c Catalog) Current() *kvdv1.Revision { return c.Revision(c.Head.Revision) }

// PartsOf returns the parts of a revision, each of which pairs a prefix with its listing index. A
// nil revision has none.
func (c Catalog) PartsOf(r *kvdv1.Revision) []*kvdv1.IndexPart {
	var parts []*kvdv1.IndexPart
	for _, number := range r.GetParts() {
		parts = append(parts, c.Parts[number])
	}
	return parts
}

// Resolve returns the revision with an ID or tag, or the current revision if the name is empty.
func (c Catalog) Resolve(name string) (*kvdv1.Revision, error) {
	id := name
	if name == "" {
		id = c.Head.Revision
	} else if tagged, ok := c.Tags[name]; ok {
		id = tagged
	}
	r := c.Revision(id)
	switch {
	case r != nil:
		return r, nil
	case name == "":
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_UNKNOWN_REVISION,
			"no prefix has been listed yet")
	}
	return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_UNKNOWN_REVISION,
		"revision %.80q does not exist or has been collected", name)
}

var (
	tagName    = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$`)
	revisionID = regexp.MustCompile(`^[0-9a-f]{16}$`)
)

// IsRevisionID reports whether s has the form of a revision's ID.
func IsRevisionID(s string) bool { return revisionID.MatchString(s) }

func checkTagName(name string) error {
	if !tagName.MatchString(name) || IsRevisionID(name) {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_INVALID_TAG,
			"invalid tag name %.80q: use 1 to 64 letters, digits and .-_ "+
				"that start with a letter or digit and do not look like a revision ID", name)
	}
	return nil
}

// Tag creates a tag with the given name for a revision, and returns the revision's ID. The revision
// argument is interpreted by [Catalog.Resolve].
func (c Catalog) Tag(name, revision string) (string, error) {
	if err := checkTagName(name); err != nil {
		return "", err
	}
	r, err := c.Resolve(revision)
	if err != nil {
		return "", err
	}
	old, exists := c.Tags[name]
	if exists && old != r.Id {
		return "", rpcerr.New(kvdv1.ErrorDetail_REASON_ALREADY_EXISTS,
			"tag %s already names revision %s", name, old)
	}
	if !exists && len(c.Tags) >= maxTags {
		return "", rpcerr.New(kvdv1.ErrorDetail_REASON_QUOTA_EXCEEDED,
			"the namespace has reached its limit of %d tags; run kvctl tag --delete NAME", maxTags)
	}
	c.Tags[name] = r.Id
	return r.Id, nil
}

// Tagged reports whether a tag names the revision with an ID.
func (c Catalog) Tagged(id string) bool {
	return slices.Contains(slices.Collect(maps.Values(c.Tags)), id)
}

// DeleteTag removes a tag, and returns the ID of the revision that it named.
func (c Catalog) DeleteTag(name string) (string, error) {
	if err := checkTagName(name); err != nil {
		return "", err
	}
	id, ok := c.Tags[name]
	if !ok {
		return "", rpcerr.New(kvdv1.ErrorDetail_REASON_UNKNOWN_REVISION, "tag %s does not exist", name)
	}
	delete(c.Tags, name)
	return id, nil
}

// Lease protects a revision from deletion for at least half of LeaseDuration.
func (c Catalog) Lease(revision string, now time.Time) error {
	r, err := c.Resolve(revision)
	if err != nil {
		return err
	}
	if r.LeasedUntilUnixMs < now.Add(LeaseDuration/2).UnixMilli() {
		r.LeasedUntilUnixMs = now.Add(LeaseDuration).UnixMilli()
	}
	return nil
}

// Publish sets the current revision (dataset version). It takes the revision's ID, object count and
// byte count from r, and its contents from parts, each of which pairs a prefix with a listing
// index. If a revision with that ID exists, parts replaces its parts and must list the same
// objects. If r.Id is empty, the catalog is left without a current revision.
func (c Catalog) Publish(r *kvdv1.Revision, parts []*kvdv1.IndexPart, now time.Time) {
	if previous := c.Current(); previous != nil {
		previous.RetiredUnixMs = now.UnixMilli()
	}
	c.Head.Revision = r.Id
	c.Head.Parts = nil
	if r.Id == "" {
		return
	}
	published := c.Revision(r.Id)
	if published == nil {
		published = &kvdv1.Revision{Id: r.Id, Objects: r.Objects, Bytes: r.Bytes, CreatedUnixMs: now.UnixMilli()}
	}
	published.RetiredUnixMs = 0
	published.Parts = nil
	for _, p := range parts {
		published.Parts = append(published.Parts, c.partNumber(p))
		c.Head.Parts = append(c.Head.Parts, &kvdv1.IndexPart{Prefix: p.Prefix, Index: p.Index, IndexBytes: p.IndexBytes})
	}
	c.Revisions = slices.DeleteFunc(c.Revisions, func(other *kvdv1.Revision) bool { return other == published })
	c.Revisions = append(c.Revisions, published)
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

// Collect removes old revisions that have neither a tag nor a lease, if they were superseded more
// than Retention ago or their listing indexes exceed the limits on retained data. It keeps newer
// revisions in preference to older ones.
//
// An index does not count toward the limits if a current, tagged or leased revision uses it, and
// otherwise counts only once. Listing a new prefix keeps all existing indexes in the current
// revision, so it never pushes an old revision over the limits.
func (c Catalog) Collect(now time.Time) {
	tagged := slices.Collect(maps.Values(c.Tags))
	protected := func(r *kvdv1.Revision) bool {
		return r.Id == c.Head.Revision || r.LeasedUntilUnixMs > now.UnixMilli() || slices.Contains(tagged, r.Id)
	}
	kept := map[uint64]int64{}
	for _, r := range c.Revisions {
		if protected(r) {
			maps.Copy(kept, c.indexSizes(r))
		}
	}
	spareIndexes := maxRetainedIndexes
	spareBytes := max(minRetainedBytes, retainedFactor*sum(c.indexSizes(c.Current())))
	collected := map[*kvdv1.Revision]bool{}
	for _, r := range slices.Backward(c.Revisions) {
		added := c.indexSizes(r)
		maps.DeleteFunc(added, func(id uint64, _ int64) bool { return kept[id] > 0 })
		expired := now.Sub(time.UnixMilli(r.RetiredUnixMs)) > Retention
		if !protected(r) && (expired || len(added) > spareIndexes || sum(added) > spareBytes) {
			collected[r] = true
			continue
		}
		spareIndexes -= len(added)
		spareBytes -= sum(added)
		maps.Copy(kept, added)
	}
	c.Revisions = slices.DeleteFunc(c.Revisions, func(r *kvdv1.Revision) bool { return collected[r] })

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
