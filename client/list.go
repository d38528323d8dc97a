package client

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"math"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/listing"
)

const (
	// listPageSize is the number of items that one request asks a node for.
	listPageSize = 1000
	// A List that returns values reads at most this many, or about this many bytes, at a time.
	listBatchKeys  = 256
	listBatchBytes = 4 << 20
	// minRecordedLimit is the smallest Limit for which List stores the origin's listing in the
	// cluster. Shorter listings are read directly from the origin.
	minRecordedLimit = 1000
)

// List iterates over the keys with the given prefix in key order, stopping after the first error.
//
// Unless the consistency is Stale, the result reflects every write that completed before the
// iteration began. It is not a snapshot: keys written during the iteration may or may not appear.
//
// Keys are fetched in pages of 1000 or more, or the [Limit] if that is lower. A page costs one
// request to each node, so Limit(1) is a cheap test of whether any key has the prefix. If ctx has no
// deadline, Config.CallTimeout applies to each page.
//
// Pages hold only keys. Unless [KeysOnly] is set, the values are read as by [Client.GetMany], a few
// MiB at a time, as the iteration reaches them.
//
// In a cache namespace, the first List of a prefix lists the origin and caches the listing in the
// cluster. All clients then see that listing until [Client.Refresh] or [Client.Evict]. Caching a
// listing can be slow, so a List with a [Delimiter] or a [Limit] below 1000 does not cache one. If
// no listing is cached yet, such a List queries the origin directly, and its items have no version
// or Pin.
func (c *Client) List(ctx context.Context, prefix []byte, opts ...ListOption) iter.Seq2[Item, error] {
	o := mergeListOptions(opts)
	o.consistency = cmp.Or(o.consistency, c.cfg.Consistency)
	if o.consistency != Stale {
		o.consistency = Linearizable // nodes do not list with Session consistency
	}
	return func(yield func(Item, error) bool) {
		if err := c.list(ctx, prefix, o, yield); err != nil {
			yield(Item{}, err)
		}
	}
}

// list passes items to yield until that returns false.
func (c *Client) list(ctx context.Context, prefix []byte, o ListOption, yield func(Item, error) bool) error {
	left := cmp.Or(o.limit, math.MaxInt)
	for page, err := range c.listPages(ctx, prefix, o) {
		if err != nil {
			return err
		}
		for len(page) > 0 {
			items := nextBatch(page[:min(len(page), left)])
			page = page[len(items):]
			if !o.keysOnly {
				items, err = c.readValues(ctx, items, WithConsistency(o.consistency))
			}
			for _, it := range items {
				if !yield(it, nil) {
					return nil
				}
			}
			left -= len(items)
			if err != nil || left == 0 {
				return err
			}
		}
	}
	return nil
}

// nextBatch returns the leading items whose values are read together.
func nextBatch(items []Item) []Item {
	var size int64
	for i, it := range items {
		if i == listBatchKeys || size >= listBatchBytes {
			return items[:i]
		}
		size += it.Size
	}
	return items
}

// errEvicted ends a listing whose later pages are no longer in the cluster.
var errEvicted = fmt.Errorf("list: %w: the prefix was evicted from the cache during the listing; restart the listing", ErrChanged)

// pageReader reads one page of a listing from the shards or from the origin.
type pageReader func(context.Context, *kvdv1.ListRequest) (*kvdv1.ListResponse, error)

// listPages iterates over the pages of a listing. Their items have no values.
func (c *Client) listPages(ctx context.Context, prefix []byte, o ListOption) iter.Seq2[[]Item, error] {
	return func(yield func([]Item, error) bool) {
		req := &kvdv1.ListRequest{
			NamespaceId: c.cluster.Namespace().ID, Prefix: prefix, StartAfter: o.startAfter, Delimiter: o.delimiter,
			Limit:       uint32(min(cmp.Or(o.limit, listPageSize), listPageSize)),
			Consistency: kvdv1.Consistency_CONSISTENCY_LINEARIZABLE,
		}
		if o.consistency == Stale {
			req.Consistency = kvdv1.Consistency_CONSISTENCY_STALE
		}
		read := pageReader(c.readShards)
		page, err := read(ctx, req)
		if page.GetUnlisted() {
			// The cluster has not cached the origin's listing of the prefix.
			if len(o.delimiter) > 0 || o.limit > 0 && o.limit < minRecordedLimit {
				read = c.readOrigin
				page, err = read(ctx, req)
			} else {
				req.Consistency = kvdv1.Consistency_CONSISTENCY_LINEARIZABLE // a stale replica may lack the listing
				page, err = c.recordListing(ctx, req)
			}
		}
		for err == nil && !page.GetUnlisted() {
			if !yield(listItems(page, req.GetStartAfter()), nil) || !page.GetMore() {
				return
			}
			req.StartAfter = page.GetLastKey()
			page, err = read(ctx, req)
		}
		yield(nil, cmp.Or(err, errEvicted))
	}
}

func (c *Client) readShards(ctx context.Context, req *kvdv1.ListRequest) (*kvdv1.ListResponse, error) {
	ctx, cancel := c.cluster.WithDeadline(ctx)
	defer cancel()
	return listing.ReadPage(ctx, listing.NewRouter(c.cluster, req.GetConsistency()), req)
}

func (c *Client) readOrigin(ctx context.Context, req *kvdv1.ListRequest) (page *kvdv1.ListResponse, err error) {
	err = c.cluster.CallOwner(ctx, "list", req.GetPrefix(), func(call *conn.CacheCall) (err error) {
		page, err = call.Browse(req)
		return err
	})
	return page, err
}

// recordListing caches the origin's listing of the request's prefix, and returns the requested page.
func (c *Client) recordListing(ctx context.Context, req *kvdv1.ListRequest) (*kvdv1.ListResponse, error) {
	changes, err := c.syncPrefix(ctx, "list", kvdv1.SyncRequest_MODE_LIST, req.GetPrefix(), nil)
	if err != nil {
		return nil, err
	}
	page, err := c.readShards(ctx, req)
	if page.GetUnlisted() && changes.Listed == 0 {
		return &kvdv1.ListResponse{}, nil // the cluster does not cache an empty origin listing
	}
	return page, err
}

// listItems converts the items of a page that was requested to start after the given key.
func listItems(page *kvdv1.ListResponse, after []byte) []Item {
	items := make([]Item, 0, len(page.GetItems()))
	for _, it := range page.GetItems() {
		if bytes.Compare(it.GetKey(), after) <= 0 {
			continue // a common prefix of keys on both sides of the start
		}
		items = append(items, Item{
			Key: it.GetKey(), Version: it.GetVersion(), Size: int64(it.GetSize()), IsPrefix: it.GetIsPrefix(),
			Expires: expires(it.GetExpiresUnixMs()), ModTime: expires(it.GetModifiedUnixMs()), ETag: it.GetEtag(),
			Pin: it.GetManifest(),
		})
	}
	return items
}

// readValues returns items with their current values, omitting keys that no longer exist. After an
// error it returns the items that precede the failed one.
func (c *Client) readValues(ctx context.Context, items []Item, opt ReadOption) ([]Item, error) {
	var keys [][]byte
	for _, it := range items {
		if !it.IsPrefix {
			keys = append(keys, it.Key)
		}
	}
	results, kept := c.GetMany(ctx, keys, opt), items[:0]
	for _, it := range items {
		if !it.IsPrefix {
			v, err := results[0].Value, results[0].Err
			results = results[1:]
			if errors.Is(err, ErrNotFound) {
				continue
			}
			if err != nil {
				return kept, err
			}
			if v.Version != it.Version {
				it.Pin = nil
				it.ModTime = time.Time{}
				it.ETag = ""
			}
			it.Value, it.Version, it.Size, it.Expires = v.Data, v.Version, int64(len(v.Data)), v.Expires
		}
		kept = append(kept, it)
	}
	return kept, nil
}

func mergeListOptions(opts []ListOption) ListOption {
	o := ListOption{}
	for _, p := range opts {
		o.keysOnly = o.keysOnly || p.keysOnly
		if p.startAfter != nil {
			o.startAfter = p.startAfter
		}
		if p.delimiter != nil {
			o.delimiter = p.delimiter
		}
		if p.limit > 0 {
			o.limit = p.limit
		}
		if p.consistency != DefaultConsistency {
			o.consistency = p.consistency
		}
	}
	return o
}
