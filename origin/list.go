package origin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"
)

// Most stores list in byte order, but some do not: S3 Express lists in the order of a hash. Unless
// its driver knows, an Origin learns which from the first listing that has several pages. A driver may
// sort within a page, so only the boundaries between pages are evidence.
const (
	orderUnknown int32 = iota
	orderSorted
	orderArbitrary
)

// orderEvidence is the number of entries that must be on the right sides of page boundaries before a
// store counts as sorted. A random order passes with a probability below 1e-8.
const orderEvidence = 16

// errOrderBroken is an ErrChanged so that no caller resumes the listing after its last key.
var errOrderBroken = fmt.Errorf("%w: the store has stopped listing in order; start the listing again", ErrChanged)

// Scan yields the objects whose keys have the given prefix, in any order. It requests each page only
// when it is needed. It includes directory markers, and sets Err for the names that cannot be
// served. An error ends the sequence.
//
// If shallow is set, it yields subdirectories in place of the keys that have a slash after the
// prefix, and its cost does not depend on what they contain.
func (o *Origin) Scan(ctx context.Context, prefix string, shallow bool) iter.Seq2[Object, error] {
	return o.entries(ctx, prefix, o.pages(ctx, Query{Prefix: prefix, Shallow: shallow}))
}

// List is like Scan, but yields only the keys that are greater than after, and in byte order. If the
// store does not keep that order, each call scans the whole prefix.
func (o *Origin) List(ctx context.Context, prefix, after string) iter.Seq2[Object, error] {
	return o.entries(ctx, prefix, o.sortedPages(ctx, Query{Prefix: prefix, After: after}, nil))
}

// ListDir is like List, but shallow.
func (o *Origin) ListDir(ctx context.Context, prefix, after string) iter.Seq2[Object, error] {
	return o.entries(ctx, prefix, o.sortedPages(ctx, Query{Prefix: prefix, After: after, Shallow: true}, nil))
}

// ScanAfter is like Scan, but yields only the keys that are greater than after. Unlike List, it has
// the store start there from the first request on, so its cost does not depend on the lower keys or
// on their delete markers. If the store rejects that or answers out of order, ScanAfter scans the
// whole prefix. It keeps the result in memory, so it suits short listings.
func (o *Origin) ScanAfter(ctx context.Context, prefix, after string) iter.Seq2[Object, error] {
	return o.entries(ctx, prefix, func(yield func([]Object, error) bool) {
		if after != "" && !o.IsUnsorted() {
			objects, sorted, err := o.listFrom(ctx, Query{Prefix: prefix, After: after})
			if sorted || errors.Is(err, ErrUnavailable) || ctx.Err() != nil {
				yield(objects, cmp.Or(err, ctx.Err()))
				return
			}
		}
		for page, err := range o.pages(ctx, Query{Prefix: prefix}) {
			if !yield(following(page, after), err) {
				return
			}
		}
	})
}

// listFrom returns a whole listing. It stops and reports false as soon as the store turns out not
// to list in byte order, because such a store may take q.After for a position in its own order.
func (o *Origin) listFrom(ctx context.Context, q Query) (objects []Object, sorted bool, err error) {
	last := q.After
	next := func(ctx context.Context) (Page, error) { return o.driver.List(ctx, q) }
	for next != nil {
		page, err := o.requestPage(ctx, q.Prefix, next)
		if err != nil {
			return nil, false, err
		}
		for _, obj := range page.Objects {
			page.Unsorted = page.Unsorted || obj.Key <= last
			last = obj.Key
		}
		if page.Unsorted {
			o.order.Store(orderArbitrary)
			return nil, false, nil
		}
		objects = append(objects, page.Objects...)
		next = page.Next
	}
	return objects, true, nil
}

// A pageSeq is a listing in parts that are sorted and not empty. An error ends it.
type pageSeq = iter.Seq2[[]Object, error]

// entries yields the entries of the pages that belong in a listing.
func (o *Origin) entries(ctx context.Context, prefix string, pages pageSeq) iter.Seq2[Object, error] {
	return func(yield func(Object, error) bool) {
		if err := CheckPrefix(prefix); err != nil {
			yield(Object{}, o.wrap("list", prefix, err))
			return
		}
		for page, err := range pages {
			if err != nil {
				yield(Object{}, o.wrap("list", prefix, err))
				return
			}
			for _, obj := range page {
				obj, ok, err := o.checkEntry(ctx, obj)
				if err != nil {
					yield(Object{}, o.wrap("list", prefix, err))
					return
				}
				if ok && !yield(obj, nil) {
					return
				}
			}
		}
	}
}

// checkEntry sets the Err of a listed object, and reports whether it belongs in the listing. An invalid name
// does not if it has only directory markers, because then no data is missed.
func (o *Origin) checkEntry(ctx context.Context, obj Object) (_ Object, belongs bool, err error) {
	if IsHidden(obj.Key) {
		return Object{}, false, nil
	}
	if obj.Err == nil {
		obj.Err = checkKeyOrMarker(obj.Key)
	}
	if obj.Err == nil {
		return obj.withoutMarkerData(), true, nil
	}
	obj.Err = o.wrap("list", obj.Key, obj.Err)
	if !obj.IsDir {
		return obj, !IsMarker(obj.Key), nil
	}
	isFile := func(obj Object) bool { return !IsMarker(obj.Key) }
	for page, err := range o.pages(ctx, Query{Prefix: obj.Key}) {
		if errors.Is(err, ErrUnavailable) || ctx.Err() != nil {
			return Object{}, false, cmp.Or(err, ctx.Err())
		}
		// A store that refuses such a prefix may still have files there.
		if err != nil || slices.ContainsFunc(page, isFile) {
			return obj, true, nil
		}
	}
	return Object{}, false, nil
}

// pages yields the pages in the store's order.
func (o *Origin) pages(ctx context.Context, q Query) pageSeq {
	return func(yield func([]Object, error) bool) {
		next := func(ctx context.Context) (Page, error) {
			page, err := o.driver.List(ctx, q)
			if o.mayBeEmpty && errors.Is(err, ErrEmpty) {
				return Page{}, nil
			}
			return page, err
		}
		for next != nil {
			page, err := o.requestPage(ctx, q.Prefix, next)
			if err != nil {
				yield(nil, err)
				return
			}
			ProgressTimerOf(ctx).Restart()
			if page.Unsorted {
				o.order.Store(orderArbitrary)
			}
			if o.IsUnsorted() {
				o.scanned.Add(1)
				ReportScanProgress(ctx)
			}
			if len(page.Objects) > 0 && !yield(sortByKey(page.Objects), nil) {
				return
			}
			next = page.Next
		}
	}
}

// sortedPages yields pages in byte order, whatever the store's order. kept may be nil.
func (o *Origin) sortedPages(ctx context.Context, q Query, kept *KeptScan) pageSeq {
	return func(yield func([]Object, error) bool) {
		ctx := WithSnapshot(ctx) // a listing that begins again must show the same state
		if o.order.Load() == orderUnknown && !o.IsUnsorted() {
			all, complete, err := o.learnOrder(ctx, q)
			if err != nil {
				yield(nil, err)
				return
			}
			if complete {
				if rest := following(all, q.After); len(rest) > 0 {
					yield(rest, nil)
				}
				return
			}
		}
		if o.IsUnsorted() {
			o.sortedScan(ctx, q, kept)(yield)
		} else {
			o.verifiedPages(ctx, q)(yield)
		}
	}
}

// learnOrder lists until it can set o.order. If the listing ends first, it returns all of it, sorted.
// It ignores q.After, which an unsorted store may reject or take for a position in its own order.
func (o *Origin) learnOrder(ctx context.Context, q Query) (all []Object, complete bool, err error) {
	q.After = ""
	evidence := 0
	for page, err := range o.pages(ctx, q) {
		if err != nil {
			return nil, false, err
		}
		if len(all) > 0 && page[0].Key < lastKey(all) {
			o.order.Store(orderArbitrary)
			return nil, false, nil
		}
		evidence += min(len(all), len(page))
		if evidence >= orderEvidence {
			o.order.CompareAndSwap(orderUnknown, orderSorted)
			return nil, false, nil
		}
		all = append(all, page...)
	}
	return all, true, nil
}

// verifiedPages yields the pages of a store that has listed in order so far, and fails if it stops.
func (o *Origin) verifiedPages(ctx context.Context, q Query) pageSeq {
	return func(yield func([]Object, error) bool) {
		last := ""
		for page, err := range o.pages(ctx, q) {
			if err == nil && page[0].Key < last {
				o.order.Store(orderArbitrary)
				err = errOrderBroken
			}
			if err != nil {
				yield(nil, err)
				return
			}
			if !yield(page, nil) {
				return
			}
			last = lastKey(page)
		}
	}
}

// sortByKey sorts objects in place and removes duplicates, such as a subdirectory that several pages
// of an unsorted store have named.
func sortByKey(objects []Object) []Object {
	slices.SortFunc(objects, func(a, b Object) int { return strings.Compare(a.Key, b.Key) })
	return slices.CompactFunc(objects, func(a, b Object) bool { return a.Key == b.Key })
}

// following returns the sorted objects whose keys are greater than after.
func following(sorted []Object, after string) []Object {
	first := slices.IndexFunc(sorted, func(obj Object) bool { return obj.Key > after })
	if first < 0 {
		return nil
	}
	return sorted[first:]
}

func lastKey(objects []Object) string { return objects[len(objects)-1].Key }
