package revision_test

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/dirstore"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// versionedDir is a store that keeps one noncurrent version of each file, in a second directory.
type versionedDir struct {
	origin.Driver
	noncurrent  origin.Driver
	dir, oldDir string

	hidden   atomic.Bool // the node may not ask about versions
	searches atomic.Int64
}

func (d *versionedDir) KeepsVersions(context.Context) (bool, error) {
	if d.hidden.Load() {
		return false, origin.ErrDenied
	}
	return true, nil
}

func (d *versionedDir) FindVersion(context.Context, origin.Object) (string, error) {
	d.searches.Add(1)
	if d.hidden.Load() {
		return "", origin.ErrDenied
	}
	return "old", nil
}

func (d *versionedDir) StatVersion(ctx context.Context, key, _ string) (origin.Object, error) {
	obj, err := d.noncurrent.Stat(ctx, key)
	obj.Attributes = string(layout.Attributes{ContentType: "text/old"}.Encode())
	return obj, err
}

// Read is slow, so that concurrent readers of a chunk meet.
func (d *versionedDir) Read(ctx context.Context, r origin.Range) (origin.Object, io.ReadCloser, error) {
	time.Sleep(20 * time.Millisecond)
	if r.Key == "archived" {
		return origin.Object{}, nil, origin.ErrArchived
	}
	if r.VersionID != "" {
		return d.noncurrent.Read(ctx, r)
	}
	return d.Driver.Read(ctx, r)
}

func (d *versionedDir) write(t *testing.T, key string, size int) {
	require.NoError(t, os.WriteFile(filepath.Join(d.dir, key), servertest.RandomValue(size), 0o600))
}

// retire deletes a file. A link keeps its size and time, and thus its version.
func (d *versionedDir) retire(t *testing.T, key string) {
	require.NoError(t, os.Link(filepath.Join(d.dir, key), filepath.Join(d.oldDir, key)))
	require.NoError(t, os.Remove(filepath.Join(d.dir, key)))
}

func newVersionedDir(t *testing.T) *versionedDir {
	d := &versionedDir{dir: t.TempDir(), oldDir: t.TempDir()}
	var err error
	d.Driver, err = dirstore.New(d.dir).Open("")
	require.NoError(t, err)
	d.noncurrent, err = dirstore.New(d.oldDir).Open("")
	require.NoError(t, err)
	return d
}

func TestTagExposesOnlyItsOwnVersions(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		d := newVersionedDir(t)
		store := origin.Store{URL: "s3://versioned/", Open: func(string) (origin.Driver, error) { return d, nil }}
		c := servertest.StartCache(t, 1, func(cfg *server.Config) { cfg.Stores = append(cfg.Stores, store) })
		_, err := c.Admin.CreateNamespace(c.Ctx, admin.NamespaceSpec{Name: "v", Origin: "s3://versioned"})
		require.NoError(t, err)
		sdk := c.Dial("v")
		tag := func(name string) string {
			revision, err := sdk.Tag(c.Ctx, name, "")
			require.NoError(t, err)
			return revision
		}
		fetch := func(revision string, obj origin.Object, index int64) *kvdv1.ItemError {
			stream, err := kvdv1.NewCacheClient(c.Conns[0]).Fetch(c.Ctx)
			require.NoError(t, err)
			require.NoError(t, stream.Send(&kvdv1.FetchRequest{
				NamespaceId: c.Nodes[0].Cluster.Namespaces.ByName("v").GetId(),
				Mode:        kvdv1.FetchRequest_MODE_READ,
				Revision:    revision,
				Chunks: []*kvdv1.FetchRequest_Chunk{
					{Key: []byte(obj.Key), Version: []byte(obj.Version), Size: obj.Size, Index: index},
				},
			}))
			for {
				resp, err := stream.Recv()
				require.NoError(t, err)
				if len(resp.GetResults()) > 0 {
					return resp.GetResults()[0].GetError()
				}
			}
		}

		keys := []string{"deleted", "replaced"}
		for _, key := range keys {
			d.write(t, key, 2*layout.ChunkSize)
		}
		before := tag("before")
		var retired []origin.Object
		for _, key := range keys {
			obj, err := d.Stat(c.Ctx, key)
			require.NoError(t, err)
			retired = append(retired, obj)
			d.retire(t, key)
		}
		d.write(t, "replaced", 1)
		after := tag("after")
		for _, obj := range retired {
			require.Contains(t, fetch(after, obj, 0).GetMessage(), "does not list that version")
			require.Nil(t, fetch(before, obj, 0))
			require.Contains(t, fetch(after, obj, 1).GetMessage(), "does not list that version", "although its ID is known")
		}
	})
}

func TestTagKeepsItsBytes(t *testing.T) {
	const large = 3*layout.ChunkSize + 1
	servertest.Virtual(t, func(t *testing.T) {
		d := newVersionedDir(t)
		store := origin.Store{URL: "s3://versioned/", Open: func(string) (origin.Driver, error) { return d, nil }}
		c := servertest.StartCache(t, 1, func(cfg *server.Config) { cfg.Stores = append(cfg.Stores, store) })
		sizes := map[string]int{"replaced": large, "deleted": 10, "expired": 11, "shared": 12, "written": 13}
		for key, size := range sizes {
			d.write(t, key, size)
		}
		d.write(t, "archived", 1)
		_, err := c.Admin.CreateNamespace(c.Ctx, admin.NamespaceSpec{Name: "v", Origin: "s3://versioned", Writable: true})
		require.NoError(t, err)
		sdk := c.Dial("v")
		view, err := sdk.At(c.Ctx, "")
		require.NoError(t, err)
		for _, key := range []string{"replaced", "deleted", "expired", "shared"} {
			d.retire(t, key)
		}
		d.write(t, "replaced", 1)
		require.NoError(t, os.Remove(filepath.Join(d.oldDir, "expired")))
		require.NoError(t, os.Link(filepath.Join(d.dir, "written"), filepath.Join(d.oldDir, "written")))
		_, err = sdk.Put(c.Ctx, []byte("written"), []byte("new"))
		require.NoError(t, err)
		require.NoError(t, sdk.Flush(c.Ctx, nil, nil))
		get := func(from *core.Client, key string) error {
			v, err := from.Get(c.Ctx, []byte(key))
			if err == nil {
				assert.Equal(t, servertest.RandomValue(sizes[key]), v.Data, key)
			}
			return err
		}

		require.ErrorIs(t, get(view, "deleted"), kvd.ErrChanged, "the revision has no tag")
		_, err = sdk.Tag(c.Ctx, "v1", view.Revision())
		require.NoError(t, err)
		require.ErrorIs(t, get(sdk, "deleted"), kvd.ErrNotFound, "the client has not opened a revision")
		require.Zero(t, d.searches.Load())

		r, err := view.Open(c.Ctx, []byte("replaced"))
		require.NoError(t, err)
		defer r.Close()
		for offset := int64(0); offset < large; offset += layout.ChunkSize {
			var b [1]byte
			_, err := r.ReadAt(b[:], offset)
			require.NoError(t, err)
			require.Equal(t, servertest.RandomValue(large)[offset], b[0])
		}
		require.EqualValues(t, 1, d.searches.Load(), "the chunks of a version share a search")
		require.NoError(t, get(view, "replaced"))
		require.NoError(t, get(view, "written"))

		info, err := view.Stat(c.Ctx, []byte("deleted"), core.WithAttributes())
		require.NoError(t, err)
		require.Equal(t, "text/old", info.ContentType)
		require.NoError(t, get(view, "deleted"))

		listing, err := view.Listing(c.Ctx, []byte("shared"))
		require.NoError(t, err)
		shared, err := listing.Items(c.Ctx, []int64{0})
		require.NoError(t, err)
		var follower sync.WaitGroup
		follower.Go(func() { sdk.GetMany(c.Ctx, shared, nil) })
		time.Sleep(10 * time.Millisecond)
		require.NoError(t, get(view, "shared"), "another reader's failure is not this one's")
		follower.Wait()

		err = get(view, "expired")
		require.ErrorIs(t, err, kvd.ErrChanged)
		require.ErrorContains(t, err, fmt.Sprint("tagged revision ", view.Revision()))
		require.ErrorIs(t, get(view, "archived"), kvd.ErrOriginArchived)

		versioning := func(of *core.Client) core.Versioning {
			v, err := of.Versioning(c.Ctx)
			require.NoError(t, err)
			return v
		}
		require.Equal(t, core.Versioning{}, versioning(c.Client))
		d.hidden.Store(true)
		require.False(t, versioning(sdk).Enabled)
		require.Contains(t, versioning(sdk).Doubt, "access denied")
		err = get(view, "expired")
		require.ErrorIs(t, err, kvd.ErrChanged)
		require.ErrorContains(t, err, "may not look for its old version")
		require.NotContains(t, err.Error(), "backup")
	})
}

// dialDriver returns a client of a new namespace whose origin is d.
func dialDriver(t *testing.T, d origin.Driver, nodes int) *core.Client {
	store := origin.Store{URL: "s3://custom/", Open: func(string) (origin.Driver, error) { return d, nil }}
	c := servertest.StartCache(t, nodes, func(cfg *server.Config) { cfg.Stores = append(cfg.Stores, store) })
	_, err := c.Admin.CreateNamespace(c.Ctx, admin.NamespaceSpec{Name: "v", Origin: "s3://custom", Writable: true})
	require.NoError(t, err)
	return c.Dial("v")
}

func TestWarmTaggedRevision(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		ctx := t.Context()
		d := newVersionedDir(t)
		keys := []string{"k-current", "k-earlier"}
		for _, key := range keys {
			d.write(t, key, 10)
		}
		sdk := dialDriver(t, d, 3)
		view, err := sdk.At(ctx, "", core.ForPrefix([]byte("k")))
		require.NoError(t, err)
		for _, key := range keys {
			d.retire(t, key)
			d.write(t, key, 1)
		}
		requireWarms := func(c *core.Client, key string) {
			t.Helper()
			job, err := c.Warm(ctx, []byte(key), kvd.WarmOptions{})
			require.NoError(t, err)
			listing, err := view.Listing(ctx, []byte(key))
			require.NoError(t, err)
			require.Equal(t, listing.Revision(), job.Revision)
			require.EqualValues(t, 10, job.FetchedBytes)
			require.EqualValues(t, 10, job.CachedBytes)
		}

		_, err = view.Warm(ctx, []byte("k"), kvd.WarmOptions{})
		require.ErrorIs(t, err, kvd.ErrChanged, "the revision has no tag")
		require.ErrorContains(t, err, "without a revision")
		_, err = sdk.Tag(ctx, "v1", view.Revision())
		require.NoError(t, err)
		requireWarms(view, "k-current")
		servertest.MustAt(t, sdk, "", core.ForPrefix([]byte("k")))
		requireWarms(view, "k-earlier")
		_, err = view.Warm(ctx, []byte("other"), kvd.WarmOptions{})
		require.ErrorIs(t, err, kvd.ErrNotListed)
	})
}

func TestReadThroughKeepsTheBytesOfATag(t *testing.T) {
	testutil.Slow(t)
	d := newVersionedDir(t)
	store := origin.Store{URL: "s3://versioned/", Open: func(string) (origin.Driver, error) { return d, nil }}
	servertest.WithHosts(t, "tcp", func(t *testing.T, c *servertest.HostsFixture) {
		const size = 16 * layout.RunChunks * layout.ChunkSize // so that other nodes own a part
		d.write(t, "model", size)
		d.write(t, "other", 1) // an empty directory would pass for a missing mount
		_, err := c.Admin.CreateNamespace(c.Ctx, admin.NamespaceSpec{Name: "v", Origin: "s3://versioned"})
		require.NoError(t, err)
		sdk := c.Dial("v")
		_, err = sdk.Tag(c.Ctx, "v1", "")
		require.NoError(t, err)
		tagged, err := sdk.At(c.Ctx, "v1")
		require.NoError(t, err)
		d.retire(t, "model")

		v, err := tagged.Get(c.Ctx, []byte("model"))
		require.NoError(t, err)
		require.True(t, bytes.Equal(servertest.RandomValue(size), v.Data))
		require.NotZero(t, servertest.Metric(t, c.Nodes[0], "kvd_cache_peer_bytes_total", "v"))
	}, func(cfg *server.Config) { cfg.Stores = append(cfg.Stores, store) })
}
