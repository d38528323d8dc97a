package object_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/servertest"
)

func listCalls(c *servertest.Cluster, f func()) int {
	return c.CountCalls(kvdv1.KV_List_FullMethodName, f)
}

func TestListRequests(t *testing.T) {
	const shards, keys = 12, 4000
	servertest.Virtual(t, func(t *testing.T) {
		c := &servertest.LargeValueFixture{Cluster: servertest.Start(t, 3, shards)}
		c.RotateLeaders(shards, 0)
		c.ClientConfig = core.Config{Config: kvd.Config{
			Endpoints: []string{c.Nodes[0].Address()},
			Dialer:    servertest.Dial,
			Transport: kvd.TransportGRPC,
		}}
		sdk := c.Dial()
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
			calls := listCalls(c.Cluster, func() {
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

		afterFirstKey = func() { c.RotateLeaders(shards, 1) }
		require.LessOrEqual(t, list("", all), 3, "the second page may be redirected once")

		afterFirstKey = func() { c.StopNode(2) }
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
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		c.WriteSamples(20)
		time.Sleep(time.Second) // let the client connect to every node
		exists := func() { require.Equal(t, "train/0000", c.Names("train/", core.Limit(1))) }
		require.Zero(t, listCalls(c.Cluster, exists))
		require.EqualValues(t, 1, c.Driver.Requests.Load())
		c.Client = c.Snapshot("train/")
		require.Zero(t, listCalls(c.Cluster, exists))
		require.EqualValues(t, 2, c.Driver.Requests.Load(), "the index answers")
	})
}
