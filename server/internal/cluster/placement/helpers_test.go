package placement

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// apply executes a plan on c. If a leader's replica is removed, a remaining voter takes over.
func apply(t testing.TB, c *Cluster, r Result) {
	for _, tr := range r.Transfers {
		sh := c.shard(tr.Shard)
		require.Equal(t, sh.Leader, tr.From, "transfer of shard %d from a node that does not lead it", tr.Shard)
		require.Contains(t, sh.Voters, tr.To, "transfer of shard %d to a non-voter", tr.Shard)
		sh.Leader = tr.To
	}
	for _, m := range r.Moves {
		applyMove(t, c, m)
	}
}

func applyMove(t testing.TB, c *Cluster, m Move) {
	sh := c.shard(m.Shard)
	require.False(t, m.Add == 0 && m.Remove == 0, "move neither adds nor removes a replica")
	if m.Add != 0 {
		require.NotContains(t, sh.Voters, m.Add, "%+v: two replicas on one node", m)
		sh.Voters = append(sh.Voters, m.Add)
	}
	if m.Remove != 0 {
		require.Contains(t, sh.Voters, m.Remove, "%+v removes a nonexistent replica", m)
		sh.Voters = without(sh.Voters, m.Remove)
	}
	if !slices.Contains(sh.Voters, sh.Leader) {
		sh.Leader = 0
		for _, v := range sh.Voters {
			if n := c.node(v); n != nil && n.State != Dead {
				sh.Leader = v
				break
			}
		}
	}
}

func without(ids []uint64, id uint64) []uint64 {
	return slices.DeleteFunc(slices.Clone(ids), func(x uint64) bool { return x == id })
}

func (c *Cluster) shard(id uint32) *Shard {
	for i := range c.Shards {
		if c.Shards[i].ID == id {
			return &c.Shards[i]
		}
	}
	return nil
}

func (c *Cluster) node(id uint64) *Node {
	for i := range c.Nodes {
		if c.Nodes[i].ID == id {
			return &c.Nodes[i]
		}
	}
	return nil
}

func (c *Cluster) clone() Cluster {
	out := *c
	out.Nodes = slices.Clone(c.Nodes)
	out.Shards = slices.Clone(c.Shards)
	for i := range out.Shards {
		out.Shards[i].Voters = slices.Clone(out.Shards[i].Voters)
	}
	return out
}

// String formats the cluster for failure messages.
func (c *Cluster) String() string {
	var b strings.Builder
	fmt.Fprintf(&b, "replication %d\n", c.Replication)
	for _, n := range c.Nodes {
		fmt.Fprintf(&b, "node %d %s (leaders only: %v) zone %q rack %q host %q limit %d full %v\n",
			n.ID, n.State, n.LeadersOnly, n.Zone, n.Rack, n.Host, n.LimitBytes, n.Full)
	}
	for _, s := range c.Shards {
		fmt.Fprintf(&b, "shard %d voters %v leader %d, %d bytes\n", s.ID, s.Voters, s.Leader, s.Bytes)
	}
	return b.String()
}

// settle applies plans until one is empty and returns all steps taken. It fails the test if the
// cluster does not converge.
func settle(t testing.TB, c *Cluster, l Limits) (all Result) {
	t.Helper()
	bound := 20 * (len(c.Shards)*c.Replication + len(c.Nodes) + 5)
	for range bound {
		r := Plan(*c, l)
		if r.Empty() {
			all.Problems = r.Problems
			return all
		}
		all.Moves = append(all.Moves, r.Moves...)
		all.Transfers = append(all.Transfers, r.Transfers...)
		apply(t, c, r)
	}
	t.Fatalf("no convergence after %d plans:\n%s", bound, c)
	return all
}

// evenly returns a cluster with replicas assigned round-robin.
func evenly(shards, nodes, replication int, bytes uint64) Cluster {
	c := Cluster{Replication: replication}
	for i := range nodes {
		c.Nodes = append(c.Nodes, Node{ID: uint64(i + 1)})
	}
	for i := range shards {
		sh := Shard{ID: uint32(i + 1), Bytes: bytes}
		for j := range min(replication, nodes) {
			sh.Voters = append(sh.Voters, uint64((i+j)%nodes+1))
		}
		sh.Leader = sh.Voters[0]
		c.Shards = append(c.Shards, sh)
	}
	return c
}

// held is the load on one node.
type held struct {
	replicas, leaders int
	bytes             uint64
}

func (c *Cluster) held() map[uint64]held {
	out := map[uint64]held{}
	for _, n := range c.Nodes {
		out[n.ID] = held{}
	}
	for _, s := range c.Shards {
		for _, v := range s.Voters {
			h := out[v]
			h.replicas++
			h.bytes += s.Bytes
			out[v] = h
		}
		h := out[s.Leader]
		h.leaders++
		out[s.Leader] = h
	}
	return out
}

// random returns a random cluster, which may have any combination of placement problems.
func random(r *rand.Rand) Cluster {
	c := Cluster{Replication: []int{1, 3, 3, 3, 5}[r.IntN(5)]}
	nodes := 1 + r.IntN(9)
	zones, racks := r.IntN(4), r.IntN(3)
	for i := range nodes {
		n := Node{ID: uint64(i + 1)}
		if zones > 0 {
			n.Zone = fmt.Sprintf("z%d", r.IntN(zones))
		}
		if racks > 0 {
			n.Rack = fmt.Sprintf("r%d", r.IntN(racks))
		}
		if r.IntN(3) == 0 {
			n.Host = fmt.Sprintf("h%d", r.IntN(4))
		}
		if r.IntN(6) == 0 {
			n.State = State(1 + r.IntN(2))
			n.LeadersOnly = r.IntN(2) == 0
		}
		c.Nodes = append(c.Nodes, n)
	}
	mean := uint64(1) << r.IntN(30)
	for i := range r.IntN(24) {
		sh := Shard{ID: uint32(i + 1), Bytes: r.Uint64N(2 * mean)}
		for _, n := range r.Perm(nodes)[:min(nodes, c.Replication)] {
			sh.Voters = append(sh.Voters, uint64(n+1))
		}
		if r.IntN(4) == 0 { // drop a voter, or add an unknown node or a voter
			switch k := r.IntN(3); {
			case k == 0 && len(sh.Voters) > 1:
				sh.Voters = sh.Voters[1:]
			case k == 1:
				sh.Voters = append(sh.Voters, 1000+r.Uint64N(3))
			default:
				if id := uint64(1 + r.IntN(nodes)); !slices.Contains(sh.Voters, id) {
					sh.Voters = append(sh.Voters, id)
				}
			}
		}
		if r.IntN(5) > 0 {
			sh.Leader = sh.Voters[r.IntN(len(sh.Voters))]
		}
		c.Shards = append(c.Shards, sh)
	}
	if r.IntN(4) == 0 { // limit the capacity of some nodes
		for i := range c.Nodes {
			if r.IntN(2) == 0 {
				c.Nodes[i].LimitBytes = 1 + r.Uint64N(1+mean*uint64(len(c.Shards)))
				c.Nodes[i].Full = r.IntN(3) == 0
			}
		}
	}
	return c
}

// clusters returns the number of random clusters to test, which is lower under -short.
func clusters(n int) int {
	if testing.Short() {
		return n / 20
	}
	return n
}
