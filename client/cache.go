package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/chunk"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// A read in a cache namespace has two steps, each batched: find the objects' manifests (this file),
// then read their chunks (package chunk).

// errUnresolved means that a manifest could not be fetched with one-sided READs, so the caller must
// request it with Client.resolve.
var errUnresolved = errors.New("manifest is not resolved")

// Origin returns the name of the origin that the namespace caches, or "" if it is replicated.
//
// Reads in a cache namespace may wait for the origin. Only the context's deadline limits that wait;
// Config.CallTimeout applies only while no node responds.
func (c *Client) Origin() string { return c.cluster.Namespace().Origin }

// GetPinned reads the exact object versions that [Client.List] returned, without looking up their
// keys again. It uses each item's Key and Pin, and reports its Version. If a version is neither
// cached nor in the origin any more, its result is [ErrChanged]. For an item without a Pin, such as
// any item of a replicated namespace, it reads the key's current value.
//
// The values are stored in region as by [Client.GetManyPacked], or allocated if region is nil.
func (c *Client) GetPinned(ctx context.Context, items []Item, region []byte) []Result {
	var pack *packer
	if region != nil {
		pack = &packer{region: region}
	}
	results, objects := make([]Result, len(items)), make([]chunked, len(items))
	var keys [][]byte
	var unpinned []int
	for i, it := range items {
		if len(it.Pin) == 0 {
			keys, unpinned = append(keys, it.Key), append(unpinned, i)
		} else if m, err := layout.DecodeManifest(it.Pin); err != nil || !m.Cached() {
			results[i].Err = fmt.Errorf("get: %w: the item's Pin did not come from List", ErrInvalid)
		} else {
			objects[i] = chunked{key: it.Key, m: m, version: it.Version}
			results[i].Err = &objects[i]
		}
	}
	c.readObjects(ctx, results, pack)
	if len(keys) > 0 {
		for i, r := range c.getMany(ctx, keys, pack, nil) {
			results[unpinned[i]] = r
		}
	}
	return results
}

// getManyCached implements getMany in a cache namespace.
func (c *Client) getManyCached(ctx context.Context, keys [][]byte, pack *packer, opts []ReadOption) []Result {
	results := c.getManifests(ctx, keys, opts)
	c.readObjects(ctx, results, pack)
	var changed []int // objects that changed during the read; they are reread one by one
	for i := range results {
		if errors.Is(results[i].Err, ErrChanged) {
			changed = append(changed, i)
		}
	}
	c.getIndividually(ctx, keys, pack, results, changed, opts)
	return results
}

// getManifests looks up the manifest of each key. If the object exists, its manifest is returned as
// a *chunked in Result.Err.
func (c *Client) getManifests(ctx context.Context, keys [][]byte, opts []ReadOption) []Result {
	results, left := c.getBatched(ctx, keys, nil, opts)
	if len(left) > 0 {
		// Retry the remaining keys one by one. Unlike a batch, a single read can refresh an
		// outdated index address.
		ctx, cancel := c.cluster.WithDeadline(ctx)
		defer cancel()
		var g errgroup.Group
		g.SetLimit(maxSingleGets)
		for _, i := range left {
			g.Go(func() error {
				_, results[i].Err = c.readKey(ctx, keys[i], nil, opts)
				return nil
			})
		}
		_ = g.Wait() // errors are reported per key
	}
	var missing []resolution
	for i := range results {
		if err := &results[i].Err; needsResolve(*err) {
			missing = append(missing, resolution{key: keys[i], result: err})
		}
	}
	c.resolve(ctx, missing)
	return results
}

// needsResolve reports whether the outcome of reading a manifest is inconclusive. An object without
// a manifest may still exist in the origin.
func needsResolve(err error) bool { return err == ErrNotFound || err == errUnresolved }

// readObjects replaces each result that holds a *chunked with the object's value.
func (c *Client) readObjects(ctx context.Context, results []Result, pack *packer) {
	ranges := make([]chunk.Range, 0, len(results))
	items := make([]int, 0, len(results)) // the result that each range belongs to
	for i := range results {
		v, ok := results[i].Err.(*chunked)
		if !ok {
			continue
		}
		plan := func(dst []byte) (Value, error) {
			ranges = append(ranges, chunk.Range{Key: v.key, Manifest: &v.m, Dst: dst})
			items = append(items, i)
			return Value{Data: dst, Version: v.version}, nil
		}
		if pack != nil {
			results[i] = pack.fill(int(v.m.Size), plan)
			continue
		}
		dst, err := sizeDestination(nil, v.m.Size)
		if results[i].Err = err; err == nil {
			results[i].Value, _ = plan(dst)
		}
	}
	c.chunks.Read(ctx, ranges)
	for i, item := range items {
		if err := ranges[i].Err; err != nil {
			pack.cancel(&results[item]) // free the reserved space for a retry
			results[item].Err = err
		}
	}
}

// resolution is a key whose manifest is requested from the shard's leader.
type resolution struct {
	key    []byte
	stale  uint64 // version of a manifest that no longer matches the origin, or zero
	result *error // receives the manifest, as a *chunked error, or the failure
}

func (c *Client) resolveKey(ctx context.Context, key []byte, stale uint64) (result error) {
	c.resolve(ctx, []resolution{{key, stale, &result}})
	return result
}

// resolve reads or creates manifests, with one request in flight per leader.
func (c *Client) resolve(ctx context.Context, pending []resolution) {
	for retry := (session.CacheRetry{Cluster: c.cluster}); len(pending) > 0; {
		byLeader := map[*session.Node][]resolution{}
		for _, r := range pending {
			_, sh := c.cluster.HashKey(r.key)
			n := c.cluster.Leader(sh, retry.Attempts)
			byLeader[n] = append(byLeader[n], r)
		}
		var wg sync.WaitGroup
		for n, keys := range byLeader {
			wg.Go(func() {
				for batch := range slices.Chunk(keys, layout.MaxCacheBatch) {
					c.resolveAt(ctx, n, batch)
				}
			})
		}
		wg.Wait()
		pending = slices.DeleteFunc(pending, func(r resolution) bool { return !c.cluster.NodeFailed(*r.result) })
		if len(pending) == 0 {
			return
		}
		if err := retry.Wait(ctx, "get", len(pending), *pending[0].result); err != nil {
			for _, r := range pending {
				*r.result = err
			}
			return
		}
	}
}

func (c *Client) resolveAt(ctx context.Context, n *session.Node, keys []resolution) {
	req := &kvdv1.ResolveRequest{NamespaceId: c.cluster.Namespace().ID}
	for _, r := range keys {
		req.Keys = append(req.Keys, &kvdv1.ResolveRequest_Key{Key: r.key, StaleVersion: r.stale})
	}
	var resp *kvdv1.ResolveResponse
	err := n.CallCache(ctx, func(call *conn.CacheCall) (err error) {
		resp, err = call.Resolve(req)
		return err
	})
	for i, r := range keys {
		_, sh := c.cluster.HashKey(r.key)
		if *r.result = err; err == nil {
			*r.result = resolved(n, sh, r.key, resp.GetResults()[i])
		}
		if c.cluster.NodeFailed(*r.result) {
			sh.SetHint(conn.LeaderHint(*r.result))
			c.cluster.RefreshRouteAsync(sh, sh.Route())
		}
	}
}

// resolved converts one result of a Resolve RPC. It returns the manifest as a *chunked, which
// implements error, or the reason why there is none.
func resolved(n *session.Node, sh *session.Shard, key []byte, r *kvdv1.ResolveResponse_Result) error {
	if e := r.GetError(); e != nil {
		return conn.Idempotent(conn.FromDetail(n.Addr(), e.GetDetail(), e.GetMessage()))
	}
	sh.Observe(r.GetVersion())
	if len(r.GetManifest()) == 0 {
		return ErrNotFound
	}
	return foundManifest(key, r.GetManifest(), r.GetVersion(), 0, storedAttributes{modTime: r.GetModifiedUnixMs()})
}
