package controller

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/placement"
)

type stats = kvdv1.GetReplicaStatsResponse

func ids(list ...uint64) []uint64 { return list }

// newTestView returns a cluster without shards whose nodes 1 to n are active and responding.
func newTestView(n uint64) *view {
	v := &view{replication: 3, replaceAfter: 10 * time.Minute}
	all := map[uint64]*stats{}
	for id := uint64(1); id <= n; id++ {
		v.nodes = append(v.nodes, &kvdv1.NodeRecord{NodeId: id, State: meta.Active})
		all[id] = &stats{}
	}
	v.poll = newPoll(nil, time.Unix(1e6, 0), all)
	return v
}

func (v *view) addShard(leader uint64, voters []uint64) *shard {
	r := &kvdv1.ShardReport{Shard: uint32(len(v.shards) + 1), ConfigId: 5, Voters: voters}
	s := &shard{number: r.GetShard(), recorded: r, reported: r, leader: leader}
	v.shards = append(v.shards, s)
	return s
}

func (v *view) setDown(node uint64, d time.Duration) {
	delete(v.stats, node)
	v.lastSeen[node] = v.at.Add(-d)
}

// Each case starts from four nodes and one shard on nodes 1 to 3, led by node 1.
func TestSchedule(t *testing.T) {
	for name, tc := range map[string]struct {
		setup   func(*view, *shard)
		nodes   []uint64 // the new placement, if any
		leader  uint64   // the new leader, if any
		problem bool
	}{
		"healthy":           {setup: func(*view, *shard) {}},
		"node briefly down": {setup: func(v *view, _ *shard) { v.setDown(3, time.Minute) }},
		"node dead":         {setup: func(v *view, _ *shard) { v.setDown(3, time.Hour) }, nodes: ids(1, 2, 4)},
		"node dead without a spare": {problem: true, setup: func(v *view, _ *shard) {
			v.setDown(3, time.Hour)
			v.nodes = v.nodes[:3]
		}},
		"drain": {nodes: ids(1, 3, 4), setup: func(v *view, _ *shard) {
			v.nodes[1].State = meta.Draining
		}},
		"drain leaders only, with a follower down": {leader: 3, setup: func(v *view, _ *shard) {
			v.nodes[0].State, v.nodes[0].LeadersOnly = meta.Draining, true
			v.setDown(2, time.Second)
		}},
		"leader low on disk": {leader: 2, setup: func(v *view, _ *shard) { v.stats[1].LowDisk = true }},
		"all nodes low on disk": {setup: func(v *view, _ *shard) {
			for _, s := range v.stats {
				s.LowDisk = true
			}
		}},
		"read-only leader of a moving shard": {leader: 2, setup: func(v *view, s *shard) {
			s.desired, v.stats[1].ReadOnly = ids(1, 2, 4), true
		}},
		"move target briefly down": {setup: func(v *view, s *shard) {
			s.desired = ids(1, 2, 4)
			v.setDown(4, meta.LearnerTimeout/2)
		}},
		"move target timed out": {nodes: ids(1, 2, 3), setup: func(v *view, s *shard) {
			s.desired = ids(1, 2, 4)
			v.setDown(4, meta.LearnerTimeout+time.Second)
		}},
		"move target full": {nodes: ids(1, 2, 3), setup: func(v *view, s *shard) {
			s.desired, v.fullSince[4] = ids(1, 2, 4), v.at
		}},
		"learner just became full": {setup: func(v *view, s *shard) {
			s.desired, s.recorded.Learners, v.fullSince[4] = ids(1, 2, 4), ids(4), v.at
		}},
	} {
		t.Run(name, func(t *testing.T) {
			v := newTestView(4)
			tc.setup(v, v.addShard(1, ids(1, 2, 3)))
			for _, balance := range []bool{false, true} {
				d := v.schedule(balance)
				require.Equal(t, tc.nodes, append(d.moves, move{})[0].nodes)
				require.Equal(t, tc.leader, append(d.transfers, placement.Transfer{})[0].To)
				require.Equal(t, tc.problem, len(d.problems) > 0, "%q", d.problems)
			}
		})
	}
}

// Node 3 has returned and leads nothing. Whatever the reason for a transfer, it gets none while any
// of its replicas is behind.
func TestScheduleWaitsForCatchUp(t *testing.T) {
	lags := func(learners ...uint64) *kvdv1.ReplicaStats {
		return &kvdv1.ReplicaStats{Report: &kvdv1.ShardReport{Learners: learners}, Lagging: ids(3)}
	}
	for name, tc := range map[string]struct {
		reporter uint64
		replica  *kvdv1.ReplicaStats
		eligible bool
	}{
		"caught up":               {reporter: 3, replica: &kvdv1.ReplicaStats{}, eligible: true},
		"a voter lacks entries":   {reporter: 2, replica: lags()},
		"a replica is applying":   {reporter: 3, replica: &kvdv1.ReplicaStats{Applying: true}},
		"a learner lacks entries": {reporter: 2, replica: lags(3), eligible: true},
	} {
		for reason, setup := range map[string]func(*view){
			"balance": func(*view) {},
			"drain":   func(v *view) { v.nodes[0].State, v.nodes[0].LeadersOnly = meta.Draining, true },
			"full disk during a move": func(v *view) {
				v.stats[1].ReadOnly = true
				for _, s := range v.shards {
					s.desired = ids(2, 3)
				}
			},
		} {
			t.Run(name+"/"+reason, func(t *testing.T) {
				v := newTestView(3)
				for i := range uint64(6) {
					v.addShard(1+i%2, ids(3, 2, 1))
				}
				v.stats[tc.reporter].Replicas = []*kvdv1.ReplicaStats{tc.replica}
				setup(v)
				transfers := v.schedule(true).transfers
				toReturned := slices.ContainsFunc(transfers, func(t placement.Transfer) bool { return t.To == 3 })
				require.Equal(t, tc.eligible, toReturned)
				if reason != "balance" {
					require.NotEmpty(t, transfers, "node 2 can take the leaders")
				}
			})
		}
	}
}

func TestScheduleBalancesOnlyIfEnabled(t *testing.T) {
	v := newTestView(4)
	for range 8 {
		v.addShard(1, ids(1, 2, 3))
	}
	require.True(t, v.schedule(false).empty())
	require.NotEmpty(t, v.schedule(true).moves)
	require.NotEmpty(t, v.schedule(true).transfers)
}

// Four shards lose quorum because node 3 dies while their replicas on dead node 2 are being
// replaced. Their stuck moves must not count toward MaxMoves and block the moves of other shards.
func TestPlanSkipsShardsWithoutQuorum(t *testing.T) {
	v := newTestView(8)
	v.setDown(2, time.Hour)
	v.setDown(3, time.Hour)
	for range 4 {
		v.addShard(0, ids(2, 3, 4)).desired = ids(3, 4, 5)
	}
	for range 4 {
		v.addShard(4, ids(2, 4, 5))
	}
	plan := v.plan(true)
	require.Len(t, v.movingShards(), 4)
	require.Regexp(t, "shards 1, 2, 3, 4.*quorum", strings.Join(plan.Problems, "\n"))
	require.NotEmpty(t, plan.Moves)
	for _, m := range plan.Moves {
		require.Greater(t, m.Shard, uint32(4))
		require.Equal(t, uint64(2), m.Remove)
	}
}

// Node 5 has the fewest replicas, but it is down and has not yet been declared dead. The plan must
// move replicas off draining node 2 without waiting for node 5.
func TestPlanAvoidsFlappingNode(t *testing.T) {
	v := newTestView(6)
	v.nodes[1].State = meta.Draining
	v.setDown(5, time.Minute)
	for range 4 {
		v.addShard(3, ids(2, 3, 4))
		v.addShard(3, ids(1, 3, 6))
	}
	require.True(t, slices.ContainsFunc(v.plan(true).Moves, func(m placement.Move) bool { return m.Remove == 2 }))
}

// Canceling a stalled move must not reduce the shard's replica count, even if the only report that
// the scheduler received comes from an empty replica and lists no voters.
func TestCancelStalledMovesKeepsReplicaCount(t *testing.T) {
	v := newTestView(6)
	s := v.addShard(0, ids(1, 2, 3))
	s.desired, s.recorded.Learners, s.reported = ids(4, 5, 6), ids(4), &kvdv1.ShardReport{Shard: 1}
	v.fullSince[4], v.fullSince[5] = v.at.Add(-time.Hour), v.at
	moves := v.cancelStalledMoves()
	require.Len(t, moves, 1)
	require.Equal(t, ids(1, 2, 6), moves[0].nodes)
}

func TestRemovable(t *testing.T) {
	for name, block := range map[string]func(*shard, *raftpb.ConfState){
		"meta voter":          func(_ *shard, c *raftpb.ConfState) { c.Voters = ids(4) },
		"outgoing meta voter": func(_ *shard, c *raftpb.ConfState) { c.VotersOutgoing = ids(4) },
		"leaderless shard":    func(s *shard, _ *raftpb.ConfState) { s.leader = 0 },
		"move target":         func(s *shard, _ *raftpb.ConfState) { s.desired = ids(4) },
		"learner":             func(s *shard, _ *raftpb.ConfState) { s.recorded.Learners = ids(4) },
		"replica not deleted": func(s *shard, _ *raftpb.ConfState) { s.replicaBytes = map[uint64]uint64{4: 0} },
	} {
		v, conf := newTestView(4), &raftpb.ConfState{}
		v.nodes[3].State = meta.Decommissioning
		s := v.addShard(1, ids(1, 2, 3))
		require.Equal(t, ids(4), v.removable(conf))
		block(s, conf)
		require.Empty(t, v.removable(conf), name)
	}
}

func TestPollHistory(t *testing.T) {
	start, full := time.Unix(1000, 0), &stats{AvailableBytes: new(uint64(0))}
	p := newPoll(nil, start, map[uint64]*stats{1: full})
	p = newPoll(p, start.Add(time.Second), map[uint64]*stats{1: full, 2: full})
	p = newPoll(p, start.Add(3*time.Second), map[uint64]*stats{1: full})
	require.Zero(t, p.downFor(1))
	require.Equal(t, 2*time.Second, p.downFor(2))
	require.Equal(t, 3*time.Second, p.downFor(3), "a node that never responded is down since the first poll")
	require.Equal(t, map[uint64]time.Time{1: start}, p.fullSince)
}
