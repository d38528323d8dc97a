package cache_test

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/origin/dirstore"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cache"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestCacheRebuiltNodeKeepsShare(t *testing.T) {
	testutil.Slow(t)
	for name, keepDrive := range map[string]bool{"drive lost": false, "drive kept": true} {
		t.Run(name, func(t *testing.T) {
			drive := t.TempDir()
			servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
				keys, _ := c.WriteSamples(200)
				c.Client = c.At(c.Warm(kvd.WarmOptions{}).Revision)
				lost := dataOnDisk(c, 2)
				c.StopNode(2)
				require.NoError(t, os.RemoveAll(c.Configs[2].DataDir))
				require.NoError(t, c.StartNode(2))
				time.Sleep(time.Minute)
				require.EqualValues(t, 4, c.Nodes[2].Cluster.Members.NodeID())
				if keepDrive {
					lost = 0
				}
				require.EqualValues(t, lost, c.Epoch(c.Client, keys...).Origin)
			}, func(cfg *server.Config) {
				if keepDrive {
					cfg.DiskCacheDirs = []string{drive}
				}
			})
		})
	}
}

func TestCacheSharesFollowCapacity(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		time.Sleep(2 * time.Second) // for the nodes to register their capacities
		keys, _ := c.WriteSamples(300)
		c.Warm(kvd.WarmOptions{})
		require.InDelta(t, 200, c.Nodes[0].Cache.Disk.Stats().Entries, 40)
		require.Zero(t, c.Epoch(c.Dial("data"), keys...).Origin, "clients and warm-ups agree on the owners")

		time.Sleep(2 * time.Second)
		scope := cacheScope(c, "data")
		owned := 0
		for _, key := range keys {
			if cache.OwnedChunks(c.Nodes[0].Cluster.Members)(scope.Placement(key, 0)) {
				owned++
			}
		}
		require.Equal(t, dataOnDisk(c, 0), owned, "and so does the disk tier")
	}, func(cfg *server.Config) {
		cfg.ArenaBytes = 32 << 20
		cfg.DiskCacheBytes = 100 << 20
		if servertest.FounderID(cfg) == 1 {
			cfg.DiskCacheBytes *= 4
		}
	})
}

func cacheScope(c *servertest.CacheFixture, namespace string) layout.CacheScope {
	n := c.Nodes[0]
	seed := n.Cluster.Members.Spec().GetHashSeed()
	return layout.CacheScope{Seed: seed, Namespace: n.Cluster.Namespaces.ByName(namespace).GetId()}
}

// frozenFS blocks the creation of files under a directory named "frozen" while thawed is set.
type frozenFS struct {
	vfs.FS
	thawed atomic.Pointer[chan struct{}]
}

func (fs *frozenFS) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	if thawed := fs.thawed.Load(); thawed != nil && strings.Contains(name, "/frozen/") {
		<-*thawed
	}
	return fs.FS.Create(name, category)
}

func TestCacheFrozenDrive(t *testing.T) {
	fs := &frozenFS{FS: vfs.Default}
	dirs := []string{filepath.Join(t.TempDir(), "frozen"), t.TempDir()}
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		keys, _ := c.WriteSamples(40)
		thawed := make(chan struct{})
		fs.thawed.Store(&thawed)
		driveReasons := func() (texts []string) {
			report, err := c.Admin.Report(c.Ctx)
			require.NoError(t, err)
			for _, r := range health.Check(report, health.Limits{}).Reasons {
				if r.Code == health.DriveFailing {
					texts = append(texts, r.Text)
				}
			}
			return texts
		}

		start := time.Now()
		c.Epoch(c.Client, keys...)
		require.Less(t, time.Since(start), time.Second)
		time.Sleep(10 * time.Second)
		reasons := driveReasons()
		require.Len(t, reasons, 1)
		require.Contains(t, reasons[0], dirs[0])
		require.Contains(t, reasons[0], "stalled")

		close(thawed)
		time.Sleep(10 * time.Second)
		require.Empty(t, driveReasons())
	}, func(cfg *server.Config) {
		cfg.DiskCacheFS = fs
		cfg.DiskCacheDirs = dirs
	})
}

func TestScanLeavesAnotherTeamItsWarmDataset(t *testing.T) {
	const capacity, fileSize = 4 << 20, 64 << 10
	servertest.Virtual(t, func(t *testing.T) {
		root := t.TempDir()
		for dir, size := range map[string]int{"warm": capacity / 4, "scanned": 4 * capacity} {
			require.NoError(t, os.Mkdir(filepath.Join(root, dir), 0o700))
			for i := range size / fileSize {
				require.NoError(t, os.WriteFile(filepath.Join(root, dir, strconv.Itoa(i)), make([]byte, fileSize), 0o600))
			}
		}
		w := servertest.StartWritableWithConfig(t, 1, 0, func(cfg *server.Config) {
			cfg.Stores = append(cfg.Stores, dirstore.New(root))
			cfg.DiskCacheBytes = capacity
		})
		u := servertest.URLFixture{WritableFixture: w, Root: root}
		disk := u.Nodes[0].Cache.Disk
		u.Client = u.OpenAsTeam("warm", "warm", false)
		u.Warm(kvd.WarmOptions{})
		id := u.Nodes[0].Cluster.Namespaces.ByName(u.Client.Namespace()).GetId()
		time.Sleep(70 * time.Second)

		scanner := u.OpenAsTeam("scanned", "scanned", false)
		for _, name := range u.Names(scanner) {
			u.Read(scanner, name)
			time.Sleep(20 * time.Millisecond) // for the drive to keep up
		}
		require.NotZero(t, disk.Stats().Evictions)
		require.GreaterOrEqual(t, disk.Namespaces()[id].Bytes, int64(capacity/4))
	})
}
