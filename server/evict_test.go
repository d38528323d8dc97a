package server

import (
	"bytes"
	"crypto/rand"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
)

func (u urlFixture) evictAs(url string, grants ...admin.Grant) ([]string, error) {
	token, _, err := u.admin.CreateToken(u.ctx, admin.TokenSpec{Name: rand.Text(), Grants: grants})
	require.NoError(u.t, err)
	cfg := u.cfg
	cfg.Token = token
	cfg.TokenFile = ""
	tenant, err := admin.Dial(cfg.Config)
	require.NoError(u.t, err)
	defer tenant.Close()
	return tenant.Evict(u.ctx, url, admin.EvictOptions{Force: true})
}

// onDrives reports whether a file of any node's disk tier contains data.
func (c *cacheFixture) onDrives(data []byte) bool {
	for _, n := range c.nodes {
		paths, err := filepath.Glob(n.cache.Disk.Drives()[0].Dir + "/*.data")
		require.NoError(c.t, err)
		for _, path := range paths {
			stored, err := os.ReadFile(path)
			require.NoError(c.t, err)
			if bytes.Contains(stored, data) {
				return true
			}
		}
	}
	return false
}

func TestEvictErasesEveryVersionWithoutTheBucket(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		const key = "t/secret"
		var versions [][]byte
		read := func(cl *core.Client) {
			v, err := cl.Get(c.ctx, []byte(key))
			require.NoError(t, err)
			versions = append(versions, v.Data)
		}
		other := c.write("v/other", 1)
		c.write(key, 100)
		snapshot := c.snapshot("")
		read(snapshot)
		c.write(key, 200)
		read(c.dial("data")) // No revision has this version.
		c.remove(key)
		time.Sleep(time.Second)
		require.True(t, c.onDrives(versions[0]) && c.onDrives(versions[1]))
		revisions := c.revisionIDs()

		c.failOrigin(origin.ErrUnavailable)
		_, err := c.admin.Evict(c.ctx, c.sdk.Origin()+key, admin.EvictOptions{})
		require.ErrorIs(t, err, kvd.ErrInvalid, "other objects share the cache")
		require.True(t, c.onDrives(versions[0]))
		_, err = c.admin.Evict(c.ctx, c.sdk.Origin()+key, admin.EvictOptions{Force: true})
		require.NoError(t, err)
		require.False(t, c.onDrives(versions[0]) || c.onDrives(versions[1]))

		c.restoreOrigin()
		_, err = snapshot.Get(c.ctx, []byte(key))
		require.ErrorIs(t, err, kvd.ErrChanged)
		require.Equal(t, revisions, c.revisionIDs())
		c.epoch(c.sdk, other)
		require.Equal(t, kvd.ChunkStats{Memory: 1}, c.epoch(c.sdk, other), "caching has resumed")

		address := c.nodes[2].Address()
		c.stopNode(2)
		_, err = c.admin.Evict(c.ctx, "data", admin.EvictOptions{})
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		require.ErrorContains(t, err, "at "+address)
	})
}

func TestEvictOutlastsALoadInProgress(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		key := c.write("key", 100)
		snapshot := c.snapshot("")
		paused, resume := c.pauseOrigin()
		done := make(chan kvd.ChunkStats)
		go func() { done <- c.epoch(snapshot, key) }()
		<-paused
		c.evict()
		resume()
		<-done
		require.Equal(t, kvd.ChunkStats{Origin: 1}, c.epoch(snapshot, key))
	})
}

func TestEvictKeepsOnlyDirtyValues(t *testing.T) {
	virtual(t, func(t *testing.T) {
		w := startWritable(t, 1, 0, func(*Config) {})
		w.store("clean", []byte("uploaded"))
		w.flush()
		release := w.holdUploads()
		defer release()
		w.store("dirty", []byte("waiting"))
		require.NotZero(t, w.queueUsage().CleanBytes)
		_, err := w.admin.Evict(w.ctx, "runs", admin.EvictOptions{})
		require.NoError(t, err)
		require.Zero(t, w.queueUsage().CleanBytes)
		w.requireValue("dirty", []byte("waiting"))
	})
}

func TestEvictReachesOverlappingNamespaces(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		require.NoError(t, u.define("wide", "data", false))
		require.NoError(t, u.define("train", "data/train", false))
		require.NoError(t, u.define("beside", "data2", false))
		child := u.mustOpen("data/train")
		u.read(child, "cats/0")
		evicted, err := u.admin.Evict(u.ctx, u.url("data"), admin.EvictOptions{})
		require.NoError(t, err)
		require.Equal(t, []string{u.url("data"), u.url("data/train")}, evicted)
		u.read(child, "cats/0")
		require.Equal(t, kvd.ChunkStats{Origin: 2}, child.Stats().Chunks)

		_, err = u.evictAs(u.url("data/train"), u.grant("data/train"), admin.Grant{Namespace: "wide", Read: true})
		require.ErrorIs(t, err, kvd.ErrDenied, "the caller could still read the objects")
		_, err = u.evictAs(u.url("data"), u.grant("data2"))
		require.ErrorIs(t, err, kvd.ErrDenied)
	})
}
