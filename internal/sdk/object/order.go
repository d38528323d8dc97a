package object

import (
	"cmp"
	"context"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
)

// parallelWriteTimes is the number of objects whose write times are requested at once.
const parallelWriteTimes = 32

// ListInWriteOrder returns the items that q selects and include accepts, from the oldest to the
// newest. It sets each item's WriteOrder to its rank. Items whose relative order is unknown get the
// same rank.
func (ns *Namespace) ListInWriteOrder(ctx context.Context, q Query, include func(key []byte) bool) ([]Item, error) {
	var writes []writtenItem
	for page, err := range ns.List(ctx, q) {
		if err != nil {
			return nil, err
		}
		for _, item := range page {
			if include(item.Key) {
				writes = append(writes, writtenItem{Item: item})
			}
		}
	}
	if ns.direct != nil {
		if err := breakTies(ctx, writes, ns.direct.writeTime); err != nil {
			return nil, err
		}
	}
	slices.SortStableFunc(writes, compareWrites)
	items := make([]Item, len(writes))
	var order uint64
	for i, w := range writes {
		if i == 0 || compareWrites(writes[i-1], w) != 0 {
			order++
		}
		items[i] = w.Item
		items[i].WriteOrder = order
	}
	return items, nil
}

// A writtenItem is an item with the time that a direct write has recorded in its object's metadata.
type writtenItem struct {
	Item
	writeTime time.Time // zero for another program's object, or if the order does not depend on it
}

// compareWrites prefers the origin's time to the write time, because writers' clocks can differ.
func compareWrites(a, b writtenItem) int {
	return cmp.Or(
		cmp.Compare(a.WriteOrder, b.WriteOrder),
		cmp.Compare(cmp.Or(a.originTime, a.ModTime), cmp.Or(b.originTime, b.ModTime)),
		a.writeTime.Compare(b.writeTime),
	)
}

// breakTies fetches the write times of the objects that have the same time in the origin. Listings
// do not include write times, so each object costs a request.
func breakTies(
	ctx context.Context, writes []writtenItem, writeTime func(context.Context, []byte) (time.Time, error),
) error {
	counts := map[int64]int{}
	for _, w := range writes {
		counts[w.originTime]++
	}
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(parallelWriteTimes)
	for i := range writes {
		if w := &writes[i]; counts[w.originTime] > 1 {
			g.Go(func() (err error) {
				w.writeTime, err = writeTime(ctx, w.Key)
				return err
			})
		}
	}
	return g.Wait()
}
