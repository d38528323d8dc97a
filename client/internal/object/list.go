package object

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"iter"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/listing"
)

const (
	// listPageSize is the number of items that one request asks a node for.
	listPageSize = 1000
	// minRecordedLimit is the smallest limit for which a listing of the origin is stored in the
	// cluster. Shorter listings are read directly from the origin.
	minRecordedLimit = 1000
)

// A Query selects the keys of a listing.
type Query struct {
	Prefix, StartAfter, Delimiter []byte
	// Limit is the number of items that the caller wants, or zero for all. It only sizes the
	// requests; the caller must stop the iteration.
	Limit int
	Stale bool // any replica may answer
}

// Pages is a listing: a sequence of pages of items in key order, which ends after the first error.
// The items have no values. In a cache namespace, an item's manifest is its handle; see Batch.Add.
type Pages = iter.Seq2[[]*kvdv1.ListResponse_Item, error]

// List lists the objects that q selects.
func (ns *Namespace) List(ctx context.Context, q Query) Pages {
	return func(yield func([]*kvdv1.ListResponse_Item, error) bool) {
		req := &kvdv1.ListRequest{
			NamespaceId: ns.cluster.Namespace().ID, Prefix: q.Prefix, StartAfter: q.StartAfter, Delimiter: q.Delimiter,
			Limit:       uint32(min(cmp.Or(q.Limit, listPageSize), listPageSize)),
			Consistency: kvdv1.Consistency_CONSISTENCY_LINEARIZABLE,
		}
		if q.Stale {
			req.Consistency = kvdv1.Consistency_CONSISTENCY_STALE
		}
		page, next, err := ns.firstPage(ctx, q, req)
		for err == nil && !page.GetUnlisted() {
			// A common prefix can stand for keys on both sides of the start.
			items := slices.DeleteFunc(page.GetItems(), func(it *kvdv1.ListResponse_Item) bool {
				return bytes.Compare(it.GetKey(), req.GetStartAfter()) <= 0
			})
			if !yield(items, nil) || !page.GetMore() {
				return
			}
			req.StartAfter = page.GetLastKey()
			page, err = next(ctx, req)
		}
		yield(nil, cmp.Or(err, errEvicted))
	}
}

// firstPage returns the first page of a listing and the function that reads the others.
func (ns *Namespace) firstPage(ctx context.Context, q Query, req *kvdv1.ListRequest) (*kvdv1.ListResponse, pageReader, error) {
	page, err := ns.readShards(ctx, req)
	if !page.GetUnlisted() {
		return page, ns.readShards, err
	}
	// The cluster has not cached the origin's listing of the prefix.
	if len(q.Delimiter) > 0 || q.Limit > 0 && q.Limit < minRecordedLimit {
		page, err = ns.readOrigin(ctx, req)
		return page, ns.readOrigin, err
	}
	req.Consistency = kvdv1.Consistency_CONSISTENCY_LINEARIZABLE // a stale replica may lack the listing
	page, err = ns.recordListing(ctx, req)
	return page, ns.readShards, err
}

// errEvicted ends a listing whose later pages are no longer in the cluster.
var errEvicted = fmt.Errorf("list: %w: the prefix was evicted from the cache during the listing; restart the listing", conn.ErrChanged)

// pageReader reads one page of a listing from the shards or from the origin.
type pageReader func(context.Context, *kvdv1.ListRequest) (*kvdv1.ListResponse, error)

func (ns *Namespace) readShards(ctx context.Context, req *kvdv1.ListRequest) (*kvdv1.ListResponse, error) {
	ctx, cancel := ns.cluster.WithDeadline(ctx)
	defer cancel()
	return listing.ReadPage(ctx, listing.NewRouter(ns.cluster, req.GetConsistency()), req)
}

func (ns *Namespace) readOrigin(ctx context.Context, req *kvdv1.ListRequest) (page *kvdv1.ListResponse, err error) {
	err = ns.cluster.CallOwner(ctx, "list", req.GetPrefix(), func(call *conn.CacheCall) (err error) {
		page, err = call.Browse(req)
		return err
	})
	return page, err
}

// recordListing caches the origin's listing of the request's prefix, and returns the requested page.
func (ns *Namespace) recordListing(ctx context.Context, req *kvdv1.ListRequest) (*kvdv1.ListResponse, error) {
	changes, err := ns.Sync(ctx, "list", kvdv1.SyncRequest_MODE_LIST, req.GetPrefix(), nil)
	if err != nil {
		return nil, err
	}
	page, err := ns.readShards(ctx, req)
	if page.GetUnlisted() && changes.GetListed() == 0 {
		return &kvdv1.ListResponse{}, nil // the cluster does not cache an empty origin listing
	}
	return page, err
}

// Sync lists, refreshes or evicts a prefix of the origin, and returns the final counts. If progress
// is not nil, it receives the number of objects listed so far.
func (ns *Namespace) Sync(
	ctx context.Context, op string, mode kvdv1.SyncRequest_Mode, prefix []byte, progress func(listed int64),
) (*kvdv1.SyncResponse, error) {
	req := &kvdv1.SyncRequest{NamespaceId: ns.cluster.Namespace().ID, Prefix: prefix, Mode: mode}
	var latest *kvdv1.SyncResponse
	err := ns.cluster.CallOwner(ctx, op, prefix, func(call *conn.CacheCall) error {
		return call.Sync(req, func(r *kvdv1.SyncResponse) {
			latest = r
			if progress != nil {
				progress(r.GetListed())
			}
		})
	})
	return latest, err
}
