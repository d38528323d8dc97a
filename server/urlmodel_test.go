package server_test

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/test/s3test"
	"github.com/kvd-io/kvd/test/testutil"
	"github.com/kvd-io/kvd/test/urlmodel"
)

const defaultURLSeeds = 6

var urlSeeds = flag.Uint64("urlmodel.seeds", defaultURLSeeds, "the number of seeds that TestURLModel runs")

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
	server.VirtualNetwork().BufferBytes = 8 << 10 // There are many short connections.
	nodes := 1
	if seed%5 == 0 {
		nodes = 3
	}
	// Even idle nodes use the CPU, so only one seed of a default run outlasts the longest TTL.
	maxPause := 10 * time.Second
	if seed%defaultURLSeeds == 0 {
		maxPause = 70 * time.Second
	}
	var link faultyLink
	bucket := &s3test.Memory{}
	store := bucket.Store("lab", link.route)
	store.Classifier = &origin.Classifier{}
	store.Classifier.AssumeWorked() // so that a fault is not taken for a mistyped endpoint
	var idleTime time.Duration
	if seed%3 == 0 {
		idleTime = 4 * time.Second
	}
	configure := func(cfg *server.Config) {
		cfg.EagerPruning = seed%4 != 0
		cfg.IdleTime = cmp.Or(idleTime, cfg.IdleTime)
	}
	urlmodel.Run(t, urlmodel.Config{
		Seed:      seed,
		Steps:     100,
		Bucket:    bucket,
		URL:       store.URL,
		Operator:  server.StartWithStore(t, nodes, store, configure),
		Open:      urlmodel.OpenSDK,
		OpenLocal: startLocalCache(t, store).open,
		TTLs:      []time.Duration{200 * time.Millisecond, 5 * time.Second, time.Minute},
		MaxPause:  maxPause,
		Inject:    link.inject,
		IdleTime:  idleTime,
	})
}

// A faultyLink carries the model's requests to the bucket.
type faultyLink struct {
	mu    sync.Mutex
	fault urlmodel.Fault
	ends  time.Time
}

func (l *faultyLink) inject(f urlmodel.Fault) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.fault = f
	l.ends = time.Now().Add(f.Duration)
}

// faultOf returns the fault that affects a request for a key or prefix, if any.
func (l *faultyLink) faultOf(key string) (f urlmodel.Fault, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	isListing := key == "" || strings.HasSuffix(key, "/")
	return l.fault, time.Now().Before(l.ends) && (isListing || !l.fault.OnlyListings)
}

// route is an s3test.Route. Uploads take much longer than other requests, so that changes stay dirty
// for several steps.
func (l *faultyLink) route(_ context.Context, r s3test.Request, serve func() error) error {
	if r.Object != nil {
		r.Object.WriteID = redate(r.Object.WriteID)
	}
	time.Sleep(time.Millisecond)
	if r.Size > 0 {
		time.Sleep(100 * time.Millisecond)
	}
	fault, ok := l.faultOf(r.Key)
	if !ok {
		return serve()
	}
	if fault.Latency == 0 {
		return origin.ErrUnavailable
	}
	err := serve()
	time.Sleep(fault.Latency)
	return err
}

// redate gives the ID of a direct write the current time. The times in a process's IDs never go back,
// but each virtual test starts its clock anew, so they would otherwise be in its future.
func redate(writeID string) string {
	written, isDirect := origin.DirectWriteTime(writeID)
	if !isDirect {
		return writeID
	}
	return strings.Replace(writeID, fmt.Sprint(written.UnixNano()), fmt.Sprint(time.Now().UnixNano()), 1)
}

// A localCache stands for package local, whose processes and sockets cannot run in virtual time. As there,
// readers use a node of their own, and writers send their changes to the bucket.
type localCache struct {
	store origin.Store
	node  core.Config
}

func startLocalCache(t *testing.T, store origin.Store) localCache {
	oneShard := func(cfg *server.Config) { cfg.Shards = 1 }
	return localCache{store: store, node: server.StartWithStore(t, 1, store, oneShard)}
}

func (l localCache) open(ctx context.Context, cfg core.Config) (urlmodel.Session, error) {
	reader := l.node
	reader.Namespace = cfg.Namespace
	reader.MaxAge = cfg.MaxAge
	if !cfg.Writable {
		return urlmodel.OpenSDK(ctx, reader)
	}
	url := strings.TrimSuffix(cfg.Namespace, "/") + "/"
	dir := strings.TrimSuffix(strings.TrimPrefix(url, l.store.URL), "/")
	writer := core.Config{Config: kvd.Config{Namespace: url, MaxAge: cfg.MaxAge, CallTimeout: time.Minute}}
	writer.Direct = &core.DirectConfig{
		Store:     origin.Store{URL: url, Open: func(string) (origin.Driver, error) { return l.store.Open(dir) }},
		DialCache: func(ctx context.Context) (*core.Client, error) { return core.Dial(ctx, reader) },
		Changed:   func(string) {},
	}
	return urlmodel.OpenSDK(ctx, writer)
}

// TestWriterCostsACachedEpochNothing counts an epoch's requests before and after its team has begun to write.
func TestWriterCostsACachedEpochNothing(t *testing.T) {
	server.Virtual(t, func(t *testing.T) {
		const samples, batchSize = 64, 8
		ctx := t.Context()
		bucket := &s3test.Memory{}
		var items []kvd.Item
		for i := range samples {
			items = append(items, kvd.Item{Key: fmt.Append(nil, "train/", i)})
			bucket.Put(fmt.Sprint("data/train/", i), []byte("sample"))
		}
		var fetches atomic.Int64
		store := bucket.Store("lab", func(_ context.Context, r s3test.Request, serve func() error) error {
			if strings.HasPrefix(r.Key, "data/train/") && r.Key != "data/train/" { // an object, and not the listing
				fetches.Add(1)
			}
			return serve()
		})
		rpcs := &rpcCounter{counts: counts{}}
		cfg := server.StartWithStore(t, 1, store, func(cfg *server.Config) { cfg.ObserveRPCs(rpcs) })
		open := func(dir string, writable bool) *core.Client {
			cfg.Namespace, cfg.Writable = store.URL+dir, writable
			c, err := core.Dial(ctx, cfg)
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
			for _, err := range reader.List(ctx, []byte("train/"), core.KeysOnly()) {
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
