package server

import (
	"bytes"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/test/testutil"
)

func (c *testCluster) removeFiles(i int, name string) {
	require.NoError(c.t, os.RemoveAll(filepath.Join(c.cfgs[i].DataDir, name)))
}

// awaitRebuilt waits until the node at index i has rejoined the cluster under a new ID, replacing
// the given old ID.
func (c *testCluster) awaitRebuilt(i int, old uint64) {
	c.t.Helper()
	n := c.nodes[i]
	eventually(c.t, "the old ID is removed and its data deleted", func() bool {
		quarantined, err := n.dir.Quarantined()
		return n.cluster.Registry.Find(old).GetState() == meta.Removed && err == nil && len(quarantined) == 0
	})
	require.True(c.t, c.spread(c.cfgs[i].Shards, func(voters []uint64) bool {
		return len(voters) == 3 && slices.Contains(voters, n.cluster.Members.NodeID())
	}))
	c.awaitMetaVoters(3)
}

// Each of three nodes loses its data in a different way, and is rebuilt from its peers. In the end,
// no original replica remains.
func TestRepair(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 3, 2)
		c.requireWritable()
		for i, lost := range []string{"", datadir.IdentityFile, "log"} {
			c.stopNode(i)
			c.removeFiles(i, lost)
			c.mustStart(i)
			c.awaitRebuilt(i, uint64(i+1))
		}
		c.nodes[0].life.Fail(engine.ErrCorrupt)
		require.ErrorIs(t, c.nodes[0].Stop(t.Context()), ErrRestart)
		c.stopNode(0)
		c.cfgs[0].ListenAddr = freeAddrs(t, 1)[0]
		c.mustStart(0)
		c.awaitRebuilt(0, 4)
		c.requireReadable()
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
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 3, 1)
		dirs, old := []string{c.cfgs[0].DataDir, c.cfgs[1].DataDir, c.cfgs[2].DataDir}, c.nodes[0].ClusterID()
		_, err := Recover(t.Context(), dirs, "")
		require.ErrorIs(t, err, ErrLocked)
		c.stopNode(0)
		c.requireWritable()
		c.replicateNamespace(1, "kept")
		c.nodes[1].life.Fail(engine.ErrCorrupt)
		require.ErrorIs(t, c.nodes[1].Stop(t.Context()), ErrRestart)
		c.stop()
		report, err := Recover(t.Context(), dirs, "")
		require.NoError(t, err)
		require.Equal(t, []uint32{0, 1}, report.Complete, "two of three replicas are intact")

		c.removeFiles(2, "")
		c.mustStart(0)
		for _, err := range c.startAll(1, 2) {
			require.ErrorIs(t, err, ErrRefused)
		}
		c.stop()
		_, err = Recover(t.Context(), dirs, dirs[0])
		require.ErrorIs(t, err, ErrDataDir)
		before := readTree(t, dirs[1])
		c.cfgs[0].DataDir = t.TempDir()
		report, err = Recover(t.Context(), dirs, c.cfgs[0].DataDir)
		require.NoError(t, err)
		require.Equal(t, []uint32{0, 1}, report.Uncertain)
		require.True(t, maps.EqualFunc(before, readTree(t, dirs[1]), bytes.Equal), "the source is unchanged")

		c.mustStart(0, 1, 2)
		eventually(t, "replication is restored", func() bool { return len(c.replicasOf(1)) == 3 })
		c.requireReadable()
		require.NotEqual(t, old, c.nodes[1].ClusterID())
		require.NotNil(t, c.nodes[1].cluster.Namespaces.ByName("kept"))
		quarantined, err := c.nodes[1].dir.Quarantined()
		require.NoError(t, err)
		require.Len(t, quarantined, 1)
		c.stop()
		_, err = Recover(t.Context(), []string{dirs[0], dirs[2]}, "")
		require.ErrorIs(t, err, ErrDataDir, "the directories belong to different clusters")
	})
}

// In a two-node cluster without replication, only one node survives, and one of its values is
// corrupt.
func TestRecoverWithoutReplicas(t *testing.T) {
	testutil.Slow(t)
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 2, 2)
		var keys []string
		for i := 0; len(keys) < 3; i++ {
			if key := fmt.Sprint("key-", i); c.shardOf([]byte(key)) == 1 {
				_, err := c.put(key, strings.Repeat(key+".", 5000), nil)
				require.NoError(t, err)
				keys = append(keys, key)
			}
		}
		c.stop()
		dir := c.cfgs[0].DataDir
		for path, b := range readTree(t, filepath.Join(dir, "values")) {
			require.NoError(t, os.WriteFile(path, bytes.ReplaceAll(b, []byte(keys[1]+"."), []byte(keys[1]+"!")), 0o600))
		}
		c.cfgs[0].DataDir = t.TempDir()
		report, err := Recover(t.Context(), []string{dir}, c.cfgs[0].DataDir)
		require.NoError(t, err)
		require.Equal(t, [][]uint32{{0}, {1}, {2}}, [][]uint32{report.Complete, report.Partial, report.Lost})
		c.mustStart(0)
		for i, key := range keys {
			resp, _ := c.get(key)
			require.Equal(t, i != 1, string(resp.GetValue()) == strings.Repeat(key+".", 5000), key)
		}
		_, err = c.put(c.keyOf(2, 2), "value", nil)
		require.NoError(t, err)
	})
}
