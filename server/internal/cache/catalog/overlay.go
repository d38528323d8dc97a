package catalog

import (
	"bytes"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// prefixed is implemented by kvdv1.IndexPart and kvdv1.Listing.
type prefixed interface {
	GetPrefix() []byte
}

// Longest returns the element with the longest prefix that key begins with, or nil. The elements
// must be in order of their prefixes.
func Longest[T prefixed](sorted []T, key []byte) (longest T) {
	for _, element := range sorted {
		if bytes.HasPrefix(key, element.GetPrefix()) {
			longest = element
		}
	}
	return longest
}

// Roots returns the elements whose prefixes do not begin with that of another. The elements must be
// in order of their prefixes.
func Roots[T prefixed](sorted []T) []T {
	var roots []T
	for _, element := range sorted {
		if len(roots) == 0 || !bytes.HasPrefix(element.GetPrefix(), roots[len(roots)-1].GetPrefix()) {
			roots = append(roots, element)
		}
	}
	return roots
}

// Overlay returns the listings and parts that result from adding a finished listing, whose entries
// are in the given index, to the head. New parts have only their prefix and index set.
//
// A refresh replaces whatever an earlier job listed, and yields to what a later one did. A first
// listing replaces nothing, so that it cannot change a dataset that is in use.
func (c Catalog) Overlay(finished *kvdv1.Listing, index uint64, refresh bool) ([]*kvdv1.Listing, []*kvdv1.IndexPart) {
	current := c.PartsOf(c.Current())
	// The answer can change only at these prefixes.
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
			part = &kvdv1.IndexPart{Prefix: prefix, Index: index}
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
			part = &kvdv1.IndexPart{Prefix: prefix, Index: part.Index}
		}
		parts = append(parts, part)
	}
	return listings, parts
}

// Without returns the head's listings and parts other than those at or under a prefix. If a shorter
// prefix is listed, it removes none, because that would bring back older entries.
func (c Catalog) Without(prefix []byte) ([]*kvdv1.Listing, []*kvdv1.IndexPart) {
	listings := slices.Clone(c.Listings)
	parts := c.PartsOf(c.Current())
	if root := Longest(Roots(parts), prefix); root != nil && len(root.Prefix) < len(prefix) {
		return listings, parts
	}
	listings = slices.DeleteFunc(listings, func(l *kvdv1.Listing) bool { return bytes.HasPrefix(l.Prefix, prefix) })
	parts = slices.DeleteFunc(parts, func(p *kvdv1.IndexPart) bool { return bytes.HasPrefix(p.Prefix, prefix) })
	return listings, parts
}

// Skipped returns the number of names that the latest listing that covers a prefix has skipped.
func (c Catalog) Skipped(prefix []byte) int64 { return Longest(c.Listings, prefix).GetSkipped() }

// RecordFailedRefresh records an error on the listings that a refresh would have replaced. It stays
// until another refresh replaces them.
func (c Catalog) RecordFailedRefresh(j *kvdv1.Job) {
	for _, l := range c.Listings {
		if l.Order < j.Order && bytes.HasPrefix(l.Prefix, j.Prefix) {
			l.RefreshError = j.GetError().GetMessage()
		}
	}
}

// Age returns the age of the oldest listing.
func (c Catalog) Age(now time.Time) (oldest time.Duration) {
	for _, l := range c.Listings {
		oldest = max(oldest, now.Sub(time.UnixMilli(l.StartedUnixMs)))
	}
	return oldest
}
