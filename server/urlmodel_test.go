package server_test

import (
	"context"
	"flag"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/test/testutil"
	"github.com/kvd-io/kvd/internal/test/urlmodel"
	"github.com/kvd-io/kvd/server"
)

var urlSeeds = flag.Uint64("urlmodel.seeds", 6, "the number of seeds that TestURLModel runs")

// TestURLModel runs package urlmodel with consecutive seeds.
func TestURLModel(t *testing.T) {
	first := testutil.Seed(t)
	for seed := first; seed < first+*urlSeeds; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			server.Virtual(t, func(t *testing.T) { runURLModel(t, seed) })
		})
	}
}

func runURLModel(t *testing.T, seed uint64) {
	nodes := 1
	if seed%5 == 0 {
		nodes = 3
	}
	// Uploads take much longer than other requests, so that changes stay dirty for several steps.
	route := func(_ context.Context, _ string, size int, serve func() error) error {
		time.Sleep(time.Millisecond)
		if size > 0 {
			time.Sleep(100 * time.Millisecond)
		}
		return serve()
	}
	bucket := server.NewMemBucket(false, func(string, []byte, bool) {})
	store := bucket.Store("lab", route)
	urlmodel.Run(t, urlmodel.Config{
		Seed:     seed,
		Steps:    100,
		Bucket:   bucket,
		URL:      store.URL,
		Operator: server.StartWithStore(t, nodes, store),
		Open:     urlmodel.OpenSDK,
		MaxPause: 30 * time.Second,
	})
}

// TestWriterCostsACachedEpochNothing counts an epoch's requests before and after its team has begun to write.
func TestWriterCostsACachedEpochNothing(t *testing.T) {
	server.Virtual(t, func(t *testing.T) {
		const samples, batchSize = 64, 8
		ctx := t.Context()
		bucket := server.NewMemBucket(false, func(string, []byte, bool) {})
		var items []client.Item
		for i := range samples {
			items = append(items, client.Item{Key: fmt.Append(nil, "train/", i)})
			require.NoError(t, bucket.Add(fmt.Sprint("data/train/", i), []byte("sample")))
		}
		var fetches atomic.Int64
		store := bucket.Store("lab", func(_ context.Context, key string, _ int, serve func() error) error {
			if strings.HasPrefix(key, "data/train/") && key != "data/train/" { // an object, and not the listing
				fetches.Add(1)
			}
			return serve()
		})
		rpcs := &rpcCounter{counts: counts{}}
		cfg := server.StartWithStore(t, 1, store, func(cfg *server.Config) { cfg.ObserveRPCs(rpcs) })
		open := func(dir string, writable bool) *client.Client {
			cfg.Namespace, cfg.Writable = store.URL+dir, writable
			c, err := client.Dial(ctx, cfg)
			require.NoError(t, err)
			t.Cleanup(func() { require.NoError(t, c.Close()) })
			return c
		}
		// The clock stands still during a cached epoch, so no periodic request is counted.
		requests := func() int {
			synctest.Wait()
			rpcs.mu.Lock()
			defer rpcs.mu.Unlock()
			return rpcs.requests
		}
		reader := open("data", false)
		epoch := func() int {
			before := requests()
			for _, err := range reader.List(ctx, []byte("train/"), client.KeysOnly()) {
				require.NoError(t, err)
			}
			for batch := range slices.Chunk(items, batchSize) {
				for _, result := range reader.GetMany(ctx, batch, nil) {
					require.NoError(t, result.Err)
				}
			}
			return requests() - before
		}
		epoch()
		alone := epoch()
		require.Positive(t, alone)

		for _, w := range []struct{ dir, key string }{{"runs", "model"}, {"data/runs", "model"}, {"data", "out/model"}} {
			_, err := open(w.dir, true).Put(ctx, []byte(w.key), []byte("weights"))
			require.NoError(t, err)
			fetched := fetches.Load()
			require.LessOrEqual(t, epoch(), alone, "beside a writer of %s", w.dir)
			require.Equal(t, fetched, fetches.Load(), "beside a writer of %s", w.dir)
		}
	})
}
