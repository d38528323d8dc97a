package object

import (
	"bytes"
	"context"
	"math"
	"slices"
	"sort"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/session"
)

// readShards returns the next page of req.Shards, or of all shards if that is empty, with one request
// per node. The page has about req.Limit items, and may have more.
//
// Keys are hashed to shards, so every page involves every shard. Each node merges the shards that it
// is asked for, and mergePages merges the nodes' pages. Nothing but the last key carries over from
// one page to the next, so a change of leaders affects only the page that it interrupts.
func readShards(ctx context.Context, cluster *session.Cluster, req *kvdv1.ListRequest) (*kvdv1.ListResponse, error) {
	ctx, cancel := cluster.WithDeadline(ctx)
	defer cancel()
	pending := req.GetShards()
	if len(pending) == 0 {
		for i := range cluster.Namespace().Shards {
			pending = append(pending, i+1)
		}
	}
	allShards := len(pending)
	var pages []*kvdv1.ListResponse
	// Each round reads at least the first shard of every group. The others are grouped anew.
	for len(pending) > 0 {
		groups := groupByNode(cluster, req, pending)
		round, ctx := errgroup.WithContext(ctx)
		for _, g := range groups {
			g.limit = groupLimit(req, len(g.unread), allShards)
			round.Go(func() error { return g.call.Run(ctx, g.read) })
		}
		if err := round.Wait(); err != nil {
			return nil, err
		}
		pending = nil
		for _, g := range groups {
			pages = append(pages, g.pages...)
			pending = append(pending, g.unread...)
		}
		slices.Sort(pending) // as nodes require
	}
	return mergePages(pages), nil
}

// A shardGroup is a set of shards that the client expects to find on one node. If the group's first
// shard is not there, the request is retried on other nodes until it reaches that shard's leader.
// Each attempt asks for all shards of the group that have not been read yet.
type shardGroup struct {
	call   session.LeaderCall
	req    *kvdv1.ListRequest
	limit  uint32 // replaces the limit of req
	unread []uint32
	pages  []*kvdv1.ListResponse
}

func groupByNode(cluster *session.Cluster, req *kvdv1.ListRequest, shards []uint32) []*shardGroup {
	var groups []*shardGroup
	byNode := map[*session.Node]*shardGroup{}
	for _, shard := range shards {
		call := session.LeaderCall{
			Cluster:    cluster,
			Shard:      cluster.Namespace().Shard(shard),
			Op:         "list",
			AnyReplica: req.GetConsistency() == kvdv1.Consistency_CONSISTENCY_STALE,
		}
		node := call.Node(0)
		g := byNode[node]
		if g == nil {
			g = &shardGroup{call: call, req: req}
			byNode[node] = g
			groups = append(groups, g)
		}
		g.unread = append(g.unread, shard)
	}
	return groups
}

// groupLimit returns how many items to request from some of a page's shards, so that the pages of all
// groups end close together.
func groupLimit(req *kvdv1.ListRequest, shards, allShards int) uint32 {
	if len(req.GetDelimiter()) > 0 { // any shard may have a key under every common prefix
		return req.GetLimit()
	}
	// Keys are hashed to shards, so a group's part of a page rarely exceeds its share by four standard
	// deviations. If it does, the page is merely shorter.
	share := float64(req.GetLimit()) * float64(shards) / float64(allShards)
	return min(req.GetLimit(), uint32(share+4*math.Sqrt(share))+4)
}

// read asks one node for the unread shards, and returns the error of the group's first shard.
func (g *shardGroup) read(ctx context.Context, _ *session.Node, r *conn.Remote) error {
	req := proto.CloneOf(g.req)
	req.Shards = g.unread
	req.Limit = g.limit
	page, err := r.KV.List(ctx, req)
	if err != nil {
		return conn.FromRPC(r.Addr, err)
	}
	g.pages = append(g.pages, page)
	g.unread = nil
	var first error
	for _, id := range req.Shards {
		shard := g.call.Cluster.Namespace().Shard(id)
		failure := page.GetErrors()[id]
		if failure == nil {
			continue
		}
		g.unread = append(g.unread, id)
		err := conn.FromDetail(r.Addr, failure.GetDetail(), failure.GetMessage())
		shard.SetHint(conn.LeaderHint(err))
		if shard == g.call.Shard {
			first = err
		}
	}
	return first
}

// mergePages combines pages of disjoint sets of shards that start at the same key.
//
// The result ends where the first unfinished page does, because that page's shards may have further
// keys before the other pages' remaining items. Those are dropped and read again with the next page.
func mergePages(pages []*kvdv1.ListResponse) *kvdv1.ListResponse {
	merged := &kvdv1.ListResponse{}
	for _, p := range pages {
		if p.GetMore() && (!merged.More || bytes.Compare(p.GetLastKey(), merged.LastKey) < 0) {
			merged.More = true
			merged.LastKey = p.GetLastKey()
		}
	}
	merged.Items = mergeItems(pages)
	if merged.More {
		isPastEnd := func(i int) bool { return bytes.Compare(merged.Items[i].GetKey(), merged.LastKey) > 0 }
		merged.Items = merged.Items[:sort.Search(len(merged.Items), isPastEnd)]
	}
	return merged
}

// mergeItems returns the items of at least one page in key order, without duplicates.
func mergeItems(pages []*kvdv1.ListResponse) []*kvdv1.ListResponse_Item {
	if len(pages) == 1 {
		return pages[0].GetItems()
	}
	left := mergeItems(pages[:len(pages)/2])
	right := mergeItems(pages[len(pages)/2:])
	merged := make([]*kvdv1.ListResponse_Item, 0, len(left)+len(right))
	for len(left) > 0 && len(right) > 0 {
		switch order := bytes.Compare(left[0].GetKey(), right[0].GetKey()); {
		case order < 0:
			merged = append(merged, left[0])
			left = left[1:]
		case order > 0:
			merged = append(merged, right[0])
			right = right[1:]
		default: // several nodes can report the same common prefix
			right = right[1:]
		}
	}
	merged = append(merged, left...)
	return append(merged, right...)
}
