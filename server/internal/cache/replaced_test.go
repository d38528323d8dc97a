package cache_test

import (
	"bytes"
	"context"
	"io"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/dirstore"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
)

// archiveSizes are the sizes of the files that unpack writes. The large file has chunks on several nodes.
var archiveSizes = map[string]int{"small": 1000, "large": 5 * layout.RunChunks * layout.ChunkSize}

// unpack replaces the files as unpacking a reproducible archive does, with new contents but the same
// sizes and modification times.
func unpack(t *testing.T, dir string, fill byte) {
	for name, size := range archiveSizes {
		partial := filepath.Join(t.TempDir(), name)
		require.NoError(t, os.WriteFile(partial, bytes.Repeat([]byte{fill}, size), 0o600))
		require.NoError(t, os.Chtimes(partial, time.Time{}, time.Unix(1e9, 0)))
		require.NoError(t, os.Rename(partial, filepath.Join(dir, name)))
	}
}

// requireUnpacked reads the files, and returns the number of chunks that came from the origin.
func requireUnpacked(t *testing.T, c *core.Client, fill byte) uint64 {
	t.Helper()
	before := c.Stats()
	for name, size := range archiveSizes {
		value, err := c.Get(t.Context(), []byte(name))
		require.NoError(t, err)
		require.Equal(t, size, bytes.Count(value.Data, []byte{fill}), "bytes of %s that are up to date", name)
	}
	return c.Stats().Sub(before).Chunks.Origin
}

func restart(c *servertest.CacheFixture, node int) {
	c.StopNode(node)
	require.NoError(c.T, c.StartNode(node))
	time.Sleep(time.Minute)
}

func TestNewJobsReadReplacedFiles(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		jobs := map[string]func() *core.Client{
			"live":     func() *core.Client { return c.Dial("data") },
			"revision": func() *core.Client { return servertest.MustAt(t, c.Dial("data"), "") },
			"live after a listing": func() *core.Client {
				job := c.Dial("data")
				servertest.RequireNames(t, job, "", "large small")
				return job
			},
		}
		fill := byte(1)
		unpack(t, c.Dir, fill)
		revision := c.Snapshot("").Revision()
		requireUnpacked(t, c.Client, fill)
		for name, start := range jobs {
			for _, restarts := range []bool{false, true} {
				t.Log(name, "with a restart:", restarts)
				fill++
				unpack(t, c.Dir, fill)
				if restarts {
					restart(c, int(fill)%len(c.Nodes))
				}
				requireUnpacked(t, start(), fill)
				require.Zero(t, requireUnpacked(t, start(), fill), "unchanged files stay cached")
			}
		}
		require.Equal(t, revision, c.Snapshot("").Revision())

		// The drives still have the chunks of the earlier files.
		for node := range c.Nodes {
			restart(c, node)
		}
		require.NoError(t, os.RemoveAll(c.Dir))
		requireUnpacked(t, servertest.MustAt(t, c.Dial("data"), revision), fill)
	})
}

func TestChangedAttributesFailNoJob(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		unpack(t, c.Dir, 1)
		job := c.Snapshot("")
		requireUnpacked(t, job, 1)
		require.NoError(t, os.Chmod(filepath.Join(c.Dir, "small"), 0o400))
		require.NoError(t, os.Link(filepath.Join(c.Dir, "large"), filepath.Join(t.TempDir(), "link")))
		require.Equal(t, job.Revision(), c.Snapshot("").Revision())
		requireUnpacked(t, job, 1)
	})
}

// A mountDriver gives files stamps of its own, as each FUSE mount gives them inodes.
type mountDriver struct {
	origin.Driver
	offset uint32
}

func (d mountDriver) Stat(ctx context.Context, key string) (origin.Object, error) {
	o, err := d.Driver.Stat(ctx, key)
	o.Stamp += d.offset
	return o, err
}

func (d mountDriver) Read(ctx context.Context, r origin.Range) (origin.Object, io.ReadCloser, error) {
	o, body, err := d.Driver.Read(ctx, r)
	o.Stamp += d.offset
	return o, body, err
}

func (d mountDriver) List(ctx context.Context, q origin.Query) (origin.Page, error) {
	page, err := d.Driver.List(ctx, q)
	for i := range page.Objects {
		page.Objects[i].Stamp += d.offset
	}
	return page, err
}

func TestMountsWithDifferentInodesKeepTheirCaches(t *testing.T) {
	dir := t.TempDir()
	var mounts uint32
	addMount := func(cfg *server.Config) {
		mounts++
		offset := mounts
		cfg.Stores = append(cfg.Stores, origin.Store{URL: "s3://mounted/", Open: func(path string) (origin.Driver, error) {
			d, err := dirstore.New(dir).Open(path)
			return mountDriver{d, offset}, err
		}})
	}
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		unpack(t, dir, 1)
		_, err := c.Admin.CreateNamespace(c.Ctx, admin.NamespaceSpec{Name: "mounted", Origin: "s3://mounted"})
		require.NoError(t, err)
		job := func(node int) *core.Client { return servertest.MustAt(t, c.DialThrough(node, "mounted"), "") }
		requireUnpacked(t, job(0), 1)
		for node := range c.Nodes {
			require.Zero(t, requireUnpacked(t, job(node), 1))
		}
		unpack(t, dir, 2)
		requireUnpacked(t, job(1), 2)
	}, addMount)
}
