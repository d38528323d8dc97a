package meta

import (
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
)

// ShardMap records the desired placement and the last observed Raft membership of each shard. The
// shard's own Raft configuration is authoritative. The desired placement lets a move survive leader
// changes, and the observed configuration lets a node discover that its replica was removed.
type ShardMap struct {
	spec     *kvdv1.ClusterSpec
	onChange func() // called after every change to the map; must not block
	known    atomic.Pointer[map[uint32]*kvdv1.ShardRecord]
}

// NewShardMap returns a shard map that starts from the initial placement derived from cluster
// spec m.
func NewShardMap(m *kvdv1.ClusterSpec, onChange func()) *ShardMap {
	s := &ShardMap{spec: m, onChange: onChange}
	s.known.Store(&map[uint32]*kvdv1.ShardRecord{})
	return s
}

// Desired returns the nodes that should hold the shard, or nil if no move was ever scheduled.
func (s *ShardMap) Desired(number uint32) []uint64 {
	return (*s.known.Load())[number].GetDesired().GetNodes()
}

// Observed returns the shard's Raft membership as last reported to the meta group, or its initial
// placement if there has been no report.
func (s *ShardMap) Observed(number uint32) *kvdv1.ShardReport {
	if r := (*s.known.Load())[number].GetReport(); r != nil {
		return r
	}
	voters, learners := InitialPlacement(s.spec, uint64(number))
	return &kvdv1.ShardReport{Shard: number, ConfigId: 1, Voters: voters, Learners: learners}
}

// HasReplica reports whether node is a voter, outgoing voter or learner in r.
func HasReplica(r *kvdv1.ShardReport, node uint64) bool {
	return slices.Contains(r.GetVoters(), node) || slices.Contains(r.GetVotersOutgoing(), node) ||
		slices.Contains(r.GetLearners(), node)
}

func (s *ShardMap) set(all map[uint32]*kvdv1.ShardRecord) {
	s.known.Store(&all)
	s.onChange()
}

// decodeShardRecord decodes and validates a stored record. Errors wrap engine.ErrCorrupt.
func decodeShardRecord(key, value []byte) (*kvdv1.ShardRecord, error) {
	r := &kvdv1.ShardRecord{}
	if err := proto.Unmarshal(value, r); err != nil {
		return nil, fmt.Errorf("%w: decode shard record: %w", engine.ErrCorrupt, err)
	}
	if len(key) != 4 || binary.BigEndian.Uint32(key) == 0 {
		return nil, fmt.Errorf("%w: shard record has invalid key %x", engine.ErrCorrupt, key)
	}
	for _, of := range []uint32{r.GetDesired().GetShard(), r.GetReport().GetShard()} {
		if of != 0 && of != binary.BigEndian.Uint32(key) {
			return nil, fmt.Errorf("%w: the shard placement record stored at key %x describes a different shard, %d",
				engine.ErrCorrupt, key, of)
		}
	}
	return r, nil
}

// apply updates the shard map with op's placements and reports of Raft membership. It ignores
// unknown shards, empty placements and reports older than the recorded one.
func (s *ShardMap) apply(b *engine.Batch, op *kvdv1.ShardOp) error {
	next := maps.Clone(*s.known.Load())
	changed := map[uint32]bool{}
	record := func(number uint32) *kvdv1.ShardRecord {
		changed[number] = true
		r := &kvdv1.ShardRecord{}
		if have := next[number]; have != nil {
			r = proto.Clone(have).(*kvdv1.ShardRecord)
		}
		next[number] = r
		return r
	}
	for _, w := range op.GetPlacements() {
		if w.GetShard() != 0 && w.GetShard() <= s.spec.GetShards() && len(w.GetNodes()) > 0 {
			record(w.GetShard()).Desired = w
		}
	}
	for _, r := range op.GetReports() {
		have := next[r.GetShard()].GetReport()
		if r.GetShard() != 0 && r.GetShard() <= s.spec.GetShards() &&
			len(r.GetVoters()) > 0 && r.GetConfigId() > have.GetConfigId() {
			record(r.GetShard()).Report = r
		}
	}
	for number := range changed {
		if err := putRecord(b, auxShard, uint32Key(number), next[number]); err != nil {
			return err
		}
	}
	s.set(next)
	return nil
}

// MaxVoters bounds the voters of the meta group; other servers are learners. More voters would slow
// every commit and add little fault tolerance.
const MaxVoters = 5

// InitialPlacement returns the members of a group at bootstrap. Shards are placed round-robin.
func InitialPlacement(m *kvdv1.ClusterSpec, group uint64) (voters, learners []uint64) {
	n := len(m.GetNodes())
	want := int(m.GetReplication())
	if group == 0 {
		for i, node := range m.GetNodes() {
			if i < max(want, min(int(OddAtMost(uint32(n))), MaxVoters)) {
				voters = append(voters, node.GetNodeId())
			} else {
				learners = append(learners, node.GetNodeId())
			}
		}
		return voters, learners
	}
	for i := range want {
		voters = append(voters, m.GetNodes()[(int(group-1)+i)%n].GetNodeId())
	}
	slices.Sort(voters)
	return voters, nil
}

// OddAtMost returns the largest odd number that does not exceed n, which must be positive.
func OddAtMost(n uint32) uint32 {
	if n%2 == 0 {
		n--
	}
	return n
}

// Settled reports whether a shard's Raft membership has no change in flight and matches the desired
// placement, if there is one.
func Settled(desired []uint64, at *kvdv1.ShardReport) bool {
	if len(at.GetVotersOutgoing()) > 0 || len(at.GetLearners()) > 0 {
		return false
	}
	if len(desired) == 0 {
		return true
	}
	have := slices.Sorted(slices.Values(at.GetVoters()))
	return slices.Equal(have, slices.Sorted(slices.Values(desired)))
}

// LearnerTimeout is how long a Raft learner may be unresponsive before the shard's leader removes
// it. A learner whose node has lost the replica would never respond, so it must be removed before
// the replica can be created again.
const LearnerTimeout = time.Minute

// Voters returns the voters in the last Raft membership that was observed for a shard.
func (s *ShardMap) Voters(shard uint32) []uint64 { return s.Observed(shard).GetVoters() }
