package core

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"math"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/object"
	"github.com/kvd-io/kvd/origin"
)

const (
	// A List that returns values reads at most this many, or about this many bytes, at a time.
	listBatchKeys  = 256
	listBatchBytes = 4 << 20
)

// List iterates over the keys with the given prefix in key order, stopping after the first error.
func (c *Client) List(ctx context.Context, prefix []byte, opts ...ListOption) iter.Seq2[kvd.Item, error] {
	o := mergeListOptions(opts)
	return func(yield func(kvd.Item, error) bool) {
		begun := false
		yieldItem := func(it kvd.Item, err error) bool {
			begun = true
			return yield(it, err)
		}
		_, err := withReader(ctx, c, func(c *Client) (struct{}, error) {
			if begun { // It is not continued, because the dirty files that it has listed may be lost.
				return struct{}{}, conn.ErrDropped
			}
			return struct{}{}, c.list(ctx, prefix, o, yieldItem)
		})
		if err != nil {
			yield(kvd.Item{}, err)
		}
	}
}

// A KeptScan is the argument of [KeepScan].
type KeptScan = origin.KeptScan

// IsUnsorted reports whether earlier listings have shown that the origin does not list in order. Each listing then
// scans its whole prefix, unless it [Continues] another.
func (c *Client) IsUnsorted() bool { return c.objects.IsUnsorted() }

// CanList returns false if the namespace has an origin, and none of its keys can begin with prefix. A listing of
// such a prefix fails, since it is probably mistyped.
func (c *Client) CanList(prefix []byte) bool {
	return c.Origin() == "" || origin.CheckPrefix(string(c.fullPrefix(prefix))) == nil
}

// WithScanProgress returns a context whose listings call progress while such a scan advances.
func WithScanProgress(ctx context.Context, progress func()) context.Context {
	return origin.WithScanProgress(ctx, progress)
}

// list passes items to yield until that returns false.
func (c *Client) list(ctx context.Context, prefix []byte, o ListOption, yield func(kvd.Item, error) bool) error {
	err := checkSize("prefix, bound or delimiter", prefix, o.startAfter, o.startAt, o.endBefore, o.delimiter)
	if err != nil {
		return fmt.Errorf("list: %w", err)
	}
	left := cmp.Or(o.limit, math.MaxInt)
	query := object.Query{
		Prefix:     c.fullPrefix(prefix),
		StartAfter: c.fullKey(o.startAfter),
		Delimiter:  o.delimiter,
		EndBefore:  c.fullKey(o.endBefore),
		Limit:      o.limit,
		Values:     !o.keysOnly,
	}
	c.narrow(&query, o)
	query.Consistency = c.readOptions([]ReadOption{WithConsistency(o.consistency)}).Consistency
	query.Skipped = o.skipped
	query.Began = o.began
	query.Scan = o.scan
	var items []kvd.Item
	for listed, err := range c.listPastLimit(ctx, query) {
		if err != nil {
			return err
		}
		page, ended := c.clip(listed, o)
		for len(page) > 0 {
			batch := nextBatch(page[:min(len(page), left)])
			page = page[len(batch):]
			items = c.appendItems(items[:0], batch)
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
		if ended {
			break
		}
	}
	return nil
}

// listPastLimit continues a listing that has ended at its limit if the caller wants more, as it does
// after omitting keys whose values were not found.
func (c *Client) listPastLimit(ctx context.Context, q object.Query) object.Pages {
	return func(yield func([]object.Item, error) bool) {
		for {
			listed := 0
			var last []byte
			for page, err := range c.objects.List(ctx, q) {
				if len(page) > 0 {
					last = bytes.Clone(page[len(page)-1].Key)
				}
				listed += len(page)
				if !yield(page, err) || err != nil {
					return
				}
			}
			if q.Limit == 0 || listed < q.Limit {
				return
			}
			q.StartAfter = last
		}
	}
}

// nextBatch returns the leading items whose values are read together.
func nextBatch(items []object.Item) []object.Item {
	var size int64
	for i := range items {
		if i == listBatchKeys || size >= listBatchBytes {
			return items[:i]
		}
		size += items[i].Size
	}
	return items
}

// appendItems omits the directory marker of the Client's prefix, which has no key.
func (c *Client) appendItems(items []kvd.Item, listed []object.Item) []kvd.Item {
	items = slices.Grow(items, len(listed))
	for i := range listed {
		if len(listed[i].Key) > len(c.prefix) {
			items = append(items, c.itemOf(listed[i]))
		}
	}
	return items
}

func (c *Client) itemOf(it object.Item) kvd.Item {
	return kvd.Item{
		Key:        c.ownKey(it.Key),
		Value:      it.Value,
		Version:    it.Version,
		Size:       it.Size,
		IsPrefix:   it.IsPrefix,
		Expires:    object.Time(it.Expiry),
		ModTime:    object.Time(it.ModTime),
		ETag:       it.ETag,
		Handle:     it.Handle,
		Dirty:      it.Dirty,
		WriteOrder: it.WriteOrder,

		GatewayETag: it.GatewayETag,
		S3ETag:      c.objects.S3ETagOf(it),
		CommitTime:  object.Time(it.CommitTime),
	}
}

// readValues gets the values that a page did not include, and omits the keys that no longer exist.
// After an error it returns the items that precede the failed one.
func (c *Client) readValues(ctx context.Context, items []kvd.Item, opt ReadOption) ([]kvd.Item, error) {
	// A value may have expired while the caller was busy with earlier items.
	now := time.Now()
	needsGet := func(it *kvd.Item) bool {
		return !it.IsPrefix && (it.Value == nil || (!it.Expires.IsZero() && !it.Expires.After(now)))
	}
	var wanted []kvd.Item
	for i := range items {
		if needsGet(&items[i]) {
			wanted = append(wanted, items[i])
		}
	}
	if len(wanted) == 0 {
		return items, nil
	}
	results := c.GetMany(ctx, wanted, nil, opt, Uncounted()) // a listing asks only for keys that exist
	kept := items[:0]
	for _, it := range items {
		if needsGet(&it) {
			v, err := results[0].Value, results[0].Err
			results = results[1:]
			if errors.Is(err, kvd.ErrNotFound) {
				continue
			}
			if err != nil {
				return kept, err
			}
			if v.Version != it.Version {
				it.Handle = nil
				it.ModTime = time.Time{}
				it.ETag = ""
				it.GatewayETag = ""
				it.S3ETag = ""
				it.CommitTime = time.Time{}
			}
			it.Value = v.Data
			it.Version = v.Version
			it.Size = int64(len(v.Data))
			it.Expires = v.Expires
		}
		kept = append(kept, it)
	}
	return kept, nil
}

func mergeListOptions(opts []ListOption) ListOption {
	o := ListOption{}
	for _, p := range opts {
		o.keysOnly = o.keysOnly || p.keysOnly
		if p.startAt != nil {
			o.startAt = p.startAt
		}
		if p.endBefore != nil {
			o.endBefore = p.endBefore
		}
		if p.startAfter != nil {
			o.startAfter = p.startAfter
		}
		if p.delimiter != nil {
			o.delimiter = p.delimiter
		}
		o.skipped = cmp.Or(p.skipped, o.skipped)
		o.began = cmp.Or(p.began, o.began)
		o.scan = cmp.Or(p.scan, o.scan)
		if p.limit > 0 {
			o.limit = p.limit
		}
		if p.consistency != kvd.DefaultConsistency {
			o.consistency = p.consistency
		}
	}
	return o
}

// CacheListings returns a view of a cache namespace that reuses for maxAge what the origin has said about
// which keys exist: absences, and the first 1000 items of each prefix that ends in a slash. If the Client
// [Client.WritesBack], that also goes for Stat.
//
// The view never misses a write to the namespace. It shares c's connections, so close only c.
func (c *Client) CacheListings(maxAge time.Duration) *Client {
	view := *c
	view.objects = c.objects.CacheListings(maxAge)
	return &view
}
