package evictable

import (
	"context"
	"maps"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
)

// Absent owners
//
// A node that is absent may come back with its drives, so the records of its values stay. They still count against
// the namespace's quota, but not against the capacity of the other nodes, on which they take no room. For example,
// if one of five full nodes stops, the capacity falls by a fifth, and so does the size of the values that count
// against it. Nothing is evicted.
//
// The absent node's values would miss if they were read. They are therefore the first to go when the quota, or the
// room for records on the servers' disks, is exceeded.

// heartbeatInterval is how often a connected node sends a message to each server.
const heartbeatInterval = time.Second

func isMember(node *kvdv1.NodeRecord) bool { return node != nil && node.GetState() != meta.Removed }

// isAbsent reports whether a node is no member, has no connection to this server, or lacks heartbeats.
func (s *evictorService) isAbsent(id uint64) bool {
	if id == s.cfg.NodeID {
		return false
	}
	return !isMember(s.cfg.Members.Node(id)) || !s.cfg.Members.Connected(id) || s.lacksHeartbeats(id)
}

// lacksHeartbeats reports whether a node's next heartbeat to this server is overdue by maxSilence.
func (s *node) lacksHeartbeats(id uint64) bool {
	silence, seen := s.cfg.Members.SinceLastSeen(id)
	return seen && silence >= heartbeatInterval+maxSilence
}

// An ownerTable holds what an evictor knows about the owners of its namespace's chunks. It is not safe for
// concurrent use.
type ownerTable struct {
	// capacities has each node's latest report by its ID. A node reports zero while it loads its drives.
	capacities map[uint64]int64
	shards     map[uint32]shardUsage // as last sampled
	// lost has, by node ID, an upper bound on the bytes that the node has lost since its capacity last fell. Without
	// the bound, a node that accepted more than it has reported would raise the limit with each put.
	lost map[uint64]int64
	// written has, by node ID, the latest report of what the clients on the node's host have put.
	written map[uint64]float64
}

// A shardUsage says where the bytes of a namespace's values in one shard are.
type shardUsage struct {
	records int64            // on the shard's replicas
	owned   map[uint64]int64 // on the owners, by node ID
}

func newOwnerTable() *ownerTable {
	return &ownerTable{
		capacities: map[uint64]int64{},
		shards:     map[uint32]shardUsage{},
		lost:       map[uint64]int64{},
		written:    map[uint64]float64{},
	}
}

func (t *ownerTable) setCapacity(node uint64, bytes int64) {
	if before := t.capacities[node]; before == 0 {
		t.lost[node] = unlimited
	} else if bytes < before {
		t.lost[node] += before - bytes
	}
	t.capacities[node] = bytes
}

// uncounted returns the bytes of an owner that do not count against the capacity, given all of its bytes.
func (t *ownerTable) uncounted(node uint64, owned int64) int64 {
	capacity := t.capacities[node]
	if capacity == 0 {
		delete(t.lost, node)
		return owned
	}
	t.lost[node] = min(t.lost[node], max(owned-capacity, 0))
	return t.lost[node]
}

func (t *ownerTable) setUsage(shard uint32, sample *kvdv1.SampleResponse) {
	t.shards[shard] = shardUsage{records: sample.GetRecordBytes(), owned: sample.GetOwnedBytes()}
}

// A room describes how much the caches let a namespace hold.
type room struct {
	// limit is the size of the namespace at which the caches are full. It includes the bytes that do not count
	// against their capacity, which are the records, and the chunks by which an owner exceeds its own capacity.
	// Such an owner is absent, is loading its drives, or has lost the chunks with a drive.
	limit int64
	// counted lists the nodes that are present and have a known capacity.
	counted []uint64
	// absent lists the owners that are absent.
	absent []uint64
}

// leaving returns the room with a limit that leaves each node space for a value of the given size, but at least
// half of the limit. Evictions are spread over all nodes, so they cannot free space on just one.
func (r room) leaving(size int64) room {
	r.limit = max(r.limit-size*int64(len(r.counted)), r.limit/2)
	return r
}

// room returns the namespace's room, given the cluster's nodes.
func (t *ownerTable) room(nodes []*kvdv1.NodeRecord, isAbsent func(node uint64) bool) room {
	// A node that returns may have lost drives, so it must report again.
	maps.DeleteFunc(t.capacities, func(node uint64, _ int64) bool { return isAbsent(node) })
	var r room
	for node, capacity := range t.capacities {
		if capacity > 0 {
			r.counted = append(r.counted, node)
			// A sixteenth is left for the puts in progress and the values that await their release.
			r.limit += capacity - capacity/16
		}
	}

	owned := map[uint64]int64{}
	for _, shard := range t.shards {
		r.limit += shard.records
		for node, bytes := range shard.owned {
			owned[node] += bytes
		}
	}
	for node, bytes := range owned {
		r.limit += t.uncounted(node, bytes)
		if isAbsent(node) {
			r.absent = append(r.absent, node)
		}
	}

	// Every node reports within seconds. Until then, the room that it has to spare is not known.
	isAwaited := func(node *kvdv1.NodeRecord) bool {
		_, reported := t.capacities[node.GetNodeId()]
		return !reported && !isAbsent(node.GetNodeId())
	}
	if len(r.counted) == 0 || slices.ContainsFunc(nodes, isAwaited) {
		r.limit = unlimited
	}
	return r
}

func (s *evictorService) roomOf(owners *ownerTable) room {
	nodes, _ := s.cfg.Members.Nodes()
	return owners.room(nodes, s.isAbsent)
}

// namesAny reports whether a record names any of the owners.
func namesAny(r *kvdv1.EvictableRecord, owners []uint64) bool {
	isListed := func(share *kvdv1.OwnerShare) bool { return slices.Contains(owners, share.GetNodeId()) }
	return slices.ContainsFunc(r.GetShares(), isListed)
}

// removeAbsent removes values of the absent owners until it has freed the wanted bytes, but at most one page from
// each shard. It returns the bytes that it has freed. It leaves out the shards that have not answered with a sample.
func (s *evictorService) removeAbsent(
	ctx context.Context, namespace uint32, samples []*kvdv1.SampleResponse, absent []uint64, wanted int64,
) (freed int64, err error) {
	var victims []*kvdv1.EvictableRecord
	for shard, sample := range samples {
		ownsAny := func(node uint64) bool { return sample.GetOwnedBytes()[node] > 0 }
		if freed >= wanted || !slices.ContainsFunc(absent, ownsAny) {
			continue
		}
		req := &kvdv1.ListOwnedRequest{NamespaceId: namespace, Shard: uint32(shard), Owners: absent}
		resp, err := router.Call(ctx, s.cfg.Router, routeTo(req.GetShard()),
			kvdv1.Evictable_ListOwned_FullMethodName, req, s.local.ListOwned)
		if err != nil {
			return 0, err
		}
		for _, r := range resp.GetRecords() {
			if freed < wanted {
				victims = append(victims, r)
				freed += r.GetChargedBytes()
			}
		}
	}
	return freed, s.removeFromShards(ctx, namespace, s.withTags(victims))
}
