package object

import (
	"bytes"
	"context"
	"slices"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/session"
)

// readShards returns the next page of req.Shards, or of all shards if that is empty, with one request
// per node. It may have more than req.Limit items, since each node sends that many.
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
	var pages []*kvdv1.ListResponse
	// Each round reads at least the first shard of every group. The others are grouped anew.
	for len(pending) > 0 {
		groups := groupByNode(cluster, req, pending)
		round, ctx := errgroup.WithContext(ctx)
		for _, g := range groups {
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

// read asks one node for the unread shards, and returns the error of the group's first shard.
func (g *shardGroup) read(ctx context.Context, _ *session.Node, r *conn.Remote) error {
	req := proto.CloneOf(g.req)
	req.Shards = g.unread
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
// If the nodes lead similar numbers of shards, their pages end close together and little is dropped.
func mergePages(pages []*kvdv1.ListResponse) *kvdv1.ListResponse {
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
	slices.SortFunc(merged.Items, compareListedKeys)
	// Several nodes can report the same common prefix.
	merged.Items = slices.CompactFunc(merged.Items, func(a, b *kvdv1.ListResponse_Item) bool {
		return compareListedKeys(a, b) == 0
	})
	return merged
}

func compareListedKeys(a, b *kvdv1.ListResponse_Item) int {
	return bytes.Compare(a.GetKey(), b.GetKey())
}
