package core

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// awaitUpdates waits until the client has applied the given number of topology updates since the
// given Stats were taken.
func (f *fixture) awaitUpdates(t testing.TB, before kvd.Stats, times uint64) {
	t.Helper()
	testutil.Eventually(t, "topology updates", func() bool { return f.c.Stats().Sub(before).TopologyUpdates == times })
}

func (f *fixture) routedLeader() uint64 {
	if r := layersOf(f.c).Cluster.Namespace().Shard(1).Route(); r != nil {
		return r.Leader.NodeID
	}
	return 0
}

func (f *fixture) routeCalls() (n int) {
	f.Locked(func() { n = f.Routes })
	return n
}

// Route updates that the nodes push let the client follow a leader change without retries or Routes
// calls.
func TestPushedRoutes(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{}, nil)
		f.Put(theKey, "1")
		f.want(t, theKey, "1")
		_, err := f.c.Put(ctxFor(t, time.Minute), []byte(theKey), []byte("2"))
		require.NoError(t, err)
		calls := f.routeCalls()
		stats := f.during(func() {
			before := f.c.Stats()
			f.Locked(func() { f.Elect(1, 2, 6) })
			f.PushRoute(1) // the former leader
			f.PushRoute(2)
			f.awaitUpdates(t, before, 2)
			f.want(t, theKey, "2")
			_, err := f.c.Put(ctxFor(t, time.Minute), []byte(theKey), []byte("3"))
			require.NoError(t, err)
			f.want(t, theKey, "3")
			// Change the Raft configuration within the same term.
			before = f.c.Stats()
			f.Locked(func() {
				f.Voters = []uint64{2, 3}
				for _, n := range f.Nodes {
					rec := n.ReadRecord(1)
					rec.ConfigID = 9
					n.WriteRecord(1, rec)
				}
			})
			f.PushRoute(2)
			f.awaitUpdates(t, before, 1)
			f.want(t, theKey, "3")
		})
		require.EqualValues(t, 2, f.routedLeader())
		require.Equal(t, []uint64{2, 3}, layersOf(f.c).Cluster.Namespace().Shard(1).Route().Voters)
		require.Empty(t, stats.Retries)
		require.Empty(t, stats.Fallbacks)
		require.Zero(t, stats.WriteRetries)
		require.Equal(t, calls, f.routeCalls(), "unexpected Routes calls")
	})
}

// If no update is pushed, a failed attempt triggers a route refresh and the get still succeeds.
func TestRouteRefreshWithoutPush(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := &fixture{Cluster: clienttest.NewCluster(t, clienttest.Options{Nodes: 3, Shards: 1})}
		for _, n := range f.Nodes {
			n.NoPush = true
		}
		f.net = &clienttest.Net{Cluster: f.Cluster, Transport: "fake"}
		f.c = f.dial(t, f.net, nil)
		f.ready(t)
		f.Put(theKey, "1")
		f.want(t, theKey, "1")
		calls := f.routeCalls()
		stats := f.during(func() {
			f.Locked(func() { f.Elect(1, 2, 6) })
			f.want(t, theKey, "1")
		})
		require.Zero(t, stats.TopologyUpdates)
		require.NotEmpty(t, stats.Retries)
		require.Greater(t, f.routeCalls(), calls)
		require.EqualValues(t, 2, f.routedLeader())
	})
}

// known returns the IDs of the nodes that the client knows.
func (c *Client) known() (ids []uint64) {
	for _, n := range layersOf(c).Cluster.Members.All() {
		ids = append(ids, n.ID)
	}
	return ids
}

// The client keeps working after its only endpoint and all other original nodes are replaced.
func TestOnlyEndpointLeaves(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := &fixture{Cluster: clienttest.NewCluster(t, clienttest.Options{Nodes: 5, Shards: 1})}
		f.Locked(func() { f.Version, f.Removed[4], f.Removed[5] = 1, true, true })
		f.net = &clienttest.Net{Cluster: f.Cluster, Transport: "fake"}
		f.c = f.dial(t, f.net, func(c *Config) { c.Endpoints = []string{f.Nodes[0].Addr} })
		layersOf(f.c).Cluster.Members.ConnectAll(t.Context())
		require.Len(t, layersOf(f.c).Cluster.Members.Sessions(), 3)
		f.Put(theKey, "1")
		f.want(t, theKey, "1")

		step := func(from, leader, term uint64, voters []uint64, leave []uint64, join ...uint64) {
			f.Locked(func() {
				f.Version++
				for _, id := range leave {
					f.Removed[id] = true
				}
				for _, id := range join {
					delete(f.Removed, id)
				}
				f.Voters = voters
				f.Elect(1, leader, term)
			})
			n := f.Nodes[from-1]
			n.Push(&kvdv1.Topology{Members: n.MemberList(), MembersVersion: f.Version})
			for _, id := range join {
				testutil.Eventually(t, "a session with the new node", func() bool {
					layersOf(f.c).Cluster.Members.ConnectAll(t.Context())
					return layersOf(f.c).Cluster.Members.Session(id) != nil
				})
			}
			f.PushRoute(leader)
			for _, id := range leave {
				f.Nodes[id-1].Kill()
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
		f := &fixture{Cluster: clienttest.NewCluster(t, clienttest.Options{Nodes: 5, Shards: 1})}
		f.Locked(func() { f.Version, f.Removed[4], f.Removed[5] = 1, true, true })
		f.net = &clienttest.Net{Cluster: f.Cluster, Transport: "fake"}
		f.c = f.dial(t, f.net, func(c *Config) { c.Endpoints = []string{f.Nodes[0].Addr, f.Nodes[3].Addr} })
		layersOf(f.c).Cluster.Members.ConnectAll(t.Context())
		require.Len(t, layersOf(f.c).Cluster.Members.Sessions(), 3)
		f.Put(theKey, "1")
		f.want(t, theKey, "1")

		f.Locked(func() {
			f.Version++
			for id := uint64(1); id <= 3; id++ {
				f.Removed[id] = true
			}
			delete(f.Removed, 4)
			delete(f.Removed, 5)
			f.Voters = []uint64{4, 5}
			f.Elect(1, 4, 6)
		})
		for _, n := range f.Nodes[:3] {
			n.Kill()
		}
		again := f.dial(t, f.net, func(c *Config) { c.Endpoints = []string{f.Nodes[0].Addr, f.Nodes[3].Addr} })
		v, err := again.Get(ctxFor(t, 5*time.Second), []byte(theKey))
		require.NoError(t, err)
		require.Equal(t, "1", string(v.Data))

		testutil.Eventually(t, "a session with the new node", func() bool {
			return layersOf(f.c).Cluster.Members.Session(4) != nil
		})
		f.want(t, theKey, "1")
	})
}
