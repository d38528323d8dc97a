package object_test

import (
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestLiveReadsCommitNothing(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		keys, _ := c.WriteSamples(20)
		applied := func() (total uint64) {
			for shard := range uint32(servertest.CacheShards) {
				total += c.Nodes[0].Store.Replicas.Get(shard + 1).AppliedIndex()
			}
			return total
		}
		time.Sleep(time.Second)
		before := applied()
		require.Equal(t, kvd.ChunkStats{Origin: 20}, c.Epoch(c.Client, keys...))
		require.Equal(t, kvd.ChunkStats{Memory: 20}, c.Epoch(c.Client, keys...))
		require.ErrorIs(t, c.GetErr("late"), kvd.ErrNotFound)
		require.EqualValues(t, 21, c.Driver.Requests.Load())
		require.Equal(t, before, applied(), "nothing is committed")

		late := c.WriteFile("late", 1)
		c.Epoch(c.Client, late)
	})
}

func TestOwnerOfNamesTheNodeThatCaches(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		keys, _ := c.WriteSamples(30)
		owners, err := c.Client.Owners(c.Ctx)
		require.NoError(t, err)
		require.Len(t, owners, 3)
		want := make([]float64, len(owners)) // the owners are in the order of the nodes
		for _, key := range keys {
			c.Epoch(c.Client, key)
			want[c.Client.OwnerOf(key, 0, owners)] += float64(c.Sizes[string(key)])
		}
		for i, n := range c.Nodes {
			require.Equal(t, i == 1, owners[i].Local)
			require.EqualValues(t, want[i], servertest.Metric(t, n, "kvd_origin_read_bytes_total", "data"))
		}

		c.StopNode(2)
		testutil.Eventually(t, "the stopped node owns nothing", func() bool {
			owners, err := c.Client.Owners(c.Ctx)
			return err == nil && len(owners) == 2
		})
	}, func(cfg *server.Config) {
		if servertest.FounderID(cfg) == 2 {
			cfg.HostID = shm.HostID()
		}
	})
}

func TestLimitDoesNotCountOmittedKeys(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		c.WriteFile("b", 1)
		c.WriteFile("a", 1)
		c.OnOrigin(func(string) error { return os.RemoveAll(c.Dir + "/a") }) // once it has been listed
		var names []string
		for it, err := range c.Client.List(c.Ctx, nil, core.Limit(1)) {
			require.NoError(t, err)
			names = append(names, string(it.Key))
		}
		require.Equal(t, []string{"b"}, names)
	})
}

func TestLiveKeysStayCached(t *testing.T) {
	testutil.Slow(t)
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		keys, _ := c.WriteSamples(20)
		c.WriteFile("other/a", 1)
		c.Epoch(c.Client, keys...)
		requireCached := func(requests int) {
			t.Helper()
			c.Driver.Requests.Store(0)
			c.Driver.BytesRead.Store(0)
			require.Equal(t, kvd.ChunkStats{Memory: 20}, c.Epoch(c.Client, keys...))
			require.EqualValues(t, requests, c.Driver.Requests.Load())
			require.Zero(t, c.Driver.BytesRead.Load())
		}
		c.Listing("other/")
		requireCached(0)
		time.Sleep(time.Minute + time.Second)
		requireCached(len(keys)) // the origin confirms each version

		c.WriteFile(string(keys[0]), 1)
		time.Sleep(time.Minute + time.Second)
		require.Equal(t, kvd.ChunkStats{Memory: 19, Origin: 1}, c.Epoch(c.Client, keys...))
	})
}
