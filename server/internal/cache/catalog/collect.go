package catalog

import (
	"cmp"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// Every reader of a changing dataset adds a revision, and needs no right to write for that. Revisions
// without a tag therefore have space of their own, and displace each other when it is full. Refusing a
// new one would let one reader stop the jobs of all others.

const (
	// Retention is how long a revision without a tag is kept after its lease has ended.
	Retention = 30 * 24 * time.Hour

	// Each prefix may keep maxRetained revisions without a tag. The total size of their indexes is limited
	// to retainedFactor times that of the largest, or to minRetainedBytes if that is more.
	maxRetained      = 256
	retainedFactor   = 4
	minRetainedBytes = 1 << 30
	// leasedFactor multiplies these limits for revisions with a lease.
	leasedFactor = 8

	// maxUntaggedBytes limits the records of all revisions without a tag.
	maxUntaggedBytes = 512 << 10
)

// A candidate is a revision without a tag.
type candidate struct {
	*kvdv1.Revision
	leased bool
	rank   int64 // the number of the prefix's candidates that were used more recently
}

// Collect removes the revisions without a tag that have expired or exceed the limits of their prefix,
// starting with the least recently used. If too many remain, it removes those without a lease before any
// other, and takes them from the prefixes that have the most.
func (c Catalog) Collect(now time.Time) {
	candidates := c.withinPrefixLimits(now)
	slices.SortStableFunc(candidates, func(a, b candidate) int {
		switch {
		case a.leased == b.leased:
			return cmp.Compare(a.rank, b.rank)
		case a.leased:
			return -1
		}
		return 1
	})
	kept := c.taggedIDs()
	size := 0
	for _, r := range candidates {
		size += proto.Size(r.Revision)
		kept[r.Id] = size <= maxUntaggedBytes
	}
	c.Revisions = slices.DeleteFunc(c.Revisions, func(r *kvdv1.Revision) bool { return !kept[r.Id] })
}

// withinPrefixLimits returns the candidates that their prefixes may keep, the most recently used first.
func (c Catalog) withinPrefixLimits(now time.Time) []candidate {
	tagged := c.taggedIDs()
	untagged := slices.DeleteFunc(slices.Clone(c.Revisions), func(r *kvdv1.Revision) bool { return tagged[r.Id] })
	slices.SortStableFunc(untagged, func(a, b *kvdv1.Revision) int {
		return cmp.Compare(a.LeasedUntilUnixMs, b.LeasedUntilUnixMs)
	})
	type usage struct{ revisions, bytes, largest int64 }
	usages := map[string]usage{}
	var candidates []candidate
	for _, r := range slices.Backward(untagged) {
		u := usages[string(r.Prefix)]
		u.revisions++
		u.bytes += r.IndexBytes
		u.largest = max(u.largest, r.IndexBytes)

		idle := now.Sub(time.UnixMilli(r.LeasedUntilUnixMs))
		leased := idle < 0
		maxRevisions := int64(maxRetained)
		maxBytes := max(minRetainedBytes, retainedFactor*u.largest)
		if leased {
			maxRevisions *= leasedFactor
			maxBytes *= leasedFactor
		}
		if idle <= Retention && u.revisions <= maxRevisions && u.bytes <= maxBytes {
			usages[string(r.Prefix)] = u
			candidates = append(candidates, candidate{Revision: r, leased: leased, rank: u.revisions - 1})
		}
	}
	return candidates
}
