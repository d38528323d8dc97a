package client

import (
	"context"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/object"
)

// CacheChanges counts the objects that a Refresh or Evict affected. If a node fails during the
// call, the counts may be too low.
type CacheChanges struct {
	Listed  int64 `json:"listed"` // found in the origin
	Added   int64 `json:"added"`
	Changed int64 `json:"changed"`
	Removed int64 `json:"removed"`
}

// Refresh lists a prefix of a cache namespace's origin again. Once it returns, reads and listings
// see every change that the origin had when it was called. Unchanged objects stay cached. It
// requires write permission.
func (c *Client) Refresh(ctx context.Context, prefix []byte) (CacheChanges, error) {
	return c.syncPrefix(ctx, "refresh", kvdv1.SyncRequest_MODE_REFRESH, prefix)
}

// Evict removes the objects under a prefix of a cache namespace from memory and disk, and discards
// the cached listing of the prefix. It does not contact the origin. It requires write permission.
func (c *Client) Evict(ctx context.Context, prefix []byte) (CacheChanges, error) {
	return c.syncPrefix(ctx, "evict", kvdv1.SyncRequest_MODE_EVICT, prefix)
}

func (c *Client) syncPrefix(ctx context.Context, op string, mode kvdv1.SyncRequest_Mode, prefix []byte) (CacheChanges, error) {
	r, err := c.objects.Sync(ctx, op, mode, prefix, nil)
	return CacheChanges{Listed: r.GetListed(), Added: r.GetAdded(), Changed: r.GetChanged(), Removed: r.GetRemoved()}, err
}

// WarmOptions configures [Client.Warm].
type WarmOptions struct {
	// BytesPerSecond limits the average rate at which the cluster reads the origin. Zero is unlimited.
	BytesPerSecond int64
	// Progress, if set, is called frequently and never concurrently. It must not block.
	Progress func(WarmProgress)
}

// WarmProgress is the state of a warm-up. While the origin is being listed, only TotalObjects is
// set.
type WarmProgress struct {
	Objects      int64 `json:"objects"`
	TotalObjects int64 `json:"total_objects"`
	Bytes        int64 `json:"bytes"`
	TotalBytes   int64 `json:"total_bytes"`
	// FetchedBytes is the part of Bytes that was not cached already.
	FetchedBytes int64 `json:"fetched_bytes"`
	// MissingBytes is set at the end. It counts the bytes that are not cached, because they did not
	// fit or their node has failed.
	MissingBytes int64 `json:"missing_bytes"`
}

// Warm makes the nodes fetch all objects with the prefix from a cache namespace's origin, in
// parallel. No data passes through the caller. Cached chunks are skipped, so calling Warm again
// resumes an interrupted call. Like [Client.List], it lists the origin only if the prefix has not
// been listed.
//
// Warm continues past individual objects that cannot be read, and then returns the first error.
func (c *Client) Warm(ctx context.Context, prefix []byte, opts WarmOptions) (WarmProgress, error) {
	if opts.BytesPerSecond < 0 {
		return WarmProgress{}, fmt.Errorf("warm: %w: BytesPerSecond must not be negative", ErrInvalid)
	}
	final, err := c.objects.Warm(ctx, prefix, opts.BytesPerSecond, func(p object.WarmProgress) {
		if opts.Progress != nil {
			opts.Progress(WarmProgress(p))
		}
	})
	return WarmProgress(final), err
}
