package node

import (
	"crypto/rand"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
)

func TestChooseMemory(t *testing.T) {
	const mib = 1 << 20
	for limit, want := range map[uint64]uint64{
		0:          512 * mib,
		1024 * mib: 512 * mib,
		4096 * mib: 1024 * mib,
		1 << 40:    2048 * mib,
	} {
		got, err := chooseMemory(0, machine.Size{Cores: 2, Memory: limit})
		require.NoError(t, err)
		require.Equal(t, want, got, "limit %d", limit)
	}
	large, err := chooseMemory(0, machine.Size{Cores: 192, Memory: 1 << 40})
	require.NoError(t, err)
	require.Equal(t, uint64(24<<30), large)
	for _, chosen := range []uint64{mib, 2048 * mib} {
		_, err := chooseMemory(chosen, machine.Size{Cores: 2, Memory: 1024 * mib})
		require.ErrorContains(t, err, localcache.MemoryVariable)
	}
}

func TestDiskBudgetCoversTheDirectory(t *testing.T) {
	const mib = 1 << 20
	const dataName = "data"
	root := t.TempDir()
	write := func(path string, size int) {
		require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
		data := make([]byte, size*mib)
		_, _ = rand.Read(data) // a file system may compress zeros
		require.NoError(t, os.WriteFile(path, data, 0o600))
	}
	start := func(name string, chunks, metadata int) *localcache.Dir {
		dir, err := localcache.LockDir(t.Context(), filepath.Join(root, localcache.CachePrefix+name), 0)
		require.NoError(t, err)
		t.Cleanup(func() { _ = dir.Close() })
		write(dir.Entry(chunksName+"/file"), chunks)
		write(dir.Entry(dataName+"/file"), metadata)
		return dir
	}
	has := func(dir *localcache.Dir, name string) bool { return Size(filepath.Join(dir.Path, name)) > 0 }

	write(filepath.Join(localcache.LogDir(root), "log"), 1)
	running := start("running", 2, 1)
	stopped := start("stopped", 3, 1)
	require.NoError(t, writeRecord(stopped, localcache.Record{Untagged: true}))
	require.NoError(t, stopped.SetHeartbeat(false))
	require.NoError(t, stopped.Close())
	// The locks of other hosts may be invisible.
	remote := start("remote@1", 2, 1)
	require.NoError(t, remote.Close())
	crashed := start("remote@2", 3, 1)
	beat := time.Now().Add(-localcache.HeartbeatTimeout)
	require.NoError(t, os.Chtimes(crashed.Entry("lock"), beat, beat))
	require.NoError(t, crashed.Close())

	s := &diskShare{dir: start("own", 0, 1), budget: 24 * mib}
	fill := func() {
		s.balance()
		write(s.dir.Entry(chunksName+"/file"), int(s.limit.Load()/mib))
		s.balance()
		require.LessOrEqual(t, Size(root), s.budget)
		require.Greater(t, Size(root), s.budget-2*mib)
		require.True(t, has(running, chunksName) && has(remote, chunksName))
	}
	s.balance()
	require.True(t, has(stopped, chunksName) && has(crashed, chunksName), "nothing is deleted before it has to be")
	fill()
	require.True(t, has(stopped, dataName) && has(crashed, dataName), "tags outlast chunks")
	write(filepath.Join(stopped.Path, dataName, "listing"), 20)
	fill()
	require.NoDirExists(t, stopped.Path)
	write(filepath.Join(crashed.Path, dataName, "listing"), 20)
	s.balance()
	require.True(t, has(crashed, dataName), "a cache that may have tags is never removed")
}
