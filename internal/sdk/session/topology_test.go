package session

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// Pushed routes with an older term or applied index are ignored.
func TestOutdatedPushIgnored(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, nil)
		f.Put(theKey, "1")
		f.c.Routes.Refresh(t.Context(), f.c.Namespace().Shard(1), nil)
		var past, older *kvdv1.Route
		f.Locked(func() { past = f.Nodes[0].RouteLocked(1) }) // node 1 is the leader in term 5
		before := f.c.Stats()
		f.Locked(func() { f.Elect(1, 2, 6) })
		f.Locked(func() { older = f.Nodes[1].RouteLocked(1) })
		f.Put(theKey, "2")
		f.PushRoute(2)
		f.awaitUpdates(t, before, 1)
		require.EqualValues(t, 2, f.routedLeader())
		route := f.c.Namespace().shardState[1].route.Load()
		f.Nodes[0].Push(&kvdv1.Topology{Routes: []*kvdv1.Route{past}})
		f.awaitUpdates(t, before, 2)
		require.Same(t, route, f.c.Namespace().shardState[1].route.Load())
		applied := f.c.Members.Session(2).replicas[1].info.Load().record.Applied
		require.Greater(t, applied, layoutApplied(t, older))
		f.Nodes[1].Push(&kvdv1.Topology{Routes: []*kvdv1.Route{older}})
		f.awaitUpdates(t, before, 3)
		require.Equal(t, applied, f.c.Members.Session(2).replicas[1].info.Load().record.Applied)
		// Routes with another node's control record or an invalid shard are also ignored.
		f.Locked(func() { f.Elect(1, 3, 7) })
		var foreign *kvdv1.Route
		f.Locked(func() { foreign = f.Nodes[2].RouteLocked(1) })
		f.Nodes[1].Push(&kvdv1.Topology{Routes: []*kvdv1.Route{foreign, {Shard: 99}, {}}})
		f.awaitUpdates(t, before, 4)
		require.Same(t, route, f.c.Namespace().shardState[1].route.Load())
	})
}

func layoutApplied(t testing.TB, r *kvdv1.Route) uint64 {
	rec, ok := layout.DecodeRecord(r.GetLocal().GetRecord())
	require.True(t, ok)
	return rec.Applied
}

// The member list with the highest version wins, regardless of which node sent it.
func TestPushedMembers(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{Nodes: 5}, nil)
		member := func(id uint64) *kvdv1.Member {
			return &kvdv1.Member{NodeId: id, Address: f.Nodes[id-1].Addr}
		}
		of := func(ids ...uint64) (list []*kvdv1.Member) {
			for _, id := range ids {
				list = append(list, member(id))
			}
			return list
		}
		push := func(node uint64, version uint64, list []*kvdv1.Member) {
			before := f.c.Stats()
			f.Nodes[node-1].Push(&kvdv1.Topology{Members: list, MembersVersion: version})
			f.awaitUpdates(t, before, 1)
		}
		require.Equal(t, []uint64{1, 2, 3, 4, 5}, f.c.known())
		left := f.c.Members.Session(4)
		push(2, 20, of(1, 2, 3))
		require.Equal(t, []uint64{1, 2, 3}, f.c.known())
		testutil.Eventually(t, "the removed node's session to end", left.ended.Load)
		push(1, 10, of(1, 2, 3, 4, 5)) // node 1 is behind
		require.Equal(t, []uint64{1, 2, 3}, f.c.known())
		f.c.Members.applyFrom(&conn.Remote{}, of(1, 2, 3, 4, 5), 0) // an unversioned list cannot restore removed nodes
		require.Equal(t, []uint64{1, 2, 3}, f.c.known())
		f.c.Members.applyFrom(&conn.Remote{}, []*kvdv1.Member{member(1), {NodeId: 6, Address: "127.0.0.1:1"}}, 0)
		require.Equal(t, []uint64{1, 2, 3, 6}, f.c.known(), "an unversioned list can add a higher node ID")
		push(1, 21, of(1, 2, 3))
		require.Equal(t, []uint64{1, 2, 3}, f.c.known())
		push(3, 23, of(1, 2, 3, 5))
		require.NoError(t, f.c.Members.Node(5).Connect(t.Context()))
		require.NotNil(t, f.c.Members.Session(5))
	})
}

// Every node announces a new version of the member list, and the client fetches the list once.
func TestAnnouncedMembers(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{Nodes: 5}, nil)
		f.c.Members.applyFrom(&conn.Remote{}, f.Nodes[0].MemberList()[:4], 20)
		f.Locked(func() { f.Version, f.Cluster.Routes = 21, 0 })
		for _, n := range f.Nodes[:4] {
			n.Push(&kvdv1.Topology{MembersVersion: 21})
		}
		synctest.Wait()
		require.Equal(t, []uint64{1, 2, 3, 4, 5}, f.c.known())
		f.Locked(func() { require.EqualValues(t, 1, f.Cluster.Routes) })
	})
}

// Leader must not panic if the leader is concurrently added to or removed from the members.
func TestLeaderNodeConcurrentMembership(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, nil)
		sh := &f.c.Namespace().shardState[1]
		with := f.c.Members.All()
		without := with[1:] // node 1 leads shard 1
		stop := make(chan struct{})
		done := make(chan struct{})
		go func() {
			defer close(done)
			for {
				select {
				case <-stop:
					f.c.Members.nodes.Store(&with)
					return
				default:
				}
				f.c.Members.nodes.Store(&without)
				f.c.Members.nodes.Store(&with)
			}
		}()
		defer func() { close(stop); <-done }()
		for range 200_000 {
			sh.route.Store(nil)
			sh.hint.Store(0)
			f.c.Routes.Leader(sh, 0)
		}
	})
}

// The client refuses to send a token without TLS to discovered members, as it does for configured
// endpoints.
func TestPlaintextTokenNotSentToMembers(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := &fixture{Cluster: clienttest.NewCluster(t, clienttest.Options{Nodes: 1, Shards: 1})}
		f.net = &clienttest.Net{Cluster: f.Cluster, Transport: "fake"}
		f.c = f.dial(t, f.net, func(c *Config) { c.Token = "t" })
		f.c.Members.register(&kvdv1.Member{NodeId: 9, Address: "192.0.2.1:7400"}).need()
		testutil.Eventually(t, "the connection attempt to fail", func() bool {
			for _, p := range f.c.Stats().Peers {
				if p.NodeID == 9 && p.Reason != "" {
					require.Contains(t, p.Reason, "without TLS")
					return true
				}
			}
			return false
		})
	})
}

// awaitUpdates waits until the client has applied the given number of topology updates since the
// given Stats were taken.
func (f *fixture) awaitUpdates(t testing.TB, before kvd.Stats, times uint64) {
	t.Helper()
	testutil.Eventually(t, "topology updates", func() bool {
		return f.c.Stats().TopologyUpdates-before.TopologyUpdates == times
	})
}

func (f *fixture) routedLeader() uint64 {
	if r := f.c.Namespace().shardState[1].route.Load(); r != nil {
		return r.Leader.NodeID
	}
	return 0
}

// known returns the IDs of the nodes that the client knows.
func (c *Cluster) known() (ids []uint64) {
	for _, n := range c.Members.All() {
		ids = append(ids, n.ID)
	}
	return ids
}
