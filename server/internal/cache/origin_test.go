package cache_test

import (
	"context"
	"io"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/dirstore"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// sickDriver is one node's view of a directory. While it has a fault, every request runs that instead.
type sickDriver struct {
	origin.Driver
	fault *atomic.Pointer[func(context.Context) error]
}

func (d sickDriver) Read(ctx context.Context, r origin.Range) (origin.Object, io.ReadCloser, error) {
	if fault := d.fault.Load(); fault != nil {
		return origin.Object{}, nil, (*fault)(ctx)
	}
	return d.Driver.Read(ctx, r)
}

func (d sickDriver) List(ctx context.Context, q origin.Query) (origin.Page, error) {
	if fault := d.fault.Load(); fault != nil {
		return origin.Page{}, (*fault)(ctx)
	}
	return d.Driver.List(ctx, q)
}

// sickFixture adds a namespace "sick" whose origin has the same files as that of "data", but can be
// broken on each node.
type sickFixture struct {
	*servertest.CacheFixture
	sick   *core.Client
	faults [3]atomic.Pointer[func(context.Context) error]
}

func withSickOrigin(t *testing.T, test func(*testing.T, *sickFixture)) {
	f := &sickFixture{}
	nodes := 0
	addStore := func(cfg *server.Config) {
		fault := &f.faults[nodes]
		nodes++
		cfg.Stores = append(cfg.Stores, origin.Store{URL: "s3://sick/", Open: func(path string) (origin.Driver, error) {
			d, err := dirstore.New(f.Dir).Open(path)
			return sickDriver{d, fault}, err
		}})
	}
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		f.CacheFixture = c
		_, err := c.Admin.CreateNamespace(c.Ctx, admin.NamespaceSpec{Name: "sick", Origin: "s3://sick"})
		require.NoError(t, err)
		f.sick = c.Dial("sick")
		test(t, f)
	}, addStore)
}

func (f *sickFixture) breakAll(fault func(context.Context) error) {
	for i := range f.faults {
		f.faults[i].Store(&fault)
	}
}

func (f *sickFixture) heal() {
	for i := range f.faults {
		f.faults[i].Store(nil)
	}
}

// reporting returns the indexes of the nodes that report a fault of the origin.
func (f *sickFixture) reporting() (nodes []int) {
	for i, n := range f.Nodes {
		for _, fault := range n.Cache.ReadThrough.OriginFaults() {
			require.Equal(f.T, "sick", fault.Namespace)
			nodes = append(nodes, i)
		}
	}
	return nodes
}

func hang(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

func TestOriginFailsOnOneNode(t *testing.T) {
	testutil.Slow(t)
	for name, fault := range map[string]func(context.Context) error{
		"hung":        hang,
		"unavailable": func(context.Context) error { return origin.ErrUnavailable },
		"denied":      func(context.Context) error { return origin.ErrDenied },
		"panics":      func(context.Context) error { panic("bug") },
	} {
		t.Run(name, func(t *testing.T) {
			withSickOrigin(t, func(t *testing.T, f *sickFixture) {
				ctx, cancel := context.WithTimeout(f.Ctx, time.Hour)
				defer cancel()
				f.Ctx = ctx
				keys, _ := f.WriteSamples(30)
				f.faults[2].Store(&fault)
				for _, prefix := range []string{"t", "tr", "tra", "trai", "train", "train/", "train/0", "train/00"} {
					// on various nodes
					for _, err := range f.sick.List(ctx, []byte(prefix), core.Limit(1)) {
						require.NoError(t, err)
					}
				}
				f.Epoch(f.sick, keys[:10]...)
				for _, prefix := range []string{"train/00", "train/0", "train/", "train", "trai", "tra", "tr", "t"} {
					_, err := f.sick.Listing(ctx, []byte(prefix))
					require.NoError(t, err)
				}
				f.Epoch(f.sick, keys[:20]...)
				job, err := f.sick.Warm(ctx, []byte("train/"), kvd.WarmOptions{})
				require.NoError(t, err)
				require.EqualValues(t, len(keys), job.Objects)

				time.Sleep(5 * time.Second)
				require.Equal(t, []int{2}, f.reporting())
				f.heal()
				time.Sleep(10 * time.Second)
				require.Empty(t, f.reporting())
			})
		})
	}
}

func TestOriginOutageIsWaitedOut(t *testing.T) {
	testutil.Slow(t)
	withSickOrigin(t, func(t *testing.T, f *sickFixture) {
		keys, _ := f.WriteSamples(30)
		f.WriteFile("other/key", 1)
		view, err := f.sick.At(f.Ctx, "", core.ForPrefix([]byte("train/")))
		require.NoError(t, err)
		f.breakAll(func(context.Context) error { return origin.ErrOverloaded })

		short, cancel := context.WithTimeout(f.Ctx, 12*time.Second)
		defer cancel()
		_, err = f.sick.Listing(short, []byte("other/"))
		require.ErrorIs(t, err, kvd.ErrOriginUnavailable)
		require.ErrorIs(t, err, context.DeadlineExceeded)

		f.Ctx, cancel = context.WithTimeout(f.Ctx, time.Hour)
		defer cancel()
		var calls sync.WaitGroup
		var warmErr, listErr error
		calls.Go(func() { f.Epoch(view, keys...) })
		calls.Go(func() { _, warmErr = view.Warm(f.Ctx, []byte("train/"), kvd.WarmOptions{}) })
		calls.Go(func() { _, listErr = f.sick.Listing(f.Ctx, []byte("other/")) })
		time.Sleep(10 * time.Second)
		require.Len(t, f.reporting(), 3)
		f.heal()
		calls.Wait()
		require.NoError(t, warmErr)
		require.NoError(t, listErr)
	})
}

func TestOutageWhileOneNodeIsDenied(t *testing.T) {
	withSickOrigin(t, func(t *testing.T, f *sickFixture) {
		keys, _ := f.WriteSamples(12)
		ctx, cancel := context.WithTimeout(f.Ctx, time.Minute)
		defer cancel()
		f.Ctx = ctx
		denied := func(context.Context) error { return origin.ErrDenied }
		f.breakAll(func(context.Context) error { return origin.ErrUnavailable })
		f.faults[2].Store(&denied)
		var reads sync.WaitGroup
		reads.Go(func() { f.Epoch(f.sick, keys...) })
		time.Sleep(20 * time.Second)
		f.faults[0].Store(nil)
		reads.Wait()
	})
}

func TestHungOriginAffectsNothingElse(t *testing.T) {
	testutil.Slow(t)
	withSickOrigin(t, func(t *testing.T, f *sickFixture) {
		keys, _ := f.WriteSamples(64)
		for _, key := range keys {
			require.NoError(t, os.Truncate(filepath.Join(f.Dir, string(key)), 8<<20))
		}
		small := f.WriteFile("small/key", 10)
		view, err := f.sick.At(f.Ctx, "")
		require.NoError(t, err)
		writer := f.Dial("default")
		f.breakAll(hang)
		var readers sync.WaitGroup
		defer readers.Wait()
		reading, cancel := context.WithTimeout(f.Ctx, time.Hour)
		defer cancel()
		buf := make([]byte, 8<<20) // nothing is ever written to it
		for _, key := range keys {
			readers.Go(func() { view.GetMany(reading, core.Items(key), buf) })
			readers.Go(func() { _, _ = f.sick.Listing(reading, key) })
		}
		time.Sleep(2 * time.Second)

		start := time.Now()
		_, err = writer.Put(f.Ctx, []byte("checkpoint"), make([]byte, 4<<20))
		require.NoError(t, err)
		require.Len(t, f.List("small/"), 1)
		f.Epoch(f.Client, small)
		require.Less(t, time.Since(start), time.Second)
		f.StopNode(0)
		require.Less(t, time.Since(start), 7*time.Second, "the origin's requests have not timed out yet")
	})
}

func TestCreateNamespaceChecksOrigin(t *testing.T) {
	withSickOrigin(t, func(t *testing.T, f *sickFixture) {
		f.WriteFile("train/key", 10)
		create := func(name, origin string) error {
			_, err := f.Admin.CreateNamespace(f.Ctx, admin.NamespaceSpec{Name: name, Origin: origin})
			return err
		}
		require.NoError(t, f.Admin.DropNamespace(f.Ctx, "sick"))
		require.NoError(t, create("train", "s3://sick/train"))
		v, err := f.Dial("train").Get(f.Ctx, []byte("key"))
		require.NoError(t, err)
		require.Len(t, v.Data, 10)

		require.ErrorContains(t, create("typo", "s3://sick/trian"), "check its spelling")
		for _, name := range []string{"none", "s3://sick/..", "file:///etc", "s3://bucket?endpoint=http://host"} {
			require.ErrorIs(t, create("invalid", name), kvd.ErrInvalid, name)
		}
		f.breakAll(hang)
		require.ErrorContains(t, create("hung", "s3://sick/other"), "was not listed within")
		require.ErrorIs(t, create("train", "s3://sick/train"), kvd.ErrAlreadyExists)
	})
}
