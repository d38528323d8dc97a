//go:build e2e

package e2e

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestLowDisk checks that nodes become read-only below --min-free-disk and accept writes again once
// space is freed.
func TestLowDisk(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	needRoot(t)
	dir := tempDir(t)
	disks := mountDisks(t, dir, "600m", 1, 2, 3)
	c := newClusterIn(t, dir, devcluster.Config{Args: []string{"--min-free-disk", "256MiB"}})
	cl := c.dial(t, nil)
	values := fill(t, cl, "disk", 50, 1000)
	for _, d := range disks {
		resizeTmpfs(t, d, "120m")
	}
	await(t, "writes are refused", func() error {
		ctx, cancel := withTimeout(waitTimeout)
		defer cancel()
		_, err := cl.Put(ctx, []byte("disk/more"), []byte("x"))
		if !errors.Is(err, kvd.ErrReadOnly) {
			return fmt.Errorf("put: %v", err)
		}
		return nil
	})
	every := func(what string) {
		await(t, "every node logs: "+what, func() error {
			for id := range uint64(3) {
				if !strings.Contains(c.logOf(t, id+1), what) {
					return fmt.Errorf("node %d has not logged the message", id+1)
				}
			}
			return nil
		})
	}
	every("rejecting writes") // Each node checks its own disk.
	for k := range values {   // Any key will do, since all nodes are read-only.
		r := c.kvctl(t, "put", k, "other")
		r.failed(t, 8, "free disk space")
		break
	}
	checkValues(t, cl, values)
	checkValues(t, cl, values, core.WithConsistency(kvd.Stale))
	require.Zero(t, c.kvctl(t, "ls", "disk/").code)
	require.Contains(t, c.kvctl(t, "status").stdout, "read-only")
	for _, d := range disks {
		resizeTmpfs(t, d, "600m")
	}
	await(t, "writes succeed again", func() error {
		ctx, cancel := withTimeout(waitTimeout)
		defer cancel()
		for k := range values {
			if _, err := cl.Put(ctx, []byte(k), []byte(values[k])); err != nil {
				return err
			}
		}
		return nil
	})
	every("accepting writes")
}

// TestFullDisk fills one node's disk completely. The others must keep serving, the node must resume
// when space is freed, and no acknowledged write may be lost.
func TestFullDisk(t *testing.T) {
	testutil.Slow(t)
	needRoot(t)
	dir := tempDir(t)
	disk := mountDisks(t, dir, "96m", 2)[0]
	c := newClusterIn(t, dir, devcluster.Config{Args: []string{"--min-free-disk", "1"}})
	l := startLoad(t, "full", c.dial(t, nil))
	l.awaitProgress(t)
	fillDisk(t, filepath.Join(disk, "ballast"))
	full := c.Node(2)
	ctx, cancel := withTimeout(waitTimeout)
	defer cancel()
	// Large values use up the remaining space quickly. Usually a write to the log then fails, which
	// stops the node. If the node notices in time, it refuses entries instead, and a flush fails.
	big := c.dial(t, nil)
	values := map[string]string{}
	for i := 0; !strings.Contains(c.logOf(t, 2), "no space left on device"); i++ {
		require.NoError(t, ctx.Err())
		k := fmt.Sprintf("big/%d", i%64)
		if _, err := big.Put(ctx, []byte(k), []byte(valueOf(k, 200_000))); err == nil {
			values[k] = valueOf(k, 200_000)
		}
	}
	l.awaitProgress(t) // The other two nodes form a quorum.
	require.NoError(t, os.Remove(filepath.Join(disk, "ballast")))
	resizeTmpfs(t, disk, "600m")
	require.True(t, full.Running())
	c.awaitServing(t, 2)
	l.awaitProgress(t)
	l.pause()
	c.awaitConverged(t)
	c.setLeader(t, 2) // Verify the data on the recovered node.
	l.verify(t, c.dial(t, nil))
	checkValues(t, c.dial(t, nil), values)
}

// TestAllDisksFull checks that writes fail instead of hanging when every disk is full, and that
// acknowledged writes survive.
func TestAllDisksFull(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	needRoot(t)
	dir := tempDir(t)
	disks := mountDisks(t, dir, "96m", 1, 2, 3)
	c := newClusterIn(t, dir, devcluster.Config{Args: []string{"--min-free-disk", "1"}})
	cl := c.dial(t, nil)
	values := fill(t, cl, "all", 50, 1000)
	for _, d := range disks {
		fillDisk(t, filepath.Join(d, "ballast"))
	}
	failed := 0
	for i := 0; failed < 3; i++ {
		require.Less(t, i, 5000, "puts keep succeeding although the disks are full")
		k := fmt.Sprintf("all/big/%d", i)
		v := valueOf(k, 200_000)
		r := c.kvctlIn(t, []byte(v), "put", "--timeout", "3s", k, "-")
		if r.code == 0 {
			values[k] = v
			continue
		}
		require.Contains(t, []int{5, 7, 8}, r.code, r.text())
		r.failed(t, r.code)
		failed++
	}
	require.NoError(t, c.Kill())
	for _, d := range disks {
		require.NoError(t, os.Remove(filepath.Join(d, "ballast")))
		resizeTmpfs(t, d, "600m")
	}
	c.restartAll(t)
	checkValues(t, c.dial(t, nil), values)
	fill(t, c.dial(t, nil), "after", 20, 1000)
}

// mountDisks mounts a tmpfs of the given size at the data directory of each node.
func mountDisks(t testing.TB, dir, size string, nodes ...int) []string {
	t.Helper()
	var disks []string
	for _, n := range nodes {
		d := filepath.Join(dir, fmt.Sprintf("node%d", n))
		mountTmpfs(t, d, size)
		disks = append(disks, d)
	}
	return disks
}

// fillDisk creates a file that leaves only 2 MiB of its file system free.
func fillDisk(t testing.TB, file string) {
	t.Helper()
	f, err := os.Create(file)
	require.NoError(t, err)
	defer func() { _ = f.Close() }()
	block := make([]byte, 256<<10)
	for {
		if _, err := f.Write(block); err != nil {
			break // The disk is full.
		}
	}
	info, err := f.Stat()
	require.NoError(t, err)
	require.NoError(t, f.Truncate(max(0, info.Size()-2<<20)))
}
