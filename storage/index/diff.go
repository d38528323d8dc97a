package index

import (
	"context"
	"iter"
)

// maxCompared is the size of the largest range that Diff compares entry by entry.
const maxCompared = 2048

// Change is a difference between two views. Old is zero if the object was added, and New is zero if
// it was removed.
type Change struct {
	Old, New Entry
}

// Diff yields the changes that turn one view into another, in key order. An error ends the sequence.
//
// It halves the key range until the summaries are equal or the range is small, so its cost depends
// on the number of changes rather than on the size of the views.
func Diff(ctx context.Context, from, to View) iter.Seq2[Change, error] {
	return func(yield func(Change, error) bool) {
		if _, err := diff(ctx, from, to, yield); err != nil {
			yield(Change{}, err)
		}
	}
}

// diff returns false if yield did.
func diff(ctx context.Context, from, to View, yield func(Change, error) bool) (bool, error) {
	larger, err := from.Array(ctx)
	if err != nil {
		return false, err
	}
	smaller, err := to.Array(ctx)
	if err != nil {
		return false, err
	}
	if larger.Summary == smaller.Summary {
		return true, nil
	}
	if larger.Summary.Objects < smaller.Summary.Objects {
		larger = smaller
	}
	if larger.Summary.Objects <= maxCompared {
		return compare(ctx, from, to, yield)
	}
	middle, err := larger.middle(ctx)
	if err != nil {
		return false, err
	}
	if more, err := diff(ctx, from.Before(middle), to.Before(middle), yield); !more {
		return false, err
	}
	return diff(ctx, from.between(middle, maxKey), to.between(middle, maxKey), yield)
}

func compare(ctx context.Context, from, to View, yield func(Change, error) bool) (bool, error) {
	before, err := collect(from.All(ctx))
	if err != nil {
		return false, err
	}
	after, err := collect(to.All(ctx))
	if err != nil {
		return false, err
	}
	for len(before) > 0 || len(after) > 0 {
		var c Change
		if len(before) > 0 && (len(after) == 0 || before[0].Key <= after[0].Key) {
			c.Old = before[0]
			before = before[1:]
		}
		if len(after) > 0 && (c.Old.Key == "" || c.Old.Key == after[0].Key) {
			c.New = after[0]
			after = after[1:]
		}
		if !c.Old.SameObject(c.New) && !yield(c, nil) {
			return false, nil
		}
	}
	return true, nil
}

func collect(seq iter.Seq2[Entry, error]) ([]Entry, error) {
	var entries []Entry
	for e, err := range seq {
		if err != nil {
			return nil, err
		}
		entries = append(entries, e)
	}
	return entries, nil
}
