package admin

import (
	"context"
	"fmt"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// Usage describes a namespace's use of the whole cluster.
type Usage struct {
	// Keys and StoredBytes count keys and values once, regardless of replication. For a cache
	// namespace they describe the latest revisions.
	Keys, StoredBytes uint64
	MemoryBytes       uint64
	DiskTierBytes     uint64
	// Bytes read by clients since each node started, by where they were found.
	ReadFromMemory, ReadFromDisk, ReadFromPeer, ReadFromOrigin uint64
	// Hits, Misses and Evictions count gets and evicted values since a namespace that evicts was created.
	Hits, Misses, Evictions uint64
	// Backlog is set for a writable namespace with an origin, if the node that leads its queue responded.
	Backlog *kvd.Backlog
}

// Usage returns the usage of each namespace by ID. Nodes that did not respond are left out of the
// totals, and their addresses are returned.
func (a *Client) Usage(ctx context.Context) (usage map[uint32]Usage, missing []string, err error) {
	ctx, cancel := a.withDeadline(ctx)
	defer cancel()
	nodes, err := a.Status(ctx)
	if err != nil {
		return nil, nil, fmt.Errorf("get usage: %w", err)
	}
	responses := make([]*kvdv1.UsageResponse, len(nodes))
	var wg sync.WaitGroup
	for i, n := range nodes {
		if n.Err != nil {
			continue
		}
		wg.Go(func() {
			nodes[i].Err = a.call(ctx, n.Address, func(ctx context.Context, r *conn.Remote) (err error) {
				responses[i], err = r.Cluster.Usage(ctx, &kvdv1.UsageRequest{})
				return conn.FromRPC(r.Addr, err)
			})
		})
	}
	wg.Wait()
	usage = map[uint32]Usage{}
	for i, n := range nodes {
		if n.Err != nil {
			missing = append(missing, n.Address)
		}
		for _, share := range responses[i].GetNamespaces() {
			u := usage[share.GetNamespaceId()]
			u.Keys += share.GetKeys()
			u.StoredBytes += share.GetStoredBytes()
			u.MemoryBytes += share.GetMemoryBytes()
			u.DiskTierBytes += share.GetDiskTierBytes()
			u.ReadFromMemory += share.GetMemoryReadBytes()
			u.ReadFromDisk += share.GetDiskReadBytes()
			u.ReadFromPeer += share.GetPeerReadBytes()
			u.ReadFromOrigin += share.GetOriginReadBytes()
			u.Hits += share.GetHits()
			u.Misses += share.GetMisses()
			u.Evictions += share.GetEvictions()
			if b := share.GetBacklog(); b != nil {
				u.Backlog = new(conn.BacklogOf(b))
			}
			usage[share.GetNamespaceId()] = u
		}
	}
	return usage, missing, nil
}

// Backlogs returns the dirty writes and deletes of each writable namespace that has an origin, by name.
// It fails if one of them has no quorum.
func (a *Client) Backlogs(ctx context.Context) (map[string]kvd.Backlog, error) {
	ctx, cancel := a.withDeadline(ctx)
	defer cancel()
	namespaces, err := a.Namespaces(ctx)
	if err != nil {
		return nil, err
	}
	backlogs := map[string]kvd.Backlog{}
	for _, ns := range namespaces {
		if !ns.Written {
			continue
		}
		b, err := a.backlog(ctx, ns)
		if err != nil {
			return nil, err
		}
		backlogs[ns.Name] = conn.BacklogOf(b)
	}
	return backlogs, nil
}

func (a *Client) backlog(ctx context.Context, ns Namespace) (b *kvdv1.Backlog, err error) {
	op := "get the backlog of " + objecturl.Describe(ns.Name)
	err = a.callMeta(ctx, op, func(ctx context.Context, r *conn.Remote) (err error) {
		b, err = r.WriteBack.GetBacklog(ctx, &kvdv1.BacklogRequest{NamespaceId: ns.ID})
		return conn.FromRPC(r.Addr, err)
	})
	return b, err
}
