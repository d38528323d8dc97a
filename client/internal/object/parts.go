package object

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/storage/index"
)

// A part of a read-only namespace can be covered by a writable one.
// What the origin or a revision has there may be outdated, and so may the absence of a key.
// Lookups and listings therefore fail in such a part, unless the caller has fixed a revision.

// writableParts returns, in order, the prefixes of the keys that f must not report on.
func (f *originFinder) writableParts() []string {
	if f.fixed != nil {
		return nil
	}
	return f.cluster.WritableParts()
}

// checkOutsideWritable returns conn.ErrWritablePart if a key or prefix lies in a writable part.
func (f *originFinder) checkOutsideWritable(name string) error {
	for _, part := range f.writableParts() {
		if strings.HasPrefix(name, part) {
			return f.errWritable(part)
		}
	}
	return nil
}

func (f *originFinder) errWritable(part string) error {
	return fmt.Errorf("%w: %s%s is writable, so this read-only view of it may be outdated; open that URL itself, "+
		"with a token that may read it", conn.ErrWritablePart, f.cluster.Namespace().Origin, part)
}

// writableDirs returns, in order, the common prefixes under which a listing shows writable parts. It
// fails if the listing would show the keys of one.
func (f *originFinder) writableDirs(q Query) ([]Item, error) {
	prefix := string(q.Prefix)
	if err := f.checkOutsideWritable(prefix); err != nil {
		return nil, err
	}
	var dirs []Item
	for _, part := range f.writableParts() {
		if !strings.HasPrefix(part, prefix) {
			continue
		}
		dir, ok := index.CommonPrefix(part, prefix, string(q.Delimiter))
		if !ok {
			return nil, f.errWritable(part)
		}
		if dir > string(q.StartAfter) {
			dirs = append(dirs, Item{Key: []byte(dir), IsPrefix: true})
		}
	}
	return dirs, nil
}

// list lists what q selects. It shows the directory of a writable part even if the origin lacks it, so
// that a program that looks for a checkpoint there gets an error instead of finding none.
func (f *originFinder) list(ctx context.Context, q Query, yield func([]Item) bool) error {
	dirs, err := f.writableDirs(q)
	if err != nil {
		return err
	}
	if len(dirs) == 0 {
		return f.listOrigin(ctx, q, yield)
	}
	listed := 0
	more := true
	err = f.listOrigin(ctx, q, func(page []Item) bool {
		listed += len(page)
		due := 0
		for len(page) > 0 && due < len(dirs) && compareKeys(dirs[due], page[len(page)-1]) <= 0 {
			due++
		}
		more = yield(mergeItems(page, dirs[:due]))
		dirs = dirs[due:]
		return more
	})
	// A listing that has reached its limit may have stopped before keys that precede the directories.
	if complete := q.Limit == 0 || listed != q.Limit; err == nil && more && complete {
		yield(mergeItems(nil, dirs))
	}
	return err
}

func compareKeys(a, b Item) int { return bytes.Compare(a.Key, b.Key) }

// mergeItems returns the items of both lists in key order, without duplicates.
func mergeItems(a, b []Item) []Item {
	all := slices.Concat(a, b)
	slices.SortStableFunc(all, compareKeys)
	return slices.CompactFunc(all, func(a, b Item) bool { return compareKeys(a, b) == 0 })
}
