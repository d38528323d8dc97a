// Package listing reads pages of a namespace's keys with one request per node.
//
// Keys are hashed to shards, so every page involves every shard. Each node merges the shards that it
// is asked for, and this package merges the nodes' pages. Nothing but the last key carries over from
// one page to the next, so a change of leaders affects only the page that it interrupts.
package listing

import (
	"bytes"
	"context"
	"maps"
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// Router sends the requests for one page. It is used by one call of [ReadPage].
type Router interface {
	// Shards returns the number of shards, which are numbered from 1.
	Shards() uint32
	// Route returns the ID of the node that should be asked for a shard.
	Route(shard uint32) uint64
	// List makes one attempt to send req to a node. It is called concurrently for different nodes.
	// The page covers the requested shards other than those in failed, and is nil if all failed.
	List(ctx context.Context, node uint64, req *kvdv1.ListRequest) (page *kvdv1.ListResponse, failed map[uint32]error)
	// PrepareRetry updates the routes of the shards that failed and waits until they may be tried
	// again. It returns an error if the listing must end instead.
	PrepareRetry(ctx context.Context, failed map[uint32]error) error
}

// ReadPage returns the next page of req.Shards, or of all shards if that is empty. It may have more than
// req.Limit items, since each node sends that many. Shards that fail are requested again, grouped by
// their new routes.
func ReadPage(ctx context.Context, r Router, req *kvdv1.ListRequest) (*kvdv1.ListResponse, error) {
	pending := req.GetShards()
	if len(pending) == 0 {
		for i := range r.Shards() {
			pending = append(pending, i+1)
		}
	}
	var all []*kvdv1.ListResponse
	for {
		pages, failed := readShards(ctx, r, req, pending)
		all = append(all, pages...)
		if len(failed) == 0 {
			return merge(all), nil
		}
		if err := r.PrepareRetry(ctx, failed); err != nil {
			return nil, err
		}
		pending = slices.Sorted(maps.Keys(failed))
	}
}

// readShards sends one request to each node that any of the shards is routed to.
func readShards(
	ctx context.Context, r Router, req *kvdv1.ListRequest, shards []uint32,
) (pages []*kvdv1.ListResponse, failed map[uint32]error) {
	byNode := map[uint64][]uint32{}
	for _, shard := range shards {
		node := r.Route(shard)
		byNode[node] = append(byNode[node], shard)
	}
	failed = map[uint32]error{}
	var mu sync.Mutex // guards the results
	var wg sync.WaitGroup
	for node, shards := range byNode {
		nodeReq := proto.CloneOf(req)
		nodeReq.Shards = shards
		wg.Go(func() {
			page, errs := r.List(ctx, node, nodeReq)
			mu.Lock()
			defer mu.Unlock()
			if page != nil {
				pages = append(pages, page)
			}
			maps.Copy(failed, errs)
		})
	}
	wg.Wait()
	return pages, failed
}

// merge combines pages of disjoint sets of shards that start at the same key.
//
// The result ends where the first unfinished page does, because that page's shards may have further
// keys before the other pages' remaining items. Those are dropped and read again with the next page.
// If the nodes lead similar numbers of shards, their pages end close together and little is dropped.
func merge(pages []*kvdv1.ListResponse) *kvdv1.ListResponse {
	merged := &kvdv1.ListResponse{}
	for _, p := range pages {
		if p.GetMore() && (!merged.More || bytes.Compare(p.GetLastKey(), merged.LastKey) < 0) {
			merged.More = true
			merged.LastKey = p.GetLastKey()
		}
	}
	for _, p := range pages {
		for _, it := range p.GetItems() {
			if merged.More && bytes.Compare(it.GetKey(), merged.LastKey) > 0 {
				break
			}
			merged.Items = append(merged.Items, it)
		}
	}
	slices.SortFunc(merged.Items, compareKeys)
	// Several nodes can report the same common prefix.
	merged.Items = slices.CompactFunc(merged.Items, func(a, b *kvdv1.ListResponse_Item) bool { return compareKeys(a, b) == 0 })
	return merged
}

func compareKeys(a, b *kvdv1.ListResponse_Item) int { return bytes.Compare(a.GetKey(), b.GetKey()) }
