package placement

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

const mib = 1 << 20

// zoned assigns zones to the nodes round-robin.
func (c Cluster) zoned(zones ...string) Cluster {
	for i := range c.Nodes {
		c.Nodes[i].Zone = zones[i%len(zones)]
	}
	return c
}

func (c Cluster) with(nodes ...Node) Cluster {
	c.Nodes = append(slices.Clone(c.Nodes), nodes...)
	return c
}

func (c Cluster) state(id uint64, s State) Cluster {
	c.node(id).State = s
	return c
}

// requireEven checks that each active node's replicas, leaders and bytes are within 10% of the
// mean, or within one replica if that is more.
func requireEven(t *testing.T, c Cluster) {
	t.Helper()
	held := c.held()
	var n, replicas, leaders, bytes, largest float64
	for _, nd := range c.Nodes {
		if nd.State == Active {
			n++
			replicas += float64(held[nd.ID].replicas)
			leaders += float64(held[nd.ID].leaders)
			bytes += float64(held[nd.ID].bytes)
		}
	}
	for _, sh := range c.Shards {
		largest = max(largest, float64(sh.Bytes))
	}
	for _, nd := range c.Nodes {
		if nd.State == Active {
			h := held[nd.ID]
			require.InDelta(t, replicas/n, h.replicas, max(1, replicas/n/10), "replicas of node %d\n%v", nd.ID, held)
			require.InDelta(t, leaders/n, h.leaders, max(1, leaders/n/10), "leaders of node %d\n%v", nd.ID, held)
			require.InDelta(t, bytes/n, h.bytes, max(largest, bytes/n/10), "bytes of node %d\n%v", nd.ID, held)
		}
	}
}

// minMoves returns a lower bound on the moves needed to turn one cluster into the other.
func minMoves(from, to Cluster) (moves int) {
	a, b := from.held(), to.held()
	for id, h := range b {
		moves += max(0, h.replicas-a[id].replicas)
	}
	return moves
}

// Adding a fourth node rebalances the cluster with close to the minimum number of moves.
func TestGrow(t *testing.T) {
	for _, l := range []Limits{{}, {Moves: 1}, {Moves: 4, MovesPerNode: 2}} {
		c := evenly(128, 3, 3, 10*mib).with(Node{ID: 4})
		r := settle(t, &c, l)
		require.Empty(t, r.Problems)
		requireEven(t, c)
		// An even spread of 384 replicas over four nodes gives each node 96.
		require.LessOrEqual(t, len(r.Moves), 96)
		require.GreaterOrEqual(t, len(r.Moves), 87, "the new node needs at least nine tenths of 96 replicas")
		for _, m := range r.Moves {
			require.EqualValues(t, 4, m.Add, "only the new node gets replicas: %+v", m)
			require.Equal(t, Balance, m.Kind)
		}
		require.LessOrEqual(t, len(r.Transfers), 43, "too many transfers to give the new node its 32 leaders")
		require.True(t, Plan(c, l).Empty())
	}
}

// Adding a node also balances shards of very different sizes.
func TestGrowUneven(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	for range clusters(50) {
		c := evenly(128, 3, 3, 0).with(Node{ID: 4})
		for i := range c.Shards {
			c.Shards[i].Bytes = 1 + r.Uint64N(32*mib)
		}
		start := c.clone()
		all := settle(t, &c, Limits{Moves: 4, MovesPerNode: 2})
		requireEven(t, c)
		require.LessOrEqual(t, len(all.Moves), minMoves(start, c)+8, "too many moves above the lower bound")
	}
}

// A single-node cluster grows to three nodes and three replicas.
func TestGrowFromOne(t *testing.T) {
	c := evenly(64, 1, 1, mib).with(Node{ID: 2}, Node{ID: 3})
	c.Replication = 3
	r := settle(t, &c, Limits{Moves: 5})
	require.Len(t, r.Moves, 128, "each shard gets two more voters")
	requireEven(t, c)
	require.Empty(t, r.Problems)
}

func TestZones(t *testing.T) {
	// All replicas start in zone a. One node is then added in each of zones b and c.
	c := evenly(30, 3, 3, mib).zoned("a").with(Node{ID: 4, Zone: "b"}, Node{ID: 5, Zone: "c"})
	r := settle(t, &c, Limits{Moves: 3})
	for _, sh := range c.Shards {
		zones, _, _ := c.domainsOf(sh.Voters)
		require.Equal(t, 3, zones)
	}
	require.Len(t, r.Moves, 60, "two of each shard's three replicas must move")
	for _, m := range r.Moves {
		require.Equal(t, Spread, m.Kind, m.Reason)
	}
	// The replicas in zone a are spread evenly over its nodes.
	h := c.held()
	for id := uint64(1); id <= 3; id++ {
		require.Equal(t, 10, h[id].replicas, "node %d of %v", id, h)
	}
}

func TestRacksAndHosts(t *testing.T) {
	c := Cluster{Replication: 3, Nodes: []Node{
		{ID: 1, Zone: "a", Rack: "1", Host: "x"}, {ID: 2, Zone: "a", Rack: "1", Host: "x"},
		{ID: 3, Zone: "a", Rack: "1", Host: "y"}, {ID: 4, Zone: "a", Rack: "2", Host: "x"},
	}}
	c.Shards = []Shard{{ID: 1, Voters: []uint64{1, 2, 3}, Leader: 1}}
	r := settle(t, &c, Limits{})
	zones, racks, hosts := c.domainsOf(c.Shards[0].Voters)
	require.Equal(t, [3]int{1, 2, 3},
		[3]int{zones, racks, hosts}, "hosts with the same name in different racks are distinct")
	require.Len(t, r.Moves, 1)
	require.Len(t, r.Problems, 1)
	require.Contains(t, r.Problems[0], "not enough zones: with only 1 (a)")
}

// Balancing never reduces the number of zones that a shard spans.
func TestZonesAreNotLost(t *testing.T) {
	c := evenly(40, 3, 3, mib).zoned("a", "b", "c").with(Node{ID: 4, Zone: "a"}, Node{ID: 5, Zone: "a"})
	settle(t, &c, Limits{})
	h := c.held()
	require.Equal(t, 40, h[2].replicas, "node 2 is the only node in zone b")
	require.Equal(t, 40, h[3].replicas, "node 3 is the only node in zone c")
	for _, id := range []uint64{1, 4, 5} {
		require.InDelta(t, 40.0/3, h[id].replicas, 1)
	}
}

// With five replicas in three zones, no zone holds more than two.
func TestTwoInAZone(t *testing.T) {
	c := evenly(12, 9, 5, mib).zoned("a", "a", "a", "b", "b", "b", "c", "c", "c")
	for i := range c.Nodes {
		c.Nodes[i].Rack = fmt.Sprint(i) // distinct racks, so only zones affect the spread
	}
	for i := range c.Shards {
		c.Shards[i].Voters = []uint64{1, 2, 3, 4, 7}
		c.Shards[i].Leader = 1
	}
	all := settle(t, &c, Limits{})
	require.Empty(t, all.Problems)
	for _, m := range all.Moves[:12] {
		require.Equal(t, Spread, m.Kind)
		require.Contains(t, m.Reason, "more evenly")
	}
	for _, sh := range c.Shards {
		in := map[string]int{}
		for _, v := range sh.Voters {
			in[c.node(v).Zone]++
		}
		for zone, n := range in {
			require.LessOrEqual(t, n, 2, "zone %s of %v", zone, sh.Voters)
		}
	}
	requireEven(t, c)
}

func TestDrain(t *testing.T) {
	c := evenly(60, 4, 3, mib).state(2, Draining)
	start := c.clone()
	first := Plan(c, Limits{Moves: 3, MovesPerNode: 3})
	require.Len(t, first.Moves, 3)
	require.GreaterOrEqual(t, len(first.Transfers), 15, "all leaders must move in the first plan")
	for _, tr := range first.Transfers[:15] {
		require.EqualValues(t, 2, tr.From)
	}
	r := settle(t, &c, Limits{Moves: 3, MovesPerNode: 3})
	require.Empty(t, r.Problems)
	for _, sh := range c.Shards {
		require.NotContains(t, slices.Concat(sh.Voters, []uint64{sh.Leader}), uint64(2))
	}
	require.LessOrEqual(t, len(r.Moves), 45, "only the drained node's replicas may move, once each")
	require.Equal(t, 45, minMoves(start, c))
	for _, m := range r.Moves {
		require.Equal(t, Drain, m.Kind)
		require.EqualValues(t, 2, m.Remove)
	}
	requireEven(t, c)
}

func TestDead(t *testing.T) {
	c := evenly(60, 5, 3, mib).state(1, Dead)
	for i := range c.Shards { // elect replacement leaders
		if sh := &c.Shards[i]; sh.Leader == 1 {
			sh.Leader = sh.Voters[1]
		}
	}
	r := settle(t, &c, Limits{Moves: 8})
	require.Len(t, r.Moves, 36, "36 of 180 replicas were on the dead node")
	for _, m := range r.Moves {
		require.Equal(t, Repair, m.Kind)
		require.EqualValues(t, 1, m.Remove)
		require.Contains(t, m.Reason, "node 1 is dead")
	}
	requireEven(t, c)
	require.Empty(t, r.Problems)
	// The dead node comes back without data and receives its share of replicas.
	c = c.state(1, Active)
	r = settle(t, &c, Limits{Moves: 8})
	require.InDelta(t, 36, len(r.Moves), 4)
	requireEven(t, c)
}

// Shards closest to losing quorum are repaired first, and repairs precede drains.
func TestWorstFirst(t *testing.T) {
	c := Cluster{Replication: 3}
	for id := uint64(1); id <= 7; id++ {
		c.Nodes = append(c.Nodes, Node{ID: id})
	}
	c = c.state(1, Dead).state(2, Draining)
	c.Shards = []Shard{
		{ID: 1, Voters: []uint64{2, 3, 4}, Leader: 3},       // tolerates one failure
		{ID: 2, Voters: []uint64{1, 3, 4, 5, 6}, Leader: 3}, // has enough live voters
		{ID: 3, Voters: []uint64{3, 4}, Leader: 3},          // tolerates no failure
		{ID: 4, Voters: []uint64{1, 5, 6}, Leader: 5},       // tolerates no failure
	}
	var order []string
	for range 10 {
		r := Plan(c, Limits{Moves: 1})
		if len(r.Moves) == 0 {
			break
		}
		order = append(order, fmt.Sprintf("%d %v", r.Moves[0].Shard, r.Moves[0].Kind))
		apply(t, &c, r)
	}
	require.Equal(t, []string{"3 repair", "4 repair", "1 drain", "2 surplus", "2 surplus"}, order[:5])
}

// TestAllSizes covers replication factors 1, 3 and 5 on one to seven nodes.
func TestAllSizes(t *testing.T) {
	for _, replication := range []int{1, 3, 5} {
		for nodes := 1; nodes <= 7; nodes++ {
			t.Run(fmt.Sprintf("%d of %d", replication, nodes), func(t *testing.T) {
				c := evenly(35, 1, 1, mib)
				c.Replication = replication
				for id := 2; id <= nodes; id++ {
					c.Nodes = append(c.Nodes, Node{ID: uint64(id)})
				}
				r := settle(t, &c, Limits{Moves: 6, MovesPerNode: 3})
				requireEven(t, c)
				for _, sh := range c.Shards {
					require.Len(t, sh.Voters, min(nodes, replication))
				}
				if nodes >= replication {
					require.Empty(t, r.Problems)
				} else {
					require.Len(t, r.Problems, 2)
					require.Equal(t, "shards 1, 2, 3, 4, 5 and 30 more have no destination for a new replica: "+
						"every active node already has one; add a node", r.Problems[0])
					require.Equal(t, fmt.Sprintf("replication factor %d requires %d active nodes, but %s; add nodes",
						replication, replication, thereAre(nodes)), r.Problems[1])
				}
			})
		}
	}
}

func TestReplicationChange(t *testing.T) {
	c := evenly(50, 5, 3, mib)
	c.Replication = 5
	r := settle(t, &c, Limits{})
	require.Len(t, r.Moves, 100)
	c.Replication = 3
	r = settle(t, &c, Limits{})
	require.Len(t, r.Moves, 100)
	for _, m := range r.Moves {
		require.Equal(t, Surplus, m.Kind)
	}
	requireEven(t, c)
}

func TestLastReplica(t *testing.T) {
	c := evenly(1, 1, 1, mib).state(1, Draining)
	r := Plan(c, Limits{})
	require.True(t, r.Empty(), "%+v", r)
	require.Len(t, r.Problems, 2)
	require.Equal(t, "shard 1 has no destination for a new replica: every active node already has one; add a node",
		r.Problems[0])
	require.Equal(t, "replication factor 1 requires 1 active node, but there are 0 (node 1 is draining); add nodes",
		r.Problems[1])

	// Once a second node exists, the replica moves there.
	c = c.with(Node{ID: 2})
	r = Plan(c, Limits{})
	require.Equal(t, []Move{
		{Shard: 1, Add: 2, Remove: 1, Kind: Drain, Reason: "node 1 is draining: moving its replica to node 2"},
	}, r.Moves)
	require.Empty(t, r.Transfers, "no other voter can take leadership before the move")

	// If the only replica is dead, the shard cannot be repaired.
	c = c.state(1, Dead)
	r = Plan(c, Limits{})
	require.True(t, r.Empty())
	require.Equal(t,
		[]string{"shard 1 has lost quorum because too many voters are on dead nodes; restart those nodes"}, r.Problems)
}

func TestDrainWithoutDestination(t *testing.T) {
	c := evenly(3, 3, 3, mib).state(3, Draining)
	r := Plan(c, Limits{})
	require.Empty(t, r.Moves)
	require.Len(t, r.Transfers, 1, "leadership must move even if replicas cannot")
	require.Len(t, r.Problems, 2)
	require.Equal(t, "replication factor 3 requires 3 active nodes, but there are 2 (node 3 is draining); add nodes",
		r.Problems[1])

	// A fourth node has space for only one replica.
	c = c.with(Node{ID: 4, LimitBytes: mib})
	r = Plan(c, Limits{})
	require.Len(t, r.Moves, 1)
	require.Equal(t, []string{
		"shards 2, 3 have no destination for a new replica: no eligible node has enough free space; add a node or disk space",
	}, r.Problems)

	// A full node does not even accept empty replicas.
	for i := range c.Shards {
		c.Shards[i].Bytes = 0
	}
	c.Nodes[3].Full = true
	r = Plan(c, Limits{})
	require.Empty(t, r.Moves)
	require.Equal(t, []string{"shards 1, 2, 3 have no destination for a new replica: " +
		"no eligible node has enough free space; add a node or disk space"}, r.Problems)
}

// Of two draining replicas, the follower moves first, and leadership goes to an active node.
func TestLeaderGoesLast(t *testing.T) {
	for _, leader := range []uint64{1, 2} {
		c := Cluster{
			Replication: 3,
			Nodes:       []Node{{ID: 1, State: Draining}, {ID: 2, State: Draining}, {ID: 3}, {ID: 4}, {ID: 5}},
			Shards:      []Shard{{ID: 1, Voters: []uint64{1, 2, 3}, Leader: leader}},
		}
		r := Plan(c, Limits{Transfers: 1})
		require.Equal(t, 3-leader, r.Moves[0].Remove)
		require.Equal(t,
			[]Transfer{{Shard: 1, From: leader, To: 3, Reason: fmt.Sprintf("node %d is draining", leader)}}, r.Transfers)
	}
}

// If no single leadership transfer improves the balance, Plan uses a chain of transfers through
// intermediate nodes.
func TestLeaders(t *testing.T) {
	c := Cluster{Replication: 2}
	for id := uint64(1); id <= 4; id++ {
		c.Nodes = append(c.Nodes, Node{ID: id, Zone: fmt.Sprint(id)})
	}
	// Each shard has its replicas on nodes 1 and 2, 2 and 3, or 3 and 4. Each node leads one more
	// shard than the next, so no single transfer lowers the cost.
	add := func(n int, voters ...uint64) {
		for range n {
			c.Shards = append(c.Shards, Shard{ID: uint32(len(c.Shards) + 1), Voters: voters, Leader: voters[0]})
		}
	}
	add(4, 1, 2)
	add(3, 2, 3)
	add(2, 3, 4)
	add(1, 4, 3)
	r := settleLeaders(t, &c)
	held := c.held()
	for id := uint64(1); id <= 4; id++ {
		require.InDelta(t, 2.5, held[id].leaders, 0.5, "node %d of %v", id, held)
	}
	require.Len(t, r, 3, "want one transfer per hop from node 1 to node 4")
}

// settleLeaders applies planned leadership transfers until none remain. It ignores replica moves.
func settleLeaders(t *testing.T, c *Cluster) (all []Transfer) {
	for range 100 {
		r := Plan(*c, Limits{Transfers: 1})
		if len(r.Transfers) == 0 {
			return all
		}
		all = append(all, r.Transfers...)
		apply(t, c, Result{Transfers: r.Transfers})
	}
	t.Fatal("leader balancing did not converge")
	return nil
}

// When no single move helps, two replicas are exchanged, if the limits allow both moves.
func TestExchange(t *testing.T) {
	c := evenly(4, 2, 1, 400*mib)
	c.Shards[0].Bytes, c.Shards[2].Bytes = 600*mib, 600*mib // 1200 MiB on node 1, 800 MiB on node 2
	for _, l := range []Limits{{Moves: 1}, {MovesPerNode: 1}} {
		require.Empty(t, Plan(c, l).Moves)
	}
	r := Plan(c, Limits{Moves: 2, MovesPerNode: 2})
	require.Len(t, r.Moves, 2)
	require.Equal(t, "exchanging shards 1 and 2 because node 2 (2 replicas, "+
		"800 MiB) holds less data than node 1 (2 replicas, 1.2 GiB)", r.Moves[0].Reason)
	settle(t, &c, Limits{})
	require.Equal(t, c.held()[1].bytes, c.held()[2].bytes)

	// Swapping two replicas takes two moves, so Plan does not swap for a small gain in balance.
	c = evenly(4, 2, 1, 0)
	c.Shards[0].Bytes, c.Shards[1].Bytes, c.Shards[2].Bytes, c.Shards[3].Bytes = 100*mib, 99*mib, 100*mib, 60*mib
	require.Empty(t, Plan(c, Limits{}).Moves)
}

// Small fluctuations in shard size cause no moves.
func TestDrift(t *testing.T) {
	r := rand.New(rand.NewPCG(4, 4))
	c := evenly(128, 4, 3, 100*mib)
	require.True(t, Plan(c, Limits{}).Empty())
	for range 100 {
		for i := range c.Shards {
			c.Shards[i].Bytes = 90*mib + r.Uint64N(20*mib)
		}
		require.True(t, Plan(c, Limits{}).Empty())
	}
}

// Size differences below ToleranceBytes cause no moves.
func TestByteTolerance(t *testing.T) {
	c := evenly(4, 2, 1, 1*mib)
	c.Shards[0].Bytes, c.Shards[2].Bytes = 30*mib, 30*mib // 60 MiB on node 1, 2 MiB on node 2
	require.True(t, Plan(c, Limits{}).Empty(), "a 58 MiB difference is within the tolerance")
	c.Shards[0].Bytes, c.Shards[2].Bytes = 40*mib, 40*mib
	require.NotEmpty(t, Plan(c, Limits{}).Moves, "a 78 MiB difference exceeds the tolerance")
	c = evenly(4, 2, 1, 1000*mib)
	c.Shards[0].Bytes, c.Shards[2].Bytes = 1050*mib, 1050*mib
	require.True(t, Plan(c, Limits{}).Empty(), "a 100 MiB difference is within the relative tolerance")

	for seed := range uint64(clusters(2000)) {
		r := rand.New(rand.NewPCG(seed, 6))
		c := random(r)
		draw := func() {
			for i := range c.Shards {
				c.Shards[i].Bytes = r.Uint64N(mib / 2)
			}
		}
		for i := range c.Nodes {
			c.Nodes[i].LimitBytes = 0
		}
		draw()
		settle(t, &c, Limits{Moves: 1 + r.IntN(4)})
		for range 10 {
			draw()
			require.Empty(t, Plan(c, Limits{}).Moves, "seed %d\n%s", seed, &c)
		}
	}
}

// A node that drains only its leadership keeps its replicas. Plan reports no problem for it and
// still repairs shards.
func TestLeadersOnly(t *testing.T) {
	only := func(c Cluster, id uint64) Cluster {
		c.node(id).State, c.node(id).LeadersOnly = Draining, true
		return c
	}
	for _, nodes := range []int{3, 4} {
		c := only(evenly(12, nodes, 3, mib), 3)
		r := settle(t, &c, Limits{})
		require.Empty(t, r.Moves, "%d nodes", nodes)
		require.Empty(t, r.Problems, "%d nodes", nodes)
		require.Zero(t, c.held()[3].leaders)
	}
	// Replicas of a dead node are not moved to the draining node.
	c := only(evenly(12, 5, 3, mib), 3).state(2, Dead)
	r := settle(t, &c, Limits{Moves: 2})
	require.Empty(t, r.Problems)
	for _, m := range r.Moves {
		require.Equal(t, Repair, m.Kind)
		require.EqualValues(t, 2, m.Remove)
		require.NotEqual(t, uint64(3), m.Add)
	}
	require.NotEmpty(t, r.Moves)
	// If no node can take the dead node's replicas, the reported problem names the dead node but
	// not the draining one.
	c = only(evenly(3, 3, 3, mib), 3).state(2, Dead)
	require.Equal(t, []string{
		"shards 1, 2, 3 have no destination for a new replica: every active node already has one; add a node",
		"replication factor 3 requires 3 active nodes, but there are 2 (node 2 is dead); add nodes",
	}, Plan(c, Limits{}).Problems)
}

func TestBadInput(t *testing.T) {
	for _, test := range []struct {
		name string
		edit func(*Cluster)
		want string
	}{
		{
			name: "replication 0",
			edit: func(c *Cluster) { c.Replication = 0 },
			want: "replication factor must be at least 1, got 0",
		},
		{name: "node 0", edit: func(c *Cluster) { c.Nodes[0].ID = 0 }, want: "node ID must be nonzero"},
		{name: "duplicate node", edit: func(c *Cluster) { c.Nodes[0].ID = 2 }, want: "node 2 is listed twice"},
		{name: "duplicate shard", edit: func(c *Cluster) { c.Shards[0].ID = 2 }, want: "shard 2 is listed twice"},
		{
			name: "two replicas on a node",
			edit: func(c *Cluster) {
				c.Shards[0].Voters = []uint64{1, 1, 2}
			},
			want: "shard 1 has two replicas on node 1",
		},
		{
			name: "no replica",
			edit: func(c *Cluster) { c.Shards[0].Voters = nil },
			want: "shard 1 has no replicas; restore from a backup",
		},
		{
			name: "empty cluster",
			edit: func(c *Cluster) {
				*c = Cluster{Replication: 3}
			},
			want: "replication factor 3 requires 3 active nodes, but there are 0; add nodes",
		},
	} {
		t.Run(test.name, func(t *testing.T) {
			c := evenly(4, 3, 3, mib)
			test.edit(&c)
			r := Plan(c, Limits{})
			require.Empty(t, r.Moves)
			require.Equal(t, []string{test.want}, r.Problems)
		})
	}
}

// A move's reason names the nodes involved.
func TestReasons(t *testing.T) {
	c := evenly(6, 3, 3, 512*mib).zoned("a", "b", "c").with(Node{ID: 4, Zone: "a"})
	r := Plan(c, Limits{Moves: 1})
	require.Len(t, r.Moves, 1)
	require.Equal(t, "node 4 (0 replicas, 0 B) is less loaded than node 1 (6 replicas, 3.0 GiB)", r.Moves[0].Reason)

	c = evenly(6, 3, 3, mib).zoned("a", "a", "b").with(Node{ID: 4, Zone: "c"})
	r = Plan(c, Limits{Moves: 1})
	require.Len(t, r.Moves, 1)
	require.Equal(t, "node 4 (zone c) replaces node 2 (zone a): replicas will span 3 zones instead of 2",
		r.Moves[0].Reason)
}

// BenchmarkPlan measures planning for a new node with the maximum number of shards.
func BenchmarkPlan(b *testing.B) {
	c := evenly(4095, 30, 3, mib).with(Node{ID: 31})
	for b.Loop() {
		if len(Plan(c, Limits{Moves: 8}).Moves) != 8 {
			b.Fatal("no moves")
		}
	}
}

// Random placements are balanced with close to the minimum number of moves.
func TestBalanceRandomPlacement(t *testing.T) {
	moved, least := 0, 0
	for seed := range uint64(clusters(100)) {
		r := rand.New(rand.NewPCG(seed, 5))
		nodes := 4 + r.IntN(6)
		c := evenly(64+r.IntN(64), nodes, []int{1, 3}[r.IntN(2)], 0)
		skew := 1 + r.IntN(3) // bias toward low node IDs
		for i := range c.Shards {
			sh := &c.Shards[i]
			sh.Bytes = 1 + r.Uint64N(64*mib)
			sh.Voters = nil
			for len(sh.Voters) < c.Replication {
				id := uint64(nodes)
				for range skew {
					id = min(id, 1+r.Uint64N(uint64(nodes)))
				}
				if !slices.Contains(sh.Voters, id) {
					sh.Voters = append(sh.Voters, id)
				}
			}
			sh.Leader = sh.Voters[0]
		}
		start := c.clone()
		all := settle(t, &c, Limits{Moves: 4})
		requireEven(t, c)
		moved += len(all.Moves)
		least += minMoves(start, c)
	}
	t.Logf("%d moves, lower bound %d", moved, least)
	require.LessOrEqual(t, moved*10, least*12, "moves exceed 1.2 times the lower bound")
}
