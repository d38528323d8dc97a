package kvstore_test

import (
	"bytes"
	"context"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/sweeper"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func removeFiles(c *servertest.Cluster, i int, name string) {
	require.NoError(c.T, os.RemoveAll(filepath.Join(c.Configs[i].DataDir, name)))
}

// awaitRebuilt waits until the node at index i has rejoined the cluster under a new ID, replacing
// the given old ID.
func awaitRebuilt(c *servertest.Cluster, i int, old uint64) {
	c.T.Helper()
	n := c.Nodes[i]
	testutil.Eventually(c.T, "the old ID is removed and its data deleted", func() bool {
		quarantined, err := n.Dir.Quarantined()
		return n.Cluster.Registry.Find(old).GetState() == meta.Removed && err == nil && len(quarantined) == 0
	})
	require.True(c.T, c.AllShards(c.Configs[i].Shards, func(voters []uint64) bool {
		return len(voters) == 3 && slices.Contains(voters, n.Cluster.Members.NodeID())
	}))
	c.AwaitMetaVoters(3)
}

// Each of three nodes loses its data in a different way, and is rebuilt from its peers. In the end,
// no original replica remains.
func TestRepair(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 2)
		c.RequireWritable()
		for i, lost := range []string{"", datadir.IdentityFile, "log"} {
			c.StopNode(i)
			removeFiles(c, i, lost)
			c.MustStart(i)
			awaitRebuilt(c, i, uint64(i+1))
		}
		c.Nodes[0].Life.Fail(engine.ErrCorrupt)
		require.ErrorIs(t, c.Nodes[0].Stop(t.Context()), server.ErrRestart)
		c.StopNode(0)
		c.Configs[0].ListenAddr = servertest.FreeAddrs(t, 1)[0]
		c.MustStart(0)
		awaitRebuilt(c, 0, 4)
		c.RequireReadable()
	})
}

// readTree returns the contents of the data files below dir.
func readTree(t *testing.T, dir string) map[string][]byte {
	files := map[string][]byte{}
	require.NoError(t, filepath.WalkDir(dir, func(path string, e fs.DirEntry, err error) error {
		if err == nil && !e.IsDir() && e.Name() != "LOCK" {
			files[path], err = os.ReadFile(path)
		}
		return err
	}))
	return files
}

// A damaged node holds the only copy of a write. It must keep its data, which Recover then uses.
func TestRecoverFromDataSetAside(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 1)
		dirs, old := []string{c.Configs[0].DataDir, c.Configs[1].DataDir, c.Configs[2].DataDir}, c.Nodes[0].ClusterID()
		_, err := server.Recover(t.Context(), dirs, "")
		require.ErrorIs(t, err, server.ErrLocked)
		c.StopNode(0)
		c.RequireWritable()
		c.ReplicateNamespace(1, "kept")
		c.Nodes[1].Life.Fail(engine.ErrCorrupt)
		require.ErrorIs(t, c.Nodes[1].Stop(t.Context()), server.ErrRestart)
		c.Stop()
		report, err := server.Recover(t.Context(), dirs, "")
		require.NoError(t, err)
		require.Equal(t, []uint32{0, 1}, report.Complete, "two of three replicas are intact")

		removeFiles(c, 2, "")
		c.MustStart(0)
		for _, err := range c.StartNodes(1, 2) {
			require.ErrorIs(t, err, server.ErrRefused)
		}
		c.Stop()
		_, err = server.Recover(t.Context(), dirs, dirs[0])
		require.ErrorIs(t, err, server.ErrDataDir)
		before := readTree(t, dirs[1])
		c.Configs[0].DataDir = t.TempDir()
		report, err = server.Recover(t.Context(), dirs, c.Configs[0].DataDir)
		require.NoError(t, err)
		require.Equal(t, []uint32{0, 1}, report.Uncertain)
		require.True(t, maps.EqualFunc(before, readTree(t, dirs[1]), bytes.Equal), "the source is unchanged")

		c.MustStart(0, 1, 2)
		testutil.Eventually(t, "replication is restored", func() bool { return len(c.ReplicasOf(1)) == 3 })
		c.RequireReadable()
		require.NotEqual(t, old, c.Nodes[1].ClusterID())
		require.NotNil(t, c.Nodes[1].Cluster.Namespaces.ByName("kept"))
		quarantined, err := c.Nodes[1].Dir.Quarantined()
		require.NoError(t, err)
		require.Len(t, quarantined, 1)
		c.Stop()
		_, err = server.Recover(t.Context(), []string{dirs[0], dirs[2]}, "")
		require.ErrorIs(t, err, server.ErrDataDir, "the directories belong to different clusters")
	})
}

// In a two-node cluster without replication, only one node survives, and one of its values is
// corrupt.
func TestRecoverWithoutReplicas(t *testing.T) {
	testutil.Slow(t)
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 2, 2)
		var keys []string
		for i := 0; len(keys) < 3; i++ {
			if key := fmt.Sprint("key-", i); c.ShardOf([]byte(key)) == 1 {
				_, err := c.Put(key, strings.Repeat(key+".", 5000), nil)
				require.NoError(t, err)
				keys = append(keys, key)
			}
		}
		c.Stop()
		dir := c.Configs[0].DataDir
		for path, b := range readTree(t, filepath.Join(dir, "values")) {
			require.NoError(t, os.WriteFile(path, bytes.ReplaceAll(b, []byte(keys[1]+"."), []byte(keys[1]+"!")), 0o600))
		}
		c.Configs[0].DataDir = t.TempDir()
		report, err := server.Recover(t.Context(), []string{dir}, c.Configs[0].DataDir)
		require.NoError(t, err)
		require.Equal(t, [][]uint32{{0}, {1}, {2}}, [][]uint32{report.Complete, report.Partial, report.Lost})
		c.MustStart(0)
		for i, key := range keys {
			resp, _ := c.Get(key)
			require.Equal(t, i != 1, string(resp.GetValue()) == strings.Repeat(key+".", 5000), key)
		}
		_, err = c.Put(c.KeyOf(2, 2), "value", nil)
		require.NoError(t, err)
	})
}

// The shard that has the reference may be recovered from an older replica than the copy's shard.
func TestRecoverRestoresReferences(t *testing.T) {
	servertest.WithLargeValues(t, 3, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		src, dst := c.KeyOf(1, 3), c.KeyOf(2, 3)
		value := servertest.RandomValue(3000)
		c.Store(src, value)
		_, err := c.Client.Copy(ctx, []byte(src), []byte(dst))
		require.NoError(t, err)
		leader := c.Nodes[c.LeaderOf(1)]
		refs, _, err := leader.Store.Replicas.Get(1).References(nil, 10)
		require.NoError(t, err)
		require.Len(t, refs, 1)
		forget := sweeper.RaftCluster{Replicas: leader.Store.Replicas, Life: leader.Life, Clock: clock.System}
		require.NoError(t, forget.Propose(ctx, 1, &kvdv1.SweepOp{Ended: refs}))
		time.Sleep(servertest.ChunkGrace)
		require.NoError(t, c.Client.Close())
		c.Stop()

		old := c.Configs[0].DataDir
		c.Configs[0].DataDir = t.TempDir()
		_, err = server.Recover(ctx, []string{old}, c.Configs[0].DataDir)
		require.NoError(t, err)
		c.MustStart(0)
		c.ClientConfig.Endpoints = []string{c.Nodes[0].Address()}
		c.Client = c.Dial()
		c.Delete(src)
		c.RequireStored(1 + 3)
		c.RequireContents(dst, value)
		c.Delete(dst)
		c.RequireNothingLeft()
	})
}
