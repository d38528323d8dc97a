package core

import (
	"bytes"
	"context"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/object"
)

// The listings of this file use no cached metadata, because an old listing could lack a completion marker. They
// refresh that metadata, so that the steps for each file can rely on it.

func (c *Client) queryOf(prefix string) object.Query {
	return object.Query{Prefix: c.fullPrefix([]byte(prefix)), Consistency: c.objects.DefaultConsistency()}
}

// listPrefix lists the keys with a prefix, except for the marker of the Client's own directory.
func (c *Client) listPrefix(ctx context.Context, prefix string, skipped *kvd.Skipped) object.Pages {
	q := c.queryOf(prefix)
	q.Skipped = skipped
	isOwnMarker := func(it object.Item) bool { return len(it.Key) == len(c.prefix) }
	return func(yield func([]object.Item, error) bool) {
		for page, err := range c.objects.CacheListings(0).List(ctx, q) {
			if !yield(slices.DeleteFunc(page, isOwnMarker), err) {
				return
			}
		}
	}
}

// listKeys lists those of some keys that exist. Their directory may have far more keys, so it skips ahead after
// each page that has none of them.
func (c *Client) listKeys(ctx context.Context, keys []string) object.Pages {
	return func(yield func([]object.Item, error) bool) {
		left := slices.Sorted(slices.Values(keys))
		q := c.queryOf(commonDir(left))
		q.Began = time.Now()
		q.Scan = &KeptScan{}
		for skip := len(left) > 0; skip; {
			skip = false
			listed := q.StartAfter
			c.narrow(&q, ListOption{startAt: []byte(left[0])})
			if bytes.Compare(q.StartAfter, listed) < 0 { // the bound of an origin is not exact
				q.StartAfter = listed
			}
			for page, err := range c.objects.CacheListings(0).List(ctx, q) {
				var found []object.Item
				for _, it := range page {
					q.StartAfter = it.Key
					next, wanted := slices.BinarySearch(left, string(c.ownKey(it.Key)))
					if wanted {
						found = append(found, it)
						next++
					}
					left = left[next:]
				}
				if !yield(found, err) || err != nil || len(left) == 0 {
					return
				}
				if skip = len(page) > 0 && len(found) == 0; skip {
					break
				}
			}
		}
	}
}

// inWriteOrder returns the items of a listing as [Client.ListInWriteOrder] does.
func (c *Client) inWriteOrder(ctx context.Context, pages object.Pages) ([]kvd.Item, error) {
	var listed []object.Item
	for page, err := range pages {
		if err != nil {
			return nil, err
		}
		listed = append(listed, page...)
	}
	ordered, err := c.objects.InWriteOrder(ctx, listed)
	return convert(ordered, func(it object.OrderedItem) kvd.Item { return c.itemOf(it.Item) }), err
}
