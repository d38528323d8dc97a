package server

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/raft"
)

func (c *testCluster) listCalls(f func()) int { return c.calls(kvdv1.KV_List_FullMethodName, f) }

// calls runs f and returns the largest number of requests for a method that any node received meanwhile.
func (c *testCluster) calls(method string, f func()) int {
	count := func(n *Node) (calls int) {
		families, err := n.metrics.registry.Gather()
		require.NoError(c.t, err)
		for _, family := range families {
			for _, m := range family.GetMetric() {
				for _, label := range m.GetLabel() {
					if family.GetName() == "kvd_rpc_total" && label.GetValue() == method {
						calls += int(m.GetCounter().GetValue())
					}
				}
			}
		}
		return calls
	}
	calls := make([]int, len(c.nodes))
	for i, n := range c.nodes {
		calls[i] -= count(n)
	}
	f()
	for i, n := range c.nodes {
		calls[i] += count(n)
	}
	return slices.Max(calls)
}

// rotateLeaders makes the node at index (shard+offset) mod n lead each shard.
func (c *testCluster) rotateLeaders(shards uint32, offset int) {
	for shard := uint32(1); shard <= shards; shard++ {
		want := (int(shard) + offset) % len(c.nodes)
		eventually(c.t, "the leadership to move", func() bool {
			leader := c.leaderOf(shard)
			if leader != want {
				to := raft.NodeID(c.nodes[want].cluster.Members.NodeID())
				_ = c.nodes[leader].shard(shard).Raft.TransferLeader(testContext(c.t), to)
			}
			return leader == want
		})
	}
}

func TestListRequests(t *testing.T) {
	const shards, keys = 12, 4000
	virtual(t, func(t *testing.T) {
		c := &largeFixture{testCluster: startCluster(t, 3, shards)}
		c.rotateLeaders(shards, 0)
		c.cfg = core.Config{Config: kvd.Config{
			Endpoints: []string{c.nodes[0].Address()},
			Dialer:    testDial,
			Transport: kvd.TransportGRPC,
		}}
		sdk := c.dial()
		var all []string
		var entries []kvd.Entry
		for i := range keys {
			all = append(all, fmt.Sprintf("d%d/%04d", i/1000, i))
			entries = append(entries, kvd.Entry{Key: []byte(all[i])})
		}
		for _, r := range sdk.PutMany(t.Context(), entries) {
			require.NoError(t, r.Err)
		}
		time.Sleep(time.Second) // let the followers catch up, for the stale listing

		afterFirstKey := func() {}
		list := func(prefix string, want []string, opts ...core.ListOption) int {
			t.Helper()
			var got []string
			calls := c.listCalls(func() {
				for it, err := range sdk.List(t.Context(), []byte(prefix), append(opts, core.KeysOnly())...) {
					require.NoError(t, err)
					if len(got) == 0 {
						afterFirstKey()
					}
					got = append(got, string(it.Key))
				}
			})
			require.Equal(t, want, got)
			return calls
		}
		slash := core.Delimiter([]byte("/"))
		require.Equal(t, 1, list("d1/", all[1000:1001], core.Limit(1)))
		require.Equal(t, 1, list("absent/", nil, core.Limit(1)))
		require.Equal(t, 1, list("", []string{"d0/", "d1/", "d2/", "d3/"}, slash))
		require.Equal(t, 1, list("", []string{"d2/"}, slash, core.StartAfter([]byte("d1/")), core.Limit(1)))
		require.Equal(t, 1, list("d1/", all[1000:2000], slash))
		require.Equal(t, 2, list("", all), "three nodes return about 3000 keys per page")
		require.Equal(t, 2, list("", all, core.ListConsistency(kvd.Stale)))

		afterFirstKey = func() { c.rotateLeaders(shards, 1) }
		require.LessOrEqual(t, list("", all), 3, "the second page may be redirected once")

		afterFirstKey = func() { c.stopNode(2) }
		var got int
		for _, err := range sdk.List(t.Context(), nil, core.KeysOnly()) {
			require.NoError(t, err)
			if got == 0 {
				afterFirstKey()
			}
			got++
		}
		require.Equal(t, keys, got)
	})
}

func TestListRequestsInCache(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		c.writeSamples(20)
		time.Sleep(time.Second) // let the client connect to every node
		exists := func() { require.Equal(t, "train/0000", c.names("train/", core.Limit(1))) }
		require.Zero(t, c.listCalls(exists))
		require.EqualValues(t, 1, c.driver.requests.Load())
		c.sdk = c.snapshot("train/")
		require.Zero(t, c.listCalls(exists))
		require.EqualValues(t, 2, c.driver.requests.Load(), "the index answers")
	})
}
