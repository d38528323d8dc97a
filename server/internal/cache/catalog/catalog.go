// Package catalog keeps the replicated state of cache namespaces.
//
// A namespace's catalog holds its head, revisions, tags, leases and jobs. It is one value, which
// any node replaces by compare-and-swap, so the log of one shard orders all changes. Its revisions
// refer to indexes, which are immutable chunked values. This file has the rules for changing a
// catalog; store.go and indexes.go read and write the values. Every node also keeps a copy of each
// catalog (copies.go), so that reading needs no quorum.
//
// # Invariants
//
//  1. An index is named by a running job before it is written, and by a revision before that job
//     ends. An index that a later linearizable read finds named by neither is garbage.
//  2. The entries of a revision never change. Its parts are replaced only by equivalent ones.
//  3. The revisions of the head, of tags and of unexpired leases are never collected.
package catalog

import (
	"bytes"
	"maps"
	"regexp"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
)

const (
	// MaxParts limits the parts of a revision, because every read of the head transfers them.
	MaxParts = 320
	// MaxFirstListedParts is the limit for first listings, which any reader can cause. The rest is
	// reserved for refreshes.
	MaxFirstListedParts = 256
	maxTags             = 1000

	// Retention is how long a revision is kept after it was last the head's.
	Retention = 30 * 24 * time.Hour
	// The revisions that only Retention keeps may add up to maxRetainedIndexes indexes. Their size
	// is limited to retainedFactor times that of the head's, or minRetainedBytes if that is more.
	maxRetainedIndexes = 256
	retainedFactor     = 4
	minRetainedBytes   = 1 << 30

	// LeaseDuration is how long a lease lasts. It is extended only once half of it has passed, so
	// that the ranks of a job cause one write between them.
	LeaseDuration = 24 * time.Hour
)

// Catalog is a decoded catalog. Its methods return status errors.
type Catalog struct {
	*kvdv1.Catalog
}

// Next returns a number greater than all that it has returned before.
func (c Catalog) Next() uint64 {
	c.Sequence++
	return c.Sequence
}

// Invalidate makes nodes ask the origin again about each key that no listing covers.
func (c Catalog) Invalidate() { c.Head.Invalidations++ }

// Revision returns the revision with an ID, or nil.
func (c Catalog) Revision(id string) *kvdv1.Revision {
	i := slices.IndexFunc(c.Revisions, func(r *kvdv1.Revision) bool { return r.Id == id })
	if i < 0 {
		return nil
	}
	return c.Revisions[i]
}

// Current returns the head's revision, or nil if nothing is listed.
func (c Catalog) Current() *kvdv1.Revision { return c.Revision(c.Head.Revision) }

// PartsOf returns the parts of a revision, which may be nil.
func (c Catalog) PartsOf(r *kvdv1.Revision) []*kvdv1.IndexPart {
	var parts []*kvdv1.IndexPart
	for _, number := range r.GetParts() {
		parts = append(parts, c.Parts[number])
	}
	return parts
}

// Resolve returns the revision with an ID or tag, or the head's if the name is empty.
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
			"no prefix has been listed yet; run kvctl refresh PREFIX")
	}
	return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_UNKNOWN_REVISION,
		"revision %.80q does not exist or has been collected; see kvctl revisions", name)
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

// Tag names a revision and returns its ID.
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
			"tag %s already names revision %s; choose another name, or run kvctl tag --delete %[1]s", name, old)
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

// DeleteTag removes a name and returns the ID that it had.
func (c Catalog) DeleteTag(name string) (string, error) {
	if err := checkTagName(name); err != nil {
		return "", err
	}
	id, ok := c.Tags[name]
	if !ok {
		return "", rpcerr.New(kvdv1.ErrorDetail_REASON_UNKNOWN_REVISION, "tag %s does not exist; see kvctl revisions", name)
	}
	delete(c.Tags, name)
	return id, nil
}

// Lease keeps a revision for at least half of LeaseDuration.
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

// Publish makes a revision the head's. Of r it uses the ID and the totals. If a revision with that
// ID exists, it gets the given parts, which must have the same entries. An empty ID means that
// nothing is listed.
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
		c.Head.Parts = append(c.Head.Parts, &kvdv1.IndexPart{Prefix: p.Prefix, Index: p.Index})
	}
	c.Revisions = slices.DeleteFunc(c.Revisions, func(other *kvdv1.Revision) bool { return other == published })
	c.Revisions = append(c.Revisions, published)
}

// partNumber returns the key of a part in c.Parts, adding it if necessary.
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

// Collect removes the revisions that are past their retention or over its limits, oldest first.
//
// A revision is charged only for the indexes that no newer or protected revision uses. A first
// listing adds an index to the head and removes none, so it never displaces a revision.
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

// indexSizes returns the sizes in bytes of a revision's indexes, by ID.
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

// recordWatermarkCluster records which cluster has added watermarks. They all come from jobs.
func (c Catalog) recordWatermarkCluster(cluster string) {
	if slices.ContainsFunc(c.Jobs, func(j *kvdv1.Job) bool { return j.Watermark != 0 }) {
		c.WatermarkClusterId = cluster
	}
}

// dropForeignWatermarks resets the watermarks from before a restore or a recovery. The log has restarted
// since, so they would claim that the listings reflect writes that are newer than they are.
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

// uses reports whether a revision, a restore or a running job names an index.
func (c Catalog) uses(index uint64) bool {
	for _, p := range c.Parts {
		if p.Index == index {
			return true
		}
	}
	return slices.Contains(c.IncomingIndexes, index) ||
		slices.ContainsFunc(c.Running(), func(j *kvdv1.Job) bool { return j.Attempt == index })
}
