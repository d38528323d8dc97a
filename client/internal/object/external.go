package object

import (
	"bytes"
	"context"
	"iter"

	"github.com/kvd-io/kvd/client/internal/revision"
)

// listWithExternal lists a prefix that the head's revision covers, but takes the items of external directories
// from the origin.
func (f *originFinder) listWithExternal(
	ctx context.Context, head *revision.Head, q Query, yield func([]Item) bool,
) error {
	pageSize := q.pageSize()
	q.Limit = 0 // either listing may have any number of items that belong to the other
	next, stop := iter.Pull2(f.externalItems(ctx, head, q))
	defer stop()
	var page []Item
	more := true
	add := func(it Item) {
		page = append(page, it)
		if len(page) == pageSize {
			more = yield(page)
			page = nil
		}
	}
	external, failure, ok := next()
	// addExternal adds the external items before a key, or all if that is nil. It reports whether to go on.
	addExternal := func(before []byte) bool {
		for more && ok && failure == nil && (before == nil || bytes.Compare(external.Key, before) < 0) {
			add(external)
			if more {
				external, failure, ok = next()
			}
		}
		return more && failure == nil
	}
	err := f.listRevision(ctx, head.Snapshot, q, func(listed []Item) bool {
		for _, it := range listed {
			if !addExternal(it.Key) {
				return false
			}
			if !isExternal(head, it) {
				add(it)
			}
		}
		return more
	})
	if err != nil {
		return err
	}
	if addExternal(nil) {
		yield(page)
	}
	return failure
}

func isExternal(head *revision.Head, it Item) bool {
	if it.IsPrefix {
		return head.External.Overlaps(string(it.Key))
	}
	return head.External.Contains(string(it.Key))
}

// externalItems lists the origin, and yields the external items that q selects.
func (f *originFinder) externalItems(ctx context.Context, head *revision.Head, q Query) iter.Seq2[Item, error] {
	roots := []string{string(q.Prefix)}
	if len(q.Delimiter) == 0 {
		roots = head.External.Roots(string(q.Prefix))
	}
	q.Skipped = nil // the revision reports them
	return func(yield func(Item, error) bool) {
		more := true
		for _, root := range roots {
			q.Prefix = []byte(root)
			err := f.listUnlisted(ctx, q, head.Invalidations, func(page []Item) bool {
				for _, it := range page {
					more = more && (!isExternal(head, it) || yield(it, nil))
				}
				return more
			})
			if err != nil && more {
				yield(Item{}, err)
			}
			if err != nil || !more {
				return
			}
		}
	}
}
