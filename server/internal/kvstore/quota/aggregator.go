package quota

import (
	"context"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
)

// reportTTL is how long a shard's usage counts after its leader last reported it. A shard without a
// reachable leader then counts as empty, so an outage never causes rejections or evictions.
const reportTTL = 3 * Interval

// aggregator adds up the usage of all shards on one node, the leader of the cluster's metadata, so
// that the cluster makes one request per node and Interval instead of one per pair of nodes. It is
// not replicated: a new leader has heard from every node after one Interval.
type aggregator struct {
	mu      sync.Mutex
	byShard map[uint32]report
	byNode  map[uint64]spaceReport
}

// A spaceReport says how much disk space a node has left for its replicas of some shards.
type spaceReport struct {
	shards    []uint32
	available int64
	at        time.Time
}

type report struct {
	bytes *kvdv1.StoredBytes
	at    time.Time
}

func newStoredBytes() *kvdv1.StoredBytes {
	return &kvdv1.StoredBytes{
		Physical: map[uint32]int64{},
		Logical:  map[uint32]int64{},
		Chunks:   map[uint32]int64{},
		Unneeded: map[uint32]int64{},
	}
}

// exchange records the usage of the shards that req's sender leads, and returns the total of all
// recently reported shards that req does not exclude.
func (a *aggregator) exchange(req *kvdv1.ExchangeUsageRequest, now time.Time) *kvdv1.StoredBytes {
	excluded := map[uint32]bool{}
	for _, shard := range req.GetExcludeShards() {
		excluded[shard] = true
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.byShard == nil {
		a.byShard = map[uint32]report{}
	}
	for shard, bytes := range req.GetLeading() {
		a.byShard[shard] = report{bytes, now}
	}
	sum := newStoredBytes()
	for shard, r := range a.byShard {
		if excluded[shard] || now.Sub(r.at) > reportTTL {
			continue
		}
		for namespace, n := range r.bytes.GetPhysical() {
			sum.Physical[namespace] += n
		}
		for namespace, n := range r.bytes.GetLogical() {
			sum.Logical[namespace] += n
		}
		for namespace, n := range r.bytes.GetChunks() {
			sum.Chunks[namespace] += n
		}
		for namespace, n := range r.bytes.GetUnneeded() {
			sum.Unneeded[namespace] += n
		}
	}
	return sum
}

// exchangeSpace records the disk space of req's sender, and returns the bytes by which every shard can
// grow on a majority of its replicas. One full disk thus slows nobody, just as it fails no write.
func (a *aggregator) exchangeSpace(req *kvdv1.ExchangeUsageRequest, now time.Time) int64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.byNode == nil {
		a.byNode = map[uint64]spaceReport{}
	}
	if shards := req.GetExcludeShards(); len(shards) > 0 {
		a.byNode[req.GetNodeId()] = spaceReport{shards: shards, available: req.GetAvailableBytes(), at: now}
	}
	byShard := map[uint32][]int64{}
	for node, r := range a.byNode {
		if now.Sub(r.at) > reportTTL {
			delete(a.byNode, node)
			continue
		}
		for _, shard := range r.shards {
			byShard[shard] = append(byShard[shard], r.available/int64(len(r.shards)))
		}
	}
	least := int64(maxAvailableBytes)
	for _, replicas := range byShard {
		slices.Sort(replicas)
		least = min(least, replicas[(len(replicas)-1)/2])
	}
	return least
}

// ExchangeUsage implements kvdv1.PeerServer.
func (m *Manager) ExchangeUsage(
	_ context.Context, req *kvdv1.ExchangeUsageRequest,
) (*kvdv1.ExchangeUsageResponse, error) {
	return m.aggregate(req), nil
}

func (m *Manager) aggregate(req *kvdv1.ExchangeUsageRequest) *kvdv1.ExchangeUsageResponse {
	now := m.cfg.Clock.Now()
	return &kvdv1.ExchangeUsageResponse{
		Others:         m.aggregator.exchange(req, now),
		AvailableBytes: m.aggregator.exchangeSpace(req, now) * int64(m.cfg.Shards),
	}
}

// exchange reports what the given namespaces store in the shards that this node leads, and its disk
// space. It returns nil if the aggregator does not answer.
func (m *Manager) exchange(
	ctx context.Context, namespaces []*kvdv1.NamespaceInfo, local []*replica.Replica,
) *kvdv1.ExchangeUsageResponse {
	req := &kvdv1.ExchangeUsageRequest{
		Leading:        map[uint32]*kvdv1.StoredBytes{},
		NodeId:         m.cfg.NodeID,
		AvailableBytes: m.availableBytes(),
	}
	for _, r := range local {
		req.ExcludeShards = append(req.ExcludeShards, r.Number)
		if r.ServedTerm() == 0 {
			continue
		}
		bytes := newStoredBytes()
		for _, ns := range namespaces {
			u := r.Usage(ns.GetId())
			bytes.Physical[ns.GetId()] = u.Bytes
			bytes.Logical[ns.GetId()] = u.LogicalBytes
			bytes.Chunks[ns.GetId()] = u.ChunkBytes
			bytes.Unneeded[ns.GetId()] = u.UnneededBytes
		}
		req.Leading[r.Number] = bytes
	}
	leader := m.cfg.Meta.MetaLeader()
	if uint64(leader) == m.cfg.NodeID {
		return m.aggregate(req)
	}
	conn := m.cfg.Dialer.ConnTo(uint64(leader))
	ctx, cancel := context.WithTimeout(ctx, Interval)
	defer cancel()
	resp, _ := kvdv1.NewPeerClient(conn).ExchangeUsage(ctx, req)
	return resp
}
