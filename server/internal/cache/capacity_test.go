package cache_test

import (
	"context"
	"fmt"
	"io"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/time/rate"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/internal/base/memory"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// These tests count the requests that nodes have in flight. A node gets the limits of a real host but
// keeps its small arena, and takes no buffer for a read that the bucket has not answered.

var (
	largeHost = machine.Size{Cores: 192, Memory: 1 << 40}
	smallHost = machine.Size{Cores: 2, Memory: 24 << 30}
)

func budgetOn(t *testing.T, m machine.Size, total uint64) memory.Budget {
	b, err := memory.Plan(memory.Settings{Machine: m}, total)
	require.NoError(t, err)
	b.MemTable = 0 // the engine would allocate it
	return b
}

// An inventedBucket has the tiny objects a/N, and the objects b/N of 100 GB. It answers reads after 30 ms.
type inventedBucket struct {
	origin.ReadOnly
	holdFrom int64         // reads of the large objects from this offset on get no answer
	limiter  *rate.Limiter // refuses reads; may be nil

	held, refused atomic.Int64
}

const tinyObjects, largeObjects = 3000, 8

func (*inventedBucket) Close() error { return nil }

func invent(key string) origin.Object {
	if strings.HasPrefix(key, "b/") {
		return origin.Object{Key: key, Size: 100e9, Version: "1"}
	}
	return origin.Object{Key: key, Size: 1, Version: "1"}
}

func (*inventedBucket) Stat(_ context.Context, key string) (origin.Object, error) {
	return invent(key), nil
}

func (*inventedBucket) List(_ context.Context, q origin.Query) (page origin.Page, err error) {
	add := func(format string, count int) {
		for i := range count {
			if key := fmt.Sprintf(format, i); strings.HasPrefix(key, q.Prefix) && key > q.After {
				page.Objects = append(page.Objects, invent(key))
			}
		}
	}
	add("a/%04d", tinyObjects)
	add("b/%d", largeObjects)
	return page, nil
}

func (b *inventedBucket) Read(ctx context.Context, r origin.Range) (origin.Object, io.ReadCloser, error) {
	o := invent(r.Key)
	if o.Size > 1 && r.Offset >= b.holdFrom {
		b.held.Add(1)
		defer b.held.Add(-1)
		<-ctx.Done()
	}
	if !syncutil.Sleep(ctx, 30*time.Millisecond) {
		return o, nil, ctx.Err()
	}
	if b.limiter != nil && !b.limiter.Allow() {
		b.refused.Add(1)
		return o, nil, origin.ErrOverloaded
	}
	return o, io.NopCloser(io.LimitReader(zeroReader{}, min(r.Length, o.Size-r.Offset))), nil
}

type zeroReader struct{}

func (zeroReader) Read(p []byte) (int, error) {
	clear(p)
	return len(p), nil
}

// An inventedNode is a node's budget, and the bucket as that node sees it.
type inventedNode struct {
	budget memory.Budget
	bucket inventedBucket
}

// startInvented starts a cluster, and returns a client of its bucket on the first node's machine.
func startInvented(t *testing.T, nodes ...*inventedNode) *core.Client {
	c := servertest.StartCache(t, len(nodes), func(cfg *server.Config) {
		n := nodes[servertest.FounderID(cfg)-1]
		cfg.Memory = n.budget
		cfg.DiskCacheBytes = 64 << 20
		open := func(string) (origin.Driver, error) { return &n.bucket, nil }
		cfg.Stores = append(cfg.Stores, origin.Store{URL: "s3://invented/", Open: open})
	})
	_, err := c.Admin.CreateNamespace(c.Ctx, admin.NamespaceSpec{Name: "invented", Origin: "s3://invented"})
	require.NoError(t, err)
	c.ClientConfig.Machine = nodes[0].budget.Machine
	return c.Dial("invented")
}

// untilHeld runs f until the test ends, and returns once all its requests wait for the bucket.
func untilHeld(t *testing.T, f func(context.Context)) {
	var wg sync.WaitGroup
	wg.Go(func() { f(t.Context()) })
	t.Cleanup(wg.Wait)
	time.Sleep(4 * time.Second) // in virtual time, and before any request times out
}

// warmUntilHeld warms the large objects, after the tiny ones have shown that the bucket takes many requests.
func warmUntilHeld(t *testing.T, cl *core.Client, bytesPerSecond int64) {
	_, err := cl.Warm(t.Context(), []byte("a/"), kvd.WarmOptions{})
	require.NoError(t, err)
	untilHeld(t, func(ctx context.Context) {
		_, err := cl.Warm(ctx, []byte("b/"), kvd.WarmOptions{BytesPerSecond: bytesPerSecond})
		assert.Error(t, ctx.Err(), "the warm-up has ended: %v", err)
	})
}

func TestWarmInFlight(t *testing.T) {
	for name, test := range map[string]struct {
		budget     memory.Budget
		rate, want int64
	}{
		"large node":                 {budget: budgetOn(t, largeHost, 256<<30), rate: 0, want: 384},
		"limited rate":               {budget: budgetOn(t, largeHost, 256<<30), rate: 1 << 30, want: 64},
		"small host":                 {budget: budgetOn(t, smallHost, 6<<30), rate: 0, want: 32},
		"small node on a large host": {budget: budgetOn(t, largeHost, memory.Min), rate: 0, want: 7},
	} {
		t.Run(name, func(t *testing.T) {
			servertest.Virtual(t, func(t *testing.T) {
				n := &inventedNode{budget: test.budget}
				warmUntilHeld(t, startInvented(t, n), test.rate)
				require.Equal(t, test.want, n.bucket.held.Load())
			})
		})
	}
}

func TestWarmInFlightOnEveryNode(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		budget := budgetOn(t, largeHost, 256<<30)
		nodes := []*inventedNode{{budget: budget}, {budget: budget}, {budget: budget}}
		warmUntilHeld(t, startInvented(t, nodes...), 0)
		for _, n := range nodes {
			require.GreaterOrEqual(t, n.bucket.held.Load(), int64(200))
			t.Log("in flight:", n.bucket.held.Load())
		}
	})
}

func TestLargeNodeYieldsToAThrottledBucket(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		const perSecond = 200
		n := &inventedNode{budget: budgetOn(t, largeHost, 256<<30)}
		n.bucket.limiter = rate.NewLimiter(perSecond, perSecond/10)
		cl := startInvented(t, n)
		began := time.Now()
		job, err := cl.Warm(t.Context(), []byte("a/"), kvd.WarmOptions{})
		require.NoError(t, err)
		require.EqualValues(t, tinyObjects, job.Objects)
		require.Less(t, n.bucket.refused.Load(), int64(tinyObjects/10))
		require.Less(t, time.Since(began), 3*tinyObjects/perSecond*time.Second/2) // in virtual time
		t.Log("refused:", n.bucket.refused.Load(), "in", time.Since(began))
	})
}

// The reads are those of a mount, and the node has the default budget of a local cache.
func TestReadAheadInFlight(t *testing.T) {
	testutil.Slow(t)
	for name, test := range map[string]struct {
		host  machine.Size
		files int
		want  int64
	}{
		"eight files on a large host": {host: largeHost, files: largeObjects, want: 230},
		"one file on a small host":    {host: smallHost, files: 1, want: 30},
	} {
		t.Run(name, func(t *testing.T) {
			servertest.Virtual(t, func(t *testing.T) {
				n := &inventedNode{budget: budgetOn(t, test.host, memory.ToFillLink(test.host))}
				n.bucket.holdFrom = 40 * core.RunSize
				cl := startInvented(t, n)
				read := func(ctx context.Context, file int) {
					r, err := cl.Open(ctx, fmt.Appendf(nil, "b/%d", file))
					if !assert.NoError(t, err) {
						return
					}
					defer r.Close()
					buf := make([]byte, 128<<10)
					for off := int64(0); err == nil; off += int64(len(buf)) {
						_, err = r.ReadAt(buf, off)
					}
				}
				untilHeld(t, func(ctx context.Context) {
					var wg sync.WaitGroup
					for file := range test.files {
						wg.Go(func() { read(ctx, file) })
					}
					wg.Wait()
				})
				require.GreaterOrEqual(t, n.bucket.held.Load(), test.want)
				t.Log("in flight:", n.bucket.held.Load())
			})
		})
	}
}

// slowParts is a bucket that discards its first parts slowly, and holds the others.
type slowParts struct {
	origin.Driver
	received, held *atomic.Int64
}

const answeredParts = 320

func (d slowParts) PutPart(ctx context.Context, _ origin.Upload, _ origin.Part, _ *origin.Payload) (string, error) {
	if d.received.Add(1) > answeredParts {
		d.held.Add(1)
		defer d.held.Add(-1)
		<-ctx.Done()
	}
	syncutil.Sleep(ctx, 120*time.Millisecond)
	return "tag", ctx.Err()
}

func TestUploadInFlight(t *testing.T) {
	testutil.Slow(t)
	servertest.Virtual(t, func(t *testing.T) {
		var received, held atomic.Int64
		w := servertest.StartWritableWithConfig(t, 1, 0, func(cfg *server.Config) {
			cfg.Memory = budgetOn(t, largeHost, 256<<30)
			store := &cfg.Stores[len(cfg.Stores)-1]
			open := store.Open
			store.Open = func(path string) (origin.Driver, error) {
				d, err := open(path)
				return slowParts{d, &received, &held}, err
			}
		})
		// The file repeats one value's chunks, so it takes little space.
		const size = 64 << 20
		w.Store("file", make([]byte, size))
		r, err := w.Runs.Open(w.Ctx, []byte("file"))
		require.NoError(t, err)
		defer r.Close()
		file, err := w.Runs.Create(w.Ctx, []byte("large"))
		require.NoError(t, err)
		for range 64 {
			require.NoError(t, file.CopyRange(r, 0, size))
		}
		require.NoError(t, file.Close())
		time.Sleep(10 * time.Second)
		require.GreaterOrEqual(t, held.Load(), int64(128))
		t.Log("in flight:", held.Load())
	})
}

// emptyVolume reports that it has the given size, all of it free.
type emptyVolume struct {
	vfs.FS
	bytes uint64
}

func (v emptyVolume) GetDiskUsage(string) (vfs.DiskUsage, error) {
	return vfs.DiskUsage{AvailBytes: v.bytes, TotalBytes: v.bytes}, nil
}

// Stat hides the device, so that each directory counts as a volume of its own.
func (v emptyVolume) Stat(name string) (vfs.FileInfo, error) {
	info, err := v.FS.Stat(name)
	return unknownDevice{info}, err
}

type unknownDevice struct{ vfs.FileInfo }

func (unknownDevice) DeviceID() vfs.DeviceID { return vfs.DeviceID{} }

func TestDirtyLimitFollowsTheDrives(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		const ranks, checkpoint, drive = 16, 2e12, 4e12
		w := servertest.StartWritableWithConfig(t, 3, 0, func(cfg *server.Config) { cfg.FS = emptyVolume{cfg.FS, drive} })
		requireLimit := func(want int64) {
			testutil.Eventually(t, "the limit follows the drives", func() bool {
				backlog, err := w.Runs.Backlog(w.Ctx)
				return err == nil && backlog.Limit == want
			})
		}
		requireLimit(3 * drive / 4)

		w.StopNode(2)
		w.Configs[2].WriteDirs = []string{t.TempDir(), t.TempDir()}
		require.NoError(t, w.StartNode(2))
		requireLimit(4 * drive / 4)

		id := w.Nodes[0].Cluster.Namespaces.ByName("runs").GetId()
		root := servertest.WithToken(w.Ctx, servertest.RootToken)
		blobs := kvdv1.NewBlobsClient(w.Conns[w.LeaderOf(w.Runs.ShardOf([]byte("0")))])
		reserve := func(rank int) error {
			key := layout.WriteBackKey(id, fmt.Append(nil, rank))
			begun, err := blobs.Begin(root, &kvdv1.BeginBlobRequest{NamespaceId: id, Key: key})
			require.NoError(t, err)
			renew := &kvdv1.BlobRequest{NamespaceId: id, Key: key, Id: begun.GetId(), ReserveBytes: checkpoint / ranks}
			_, err = blobs.Renew(root, renew)
			return err
		}
		for rank := range ranks {
			require.NoError(t, reserve(rank))
		}

		_, err := w.Admin.UpdateNamespace(w.Ctx, "runs", admin.NamespaceUpdate{DirtyLimit: new(uint64(510e9))})
		require.NoError(t, err)
		requireLimit(510e9)
		require.Equal(t, kvdv1.ErrorDetail_REASON_QUOTA_EXCEEDED, rpcerr.ReasonOf(reserve(ranks)))
	})
}
