package catalog

import (
	"bytes"
	"slices"
	"sort"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// prefixed is implemented by kvdv1.IndexPart, kvdv1.Listing and kvdv1.Revision.
type prefixed interface {
	GetPrefix() []byte
}

// Longest returns the element whose prefix is the longest one that key begins with, or nil. The
// elements must be sorted by prefix.
func Longest[T prefixed](sorted []T, key []byte) (longest T) {
	end := sort.Search(len(sorted), func(i int) bool { return bytes.Compare(sorted[i].GetPrefix(), key) > 0 })
	for _, element := range slices.Backward(sorted[:end]) {
		if bytes.HasPrefix(key, element.GetPrefix()) {
			return element
		}
	}
	return longest
}

// Serving returns the parts that answer for some key with a prefix. The parts must be sorted by prefix.
func Serving(sorted []*kvdv1.IndexPart, prefix []byte) []*kvdv1.IndexPart {
	outer := Longest(sorted, prefix)
	return slices.DeleteFunc(slices.Clone(sorted), func(p *kvdv1.IndexPart) bool {
		return p != outer && !bytes.HasPrefix(p.Prefix, prefix)
	})
}

// Roots returns the outermost elements: those whose prefixes do not begin with the prefix of
// another. The elements must be sorted by prefix.
func Roots[T prefixed](sorted []T) []T {
	var roots []T
	for _, element := range sorted {
		if len(roots) == 0 || !bytes.HasPrefix(element.GetPrefix(), roots[len(roots)-1].GetPrefix()) {
			roots = append(roots, element)
		}
	}
	return roots
}

// Overlay returns the update that adds a finished listing, whose index is that of the part built.
//
// A refresh replaces what earlier jobs (those with a lower Order) have listed, and leaves what
// later jobs have listed. A first listing replaces nothing, so that it cannot change a dataset that
// is in use.
func (c Catalog) Overlay(finished *kvdv1.Listing, built *kvdv1.IndexPart, refresh bool) Update {
	current := c.Head.Parts
	// Bucket listings can cover nested prefixes, and each key is served by the listing with the
	// longest prefix that matches it. All keys with the same longest matching prefix are thus
	// treated alike, so it is enough to choose between the existing listing and the newly finished
	// one once per prefix.
	boundaries := [][]byte{finished.Prefix}
	for _, l := range c.Listings {
		boundaries = append(boundaries, l.Prefix)
	}
	for _, p := range current {
		boundaries = append(boundaries, p.Prefix)
	}
	slices.SortFunc(boundaries, bytes.Compare)

	var listings []*kvdv1.Listing
	var parts []*kvdv1.IndexPart
	for _, prefix := range boundaries {
		listing := Longest(c.Listings, prefix)
		part := Longest(current, prefix)
		wins := listing == nil || (refresh && listing.Order < finished.Order)
		if wins && bytes.HasPrefix(prefix, finished.Prefix) {
			listing = finished
			part = built
		}
		if Longest(listings, prefix).GetOrder() != listing.Order {
			listings = append(listings, &kvdv1.Listing{
				Prefix:        prefix,
				Order:         listing.Order,
				StartedUnixMs: listing.StartedUnixMs,
				Skipped:       listing.Skipped,
				RefreshError:  listing.RefreshError,
				Watermark:     listing.Watermark,
			})
		}
		if Longest(parts, prefix).GetIndex() == part.Index {
			continue
		}
		if !bytes.Equal(part.Prefix, prefix) {
			part = &kvdv1.IndexPart{Prefix: prefix, Index: part.Index, IndexBytes: part.IndexBytes}
		}
		parts = append(parts, part)
	}
	return Update{Prefix: finished.Prefix, Listings: listings, Parts: parts}
}

// Without returns the update that removes the listings at or under prefix.
//
// If prefix lies inside a shorter listed prefix, it removes nothing.
// The keys would otherwise fall back to the enclosing listing, whose entries for them may be older.
func (c Catalog) Without(prefix []byte) Update {
	listings := slices.Clone(c.Listings)
	parts := slices.Clone(c.Head.Parts)
	if root := Longest(Roots(parts), prefix); root != nil && len(root.Prefix) < len(prefix) {
		return Update{Prefix: prefix, Listings: listings, Parts: parts}
	}
	listings = slices.DeleteFunc(listings, func(l *kvdv1.Listing) bool { return bytes.HasPrefix(l.Prefix, prefix) })
	parts = slices.DeleteFunc(parts, func(p *kvdv1.IndexPart) bool { return bytes.HasPrefix(p.Prefix, prefix) })
	return Update{Prefix: prefix, Listings: listings, Parts: parts}
}

// RecordFailedRefresh stores the error of a failed refresh job in the listings that it would have
// replaced. The error stays until another refresh replaces those listings.
func (c Catalog) RecordFailedRefresh(j *kvdv1.Job) {
	for _, l := range c.Listings {
		if l.Order < j.Order && bytes.HasPrefix(l.Prefix, j.Prefix) {
			l.RefreshError = j.GetError().GetMessage()
		}
	}
}

// Age returns how long ago the least recently listed prefix of the origin was listed.
func (c Catalog) Age(now time.Time) (oldest time.Duration) {
	for _, l := range c.Listings {
		oldest = max(oldest, now.Sub(time.UnixMilli(l.StartedUnixMs)))
	}
	return oldest
}
