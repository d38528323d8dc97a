package evictable_test

import (
	"errors"
	"fmt"
	"io"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/servertest"
)

// reportDelay is long enough for a client to report its gets, and for the server to save them.
const reportDelay = 3 * time.Second

type hitCounts struct{ hits, misses, evictions uint64 }

// reportedCounts returns what kvctl namespace ls shows.
func (f *fixture) reportedCounts() hitCounts {
	f.T.Helper()
	usage, _, err := f.admin.Usage(f.ctx)
	require.NoError(f.T, err)
	u := usage[f.id]
	return hitCounts{hits: u.Hits, misses: u.Misses, evictions: u.Evictions}
}

// countsInMetrics returns the sums of the running nodes' metrics.
func (f *fixture) countsInMetrics() (sum hitCounts) {
	for _, n := range f.Nodes {
		if n != nil {
			sum.hits += uint64(servertest.Metric(f.T, n, "kvd_namespace_hits_total"))
			sum.misses += uint64(servertest.Metric(f.T, n, "kvd_namespace_misses_total"))
			sum.evictions += uint64(servertest.Metric(f.T, n, "kvd_namespace_evictions_total"))
		}
	}
	return sum
}

func TestEachGetCountsOnce(t *testing.T) {
	withTinyChunks(t, func(t *testing.T, f *fixture) {
		c := f.Client
		readers := map[string]func(key []byte){
			"get":   func(key []byte) { _, _ = c.Get(f.ctx, key) },
			"stale": func(key []byte) { _, _ = c.Get(f.ctx, key, core.WithConsistency(kvd.Stale)) },
			"batch": func(key []byte) { c.GetMany(f.ctx, core.Items(key), nil) },
			"batch with a larger buffer": func(key []byte) {
				if errors.Is(c.GetMany(f.ctx, core.Items(key), []byte{})[0].Err, kvd.ErrTooSmall) {
					c.GetMany(f.ctx, core.Items(key), make([]byte, large))
				}
			},
			"range": func(key []byte) {
				size := int64(large)
				if string(key) == "small" {
					size = 1
				}
				c.GetRanges(f.ctx, []kvd.Range{{Key: key, Length: size}}, nil)
			},
			"stream": func(key []byte) {
				r, err := c.Open(f.ctx, key)
				if err != nil {
					return
				}
				defer r.Close()
				if _, err := io.ReadAll(r); err != nil {
					_, err = c.Open(f.ctx, key, core.Uncounted())
					require.ErrorIs(t, err, kvd.ErrNotFound)
				}
			},
		}
		f.Store("small", []byte("x"))
		f.Store("large", valueOf(0, large))
		var want hitCounts
		for name, read := range readers {
			f.Store("lost", valueOf(1, large))
			time.Sleep(time.Second) // A stale read must find the records.
			f.loseLastChunk("lost")
			for key, isHit := range map[string]bool{"small": true, "large": true, "absent": false, "lost": false} {
				read([]byte(key))
				if isHit {
					want.hits++
				} else {
					want.misses++
				}
				stats := c.Stats()
				require.Equal(t, want, hitCounts{hits: stats.Hits, misses: stats.Misses}, "%s of %s", name, key)
			}
		}

		c.GetMany(f.ctx, core.Items([]byte("small"), []byte("absent"), []byte("large"), []byte("small")), nil)
		want.hits += 3
		want.misses++
		_, err := c.Stat(f.ctx, []byte("small"))
		require.NoError(t, err)
		for _, err := range c.List(f.ctx, nil) {
			require.NoError(t, err)
		}
		time.Sleep(reportDelay)
		require.Equal(t, want, f.reportedCounts(), "a lost value is no eviction")
		require.Equal(t, want, f.countsInMetrics())
	})
}

func TestShortLivedClientReportsToServer(t *testing.T) {
	withTinyChunks(t, func(t *testing.T, f *fixture) {
		f.Store("key", []byte("x"))
		cacheNode := f.addCacheNode()
		f.ClientConfig.Endpoints = []string{f.Nodes[cacheNode].Address()}
		const clients = 8 // so that some would choose the cache node
		for range clients {
			f.Client = f.Dial()
			require.False(t, f.hits("absent", nil))
			require.NoError(t, f.Client.Close())
		}
		f.StopNode(cacheNode)
		require.Equal(t, hitCounts{misses: clients}, f.countsInMetrics())
	})
}

func TestCountsSurviveOutage(t *testing.T) {
	withTinyChunks(t, func(t *testing.T, f *fixture) {
		require.False(t, f.hits("key", nil))
		f.Store("key", []byte("x"))
		time.Sleep(reportDelay)
		require.True(t, f.hits("key", []byte("x")))
		for i, n := range f.Nodes {
			_ = n.Kill()
			f.StopNode(i)
		}
		time.Sleep(time.Minute)
		f.MustStart(0, 1, 2)
		time.Sleep(time.Minute)
		require.Equal(t, hitCounts{hits: 1, misses: 1}, f.reportedCounts())
		require.Equal(t, hitCounts{hits: 1}, f.countsInMetrics(), "the metrics start at zero")

		require.NoError(t, f.admin.DropNamespace(f.ctx, "a"))
		f.create(admin.NamespaceSpec{Name: "a", StorageQuota: ample})
		require.Zero(t, f.reportedCounts())
	})
}

func TestEvictionsAreCounted(t *testing.T) {
	const size, puts = 128 << 10, 40
	withQuota(t, 10*size, func(t *testing.T, f *fixture) {
		var version uint64
		for i := range puts {
			version = f.Store(fmt.Sprint(i), valueOf(i, size))
		}
		time.Sleep(reportDelay)
		kept, _ := f.listed()
		require.Less(t, len(kept), puts)
		want := hitCounts{evictions: uint64(puts - len(kept))}
		require.Equal(t, want, f.reportedCounts())

		gone := &kvdv1.EvictableRecord{Key: []byte("absent"), Version: version + puts}
		req := &kvdv1.RemoveRecordsRequest{NamespaceId: f.id, Shard: 1, Records: []*kvdv1.EvictableRecord{gone}}
		_, err := f.Nodes[f.LeaderOf(1)].Cache.Evictable.Remove(f.ctx, req)
		require.NoError(t, err)
		require.Equal(t, want, f.countsInMetrics(), "a record that is already gone is not evicted")
	})
}
