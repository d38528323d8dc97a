//go:build e2e && upgrade

package e2e

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// TestUpgradeRefusesVersion02 covers the version that has a protocol in common with this build, although it is too
// old for a rolling upgrade.
func TestUpgradeRefusesVersion02(t *testing.T) {
	old := buildRelease(t, releaseTree(t, "0.2.0"), "")

	t.Run("client", func(t *testing.T) {
		c := startOldCluster(t, old)
		c.oldKvctl(t, "-n", "runs", "put", "step-1/data", "weights")
		c.oldKvctl(t, "-n", "runs", "put", "step-1/done", "yes")
		c.oldKvctl(t, "namespace", "create", "features", "--evict", "--storage-quota=1GiB")

		runs := c.dial(t, func(cfg *core.Config) { cfg.Namespace = "runs" })
		_, err := runs.WriteHistory(t.Context(), []byte("step-2/"))
		require.ErrorIs(t, err, kvd.ErrIncompatible)
		_, _, err = runs.ListInWriteOrder(t.Context(), []byte("step-1/"))
		require.ErrorIs(t, err, kvd.ErrIncompatible)

		features := c.dial(t, func(cfg *core.Config) {
			cfg.Namespace = "features"
			cfg.Transport = "shm"
		})
		_, err = features.Put(t.Context(), []byte("lent"), make([]byte, 1<<20))
		require.ErrorIs(t, err, kvd.ErrIncompatible)
	})

	t.Run("nodes", func(t *testing.T) {
		c := newCluster(t, devcluster.Config{Binary: old.kvd})
		values := fill(t, c.dial(t, nil), "held", 20, 100)
		third := c.Node(3)
		requireRefused := func(program string) {
			t.Helper()
			restarting := third.Args()
			joining := withFlags(restarting, "--data-dir", tempDir(t))
			for _, args := range [][]string{restarting, joining} {
				r := command{bin: program, args: args}.run(t)
				require.NotZero(t, r.code, r.text())
				require.Contains(t, r.stderr, "has protocol 29, but")
			}
		}
		c.stopNode(t, 3)
		requireRefused(kvdBin)

		c.stopNode(t, 1)
		c.stopNode(t, 2)
		for _, n := range c.Nodes() {
			n.SetBinary(kvdBin)
		}
		c.restartAll(t)
		c.stopNode(t, 3)
		requireRefused(old.kvd)
		c.restart(t, 3)
		checkValues(t, c.dial(t, nil), values)
	})

	t.Run("client that starts this kvd as its local cache", func(t *testing.T) {
		h := newDirectoryHost(t)
		mixed := filepath.Join(tempDir(t), "kvctl")
		require.NoError(t, os.Link(old.kvctl, mixed))
		require.NoError(t, os.Symlink(kvdBin, filepath.Join(filepath.Dir(mixed), "kvd")))
		tag := h.tag(old.kvctl, "old")
		h.stopCaches(syscall.SIGTERM)

		h.try(mixed, "ls").failed(t, 1, "incompatible")
		h.requireTags(kvctlBin, tag)
		h.requireTags(old.kvctl, tag)
	})
}
