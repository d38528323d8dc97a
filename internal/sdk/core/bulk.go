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
	if !isDirectory || !c.objects.WritesToQueue() {
		return c
	}
	c.isEmpty(ctx, string(dir))
	return c.CacheListings(bulkListingAge)
}

// isEmpty lists a directory, and reports whether that shows it to be empty. It leaves any error to the writes.
func (c *Client) isEmpty(ctx context.Context, dir string) bool {
	// A listing that crosses a boundary would wait for the uploads of another namespace.
	if c.CheckBoundaries([]byte(dir)) != nil {
		return false
	}
	//nolint:errcheck // An error does not show the directory to be empty either.
	for range c.List(ctx, []byte(dir), KeysOnly(), Delimiter([]byte("/")), Limit(1)) {
		return false
	}
	return true
}
