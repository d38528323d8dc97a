package client

import (
	"bytes"
	"cmp"
	"container/heap"
	"context"
	"errors"
	"fmt"
	"iter"
	"math"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/session"
)

const (
	defaultPageSize = 256
	// maxListCalls limits concurrent requests for the shards' first pages.
	maxListCalls = 16
	// minRecordedLimit is the smallest Limit for which List stores the origin's listing in the
	// cluster. Shorter listings are read directly from the origin.
	minRecordedLimit = 1000
)

// List iterates over the keys with the given prefix in key order, stopping after the first error.
//
// The result is not a snapshot: keys written during the iteration may or may not appear. Each page
// is linearizable on its own unless the consistency is Stale. If ctx has no deadline,
// Config.CallTimeout applies to each page.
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
	consistency, read := kvdv1.Consistency_CONSISTENCY_LINEARIZABLE, WithConsistency(Linearizable)
	if o.consistency == Stale || o.consistency == DefaultConsistency && c.cfg.Consistency == Stale {
		consistency, read = kvdv1.Consistency_CONSISTENCY_STALE, WithConsistency(Stale)
	}
	return func(yield func(Item, error) bool) {
		pages, err := c.firstPages(ctx, prefix, o, consistency)
		if errors.Is(err, errUnlisted) {
			pages, err = c.originPages(ctx, prefix, o)
		}
		heap.Init(&pages)
		m := merger{pages: pages, last: o.startAfter}
		for left := cmp.Or(o.limit, math.MaxInt); err == nil && left > 0 && len(m.pages) > 0; {
			var items []Item
			if items, err = m.next(ctx, min(left, o.pageSize)); err == nil && !o.keysOnly {
				items, err = c.readValues(ctx, items, read)
			}
			for _, it := range items {
				if !yield(it, nil) {
					return
				}
			}
			left -= len(items)
		}
		if err != nil {
			yield(Item{}, err)
		}
	}
}

// errUnlisted means that the cluster has not cached the origin's listing of a prefix. Callers of
// List see it only if the listing is evicted during the iteration.
var errUnlisted = fmt.Errorf("list: %w: the prefix was evicted from the cache during the listing; restart the listing", ErrChanged)

// originPages is like firstPages, but for a prefix whose origin listing is not yet stored in the
// cluster.
func (c *Client) originPages(ctx context.Context, prefix []byte, o ListOption) (pageHeap, error) {
	if len(o.delimiter) > 0 || o.limit > 0 && o.limit < minRecordedLimit {
		p := &pager{c: c, req: &kvdv1.ListRequest{
			NamespaceId: c.cluster.Namespace().ID, Prefix: prefix, StartAfter: o.startAfter,
			Limit: uint32(o.pageSize), Delimiter: o.delimiter,
		}}
		if err := p.fetch(ctx); err != nil || len(p.items) == 0 {
			return nil, err
		}
		return pageHeap{p}, nil
	}
	changes, err := c.syncPrefix(ctx, "list", kvdv1.SyncRequest_MODE_LIST, prefix, nil)
	if err != nil {
		return nil, err
	}
	pages, err := c.firstPages(ctx, prefix, o, kvdv1.Consistency_CONSISTENCY_LINEARIZABLE)
	if errors.Is(err, errUnlisted) && changes.Listed == 0 {
		return nil, nil // the cluster does not cache an empty origin listing
	}
	return pages, err
}

// merger combines the pages of all shards in key order.
type merger struct {
	pages pageHeap
	last  []byte // the last key returned
}

// next returns up to n items. It stops early once their values total maxRoundBytes.
func (m *merger) next(ctx context.Context, n int) (items []Item, err error) {
	for size := int64(0); len(m.pages) > 0 && len(items) < n && size < maxRoundBytes; {
		p := m.pages[0]
		// Several shards can report the same common prefix.
		if it := p.items[0]; bytes.Compare(it.Key, m.last) > 0 {
			items, size, m.last = append(items, it), size+it.Size, it.Key
		}
		if p.items = p.items[1:]; len(p.items) == 0 && p.more {
			if err := p.fetch(ctx); err != nil {
				return nil, err
			}
		}
		if len(p.items) == 0 {
			heap.Pop(&m.pages)
		} else {
			heap.Fix(&m.pages, 0)
		}
	}
	m.last = bytes.Clone(m.last) // the caller owns the items
	return items, nil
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
		if p.pageSize > 0 {
			o.pageSize = p.pageSize
		}
		if p.consistency != DefaultConsistency {
			o.consistency = p.consistency
		}
	}
	if o.pageSize <= 0 {
		o.pageSize = defaultPageSize
	}
	if o.limit > 0 {
		o.pageSize = min(o.pageSize, o.limit)
	}
	return o
}

// firstPages fetches the first page of every shard and returns a pager for each shard that has
// matching keys.
func (c *Client) firstPages(
	ctx context.Context, prefix []byte, o ListOption, consistency kvdv1.Consistency,
) (pageHeap, error) {
	k := c.cluster.Namespace()
	all := make([]*pager, k.Shards)
	g, gctx := errgroup.WithContext(ctx)
	g.SetLimit(maxListCalls)
	for i := range all {
		all[i] = &pager{c: c, sh: c.cluster.Shard(uint32(i + 1)), req: &kvdv1.ListRequest{
			NamespaceId: k.ID, Shard: uint32(i + 1), Prefix: prefix, StartAfter: o.startAfter,
			Limit: uint32(o.pageSize), Consistency: consistency, KeysOnly: true, Delimiter: o.delimiter,
		}}
		g.Go(func() error { return all[i].fetch(gctx) })
	}
	if err := g.Wait(); err != nil {
		return nil, err
	}
	var pages pageHeap
	for _, p := range all {
		if len(p.items) > 0 {
			pages = append(pages, p)
		}
	}
	return pages, nil
}

// pager reads one shard's keys page by page.
type pager struct {
	c     *Client
	sh    *session.Shard // nil if the pages come directly from the origin
	req   *kvdv1.ListRequest
	items []Item // fetched but not yet yielded
	more  bool
}

// fetch loads the next non-empty page, if there is one.
func (p *pager) fetch(ctx context.Context) error {
	if p.sh == nil {
		return p.c.cluster.CallOwner(ctx, "list", p.req.GetPrefix(), func(call *conn.CacheCall) error {
			page, err := call.Browse(p.req)
			p.take(page)
			return err
		})
	}
	ctx, cancel := p.c.cluster.WithDeadline(ctx)
	defer cancel()
	for {
		var resp *kvdv1.ListResponse
		rpc := func(ctx context.Context, _ *session.Node, r *conn.Remote) (err error) {
			resp, err = r.KV.List(ctx, p.req)
			return conn.FromRPC(r.Addr, err)
		}
		var err error
		if p.req.GetConsistency() == kvdv1.Consistency_CONSISTENCY_STALE {
			err = p.callReplicas(ctx, rpc)
		} else {
			call := session.LeaderCall{Cluster: p.c.cluster, Shard: p.sh, Op: "list"}
			err = call.Run(ctx, rpc)
		}
		if err != nil {
			return err
		}
		if resp.GetUnlisted() {
			return errUnlisted
		}
		if p.req.GetConsistency() == kvdv1.Consistency_CONSISTENCY_LINEARIZABLE {
			p.sh.Observe(resp.GetApplied())
		}
		p.take(resp)
		if len(p.items) > 0 || !p.more {
			return nil
		}
	}
}

// callReplicas tries each replica in turn until one succeeds, an error is permanent or ctx is done.
func (p *pager) callReplicas(ctx context.Context, rpc session.RPC) error {
	backoff := p.c.cluster.NewBackoff(p.sh.ID)
	var last error
	for round := 0; ; round++ {
		for _, n := range p.c.cluster.Replicas(p.sh, uint64(p.sh.ID), false) {
			if ctx.Err() != nil {
				break
			}
			err := n.TryWithTimeout(ctx, p.c.cluster.RPCTimeout(round), rpc)
			if err == nil {
				return nil
			}
			if last = err; p.c.cluster.Permanent(err) {
				return fmt.Errorf("list: %w", err)
			}
		}
		if ctx.Err() != nil || p.c.cluster.Context().Err() != nil {
			return p.c.cluster.AbortError(ctx, "list", "shard "+fmt.Sprint(p.sh.ID), last)
		}
		p.c.cluster.Pause(ctx, max(backoff.Next(), conn.RetryAfter(last)))
	}
}

func (p *pager) take(resp *kvdv1.ListResponse) {
	p.items = p.items[:0]
	for _, it := range resp.GetItems() {
		p.items = append(p.items, Item{
			Key: it.GetKey(), Version: it.GetVersion(),
			Size: int64(it.GetSize()), Expires: expires(it.GetExpiresUnixMs()), IsPrefix: it.GetIsPrefix(),
			ModTime: expires(it.GetModifiedUnixMs()), ETag: it.GetEtag(),
		})
		if p.c.Origin() != "" {
			p.items[len(p.items)-1].Pin = it.GetManifest()
		}
	}
	// Resume from LastKey, which is set even if every key in the page had expired.
	p.more = resp.GetMore() && len(resp.GetLastKey()) > 0
	if p.more {
		p.req.StartAfter = resp.GetLastKey()
	}
}

// pageHeap orders pagers by their next key.
type pageHeap []*pager

func (h pageHeap) Len() int           { return len(h) }
func (h pageHeap) Less(i, j int) bool { return bytes.Compare(h[i].items[0].Key, h[j].items[0].Key) < 0 }
func (h pageHeap) Swap(i, j int)      { h[i], h[j] = h[j], h[i] }
func (h *pageHeap) Push(x any)        { *h = append(*h, x.(*pager)) }
func (h *pageHeap) Pop() any {
	old := *h
	p := old[len(old)-1]
	old[len(old)-1] = nil
	*h = old[:len(old)-1]
	return p
}
