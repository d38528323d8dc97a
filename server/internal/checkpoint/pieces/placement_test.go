package pieces

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peerhealth"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// testRecords returns the registry of a cluster whose hosts alternate between two racks.
func testRecords(hosts, nodesPerHost int) (records []*kvdv1.NodeRecord) {
	for i := range hosts * nodesPerHost {
		host := i / nodesPerHost
		records = append(records, &kvdv1.NodeRecord{
			NodeId: uint64(i + 1),
			State:  meta.Active,
			Rack:   fmt.Sprint(host % 2),
			Host:   fmt.Sprint(host),
		})
	}
	return records
}

func testView(records []*kvdv1.NodeRecord, states map[uint64]peerhealth.HolderState) view {
	m := newMembers(records, 1)
	return view{members: m, health: states, required: min(2, max(m.staying, 1))}
}

func anyMember(*member) bool { return true }

func TestPartners(t *testing.T) {
	for hosts := 2; hosts <= 9; hosts++ {
		for nodesPerHost := 1; nodesPerHost <= 3; nodesPerHost++ {
			v := testView(testRecords(hosts, nodesPerHost), nil)
			received := map[*member]int{}
			unpaired := 0
			for _, m := range v.all {
				second := v.choose(choice{holders: []*member{m}, eligible: anyMember})
				require.Same(t, m.partner, second)
				require.NotEqual(t, m.GetHost(), second.GetHost())
				if hosts%2 == 0 {
					require.NotEqual(t, m.GetRack(), second.GetRack())
				}
				received[second]++
				if second.partner != m {
					unpaired++
				}
			}
			require.Len(t, received, len(v.all), "every node receives from one other")
			require.Equal(t, 3*(len(v.all)%2), unpaired)
		}
	}
}

func TestChoiceOfHolders(t *testing.T) {
	records := testRecords(4, 2)
	first := func(v view, c choice) uint64 {
		c.eligible = anyMember
		return v.choose(c).GetNodeId()
	}
	owners := map[uint64]bool{}
	substitutes := map[uint64]bool{}
	for n := range int64(200) {
		id := pieceID{first: n * layout.PieceChunks}
		v := testView(records, nil)
		owners[first(v, choice{piece: id})] = true
		require.Contains(t, []uint64{3, 4}, first(v, choice{piece: id, local: []uint64{3, 4, 99}}))
		require.EqualValues(t, 4, first(v, choice{piece: id, local: []uint64{3, 4}, failed: []uint64{3}}))

		writer := v.byID[1]
		v.health = map[uint64]peerhealth.HolderState{writer.partner.GetNodeId(): peerhealth.Down}
		substitutes[first(v, choice{piece: id, holders: []*member{writer}})] = true
		v.health = map[uint64]peerhealth.HolderState{8: peerhealth.Penalized}
		for node := uint64(3); node < 8; node++ {
			v.health[node] = peerhealth.Down
		}
		require.EqualValues(t, 8, first(v, choice{piece: id, holders: []*member{writer}}), "another host comes first")
		v.health[8] = peerhealth.Down
		require.EqualValues(t, 2, first(v, choice{piece: id, holders: []*member{writer}}), "any two nodes will do")
	}
	require.Len(t, owners, len(records))
	require.Len(t, substitutes, 3, "the other nodes of the other rack share the load")
}

func TestServersTakeCopiesOnlyIfNoCacheNodeCan(t *testing.T) {
	records := testRecords(6, 1)
	for _, r := range records[3:] {
		r.Role = kvdv1.Role_ROLE_CACHE
		r.Zone = "spot"
	}
	v := testView(records, map[uint64]peerhealth.HolderState{})
	c := choice{holders: []*member{v.byID[4]}, eligible: anyMember}
	for range 2 {
		second := v.choose(c)
		require.Equal(t, "spot", second.GetZone())
		v.health[second.GetNodeId()] = peerhealth.Down
	}
	require.False(t, meta.IsCache(v.choose(c).NodeRecord))
}

// From any state, repair ends with the best copies that the cluster allows, and never drops one too early.
func TestRepairConverges(t *testing.T) {
	rnd := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	states := []kvdv1.NodeState{meta.Active, meta.Active, meta.Active, meta.Draining, meta.Removed}
	for range 2000 {
		records := testRecords(1+rnd.IntN(4), 1+rnd.IntN(2))
		holders := map[uint64]peerhealth.HolderState{}
		p := &kvdv1.Piece{BlobId: make([]byte, len(layout.ValueID{}))}
		for _, r := range records {
			r.State = states[rnd.IntN(len(states))]
			if rnd.IntN(4) == 0 {
				holders[r.NodeId] = peerhealth.Dead
			}
			for rnd.IntN(3) == 0 {
				p.Copies = append(p.Copies, &kvdv1.PieceCopy{Id: rnd.Uint64(), NodeId: r.NodeId, Synced: rnd.IntN(4) > 0})
			}
		}
		v := testView(records, holders)
		g := goal{extraCopy: rnd.IntN(2) == 0}
		readable := v.countReachable(v.syncedMembers(p)) > 0

		for m := g.target(v, p, nil); m != nil; m = g.target(v, p, nil) {
			require.True(t, readable && v.ready(m))
			p.Copies = append(p.Copies, &kvdv1.PieceCopy{Id: rnd.Uint64(), NodeId: m.GetNodeId(), Synced: true})
		}
		surplus := g.surplus(v, p)
		p.Copies = slices.DeleteFunc(p.Copies, func(c *kvdv1.PieceCopy) bool { return slices.Contains(surplus, c.Id) })
		if len(surplus) > 0 {
			require.Equal(t, Safe, v.condition(p))
		}
		require.Nil(t, g.target(v, p, nil), "dropping undid the repair")

		ready := slices.DeleteFunc(slices.Clone(v.all), func(m *member) bool { return !v.ready(m) })
		if !readable || len(ready) < v.required {
			require.Empty(t, surplus)
			continue
		}
		require.Len(t, p.Copies, min(g.copies(v), len(ready)))
		require.Subset(t, ready, v.syncedMembers(p))
		require.Equal(t, min(len(p.Copies), countHosts(ready)), countHosts(v.syncedMembers(p)))
	}
}

func countHosts(ms []*member) int {
	hosts := map[string]bool{}
	for _, m := range ms {
		hosts[m.GetHost()] = true
	}
	return len(hosts)
}
