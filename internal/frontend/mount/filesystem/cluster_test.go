package filesystem

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"os"
	"runtime"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/cloud"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/test/framework/memnet"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	kib = 1 << 10
	mib = 1 << 20
	// chunkedSize is the size of a file that is stored in two chunks, and that Open does not fetch.
	chunkedSize = mib + 100*kib
	lockTTL     = 30 * time.Second
)

func TestMain(m *testing.M) {
	testutil.KeepTempDirsInMemory()
	os.Exit(m.Run())
}

// A cluster is one node in this process.
type cluster struct {
	network    memnet.Network
	config     core.Config
	namespaces int
}

func startCluster(t *testing.T, stores ...origin.Store) *cluster {
	c := &cluster{}
	node, err := server.Start(t.Context(), server.Config{
		DataDir:     t.TempDir(),
		ListenAddr:  c.network.FreeAddr(),
		Listen:      c.network.Listen,
		Dial:        c.network.Dial,
		Shards:      2,
		Stores:      stores,
		ArenaBytes:  256 * mib,
		MinFreeDisk: 1,
		FS:          unfilledFS{vfs.Default},
		LockTTL:     lockTTL,
		Logger:      slog.New(slog.DiscardHandler),
	})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, node.Stop(context.Background())) })
	c.config = core.Config{Config: kvd.Config{
		Endpoints:   []string{node.Address()},
		Dialer:      c.network.Dial,
		Transport:   kvd.TransportGRPC,
		CallTimeout: testutil.WaitTimeout,
	}}
	return c
}

// unfilledFS keeps a node from filling log segments with zeros in advance, which would cost more than
// most of these tests.
type unfilledFS struct{ vfs.FS }

func (fs unfilledFS) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	if category == "kvd-wal-prepare" {
		return nil, vfs.ErrUnsupported
	}
	return fs.FS.Create(name, category)
}

// withFakeClock runs f in a bubble, in which waiting takes no time. A goroutine that waits for a mutex or
// a socket stops that clock, so f can neither use one file concurrently nor start a bucket.
func withFakeClock(t *testing.T, f func(t *testing.T)) {
	// Pebble keeps channels in sync.Pools, and a channel cannot enter or leave a bubble. Two garbage
	// collections empty the pools.
	emptyPools := func() {
		runtime.GC()
		runtime.GC()
	}
	emptyPools()
	defer emptyPools()
	testutil.Bubble(t, f)
}

// A source is what mounts show. Its methods read and write it as another host would.
type source struct {
	t      *testing.T
	config core.Config
	client *core.Client
}

func newSource(t *testing.T, cfg core.Config) *source {
	return &source{t: t, config: cfg, client: dial(t, cfg)}
}

func dial(t *testing.T, cfg core.Config) *core.Client {
	c, err := core.Dial(t.Context(), cfg)
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return c
}

func (c *cluster) namespace(t *testing.T, spec admin.NamespaceSpec) *source {
	operator, err := admin.Dial(c.config.Config)
	require.NoError(t, err)
	defer operator.Close()
	c.namespaces++
	spec.Name = fmt.Sprint("n", c.namespaces)
	_, err = operator.CreateNamespace(t.Context(), spec)
	require.NoError(t, err)
	cfg := c.config
	cfg.Namespace = spec.Name
	return newSource(t, cfg)
}

// replicated returns a namespace without an origin, in a new cluster.
func replicated(t *testing.T) *source { return startCluster(t).namespace(t, admin.NamespaceSpec{}) }

// A bucket is an S3 origin.
type bucket struct {
	*s3test.Memory
	t      *testing.T
	server *s3test.Server
	store  origin.Store
}

func startBucket(t *testing.T) *bucket {
	b := &bucket{Memory: &s3test.Memory{}, t: t}
	b.server = s3test.Start(map[string]s3test.Bucket{"bucket": b.Memory})
	t.Cleanup(b.server.Close)
	var err error
	b.store, err = cloud.NewStore(b.server.BucketURL("bucket"), cloud.Messages{})
	require.NoError(t, err)
	return b
}

// cached returns a read-only namespace of the bucket, in a new cluster.
func (b *bucket) cached() *source {
	return startCluster(b.t, b.store).namespace(b.t, admin.NamespaceSpec{Origin: b.store.URL})
}

// writeBack returns a writable namespace of the bucket, in a new cluster.
func (b *bucket) writeBack() *source {
	return startCluster(b.t, b.store).namespace(b.t, admin.NamespaceSpec{Origin: b.store.URL, Writable: true})
}

// direct returns the bucket as hosts without a cluster use it. A node stands in for their local cache.
func (b *bucket) direct() *source {
	cache := startCluster(b.t, b.store).config
	cache.Namespace = b.store.URL
	cfg := core.Config{Config: kvd.Config{Namespace: b.store.URL, CallTimeout: testutil.WaitTimeout}}
	cfg.Direct = &core.DirectConfig{
		Store:     b.store,
		Changed:   func(string) {},
		DialCache: func(ctx context.Context) (*core.Client, error) { return core.Dial(ctx, cache) },
	}
	return newSource(b.t, cfg)
}

// forEachWritable runs test on each kind of source that a mount can write to.
func forEachWritable(t *testing.T, test func(t *testing.T, s *source)) {
	t.Run("replicated", func(t *testing.T) { test(t, replicated(t)) })
	t.Run("write-back", func(t *testing.T) { test(t, startBucket(t).writeBack()) })
	t.Run("direct", func(t *testing.T) { test(t, startBucket(t).direct()) })
}

// contents maps keys or paths to their data.
type contents map[string]string

func (s *source) put(values contents) {
	s.t.Helper()
	var entries []kvd.Entry
	for key, value := range values {
		entries = append(entries, kvd.Entry{Key: []byte(key), Value: []byte(value)})
	}
	for _, result := range s.client.PutMany(s.t.Context(), entries) {
		require.NoError(s.t, result.Err)
	}
}

func (s *source) delete(key string) {
	s.t.Helper()
	_, err := s.client.Delete(s.t.Context(), []byte(key))
	require.NoError(s.t, err)
}

// absent is what get returns for a key that does not exist.
const absent = "<absent>"

func (s *source) get(key string) string {
	s.t.Helper()
	value, err := s.client.Get(s.t.Context(), []byte(key))
	if errors.Is(err, kvd.ErrNotFound) {
		return absent
	}
	require.NoError(s.t, err)
	return string(value.Data)
}

func (s *source) all() contents {
	s.t.Helper()
	values := contents{}
	for item, err := range s.client.List(s.t.Context(), nil, core.KeysOnly()) {
		require.NoError(s.t, err)
		values[string(item.Key)] = s.get(string(item.Key))
	}
	return values
}

// A link carries the requests of one host to the cluster, until it is cut.
type link struct {
	remaining atomic.Int64 // the number of requests that may still pass
}

func (l *link) cutAfter(requests int) { l.remaining.Store(int64(requests)) }
func (l *link) cut()                  { l.cutAfter(0) }
func (l *link) restore()              { l.cutAfter(math.MaxInt) }
func (l *link) hasDropped() bool      { return l.remaining.Load() < 0 }

func (l *link) pass() error {
	if l.remaining.Add(-1) < 0 {
		return status.Error(codes.Unavailable, "the link is cut")
	}
	return nil
}

// route returns a configuration whose requests go through l.
func (l *link) route(cfg core.Config) core.Config {
	cfg.Connect = func(addr string) (grpc.ClientConnInterface, error) {
		conn, err := grpc.NewClient("passthrough:"+addr,
			grpc.WithPerRPCCredentials(compat.Header{}),
			grpc.WithContextDialer(cfg.Dialer), grpc.WithTransportCredentials(insecure.NewCredentials()))
		return linkConn{ClientConn: conn, link: l}, err
	}
	return cfg
}

type linkConn struct {
	*grpc.ClientConn
	link *link
}

func (c linkConn) Invoke(ctx context.Context, method string, request, reply any, opts ...grpc.CallOption) error {
	if err := c.link.pass(); err != nil {
		return err
	}
	return c.ClientConn.Invoke(ctx, method, request, reply, opts...)
}

func (c linkConn) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := c.ClientConn.NewStream(ctx, desc, method, opts...)
	return linkStream{ClientStream: stream, link: c.link}, err
}

type linkStream struct {
	grpc.ClientStream
	link *link
}

func (s linkStream) SendMsg(request any) error {
	if err := s.link.pass(); err != nil {
		return err
	}
	return s.ClientStream.SendMsg(request)
}

// noise returns the first size bytes of a fixed random sequence.
func noise(size int) string {
	data := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data) // never fails
	return string(data)
}

// requireSame compares large values without printing them.
func requireSame(t *testing.T, want, got string) {
	t.Helper()
	require.True(t, want == got, "got %d bytes %.20q, want %d bytes %.20q", len(got), got, len(want), want)
}
