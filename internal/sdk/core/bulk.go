package core

import (
	"bytes"
	"context"
	"time"
)

// bulkListingAge is how long a bulk operation relies on the listing of its destination.
const bulkListingAge = time.Minute

// ForBulkWrites returns a view for writing many keys into the directory dir. It lists the directory once, after
// which neither the view nor the upload queue has to ask the origin whether each key is new.
//
// The view can miss an object that another program has created since the listing, so it suits only writes
// without [IfAbsent]. It shares c's connections, so close only c.
func (c *Client) ForBulkWrites(ctx context.Context, dir []byte) *Client {
	isDirectory := len(dir) == 0 || bytes.HasSuffix(dir, []byte("/"))
	// A listing that crosses a boundary would wait for the uploads of another namespace.
	if !isDirectory || !c.objects.WritesToQueue() || c.CheckBoundaries(dir) != nil {
		return c
	}
	view := c.CacheListings(bulkListingAge)
	for _, err := range view.List(ctx, dir, KeysOnly(), Delimiter([]byte("/")), Limit(1)) {
		if err != nil {
			return c // which looks up each key, and reports the error if it recurs
		}
	}
	return view
}
