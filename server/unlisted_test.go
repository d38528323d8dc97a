package server

import (
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/test/testutil"
)

func TestLiveReadsCommitNothing(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		keys, _ := c.writeSamples(20)
		applied := func() (total uint64) {
			for shard := range uint32(cacheShards) {
				total += c.nodes[0].store.Replicas.Get(shard + 1).AppliedIndex()
			}
			return total
		}
		time.Sleep(time.Second)
		before := applied()
		require.Equal(t, kvd.ChunkStats{Origin: 20}, c.epoch(c.sdk, keys...))
		require.Equal(t, kvd.ChunkStats{Memory: 20}, c.epoch(c.sdk, keys...))
		require.ErrorIs(t, c.getErr("late"), kvd.ErrNotFound)
		require.EqualValues(t, 21, c.driver.requests.Load())
		require.Equal(t, before, applied(), "nothing is committed")

		late := c.write("late", 1)
		c.epoch(c.sdk, late)
	})
}

func TestOwnerOfNamesTheNodeThatCaches(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		keys, _ := c.writeSamples(30)
		owners, err := c.sdk.Owners(c.ctx)
		require.NoError(t, err)
		require.Len(t, owners, 3)
		want := make([]float64, len(owners)) // the owners are in the order of the nodes
		for _, key := range keys {
			c.epoch(c.sdk, key)
			want[c.sdk.OwnerOf(key, 0, owners)] += float64(c.sizes[string(key)])
		}
		for i, n := range c.nodes {
			require.Equal(t, i == 1, owners[i].Local)
			require.EqualValues(t, want[i], counted(t, n, "kvd_origin_read_bytes_total", "data"))
		}

		c.stopNode(2)
		eventually(t, "the stopped node owns nothing", func() bool {
			owners, err := c.sdk.Owners(c.ctx)
			return err == nil && len(owners) == 2
		})
	}, func(cfg *Config) {
		if founderID(cfg) == 2 {
			cfg.HostID = shm.HostID()
		}
	})
}

func TestLimitDoesNotCountOmittedKeys(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		c.write("b", 1)
		c.write("a", 1)
		c.onOrigin(func(string) error { return os.RemoveAll(c.dir + "/a") }) // once it has been listed
		var names []string
		for it, err := range c.sdk.List(c.ctx, nil, core.Limit(1)) {
			require.NoError(t, err)
			names = append(names, string(it.Key))
		}
		require.Equal(t, []string{"b"}, names)
	})
}

func TestLiveKeysStayCached(t *testing.T) {
	testutil.Slow(t)
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		keys, _ := c.writeSamples(20)
		c.write("other/a", 1)
		c.epoch(c.sdk, keys...)
		requireCached := func(requests int) {
			t.Helper()
			c.driver.requests.Store(0)
			c.driver.bytesRead.Store(0)
			require.Equal(t, kvd.ChunkStats{Memory: 20}, c.epoch(c.sdk, keys...))
			require.EqualValues(t, requests, c.driver.requests.Load())
			require.Zero(t, c.driver.bytesRead.Load())
		}
		c.listing("other/")
		requireCached(0)
		time.Sleep(time.Minute + time.Second)
		requireCached(len(keys)) // the origin confirms each version

		c.write(string(keys[0]), 1)
		time.Sleep(time.Minute + time.Second)
		require.Equal(t, kvd.ChunkStats{Memory: 19, Origin: 1}, c.epoch(c.sdk, keys...))
	})
}
