package integration

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cluster/membership"
	"github.com/kvd-io/kvd/storage/layout"
)

var features = admin.NamespaceSpec{Name: "features", Evict: true, StorageQuota: 1 << 30}

// startWithFeatures starts a cluster with the namespace "features", and returns a client of it.
func (s *site) startWithFeatures(nodes int) (*stateCluster, *core.Client) {
	c := s.start(nodes)
	c.create(features)
	return c, c.dial(features.Name)
}

// chunked returns a value that is too large for its record.
func chunked(fill byte) []byte { return bytes.Repeat([]byte{fill}, layout.MaxEvictableInline+1) }

func (c *stateCluster) put(job *core.Client, key string, value []byte) (version uint64) {
	c.T.Helper()
	version, err := job.Put(c.ctx, []byte(key), value)
	require.NoError(c.T, err)
	return version
}

func (c *stateCluster) requireValue(job *core.Client, key string, want []byte) {
	c.T.Helper()
	got, err := job.Get(c.ctx, []byte(key))
	require.NoError(c.T, err)
	require.True(c.T, bytes.Equal(want, got.Data), "key %s has a wrong value", key)
}

func (c *stateCluster) requireMiss(job *core.Client, key string) {
	c.T.Helper()
	_, err := job.Get(c.ctx, []byte(key))
	require.ErrorIs(c.T, err, kvd.ErrNotFound)
}

// recoverFrom starts the stopped cluster again, with what it recovers from a data directory.
func (c *stateCluster) recoverFrom(dir string) {
	c.Configs[0].DataDir = c.T.TempDir()
	_, err := server.Recover(c.ctx, []string{dir}, c.Configs[0].DataDir)
	require.NoError(c.T, err)
	c.run()
}

func TestJobFollowsItsEvictingNamespace(t *testing.T) {
	for name, end := range map[string]func(*stateCluster){
		"killed":  (*stateCluster).kill,
		"stopped": (*stateCluster).terminate,
	} {
		t.Run(name, func(t *testing.T) {
			withSite(t, func(t *testing.T, s *site) {
				c := s.start(3)
				grants := []admin.Grant{{Namespace: features.Name, Read: true, Write: true}}
				token, _, err := c.admin.CreateToken(c.ctx, admin.TokenSpec{Name: "job", Grants: grants})
				require.NoError(t, err)
				spec := features
				spec.Immutable = true
				spec.DefaultTTL = time.Hour
				c.create(spec)
				_, err = c.admin.UpdateNamespace(c.ctx, spec.Name, admin.NamespaceUpdate{StorageQuota: new(uint64(1 << 29))})
				require.NoError(t, err)
				settings := c.MetaLeader().Cluster.Namespaces.ByName(spec.Name).String()
				job, err := c.dialAs(spec.Name, token)
				require.NoError(t, err)
				replicated := c.dial("default")
				c.put(replicated, "small", []byte("durable"))

				for generation := range byte(3) {
					c.requireMiss(job, "small")
					c.requireMiss(job, "large")
					c.put(job, "small", []byte{generation})
					c.put(job, "large", chunked(generation))
					c.requireValue(job, "small", []byte{generation})
					c.requireValue(job, "large", chunked(generation))
					if generation < 2 {
						end(c)
						c.wipe()
					}
				}
				require.Equal(t, settings, c.MetaLeader().Cluster.Namespaces.ByName(spec.Name).String())
				_, err = replicated.Get(c.ctx, []byte("small"))
				require.ErrorIs(t, err, kvd.ErrWrongCluster)
			})
		})
	}
}

func TestEvictingNamespaceIsSavedBeforeItsChangesAreAcknowledged(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		c, _ := s.startWithFeatures(1)
		setHook(c.states, failWith(origin.ErrUnavailable))
		other := features
		other.Name = "other"
		_, err := c.admin.CreateNamespace(c.ctx, other)
		require.ErrorIs(t, err, kvd.ErrNotSaved)
		_, err = c.admin.UpdateNamespace(c.ctx, features.Name, admin.NamespaceUpdate{StorageQuota: new(uint64(1 << 29))})
		require.ErrorIs(t, err, kvd.ErrNotSaved)
		c.put(c.dial(features.Name), "key", []byte("needs no permit"))
		require.ErrorIs(t, c.admin.DropNamespace(c.ctx, features.Name), kvd.ErrNotSaved)
	})
}

func TestCallsThatBeginDuringTheOutageEndInTheSuccessor(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		c := s.start(1)
		c.create(features)
		c.cfg.CallTimeout = time.Minute // outlasts the outage
		job := c.dial(features.Name)
		newcomer := c.dial(features.Name) // has no writer ID yet
		var batch []kvd.Entry
		for i := range 8 {
			batch = append(batch, kvd.Entry{Key: fmt.Append(nil, "batch/", i), Value: []byte("new")})
			c.put(job, string(batch[i].Key), []byte("old"))
		}
		version := c.put(job, "awaited", []byte("old"))
		_, err := job.Add(c.ctx, []byte("counter"), 5)
		require.NoError(t, err)

		var calls sync.WaitGroup
		calls.Go(func() {
			current, err := job.Wait(c.ctx, []byte("awaited"), version)
			assert.NoError(t, err)
			assert.Zero(t, current, "a wait sees the loss as a delete")
		})
		calls.Go(func() {
			ctx, cancel := context.WithTimeout(c.ctx, time.Minute)
			defer cancel()
			current, err := job.Wait(ctx, []byte("small"), 0)
			assert.NoError(t, err)
			assert.NotZero(t, current)
		})
		time.Sleep(time.Second)
		c.kill()
		time.Sleep(time.Second)
		for key, value := range map[string][]byte{"small": []byte("new"), "large": chunked(1)} {
			calls.Go(func() {
				_, err := job.Put(c.ctx, []byte(key), value)
				assert.NoError(t, err, key)
			})
		}
		for _, client := range []*core.Client{job, newcomer} {
			calls.Go(func() {
				for _, result := range client.PutMany(c.ctx, batch) {
					assert.NoError(t, result.Err)
				}
			})
		}
		calls.Go(func() {
			sum, err := job.Add(c.ctx, []byte("counter"), 1)
			assert.NoError(t, err)
			assert.EqualValues(t, 1, sum)
		})
		time.Sleep(time.Second)
		c.wipe()
		calls.Wait()
		require.False(t, c.holds(), "puts do not wait for the lease")
		c.requireValue(job, "small", []byte("new"))
		c.requireValue(job, "large", chunked(1))
		c.requireValue(job, "batch/7", []byte("new"))
	})
}

// A successor cannot tell whether the old cluster has applied a write, which a reader may have seen.
func TestWriteInFlightIsNotRepeatedInTheSuccessor(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		c, job := s.startWithFeatures(3)
		c.put(job, "key", []byte("old"))
		leader := c.LeaderOf(c.ShardOf([]byte("key")))
		for i := range c.Nodes {
			if i != leader {
				c.killNode(i)
			}
		}
		result := make(chan error, 1)
		go func() {
			_, err := job.Put(c.ctx, []byte("key"), []byte("in flight"))
			result <- err
		}()
		time.Sleep(10 * time.Millisecond)
		c.kill()
		c.wipe()
		require.ErrorIs(t, <-result, kvd.ErrOutcomeUnknown)
		c.requireMiss(job, "key")
	})
}

// Each cluster makes the same puts, so logs that started at one index would issue the same versions.
func TestNoClusterRepeatsAVersion(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		c, job := s.startWithFeatures(1)
		key := []byte("key")
		var versions []uint64
		putVersions := func() (first uint64) {
			t.Helper()
			c.requireMiss(job, "key")
			earlier := versions
			for range 20 {
				versions = append(versions, c.put(job, "key", []byte("value")))
				require.NotContains(t, earlier, versions[len(versions)-1])
			}
			if len(earlier) > 0 {
				other := c.dial(features.Name)
				_, err := other.Put(c.ctx, key, nil, core.IfVersion(earlier[len(earlier)-1]))
				require.ErrorIs(t, err, kvd.ErrConflict)
			}
			return versions[len(earlier)]
		}
		putVersions()
		c.kill()

		// The first successor is lost before it takes the lease, so the second has the same generation.
		last := versions[len(versions)-1]
		for range 2 {
			c.wipe()
			require.Greater(t, putVersions(), last)
			require.False(t, c.holds())
			c.kill()
		}

		// The copy lacks the cluster's last writes, as the only survivor of a quorum may.
		outdated := filepath.Join(t.TempDir(), "data")
		require.NoError(t, os.CopyFS(outdated, os.DirFS(c.Configs[0].DataDir)))
		c.run()
		for range 20 {
			versions = append(versions, c.put(job, "key", []byte("lost")))
		}
		c.kill()
		last = versions[len(versions)-1]
		c.recoverFrom(outdated)
		require.Greater(t, putVersions(), last)
	})
}

func TestRecoveryKeepsOnlyDurableValues(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		c, job := s.startWithFeatures(1)
		c.put(job, "small", []byte("evictable"))
		c.put(job, "large", chunked(1))
		version := c.put(c.dial("default"), "key", []byte("durable"))
		c.kill()

		c.recoverFrom(c.Configs[0].DataDir)
		c.requireMiss(job, "small")
		for item, err := range job.List(c.ctx, nil, core.KeysOnly()) {
			require.NoError(t, err)
			require.Fail(t, "the namespace is not empty", "it has %s", item.Key)
		}
		_, err := c.dial("default").Put(c.ctx, []byte("key"), nil, core.IfVersion(version))
		require.NoError(t, err)
	})
}

func TestRecoveredNamespaceOutranksAnEvictingOneOfTheSameName(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		c := s.start(1)
		c.create(admin.NamespaceSpec{Name: features.Name})
		c.put(c.dial(features.Name), "key", []byte("durable"))
		old := c.Configs[0].DataDir
		c.terminate()
		c.wipe()
		c.awaitReasons()
		c.create(features)
		c.terminate()

		c.recoverFrom(old)
		c.awaitReasons()
		require.False(t, c.Nodes[0].Cluster.Namespaces.ByName(features.Name).GetEvict())
		c.requireValue(c.dial(features.Name), "key", []byte("durable"))
	})
}

func TestJobDoesNotFollowAnotherNamespaceOfTheSameName(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		first, job := s.startWithFeatures(1)
		second := s.start(1)
		second.put(second.dial(features.Name), "key", []byte("dropped"))
		require.NoError(t, first.admin.DropNamespace(first.ctx, features.Name))
		first.create(features)
		first.terminate()

		// The second cluster has loaded the dropped namespace while it waited for the lease.
		second.awaitReasons()
		require.Len(t, second.Nodes[0].Cluster.Namespaces.List(), 2, "default and features")
		second.requireMiss(second.dial(features.Name), "key")

		first.wipe()
		_, err := job.Get(first.ctx, []byte("key"))
		require.ErrorIs(t, err, kvd.ErrWrongCluster)
	})
}

func TestLockOfAnEvictingNamespaceEndsWithItsCluster(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		c, job := s.startWithFeatures(1)
		key := []byte("key")
		c.put(job, "key", []byte("old"))
		old, err := job.Lock(c.ctx, key)
		require.NoError(t, err)
		c.kill()
		time.Sleep(100 * time.Millisecond)
		guarded := make(chan error, 1)
		go func() {
			_, err := job.Put(c.ctx, key, []byte("under a lost lock"))
			guarded <- err
		}()
		time.Sleep(100 * time.Millisecond)
		c.wipe()
		require.Error(t, <-guarded)
		c.requireMiss(job, "key")
		_, err = job.Put(c.ctx, key, nil)
		require.ErrorIs(t, err, kvd.ErrLockLost)

		require.False(t, c.holds())
		next, err := c.dial(features.Name).Lock(c.ctx, key)
		require.NoError(t, err)
		require.True(t, c.holds(), "locks wait for the lease")
		require.Greater(t, next.Token(), old.Token())
		require.ErrorIs(t, old.Unlock(c.ctx), kvd.ErrLockLost)
		require.NoError(t, next.Err())
		c.put(job, "key", []byte("new"))
		require.NoError(t, next.Unlock(c.ctx))
		_, err = job.Lock(c.ctx, key)
		require.NoError(t, err)
	})
}

// The cache nodes keep their drives, and may get each other's node IDs in the successor.
func TestOldChunksOfACacheNodeAreNeverServed(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		const values = 12
		c := s.start(1)
		caches := c.AddCacheNodes(2)
		c.create(features)
		c.cfg.CallTimeout = time.Minute // outlasts the outage
		job := c.dial(features.Name)
		for i := range values {
			c.put(job, fmt.Sprint(i), chunked(1))
			c.requireValue(job, fmt.Sprint(i), chunked(1))
		}
		c.killNode(0)
		time.Sleep(time.Second)

		// These puts store their chunks in the old cluster, and commit their records in the successor.
		var straddling sync.WaitGroup
		for i := range values {
			straddling.Go(func() {
				_, err := job.Put(c.ctx, fmt.Append(nil, "straddling/", i), chunked(3))
				assert.NoError(t, err)
			})
		}
		time.Sleep(time.Second)
		c.Configs[0].DataDir = t.TempDir()
		c.MustStart(0)
		for _, i := range []int{caches[1], caches[0]} {
			require.ErrorIs(t, <-c.Nodes[i].Fatal(), membership.ErrReplaced)
			require.ErrorIs(t, c.Nodes[i].Stop(c.ctx), server.ErrRestart)
			c.StopNode(i)
			c.MustStart(i)
		}
		straddling.Wait()
		for i := range values {
			got, err := job.Get(c.ctx, fmt.Append(nil, "straddling/", i))
			if !errors.Is(err, kvd.ErrNotFound) {
				require.NoError(t, err)
				require.True(t, bytes.Equal(chunked(3), got.Data))
			}
			c.requireMiss(job, fmt.Sprint(i))
			c.put(job, fmt.Sprint(i), chunked(2))
			c.requireValue(job, fmt.Sprint(i), chunked(2))
		}
	})
}
