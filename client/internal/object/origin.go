package object

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/read"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// originCatalog is the catalog of a cache namespace. Every record is the manifest of an origin
// object. A key without a record may still exist in the origin, so the catalog then asks the
// shard's leader to resolve the key, which creates the record.
type originCatalog struct {
	cluster *session.Cluster
	records *read.Reader
}

// recordOptions replaces the gRPC fallback of a linearizable read by the Resolve RPC, which is also
// linearizable but handles many keys at once and creates missing records.
func recordOptions(opts read.Options) read.Options {
	opts.OneSidedOnly = opts.Consistency == read.Linearizable
	return opts
}

// inconclusive reports whether a key whose read failed with err must be resolved.
func inconclusive(err error) bool {
	return errors.Is(err, conn.ErrNotFound) || errors.Is(err, read.ErrNeedsRPC)
}

func (c *originCatalog) lookup(ctx context.Context, key, dst []byte, opts read.Options) (read.Record, error) {
	record, err := c.records.Get(ctx, key, dst, recordOptions(opts))
	if !inconclusive(err) {
		return record, err
	}
	var result read.Result
	c.resolve(ctx, []resolution{{key: key, result: &result}})
	return result.Record, result.Err
}

func (c *originCatalog) lookupMany(
	ctx context.Context, keys [][]byte, results []read.Result, pack *read.Packer, opts read.Options,
) {
	c.records.GetMany(ctx, keys, results, pack, recordOptions(opts))
	var missing []resolution
	for i := range results {
		if inconclusive(results[i].Err) {
			missing = append(missing, resolution{key: keys[i], result: &results[i]})
		}
	}
	c.resolve(ctx, missing)
}

// invalidate asks the leader to replace the record. If that fails, the next read tries again.
func (c *originCatalog) invalidate(ctx context.Context, key []byte, version uint64) {
	c.resolve(ctx, []resolution{{key: key, stale: version, result: new(read.Result)}})
}

func (c *originCatalog) lost(o *Object) error {
	return fmt.Errorf("get: %w: origin %s no longer serves version %s; run kvctl refresh",
		conn.ErrChanged, c.cluster.Namespace().Origin, o.Manifest.OriginVersion)
}

// resolution is a key whose record is requested from the shard's leader.
type resolution struct {
	key    []byte
	stale  uint64 // version of a record that no longer matches the origin, or zero
	result *read.Result
}

// resolve reads or creates records, with one request in flight per leader.
func (c *originCatalog) resolve(ctx context.Context, pending []resolution) {
	retry := session.CacheRetry{Cluster: c.cluster}
	for len(pending) > 0 {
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
		pending = slices.DeleteFunc(pending, func(r resolution) bool { return !c.cluster.NodeFailed(r.result.Err) })
		if len(pending) == 0 {
			return
		}
		if err := retry.Wait(ctx, "get", len(pending), pending[0].result.Err); err != nil {
			for _, r := range pending {
				r.result.Err = err
			}
			return
		}
	}
}

// resolveAt makes one attempt to resolve keys at the node n, which may be nil.
func (c *originCatalog) resolveAt(ctx context.Context, n *session.Node, keys []resolution) {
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
		if err != nil {
			r.result.Err = err
		} else {
			r.result.Record, r.result.Err = resolved(n, sh, resp.GetResults()[i])
		}
		if c.cluster.NodeFailed(r.result.Err) {
			sh.SetHint(conn.LeaderHint(r.result.Err))
			c.cluster.RefreshRouteAsync(sh, sh.Route())
		}
	}
}

// resolved converts one result of a Resolve RPC.
func resolved(n *session.Node, sh *session.Shard, r *kvdv1.ResolveResponse_Result) (read.Record, error) {
	if e := r.GetError(); e != nil {
		return read.Record{}, conn.Idempotent(conn.FromDetail(n.Addr(), e.GetDetail(), e.GetMessage()))
	}
	sh.Observe(r.GetVersion())
	if len(r.GetManifest()) == 0 {
		return read.Record{}, conn.ErrNotFound
	}
	record := read.Record{Version: r.GetVersion(), ModTime: r.GetModifiedUnixMs()}
	err := record.SetManifest(r.GetManifest())
	return record, err
}
