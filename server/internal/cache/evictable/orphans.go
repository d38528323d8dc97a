package evictable

import (
	"context"
	"slices"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/storage/layout"
)

// An orphan is a record that names an owner that has left the cluster. A namespace's limit falls when a node leaves.
// If the orphans still counted, the evictor would remove as many intact values as were lost. So each leader then
// scans its shards, and removes them first. An orphan that a change of leader lets escape goes when it is read or
// evicted.

// An ownerSet holds the nodes that a namespace's records may name. It is safe for concurrent use.
type ownerSet struct {
	mu  sync.Mutex
	ids []uint64
}

// anyLeft reports whether one of the owners is not among the members.
func (o *ownerSet) anyLeft(nodes []*kvdv1.NodeRecord) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return slices.ContainsFunc(o.ids, func(id uint64) bool { return !isMember(meta.FindNode(nodes, id)) })
}

// reset makes the members the owners.
func (o *ownerSet) reset(nodes []*kvdv1.NodeRecord) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.ids = o.ids[:0]
	for _, node := range nodes {
		if isMember(node) {
			o.ids = append(o.ids, node.GetNodeId())
		}
	}
}

// removeOrphans scans the shards that this node leads if a node has left since the last complete scan.
func (s *Service) removeOrphans(ctx context.Context, ns *kvdv1.NamespaceInfo) {
	owners := &s.stateOf(ns).owners
	nodes, _ := s.cfg.Members.Nodes()
	if owners.anyLeft(nodes) {
		for _, r := range s.cfg.Replicas.All() {
			if err := s.removeOrphansFrom(ctx, r, ns.GetId()); err != nil {
				s.cfg.Logger.Info("failed to remove the values of a node that has left; will retry",
					"namespace", ns.GetName(), "shard", r.Number, "err", err)
				return
			}
		}
	}
	owners.reset(nodes)
}

func (s *Service) removeOrphansFrom(ctx context.Context, r *replica.Replica, namespace uint32) error {
	if r.ServedTerm() == 0 {
		return nil
	}
	// After catching up, this node knows every member that the records up to last can name.
	last := r.AppliedIndex()
	if err := s.cfg.Meta.CatchUp(ctx); err != nil {
		return err
	}
	for from := uint64(0); ctx.Err() == nil; {
		var page []*kvdv1.EvictableRecord
		err := r.ScanEvictable(namespace, from, func(rec *kvdv1.EvictableRecord) bool {
			if rec.GetVersion() > last {
				return false
			}
			page = append(page, rec)
			return len(page) < sampleSize
		})
		if err != nil || len(page) == 0 {
			return err
		}
		if err := s.removeIfOrphaned(ctx, r, namespace, page); err != nil {
			return err
		}
		from = page[len(page)-1].GetVersion() + 1
	}
	return ctx.Err()
}

func (s *Service) removeIfOrphaned(
	ctx context.Context, r *replica.Replica, namespace uint32, records []*kvdv1.EvictableRecord,
) error {
	hasLeft := func(receipt layout.Receipt) bool { return !isMember(s.cfg.Members.Node(receipt.Owner)) }
	var orphans []*kvdv1.EvictableRecord
	for _, rec := range records {
		if rec.GetChunkBytes() == 0 {
			continue
		}
		m, _, err := readManifest(r, namespace, rec.GetKey())
		if err != nil {
			return err
		}
		if slices.ContainsFunc(m.Receipts, hasLeft) {
			orphans = append(orphans, rec)
		}
	}
	if len(orphans) == 0 {
		return nil
	}
	return s.remove(ctx, r, namespace, orphans...)
}
