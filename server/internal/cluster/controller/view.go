package controller

import (
	"cmp"
	"maps"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

// poll is the result of requesting replica statistics from all nodes, plus the history carried over
// from earlier polls. It is immutable.
type poll struct {
	at    time.Time
	stats map[uint64]*kvdv1.GetReplicaStatsResponse // by node ID; only nodes that responded

	first     time.Time // time of the first poll since this node became the meta leader
	lastSeen  map[uint64]time.Time
	fullSince map[uint64]time.Time // when each responding node ran out of space for replicas
}

// newPoll combines stats with the history in prev, which may be nil.
func newPoll(prev *poll, now time.Time, stats map[uint64]*kvdv1.GetReplicaStatsResponse) *poll {
	if prev == nil {
		prev = &poll{first: now}
	}
	p := &poll{
		at: now, stats: stats,
		first: prev.first, lastSeen: map[uint64]time.Time{}, fullSince: map[uint64]time.Time{},
	}
	maps.Copy(p.lastSeen, prev.lastSeen)
	for id, s := range stats {
		p.lastSeen[id] = now
		if s.AvailableBytes != nil && s.GetAvailableBytes() == 0 {
			p.fullSince[id] = cmp.Or(prev.fullSince[id], now)
		}
	}
	return p
}

func (p *poll) responded(node uint64) bool { return p.stats[node] != nil }

// downFor returns how long a node has been failing to answer the scheduler's polls. The time
// restarts from zero when the meta group's leader changes.
func (p *poll) downFor(node uint64) time.Duration {
	return p.at.Sub(cmp.Or(p.lastSeen[node], p.first))
}

// shortOfSpace reports whether a node is under more disk pressure than some other node. The levels
// of pressure are none, low on disk and read-only.
func (p *poll) shortOfSpace(node uint64) bool {
	pressure := func(s *kvdv1.GetReplicaStatsResponse) int {
		switch {
		case s.GetReadOnly():
			return 2
		case s.GetLowDisk():
			return 1
		}
		return 0
	}
	for _, other := range p.stats {
		if pressure(other) < pressure(p.stats[node]) {
			return true
		}
	}
	return false
}

// shard combines the meta group's record of a shard with the reports of its replicas.
type shard struct {
	number       uint32
	desired      []uint64           // nodes that should hold the replicas; nil if no move was ever scheduled
	recorded     *kvdv1.ShardReport // Raft membership as stored by the meta group
	reported     *kvdv1.ShardReport // newest Raft membership in the poll; nil if no replica responded
	leader       uint64             // 0 if unknown
	bytes        uint64             // size of the largest replica
	replicaBytes map[uint64]uint64  // size of each replica, by node ID
	copies       map[uint64]uint64  // stored parts of write-back values, by node ID; nil if leader is 0
}

// config returns the shard's newest known Raft membership. That is usually the one reported by its
// replicas. If all replicas that responded are new or lagging, it is the one recorded in the meta
// group's shard map.
func (s *shard) config() *kvdv1.ShardReport {
	if s.reported.GetConfigId() > s.recorded.GetConfigId() {
		return s.reported
	}
	return s.recorded
}

// target returns the voters that the shard will have once its current move, if any, completes.
func (s *shard) target() []uint64 {
	if len(s.desired) > 0 {
		return s.desired
	}
	return s.recorded.GetVoters()
}

func (s *shard) moving() bool {
	return !meta.Settled(s.desired, s.recorded) || (s.reported != nil && !meta.Settled(s.desired, s.reported))
}

// involves reports whether a node has a replica of the shard or is about to get one.
func (s *shard) involves(node uint64) bool {
	_, has := s.replicaBytes[node]
	return has || meta.HasReplica(s.config(), node) || slices.Contains(s.desired, node)
}

// view is the input to all scheduling decisions. Its methods are pure functions.
type view struct {
	*poll
	nodes        []*kvdv1.NodeRecord // only servers
	shards       []*shard            // shard n is at index n-1
	replication  int
	replaceAfter time.Duration
}

// addReports updates each shard with what its replicas reported in p.
func addReports(shards []*shard, p *poll) {
	for node, stats := range p.stats {
		for _, r := range stats.GetReplicas() {
			i := int(r.GetReport().GetShard()) - 1
			if i < 0 || i >= len(shards) {
				continue
			}
			s := shards[i]
			if s.reported == nil || r.GetReport().GetConfigId() > s.reported.GetConfigId() {
				s.reported = r.GetReport()
			}
			if s.replicaBytes == nil {
				s.replicaBytes = map[uint64]uint64{}
			}
			s.replicaBytes[node] = r.GetBytes()
			s.bytes = max(s.bytes, r.GetBytes())
			if r.GetIsLeader() {
				s.leader = node
				s.copies = r.GetCopies()
			}
		}
	}
}

// maxReplicas returns the largest number of replicas that any shard has or will have.
func maxReplicas(shards []*shard) int {
	n := 1
	for _, s := range shards {
		n = max(n, len(s.target()))
	}
	return n
}

// healthy reports whether a node may receive leaders and replicas.
func (v *view) healthy(node uint64) bool {
	return meta.FindNode(v.nodes, node).GetState() == meta.Active && v.responded(node) && !v.shortOfSpace(node)
}

// replaced reports whether a node is unreachable and a newer member has taken its place, so that
// waiting for it to return is pointless.
func (v *view) replaced(node uint64) bool {
	return meta.FindNode(v.nodes, node).GetReplacedBy() != 0 && !v.responded(node)
}

// shedsLeadersOnly reports whether a node should give up leadership but keep its replicas.
func (v *view) shedsLeadersOnly(node uint64) bool {
	r := meta.FindNode(v.nodes, node)
	return r.GetLeadersOnly() || (r.GetState() == meta.Active && !v.healthy(node))
}

func (v *view) bytesOn(node uint64) (bytes uint64) {
	for _, s := range v.shards {
		bytes += s.replicaBytes[node]
	}
	return bytes
}

// copiesOn returns how many copies of pieces a node stores. It omits the shards whose leader did
// not respond, because only a shard's leader reports its pieces.
func (v *view) copiesOn(node uint64) (copies uint64) {
	for _, s := range v.shards {
		copies += s.copies[node]
	}
	return copies
}

// hasNoCopies reports whether a node is certain to store no copy of any piece. That requires a
// response from every shard's leader.
func (v *view) hasNoCopies(node uint64) bool {
	return !slices.ContainsFunc(v.shards, func(s *shard) bool { return s.leader == 0 || s.copies[node] > 0 })
}

func (v *view) movingShards() []*shard {
	return slices.DeleteFunc(slices.Clone(v.shards), func(s *shard) bool { return !s.moving() })
}
