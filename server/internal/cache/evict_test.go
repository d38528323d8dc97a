package cache_test

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/servertest"
)

// onDrives reports whether a file of any node's disk tier contains data.
func onDrives(c *servertest.CacheFixture, data []byte) bool {
	for _, n := range c.Nodes {
		paths, err := filepath.Glob(n.Cache.Disk.Drives()[0].Dir + "/*.data")
		require.NoError(c.T, err)
		for _, path := range paths {
			stored, err := os.ReadFile(path)
			require.NoError(c.T, err)
			if bytes.Contains(stored, data) {
				return true
			}
		}
	}
	return false
}

func TestEvictErasesEveryVersionWithoutTheBucket(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		const key = "t/secret"
		var versions [][]byte
		read := func(cl *core.Client) {
			v, err := cl.Get(c.Ctx, []byte(key))
			require.NoError(t, err)
			versions = append(versions, v.Data)
		}
		other := c.WriteFile("v/other", 1)
		c.WriteFile(key, 100)
		snapshot := c.Snapshot("")
		read(snapshot)
		c.WriteFile(key, 200)
		read(c.Dial("data")) // No revision has this version.
		removeFile(c, key)
		time.Sleep(time.Second)
		require.True(t, onDrives(c, versions[0]) && onDrives(c, versions[1]))
		revisions := revisionIDs(c)

		failOrigin(c, origin.ErrUnavailable)
		_, err := c.Admin.Evict(c.Ctx, c.Client.Origin()+key, admin.EvictOptions{})
		require.ErrorIs(t, err, kvd.ErrInvalid, "other objects share the cache")
		require.True(t, onDrives(c, versions[0]))
		_, err = c.Admin.Evict(c.Ctx, c.Client.Origin()+key, admin.EvictOptions{Force: true})
		require.NoError(t, err)
		require.False(t, onDrives(c, versions[0]) || onDrives(c, versions[1]))

		restoreOrigin(c)
		_, err = snapshot.Get(c.Ctx, []byte(key))
		require.ErrorIs(t, err, kvd.ErrChanged)
		require.Equal(t, revisions, revisionIDs(c))
		c.Epoch(c.Client, other)
		require.Equal(t, kvd.ChunkStats{Memory: 1}, c.Epoch(c.Client, other), "caching has resumed")

		address := c.Nodes[2].Address()
		c.StopNode(2)
		_, err = c.Admin.Evict(c.Ctx, "data", admin.EvictOptions{})
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		require.ErrorContains(t, err, "at "+address)
	})
}

func TestEvictOutlastsALoadInProgress(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		key := c.WriteFile("key", 100)
		snapshot := c.Snapshot("")
		paused, resume := pauseOrigin(c)
		done := make(chan kvd.ChunkStats)
		go func() { done <- c.Epoch(snapshot, key) }()
		<-paused
		evictAll(c)
		resume()
		<-done
		require.Equal(t, kvd.ChunkStats{Origin: 1}, c.Epoch(snapshot, key))
	})
}

func TestEvictReachesOverlappingNamespaces(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		u.MustOpen("data")
		require.NoError(t, u.Define("train", "data/train", false))
		require.NoError(t, u.Define("beside", "data2", false))
		child := u.MustOpen("data/train")
		u.Read(child, "cats/0")
		evicted, err := u.Admin.Evict(u.Ctx, u.URL("data"), admin.EvictOptions{Force: true})
		require.NoError(t, err)
		require.Equal(t, []string{u.URL(""), u.URL("data/train")}, evicted)
		u.Read(child, "cats/0")
		require.Equal(t, kvd.ChunkStats{Origin: 2}, child.Stats().Chunks)

		_, err = u.EvictAs(u.URL("data/train"), admin.Grant{Namespace: "train", Read: true})
		require.ErrorIs(t, err, kvd.ErrDenied)
		_, err = u.EvictAs(u.URL("data"), u.ReadWrite("data2"))
		require.ErrorIs(t, err, kvd.ErrDenied)
	})
}
