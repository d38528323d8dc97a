package quota

import (
	"context"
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
}

type report struct {
	bytes *kvdv1.StoredBytes
	at    time.Time
}

func newStoredBytes() *kvdv1.StoredBytes {
	return &kvdv1.StoredBytes{Physical: map[uint32]int64{}, Logical: map[uint32]int64{}, Chunks: map[uint32]int64{}}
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
	}
	return sum
}

// ExchangeUsage implements kvdv1.PeerServer.
func (m *Manager) ExchangeUsage(
	_ context.Context, req *kvdv1.ExchangeUsageRequest,
) (*kvdv1.ExchangeUsageResponse, error) {
	return &kvdv1.ExchangeUsageResponse{Others: m.aggregator.exchange(req, m.cfg.Clock.Now())}, nil
}

// exchange reports what the given namespaces store in the shards that this node leads. It returns
// what they store in the shards that have no local replica, or nil if that is unknown.
func (m *Manager) exchange(
	ctx context.Context, namespaces []*kvdv1.NamespaceInfo, local []*replica.Replica,
) *kvdv1.StoredBytes {
	req := &kvdv1.ExchangeUsageRequest{Leading: map[uint32]*kvdv1.StoredBytes{}}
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
		}
		req.Leading[r.Number] = bytes
	}
	leader := m.cfg.Meta.MetaLeader()
	if uint64(leader) == m.cfg.NodeID {
		return m.aggregator.exchange(req, m.cfg.Clock.Now())
	}
	conn := m.cfg.Dialer.ConnTo(uint64(leader))
	ctx, cancel := context.WithTimeout(ctx, Interval)
	defer cancel()
	resp, _ := kvdv1.NewPeerClient(conn).ExchangeUsage(ctx, req)
	return resp.GetOthers()
}
