package placement

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// domainsOf counts the distinct failure domains of the given nodes. It does not call spreadOf,
// which is under test.
func (c *Cluster) domainsOf(ids []uint64) (zones, racks, hosts int) {
	z, r, h := map[string]bool{}, map[[2]string]bool{}, map[[4]string]bool{}
	for _, id := range ids {
		n := c.node(id)
		if n == nil {
			continue
		}
		z[n.Zone] = true
		r[[2]string{n.Zone, n.Rack}] = true
		own := ""
		if n.Host == "" {
			own = string(rune(id))
		}
		h[[4]string{n.Zone, n.Rack, n.Host, own}] = true
	}
	return len(z), len(r), len(h)
}

func (c *Cluster) inState(ids []uint64, states ...State) []uint64 {
	return slices.DeleteFunc(slices.Clone(ids), func(id uint64) bool {
		n := c.node(id)
		return (n == nil && !slices.Contains(states, Dead)) || (n != nil && !slices.Contains(states, n.State))
	})
}

// staying returns the nodes among ids that are giving up leadership but keeping their replicas.
func (c *Cluster) staying(ids []uint64) []uint64 {
	return slices.DeleteFunc(c.inState(ids, Draining), func(id uint64) bool { return !c.node(id).LeadersOnly })
}

func (n Node) limited() bool { return n.LimitBytes > 0 || n.Full }

// checkPlan checks the invariants that every plan must satisfy.
func checkPlan(t *testing.T, c Cluster, l Limits, r Result) {
	at, coming := map[uint64]int{}, map[uint64]uint64{}
	shards := map[uint32]bool{}
	for _, m := range r.Moves {
		sh := c.shard(m.Shard)
		require.False(t, shards[m.Shard], "two moves of shard %d", m.Shard)
		shards[m.Shard] = true
		require.NotEmpty(t, m.Reason)
		alive := c.inState(sh.Voters, Active, Draining)
		require.Greater(t, 2*len(alive), len(sh.Voters), "%+v changes a shard that has no quorum", m)
		after := without(sh.Voters, m.Remove)
		if m.Add != 0 {
			n := c.node(m.Add)
			require.NotNil(t, n)
			require.Equal(t, Active, n.State, "%+v", m)
			require.NotContains(t, sh.Voters, m.Add, "%+v", m)
			after = append(after, m.Add)
		}
		if m.Remove != 0 {
			require.Contains(t, sh.Voters, m.Remove, "%+v", m)
		}
		aliveAfter := c.inState(after, Active, Draining)
		require.Greater(t, 2*len(aliveAfter), len(after), "%+v leaves no quorum of live voters", m)
		healthy := c.inState(sh.Voters, Active)
		require.GreaterOrEqual(t, len(c.inState(after, Active)), min(len(healthy), c.Replication),
			"%+v leaves fewer active voters", m)
		if m.Kind == Spread || m.Kind == Balance {
			z0, r0, h0 := c.domainsOf(healthy)
			z1, r1, h1 := c.domainsOf(c.inState(after, Active))
			require.GreaterOrEqual(t, z1, z0, "%+v: fewer zones", m)
			require.GreaterOrEqual(t, r1, r0, "%+v: fewer racks", m)
			require.GreaterOrEqual(t, h1, h0, "%+v: fewer hosts", m)
		}
		if m.Kind == Repair || m.Kind == Drain { // the destination must give the best spread
			rest := append(c.inState(without(sh.Voters, m.Remove), Active), c.staying(without(sh.Voters, m.Remove))...)
			z1, r1, h1 := c.domainsOf(append(slices.Clone(rest), m.Add))
			for _, n := range c.Nodes {
				if n.State != Active || slices.Contains(rest, n.ID) || n.limited() {
					continue
				}
				z2, r2, h2 := c.domainsOf(append(slices.Clone(rest), n.ID))
				require.LessOrEqual(t, cmp.Or(z2-z1, r2-r1, h2-h1), 0, "%+v: node %d would give a better spread\n%s", m, n.ID, &c)
			}
		}
		if slices.Contains(c.staying(sh.Voters), m.Remove) {
			require.True(t, m.Kind == Surplus && len(healthy)+len(c.staying(sh.Voters)) > c.Replication,
				"%+v removes a replica during a leaders-only drain", m)
		}
		for _, id := range []uint64{m.Add, m.Remove} {
			if n := c.node(id); n != nil && n.State != Dead {
				at[id]++
			}
		}
		if m.Add != 0 {
			coming[m.Add] += sh.Bytes
			require.False(t, c.node(m.Add).Full, "%+v: destination is full", m)
			if limit := c.node(m.Add).LimitBytes; limit > 0 {
				require.LessOrEqual(t, c.held()[m.Add].bytes+coming[m.Add], limit, "%+v: destination exceeds its byte limit", m)
			}
		}
	}
	if l.Moves > 0 {
		require.LessOrEqual(t, len(r.Moves), l.Moves)
	}
	if l.MovesPerNode > 0 {
		for id, n := range at {
			require.LessOrEqual(t, n, l.MovesPerNode, "moves at node %d", id)
		}
	}
	if l.Transfers > 0 {
		require.LessOrEqual(t, len(r.Transfers), l.Transfers)
	}
	seen := map[uint32]bool{}
	for _, tr := range r.Transfers {
		sh := c.shard(tr.Shard)
		require.False(t, seen[tr.Shard], "two transfers of shard %d", tr.Shard)
		seen[tr.Shard] = true
		require.NotEmpty(t, tr.Reason)
		require.Equal(t, sh.Leader, tr.From)
		require.Contains(t, sh.Voters, tr.To)
		require.Equal(t, Active, c.node(tr.To).State, "%+v", tr)
		for _, m := range r.Moves {
			require.False(t, m.Shard == tr.Shard && m.Remove == tr.To, "%+v transfers leadership to an outgoing replica", tr)
		}
	}
}

// checkSettled checks the invariants of a cluster whose plan is empty.
func checkSettled(t *testing.T, c Cluster, problems []string) {
	var active []uint64
	for _, n := range c.Nodes {
		if n.State == Active {
			active = append(active, n.ID)
		}
	}
	limited := slices.ContainsFunc(c.Nodes, Node.limited)
	for _, sh := range c.Shards {
		alive := c.inState(sh.Voters, Active, Draining)
		if 2*len(alive) <= len(sh.Voters) {
			require.NotEmpty(t, problems, "lost quorum was not reported\n%s", &c)
			continue
		}
		healthy := c.inState(sh.Voters, Active)
		if kept := c.staying(sh.Voters); len(active) >= c.Replication && !limited && len(kept) > 0 {
			require.Len(t, append(kept, healthy...), c.Replication, "shard %d\n%s", sh.ID, &c)
			require.Len(t, sh.Voters, c.Replication, "shard %d\n%s", sh.ID, &c)
		} else if len(active) >= c.Replication && !limited {
			require.Len(t, sh.Voters, c.Replication, "shard %d\n%s", sh.ID, &c)
			require.Len(t, healthy, c.Replication, "shard %d\n%s", sh.ID, &c)
			// Find the best possible spread by brute force.
			var best [3]int
			subsets(active, c.Replication, func(set []uint64) {
				z, r, h := c.domainsOf(set)
				if slices.Compare([]int{z, r, h}, best[:]) > 0 {
					best = [3]int{z, r, h}
				}
			})
			z, r, h := c.domainsOf(healthy)
			require.Equal(t, best, [3]int{z, r, h}, "spread of shard %d\n%s", sh.ID, &c)
		} else if len(healthy)+len(kept) < c.Replication {
			require.NotEmpty(t, problems, "under-replicated shard %d was not reported\n%s", sh.ID, &c)
		}
		if n := c.node(sh.Leader); n != nil && n.State == Draining {
			require.Empty(t, healthy, "shard %d is led by a draining node\n%s", sh.ID, &c)
		}
	}
	checkLeaders(t, c)
}

// checkLeaders checks that no single transfer would improve the leader balance.
func checkLeaders(t *testing.T, c Cluster) {
	// Shards without a quorum have no leader.
	c = c.clone()
	c.Shards = slices.DeleteFunc(c.Shards, func(sh Shard) bool {
		return 2*len(c.inState(sh.Voters, Active, Draining)) <= len(sh.Voters)
	})
	held := c.held()
	for _, sh := range c.Shards {
		from := c.node(sh.Leader)
		if from == nil || from.State != Active {
			continue
		}
		for _, id := range c.inState(sh.Voters, Active) {
			more, less := 2*held[id].leaders+1, 2*held[from.ID].leaders-1
			require.GreaterOrEqual(t, more, less, "shard %d should be led by node %d and not %d\n%s", sh.ID, id, from.ID, &c)
		}
	}
}

func subsets(ids []uint64, k int, visit func([]uint64)) {
	var rec func(from int, set []uint64)
	rec = func(from int, set []uint64) {
		if len(set) == k {
			visit(set)
			return
		}
		for i := from; i < len(ids); i++ {
			rec(i+1, append(set[:len(set):len(set)], ids[i]))
		}
	}
	rec(0, nil)
}

func randomLimits(r *rand.Rand) Limits {
	return Limits{Moves: r.IntN(5), MovesPerNode: r.IntN(3), Transfers: r.IntN(4)}
}

// From a random state, every plan is valid and the cluster converges, even if some steps fail.
func TestRandomClusters(t *testing.T) {
	for seed := range uint64(clusters(6000)) {
		walk(t, seed)
	}
}

func walk(t *testing.T, seed uint64) {
	r := rand.New(rand.NewPCG(seed, 1))
	c := random(r)
	var l Limits
	var plan Result
	defer func() {
		if t.Failed() {
			t.Logf("seed %d, limits %+v, plan %+v\n%s", seed, l, plan, &c)
		}
	}()
	for range 2000 {
		l = randomLimits(r)
		plan = Plan(c.clone(), l)
		checkPlan(t, c, l, plan)
		if plan.Empty() {
			checkSettled(t, c, plan.Problems)
			return
		}
		for _, tr := range plan.Transfers {
			if r.IntN(4) > 0 {
				apply(t, &c, Result{Transfers: []Transfer{tr}})
			}
		}
		for _, m := range plan.Moves {
			if r.IntN(4) > 0 {
				applyMove(t, &c, m)
			}
		}
	}
	t.Fatal("placement did not converge")
}

// Plan does not modify its input or depend on the order of nodes, shards and replicas.
func TestOrderDoesNotMatter(t *testing.T) {
	for seed := range uint64(clusters(2000)) {
		r := rand.New(rand.NewPCG(seed, 2))
		c := random(r)
		l := randomLimits(r)
		before := c.clone()
		want := Plan(c, l)
		require.Equal(t, before, c, "seed %d: the input was changed", seed)
		r.Shuffle(len(c.Nodes), func(i, j int) { c.Nodes[i], c.Nodes[j] = c.Nodes[j], c.Nodes[i] })
		r.Shuffle(len(c.Shards), func(i, j int) { c.Shards[i], c.Shards[j] = c.Shards[j], c.Shards[i] })
		for i := range c.Shards {
			v := c.Shards[i].Voters
			r.Shuffle(len(v), func(i, j int) { v[i], v[j] = v[j], v[i] })
		}
		require.Equal(t, want, Plan(c, l), "seed %d", seed)
	}
}

// Only about one replica move in 20 undoes or repeats an earlier move, even in small clusters that
// start with a poor placement.
func TestLowChurn(t *testing.T) {
	again, total := 0, 0
	for seed := range uint64(clusters(3000)) {
		r := rand.New(rand.NewPCG(seed, 3))
		c := random(r)
		type place struct {
			shard uint32
			node  uint64
		}
		added, removed := map[place]bool{}, map[place]bool{}
		for _, m := range settle(t, &c, Limits{Moves: 1 + r.IntN(4)}).Moves {
			total++
			if added[place{m.Shard, m.Remove}] || removed[place{m.Shard, m.Add}] {
				again++
			}
			added[place{m.Shard, m.Add}], removed[place{m.Shard, m.Remove}] = true, true
		}
	}
	t.Logf("%d of %d moves undid or redid an earlier one of the same shard", again, total)
	require.LessOrEqual(t, again*100, 6*total, "%d of %d moves revised an earlier move", again, total)
}
