package object_test

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
	"github.com/kvd-io/kvd/test/framework/urlmodel"
)

const (
	defaultURLSeeds = 6
	writeTime       = 100 * time.Millisecond // of the bucket, unless a seed slows the uploads
)

var urlSeeds = flag.Uint64("urlmodel.seeds", defaultURLSeeds, "the number of seeds that TestURLModel runs")

// TestURLModel runs package urlmodel with consecutive seeds.
func TestURLModel(t *testing.T) {
	first := testutil.Seed(t)
	for seed := first; seed < first+*urlSeeds; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			servertest.Virtual(t, func(t *testing.T) { runURLModel(t, seed) })
		})
	}
}

func runURLModel(t *testing.T, seed uint64) {
	servertest.Network().BufferBytes = 8 << 10 // There are many short connections.
	nodes := 1
	if seed%5 == 0 {
		nodes = 3
	}
	// Even idle nodes use the CPU, so only one seed of a default run outlasts the longest TTL.
	maxPause := 10 * time.Second
	if seed%defaultURLSeeds == 0 {
		maxPause = 70 * time.Second
	}
	link := faultyLink{uploadTime: writeTime}
	if seed%7 == 0 {
		link.uploadTime = 2 * time.Second
	}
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
		Operator:  servertest.StartWithStore(t, nodes, store, configure),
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
	uploadTime time.Duration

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

// transferTime is much longer for changes than for other requests, so that they stay dirty for several steps.
//
// Only the cluster's uploads take uploadTime. If a direct write or a reading of the bucket's clock took
// seconds, the cluster could not order that write and its own next one, and would report a conflict.
func (l *faultyLink) transferTime(r s3test.Request) time.Duration {
	if r.Size == 0 && r.Op != s3test.OpDelete {
		return 0
	}
	isDirect := false
	if r.Object != nil {
		_, isDirect = origin.DirectWriteTime(r.Object.WriteID)
	}
	if isDirect || strings.Contains(r.Key, origin.UploadDir) {
		return writeTime
	}
	return l.uploadTime
}

// route is an s3test.Route.
func (l *faultyLink) route(_ context.Context, r s3test.Request, serve func() error) error {
	if r.Object != nil {
		r.Object.WriteID = redate(r.Object.WriteID)
	}
	time.Sleep(time.Millisecond + l.transferTime(r))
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
	return localCache{store: store, node: servertest.StartWithStore(t, 1, store, oneShard)}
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
