package meta

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A fleet is a registry without a Raft log.
type fleet struct {
	nodes  []*kvdv1.NodeRecord
	lastID uint64
}

// add adds n nodes like the given one. Each has its own host, unless that is set.
func (f *fleet) add(n int, like *kvdv1.NodeRecord) {
	for range n {
		f.lastID++
		node := &kvdv1.NodeRecord{
			NodeId:      f.lastID,
			State:       Active,
			Role:        like.GetRole(),
			HasWriteDir: like.GetHasWriteDir(),
			Zone:        like.GetZone(),
			Rack:        like.GetRack(),
			Host:        like.GetHost(),
		}
		if node.Host == "" {
			node.Host = fmt.Sprint("host-", f.lastID)
		}
		f.nodes = append(f.nodes, node)
		repairPairs(f.nodes)
	}
}

// changedPartners counts the nodes that are in both maps with different partners.
func changedPartners(before, after map[uint64]*kvdv1.NodeRecord) (changed int) {
	for id, old := range before {
		if now := after[id]; now != nil && now.GetNodeId() != old.GetNodeId() {
			changed++
		}
	}
	return changed
}

var spotNode = &kvdv1.NodeRecord{Role: kvdv1.Role_ROLE_CACHE, Zone: "spot"}

func TestSmallServersTakeNoCopiesOfCacheNodes(t *testing.T) {
	f := &fleet{}
	f.add(3, &kvdv1.NodeRecord{Zone: "stable"})
	f.add(1, spotNode)
	require.False(t, IsCache(Partners(f.nodes)[4]), "no other cache node can take its copies")

	f.add(63, spotNode)
	before := Partners(f.nodes)
	for _, n := range f.nodes {
		require.Equal(t, n.GetRole(), before[n.GetNodeId()].GetRole())
	}
	counts := CountPairs(f.nodes)
	require.EqualValues(t, 3+32, counts.GetTotal())
	require.EqualValues(t, 3+32, counts.GetSameZone())
	require.Zero(t, counts.GetSameHost())

	f.add(1, spotNode)
	require.Equal(t, 1, changedPartners(before, Partners(f.nodes)))
}

func TestServerWithAWriteDirTakesOneCacheNodesCopies(t *testing.T) {
	f := &fleet{}
	f.add(2, &kvdv1.NodeRecord{Zone: "stable", HasWriteDir: true})
	f.add(1, &kvdv1.NodeRecord{Zone: "stable"})
	f.add(1, &kvdv1.NodeRecord{Zone: "spot", HasWriteDir: true})
	f.add(7, spotNode)
	var servers []uint64
	for id, partner := range Partners(f.nodes) {
		if IsCache(FindNode(f.nodes, id)) && !IsCache(partner) {
			servers = append(servers, partner.GetNodeId())
		}
	}
	require.ElementsMatch(t, []uint64{1, 2}, servers)
}

// After any history of joins and losses, the pairs are as far apart as they can be, and few of them
// have changed in each step.
func TestPartnersAreSuitableAndStable(t *testing.T) {
	// One step causes at most an exchange for each kind of failure domain, and moves the odd node.
	const maxChanged = 16
	rnd := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	fleets := 100
	if testutil.Brief() {
		fleets = 5
	}
	for range fleets {
		zones := 1 + rnd.IntN(3)
		racks := 1 + rnd.IntN(3)
		hosts := 1 + rnd.IntN(20)
		f := &fleet{}
		for step := range 120 {
			before := Partners(f.nodes)
			wasCrowded := crowded(f.nodes)
			if len(f.nodes) > 0 && rnd.IntN(120) < step*2/3 {
				i := rnd.IntN(len(f.nodes))
				f.nodes = slices.Delete(f.nodes, i, i+1)
				repairPairs(f.nodes)
			} else {
				like := &kvdv1.NodeRecord{
					Role: kvdv1.Role_ROLE_CACHE,
					Zone: fmt.Sprint(min(rnd.IntN(zones), rnd.IntN(zones))),
					Rack: fmt.Sprint(rnd.IntN(racks)),
					Host: fmt.Sprint(rnd.IntN(hosts)),
				}
				if rnd.IntN(8) == 0 {
					like.Role = kvdv1.Role_ROLE_SERVER
				}
				f.add(1, like)
			}
			servers, caches := byRole(f.nodes)
			requireOptimalPairs(t, servers)
			requireOptimalPairs(t, caches)
			requireOtherHosts(t, f.nodes)
			// Nodes that cannot pair across hosts need substitutes, which can all change at once.
			if !wasCrowded && !crowded(f.nodes) {
				require.LessOrEqual(t, changedPartners(before, Partners(f.nodes)), maxChanged)
			}
		}
	}
}

// crowded reports whether some stored pair shares a host.
func crowded(nodes []*kvdv1.NodeRecord) bool {
	return slices.ContainsFunc(nodes, func(n *kvdv1.NodeRecord) bool {
		return SameHost(n, FindNode(nodes, n.GetPairedWith()))
	})
}

// requireOptimalPairs checks the stored pairs of one role. Only a domain with more than half of the
// nodes has to contain any.
func requireOptimalPairs(t *testing.T, nodes []*kvdv1.NodeRecord) {
	unpaired := 0
	for level := 1; level <= 3; level++ {
		largest := 0
		inside := 0
		for _, n := range nodes {
			size := 0
			for _, other := range nodes {
				if SharedDomains(n, other) >= level {
					size++
				}
			}
			largest = max(largest, size)
			switch other := FindNode(nodes, n.GetPairedWith()); {
			case other == nil && level == 1:
				unpaired++
			case other != nil && SharedDomains(n, other) >= level:
				inside++
			}
		}
		require.Equal(t, max(2*largest-len(nodes), 0)/2, inside/2, "pairs that share %d domains", level)
	}
	require.Equal(t, len(nodes)%2, unpaired)
}

func requireOtherHosts(t *testing.T, nodes []*kvdv1.NodeRecord) {
	partners := Partners(nodes)
	for _, n := range nodes {
		elsewhere := func(other *kvdv1.NodeRecord) bool { return !SameHost(n, other) }
		if !slices.ContainsFunc(nodes, elsewhere) {
			continue
		}
		partner := partners[n.GetNodeId()]
		if partner == nil || !elsewhere(partner) {
			t.Fatalf("%v has the partner %v", n, partner)
		}
		canKeepRole := slices.ContainsFunc(nodes, func(other *kvdv1.NodeRecord) bool {
			return elsewhere(other) && IsCache(other) == IsCache(n)
		})
		if canKeepRole && IsCache(partner) != IsCache(n) {
			t.Fatalf("%v has the partner %v, of another role", n, partner)
		}
	}
}

func TestRegistryStoresPairs(t *testing.T) {
	f := newFixture(t)
	for i, zone := range []string{"a", "a", "b", "a"} {
		op := joinOp(uint64(100+i), "c:1")
		op.GetJoin().Role = kvdv1.Role_ROLE_CACHE
		op.GetJoin().Zone = zone
		f.applyNode(op)
	}
	moved := &kvdv1.NodeRecord{NodeId: 6, Incarnation: 103, Zone: "b"}
	f.applyNode(&kvdv1.NodeOp{Change: &kvdv1.NodeOp_Update{Update: moved}})
	f.reopen()
	for id := uint64(3); id <= 6; id++ {
		n := f.Registry.Find(id)
		other := f.Registry.Find(n.GetPairedWith())
		require.Equal(t, id, other.GetPairedWith())
		require.NotEqual(t, n.GetZone(), other.GetZone())
	}

	left := f.Registry.Find(3).GetPairedWith()
	f.applyNode(Forget(3))
	f.reopen()
	require.Zero(t, f.Registry.Find(left).GetPairedWith())
}
