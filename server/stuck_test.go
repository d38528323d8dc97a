package server

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/placement"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/proposal"
)

// The disk of a shard's leader is full while one of the shard's other replicas is on its way to
// a new node, which takes long. Two others have it whole, and have room: one of them leads.
func TestFullLeaderOfMovingShard(t *testing.T) {
	t.Parallel()
	disks := map[uint64]*roomFS{}
	c := startCluster(t, 3, 1, func(cfg *Config) {
		disks[cfg.NodeID] = withRoom(cfg, 1<<40)
		cfg.SnapshotRate = 64 << 10
	})
	c.slowly()
	for i := range 16 { // two minutes more
		_, err := c.put(fmt.Sprint("larger-", i), strings.Repeat("x", 512<<10), nil)
		require.NoError(t, err)
	}
	by := c.grow(c.nodes[0].Address())
	require.NoError(t, c.start(by))
	within(t, time.Minute, "it is active", func() bool { return c.nodes[0].registry.Eligible() == 4 })
	var lead int
	eventually(t, "a leader", func() bool {
		lead = slices.IndexFunc(c.nodes[:3], func(n *Node) bool { return n.shard(1).ServedTerm() != 0 })
		return lead >= 0
	})
	c.move(uint64((lead+1)%3+1), meta.Draining)
	within(t, time.Minute, "a replica is on its way", func() bool {
		return slices.Contains(c.nodes[lead].shard(1).Raft.Status().Conf.GetLearners(), 4)
	})
	disks[uint64(lead+1)].left.Store(1 << 20)
	eventually(t, "it refuses writes", func() bool { return c.nodes[lead].disk.ReadOnlyReason() != "" })
	within(t, 30*time.Second, "another leads, and takes writes", func() bool {
		_, err := c.put("key", "again", nil)
		return err == nil
	})
}

// Who stops gives its leaders away, and takes no writes: it must not be given any back while one
// of them is still on its way.
func TestStoppingNodeGetsNoLeaders(t *testing.T) {
	c := startAlone(t, 12)
	for range 2 {
		require.NoError(t, c.start(c.grow(c.nodes[0].Address())))
	}
	leads := func(i int) (n int) {
		for _, sh := range c.nodes[i].localShards() {
			if sh.ServedTerm() != 0 {
				n++
			}
		}
		return n
	}
	within(t, time.Minute, "each leads its part", func() bool { return leads(0) == 4 && leads(1) == 4 && leads(2) == 4 })
	c.leadMeta(0)
	n := c.nodes[1]
	<-n.life.Proposals.Close() // as Stop does
	n.handOver(testContext(t))
	require.Zero(t, leads(1))
	looks := time.NewTicker(10 * time.Millisecond)
	defer looks.Stop()
	for began := time.Now(); time.Since(began) < 2*time.Second; <-looks.C {
		require.Zero(t, leads(1), "it leads again, and takes no writes")
	}
}

// A shard is on its way from three nodes to three others, of which two have no room any more.
// That only those answer just now, whose replicas are empty and know of no voters, must not
// leave the shard with a single copy.
func TestWishTakenBackKeepsReplicas(t *testing.T) {
	t.Parallel()
	c := startAlone(t, 1)
	n := c.nodes[0]
	for id := uint64(2); id <= 6; id++ {
		_, err := n.proposeNode(testContext(t), joinOp(id<<32, fmt.Sprintf("127.0.0.1:%d", id)))
		require.NoError(t, err)
	}
	op := &kvdv1.ShardOp{
		Placements: []*kvdv1.DesiredPlacement{{Shard: 1, Nodes: []uint64{4, 5, 6}}},
		Reports:    []*kvdv1.ShardReport{{Shard: 1, ConfigId: 5, Voters: []uint64{1, 2, 3}, Learners: []uint64{4}}},
	}
	_, _, err := proposal.Submit(testContext(t), n.life, 0, n.host.Group(0), &kvdv1.Command{LeaderUnixMs: 1, Op: &kvdv1.Command_Shard{Shard: op}})
	require.NoError(t, err)
	k := &keeper{fullSince: map[uint64]time.Time{4: time.Now().Add(-time.Hour), 5: time.Now()}}
	facts := map[uint32]*shardFacts{1: {report: &kvdv1.ShardReport{Shard: 1}, held: map[uint64]uint64{4: 0}}}
	wishes := n.takeBack(k, facts)
	require.Len(t, wishes, 1)
	require.Len(t, wishes[0].GetNodes(), 3, "%v", wishes)
}

// Node 5 is new and dies again and again, so it is away now, and never for so long that it is
// given up. It is the emptiest of all. What is on the node that is drained goes to others.
func TestNodeThatFlapsHoldsUpNobody(t *testing.T) {
	t.Parallel()
	c := startAlone(t, 8)
	n := c.nodes[0]
	for id := uint64(2); id <= 6; id++ { // nodes of which there is nothing but the record
		_, err := n.proposeNode(testContext(t), joinOp(id<<32, fmt.Sprintf("127.0.0.1:%d", id)))
		require.NoError(t, err)
		_, err = n.proposeNode(testContext(t), meta.StateChange(id, meta.Active))
		require.NoError(t, err)
	}
	_, err := n.proposeNode(testContext(t), meta.StateChange(2, meta.Draining))
	require.NoError(t, err)
	op, facts := &kvdv1.ShardOp{}, map[uint32]*shardFacts{}
	for number := uint32(1); number <= 8; number++ {
		at := &kvdv1.ShardReport{Shard: number, ConfigId: 5, Voters: []uint64{2, 3, 4}}
		if number > 4 {
			at.Voters = []uint64{1, 3, 6}
		}
		op.Reports = append(op.Reports, at)
		facts[number] = &shardFacts{report: at, leader: 3, held: map[uint64]uint64{at.Voters[0]: 1, at.Voters[1]: 1, at.Voters[2]: 1}}
	}
	_, _, err = proposal.Submit(testContext(t), n.life, 0, n.host.Group(0), &kvdv1.Command{LeaderUnixMs: 1, Op: &kvdv1.Command_Shard{Shard: op}})
	require.NoError(t, err)
	now := n.cfg.Clock.Now()
	k := &keeper{since: now.Add(-time.Hour), heard: map[uint64]time.Time{}, answered: map[uint64]bool{}}
	for _, id := range []uint64{1, 2, 3, 4, 5, 6} {
		k.heard[id], k.answered[id] = now, id != 5
	}
	k.heard[5] = now.Add(-time.Minute)
	plan, _ := n.planNow(k, facts)
	require.True(t, slices.ContainsFunc(plan.Moves, func(m placement.Move) bool { return m.Remove == 2 }), "of node 2 nothing moves: %+v", plan.Moves)
}

// What is wished to a node that is away is given up after a while: it keeps others from moving.
func TestWishToAwayNodeIsTakenBack(t *testing.T) {
	t.Parallel()
	c := startAlone(t, 2)
	n := c.nodes[0]
	now := n.cfg.Clock.Now()
	_, _, err := proposal.Submit(testContext(t), n.life, 0, n.host.Group(0), &kvdv1.Command{LeaderUnixMs: now.UnixMilli(), Op: &kvdv1.Command_Shard{Shard: &kvdv1.ShardOp{
		Placements: []*kvdv1.DesiredPlacement{{Shard: 1, Nodes: []uint64{2}}, {Shard: 2, Nodes: []uint64{3}}},
	}}})
	require.NoError(t, err)
	at := func(number uint32) *shardFacts {
		return &shardFacts{report: &kvdv1.ShardReport{Shard: number, ConfigId: 5, Voters: []uint64{1}}}
	}
	k := &keeper{heard: map[uint64]time.Time{2: now.Add(-learnerPatience - time.Second), 3: now.Add(-learnerPatience / 2)}, answered: map[uint64]bool{1: true}}
	wishes := n.takeBack(k, map[uint32]*shardFacts{1: at(1), 2: at(2)})
	require.Len(t, wishes, 1)
	require.Equal(t, uint32(1), wishes[0].GetShard())
	require.Equal(t, []uint64{1}, wishes[0].GetNodes())
}
