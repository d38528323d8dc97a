package client

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/test/testutil"
	"github.com/kvd-io/kvd/storage/layout"
)

// push sends a topology update to the node's sessions.
func (n *fakeNode) push(t *kvdv1.Topology) {
	n.c.mu.Lock()
	defer n.c.mu.Unlock()
	for _, l := range n.c.listeners[n] {
		l <- t
	}
}

// routeLocked returns the node's view of a shard.
func (n *fakeNode) routeLocked(s uint32) *kvdv1.Route {
	rec := n.readRecord(s)
	r := &kvdv1.Route{
		Shard: s, LeaderNode: n.c.leader[s], ConfigId: rec.ConfigID, Voters: n.c.voters, VotersOutgoing: n.c.outgoing,
		Local: &kvdv1.LocalReplica{Slot: s, Record: layout.AppendRecord(nil, rec)},
	}
	if n.real != nil {
		n.real.describe(s, r.Local)
	}
	if t := n.tables[s]; t != nil {
		r.Local.Table = &kvdv1.IndexTable{
			LayoutGen: rec.LayoutGen, TableId: t.t.ID, Region: t.t.Place.Region, Offset: t.t.Place.Offset,
			Buckets: t.t.Buckets, Overflow: t.t.Overflow,
		}
	}
	return r
}

func (n *fakeNode) members() []*kvdv1.Member {
	n.c.mu.Lock()
	defer n.c.mu.Unlock()
	return n.membersLocked()
}

func (n *fakeNode) membersLocked() (list []*kvdv1.Member) {
	for _, m := range n.c.nodes {
		if n.c.removed[m.id] {
			continue
		}
		list = append(list, &kvdv1.Member{NodeId: m.id, Address: m.addr})
	}
	return list
}

// pushRoute makes a node push its current route for shard 1.
func (f *fixture) pushRoute(node uint64) {
	n := f.nodes[node-1]
	var r *kvdv1.Route
	f.locked(func() { r = n.routeLocked(1) })
	n.push(&kvdv1.Topology{Routes: []*kvdv1.Route{r}})
}

// awaitUpdates waits until the client has applied the given number of topology updates since the
// given Stats were taken.
func (f *fixture) awaitUpdates(t testing.TB, before Stats, times uint64) {
	t.Helper()
	testutil.Eventually(t, "topology updates", func() bool { return f.c.Stats().Sub(before).TopologyUpdates == times })
}

func (f *fixture) routedLeader() uint64 {
	if r := f.c.cluster().shard[1].route.Load(); r != nil {
		return r.leader.nodeID
	}
	return 0
}

func (f *fixture) routeCalls() (n int) {
	f.locked(func() { n = f.routes })
	return n
}

// Route updates that the nodes push let the client follow a leader change without retries or Routes
// calls.
func TestPushedRoutes(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, fakeOptions{}, netOptions{}, nil)
		f.put(theKey, "1")
		f.want(t, theKey, "1")
		_, err := f.c.Put(ctxFor(t, time.Minute), []byte(theKey), []byte("2"))
		require.NoError(t, err)
		calls := f.routeCalls()
		stats := f.during(func() {
			before := f.c.Stats()
			f.locked(func() { f.elect(1, 2, 6) })
			f.pushRoute(1) // the former leader
			f.pushRoute(2)
			f.awaitUpdates(t, before, 2)
			f.want(t, theKey, "2")
			_, err := f.c.Put(ctxFor(t, time.Minute), []byte(theKey), []byte("3"))
			require.NoError(t, err)
			f.want(t, theKey, "3")
			// Change the Raft configuration within the same term.
			before = f.c.Stats()
			f.locked(func() {
				f.voters = []uint64{2, 3}
				for _, n := range f.nodes {
					rec := n.readRecord(1)
					rec.ConfigID = 9
					n.writeRecord(1, rec)
				}
			})
			f.pushRoute(2)
			f.awaitUpdates(t, before, 1)
			f.want(t, theKey, "3")
		})
		require.EqualValues(t, 2, f.routedLeader())
		require.Equal(t, []uint64{2, 3}, f.c.cluster().shard[1].route.Load().voters)
		require.Empty(t, stats.Retries)
		require.Empty(t, stats.Fallbacks)
		require.Zero(t, stats.WriteRetries)
		require.Equal(t, calls, f.routeCalls(), "unexpected Routes calls")
	})
}

// If no update is pushed, a failed attempt triggers a route refresh and the get still succeeds.
func TestRouteRefreshWithoutPush(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := &fixture{fakeCluster: newFakeCluster(t, fakeOptions{nodes: 3, shards: 1})}
		for _, n := range f.nodes {
			n.noPush = true
		}
		f.net = &fakeNet{c: f.fakeCluster, name: "fake"}
		f.c = f.dial(t, f.net, nil)
		f.ready(t)
		f.put(theKey, "1")
		f.want(t, theKey, "1")
		calls := f.routeCalls()
		stats := f.during(func() {
			f.locked(func() { f.elect(1, 2, 6) })
			f.want(t, theKey, "1")
		})
		require.Zero(t, stats.TopologyUpdates)
		require.NotEmpty(t, stats.Retries)
		require.Greater(t, f.routeCalls(), calls)
		require.EqualValues(t, 2, f.routedLeader())
	})
}

// Pushed routes with an older term or applied index are ignored.
func TestOutdatedPushIgnored(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, fakeOptions{}, netOptions{}, nil)
		f.put(theKey, "1")
		f.want(t, theKey, "1")
		var past, older *kvdv1.Route
		f.locked(func() { past = f.nodes[0].routeLocked(1) }) // node 1 is the leader in term 5
		before := f.c.Stats()
		f.locked(func() { f.elect(1, 2, 6) })
		f.locked(func() { older = f.nodes[1].routeLocked(1) })
		f.put(theKey, "2")
		f.pushRoute(2)
		f.awaitUpdates(t, before, 1)
		require.EqualValues(t, 2, f.routedLeader())
		route := f.c.cluster().shard[1].route.Load()
		f.nodes[0].push(&kvdv1.Topology{Routes: []*kvdv1.Route{past}})
		f.awaitUpdates(t, before, 2)
		require.Same(t, route, f.c.cluster().shard[1].route.Load())
		applied := f.c.sessionOf(2).replicas[1].info.Load().record.Applied
		require.Greater(t, applied, layoutApplied(t, older))
		f.nodes[1].push(&kvdv1.Topology{Routes: []*kvdv1.Route{older}})
		f.awaitUpdates(t, before, 3)
		require.Equal(t, applied, f.c.sessionOf(2).replicas[1].info.Load().record.Applied)
		// Routes with another node's control record or an invalid shard are also ignored.
		f.locked(func() { f.elect(1, 3, 7) })
		var foreign *kvdv1.Route
		f.locked(func() { foreign = f.nodes[2].routeLocked(1) })
		f.nodes[1].push(&kvdv1.Topology{Routes: []*kvdv1.Route{foreign, {Shard: 99}, {}}})
		f.awaitUpdates(t, before, 4)
		require.Same(t, route, f.c.cluster().shard[1].route.Load())
	})
}

func layoutApplied(t testing.TB, r *kvdv1.Route) uint64 {
	rec, ok := layout.DecodeRecord(r.GetLocal().GetRecord())
	require.True(t, ok)
	return rec.Applied
}

// known returns the IDs of the nodes that the client knows.
func (c *Client) known() (ids []uint64) {
	for _, n := range c.sortedNodes() {
		ids = append(ids, n.id)
	}
	return ids
}

// The member list with the highest version wins, regardless of which node sent it.
func TestPushedMembers(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, fakeOptions{nodes: 5}, netOptions{}, nil)
		member := func(id uint64) *kvdv1.Member {
			return &kvdv1.Member{NodeId: id, Address: f.nodes[id-1].addr}
		}
		of := func(ids ...uint64) (list []*kvdv1.Member) {
			for _, id := range ids {
				list = append(list, member(id))
			}
			return list
		}
		push := func(node uint64, version uint64, list []*kvdv1.Member) {
			before := f.c.Stats()
			f.nodes[node-1].push(&kvdv1.Topology{Members: list, MembersVersion: version})
			f.awaitUpdates(t, before, 1)
		}
		require.Equal(t, []uint64{1, 2, 3, 4, 5}, f.c.known())
		left := f.c.sessionOf(4)
		push(2, 20, of(1, 2, 3))
		require.Equal(t, []uint64{1, 2, 3}, f.c.known())
		testutil.Eventually(t, "the removed node's session to end", left.ended.Load)
		push(1, 10, of(1, 2, 3, 4, 5)) // node 1 is behind
		require.Equal(t, []uint64{1, 2, 3}, f.c.known())
		f.c.applyMembers(of(1, 2, 3, 4, 5), 0) // an unversioned list cannot restore removed nodes
		require.Equal(t, []uint64{1, 2, 3}, f.c.known())
		f.c.applyMembers([]*kvdv1.Member{member(1), {NodeId: 6, Address: "127.0.0.1:1"}}, 0)
		require.Equal(t, []uint64{1, 2, 3, 6}, f.c.known(), "an unversioned list can add a higher node ID")
		push(1, 21, of(1, 2, 3))
		require.Equal(t, []uint64{1, 2, 3}, f.c.known())
		push(1, 22, nil)
		require.Equal(t, []uint64{1, 2, 3}, f.c.known(), "an empty member list must be ignored")
		push(3, 23, of(1, 2, 3, 5))
		testutil.Eventually(t, "a session with the new node", func() bool { return f.c.sessionOf(5) != nil })
	})
}

// The client keeps working after its only endpoint and all other original nodes are replaced.
func TestOnlyEndpointLeaves(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := &fixture{fakeCluster: newFakeCluster(t, fakeOptions{nodes: 5, shards: 1})}
		f.locked(func() { f.version, f.removed[4], f.removed[5] = 1, true, true })
		f.net = &fakeNet{c: f.fakeCluster, name: "fake"}
		f.c = f.dial(t, f.net, func(c *Config) { c.Endpoints = []string{f.nodes[0].addr} })
		testutil.Eventually(t, "sessions with three nodes", func() bool { return len(f.c.liveSessions()) == 3 })
		f.put(theKey, "1")
		f.want(t, theKey, "1")

		step := func(from, leader, term uint64, voters []uint64, leave []uint64, join ...uint64) {
			f.locked(func() {
				f.version++
				for _, id := range leave {
					f.removed[id] = true
				}
				for _, id := range join {
					delete(f.removed, id)
				}
				f.voters = voters
				f.elect(1, leader, term)
			})
			n := f.nodes[from-1]
			n.push(&kvdv1.Topology{Members: n.members(), MembersVersion: f.version})
			for _, id := range join {
				testutil.Eventually(t, "a session with the new node", func() bool { return f.c.sessionOf(id) != nil })
			}
			f.pushRoute(leader)
			for _, id := range leave {
				f.nodes[id-1].kill()
			}
			f.want(t, theKey, "1")
		}
		step(1, 4, 6, []uint64{4, 2, 3}, []uint64{1}, 4)
		step(4, 5, 7, []uint64{4, 5}, []uint64{2, 3}, 5)
		require.Equal(t, []uint64{4, 5}, f.c.known())
		_, err := f.c.Put(ctxFor(t, time.Minute), []byte(theKey), []byte("2"))
		require.NoError(t, err)
		f.want(t, theKey, "2")
	})
}

// If every known node is replaced while the client is disconnected, it rediscovers the cluster
// through its endpoints.
func TestRediscoverReplacedCluster(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := &fixture{fakeCluster: newFakeCluster(t, fakeOptions{nodes: 5, shards: 1})}
		f.locked(func() { f.version, f.removed[4], f.removed[5] = 1, true, true })
		f.net = &fakeNet{c: f.fakeCluster, name: "fake"}
		f.c = f.dial(t, f.net, func(c *Config) { c.Endpoints = []string{f.nodes[0].addr, f.nodes[3].addr} })
		testutil.Eventually(t, "sessions with three nodes", func() bool { return len(f.c.liveSessions()) == 3 })
		f.put(theKey, "1")
		f.want(t, theKey, "1")

		f.locked(func() {
			f.version++
			for id := uint64(1); id <= 3; id++ {
				f.removed[id] = true
			}
			delete(f.removed, 4)
			delete(f.removed, 5)
			f.voters = []uint64{4, 5}
			f.elect(1, 4, 6)
		})
		for _, n := range f.nodes[:3] {
			n.kill()
		}
		again := f.dial(t, f.net, func(c *Config) { c.Endpoints = []string{f.nodes[0].addr, f.nodes[3].addr} })
		v, err := again.Get(ctxFor(t, 5*time.Second), []byte(theKey))
		require.NoError(t, err)
		require.Equal(t, "1", string(v.Data))

		testutil.Eventually(t, "a session with the new node", func() bool { return f.c.sessionOf(4) != nil })
		f.want(t, theKey, "1")
	})
}
