package server

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/proposal"
)

// A keeper that rests asks again in time, also where the clock was a day ahead when it
// began to rest.
func TestKeeperIsDue(t *testing.T) {
	now := time.Unix(1000, 0)
	for wait, due := range map[time.Duration]bool{
		-time.Hour: true, 0: true, time.Millisecond: false, keepRest: false, keepRest + 1: true, 26 * time.Hour: true,
	} {
		require.Equal(t, due, (&keeper{next: now.Add(wait)}).due(now), "%v", wait)
	}
	require.True(t, (&keeper{}).due(now))
}

// Node 2 was lost, and four shards were being repaired when node 3 was lost, too. Those four
// have no quorum any more and can not move, which is told. The others have one, and are
// repaired.
func TestShardsWithoutQuorumHoldUpNobody(t *testing.T) {
	t.Parallel()
	c := startAlone(t, 8)
	n := c.nodes[0]
	for id := uint64(2); id <= 8; id++ { // nodes of which there is nothing but the record; the node's own keeper waits for them
		_, err := n.proposeNode(testContext(t), joinOp(id<<32, fmt.Sprintf("127.0.0.1:%d", id)))
		require.NoError(t, err)
		_, err = n.proposeNode(testContext(t), meta.StateChange(id, meta.Active))
		require.NoError(t, err)
	}
	op, facts := &kvdv1.ShardOp{}, map[uint32]*shardFacts{}
	for number := uint32(1); number <= 8; number++ {
		at := &kvdv1.ShardReport{Shard: number, ConfigId: 5, Voters: []uint64{2, 3, 4}}
		f := &shardFacts{report: at, held: map[uint64]uint64{4: 1}}
		if number <= 4 {
			op.Placements = append(op.Placements, &kvdv1.DesiredPlacement{Shard: number, Nodes: []uint64{3, 4, 5}}) // 5 instead of 2
		} else {
			at.Voters = []uint64{2, 4, 5} // two of three live
			f.leader, f.held = 4, map[uint64]uint64{4: 1, 5: 1}
		}
		op.Reports = append(op.Reports, at)
		facts[number] = f
	}
	_, _, err := proposal.Submit(testContext(t), n.life, 0, n.host.Group(0), &kvdv1.Command{LeaderUnixMs: 1, Op: &kvdv1.Command_Shard{Shard: op}})
	require.NoError(t, err)
	now := n.cfg.Clock.Now()
	k := &keeper{since: now.Add(-time.Hour), heard: map[uint64]time.Time{}, answered: map[uint64]bool{}}
	for _, id := range []uint64{1, 4, 5, 6, 7, 8} { // 2 and 3 are silent for an hour
		k.heard[id], k.answered[id] = now, true
	}
	plan, moving := n.planNow(k, facts)
	require.Len(t, moving, 4)
	require.Contains(t, plan.Problems, "shards 1, 2, 3, 4 have lost the quorum, with the voters on dead nodes: bring one of those nodes back")
	require.NotEmpty(t, plan.Moves)
	for _, m := range plan.Moves {
		require.Greater(t, m.Shard, uint32(4))
		require.Equal(t, uint64(2), m.Remove)
	}
}
