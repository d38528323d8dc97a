//go:build e2e

package mount

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// A writer that is killed right after its request has invalidated nothing, like another program.
func TestLaterJobsNeedNoInvalidation(t *testing.T) {
	b := newBucket(t)
	b.Put("set/a", []byte("old"))
	url := b.url("/set")
	runLocal(t, kvctlBin, "warm", url)
	runLocal(t, kvctlBin, "tag", url, "v1")
	for _, state := range []string{"running", "stopped"} {
		if state == "stopped" {
			stopCaches(t, syscall.SIGTERM)
		}
		b.Put("set/a", []byte(state))
		b.Put("set/"+state, nil)
		require.Equal(t, state, runLocal(t, kvctlBin, "get", b.url("/set/a")))
		require.Contains(t, runLocal(t, kvctlBin, "ls", url), state)
		dumped := tempDir(t)
		runLocal(t, kvctlBin, "dump", url, dumped)
		require.Equal(t, state, readFile(t, filepath.Join(dumped, "a")))
		require.Equal(t, "old", runLocal(t, kvctlBin, "-n", url, "get", "a", "--revision=v1"))
	}
}

func TestLocalWarmFetchesWhatJobsWillRead(t *testing.T) {
	b := newBucket(t)
	b.Put("a", []byte("a"))
	runLocal(t, kvctlBin, "warm", b.url(""))
	runLocal(t, kvctlBin, "put", b.url("/b"), "b")
	require.Contains(t, runLocal(t, kvctlBin, "warm", b.url("")), "warmed 2 objects")
}

func TestWriterInvalidatesItsKey(t *testing.T) {
	b := newBucket(t)
	for _, key := range []string{"p/data", "p/out/model", "p/out/removed"} {
		b.Put(key, []byte("old"))
	}
	runLocal(t, kvctlBin, "warm", b.url(""))                     // gives the reader a prefix
	t.Setenv("PATH", filepath.Dir(kvdBin)+":"+os.Getenv("PATH")) // the reader restarts the cache
	handle, err := localcache.Open(t.Context(), b.url("/p"), localcache.Options{})
	require.NoError(t, err)
	defer handle.Close()
	c, err := handle.Dial(t.Context(), core.Config{Config: kvd.Config{MaxAge: time.Hour}})
	require.NoError(t, err)
	defer func() { _ = c.Close() }()
	reader := c.CacheListings(time.Hour)
	get := func(key string) string {
		value, err := reader.Get(t.Context(), []byte(key))
		require.NoError(t, err)
		return string(value.Data)
	}
	list := func() (keys []string) {
		for item, err := range reader.List(t.Context(), []byte("out/")) {
			require.NoError(t, err)
			keys = append(keys, string(item.Key))
		}
		return keys
	}
	require.Equal(t, "oldold", get("data")+get("out/model"))
	require.Equal(t, []string{"out/model", "out/removed"}, list())

	b.Put("p/data", []byte("changed elsewhere"))
	runLocal(t, kvctlBin, "put", b.url("/p/out/model"), "new")
	runLocal(t, kvctlBin, "mv", b.url("/p/out/removed"), b.url("/p/out/added"))
	require.Equal(t, "new", get("out/model"))
	require.Equal(t, []string{"out/added", "out/model"}, list())
	require.Equal(t, "old", get("data"), "other keys keep their TTL")

	// A writer does not need the cache's process.
	pid := cachePIDs(t)[0]
	pause(t, pid)
	runLocal(t, kvctlBin, "put", b.url("/p/out/model"), "newer")
	require.NoError(t, syscall.Kill(pid, syscall.SIGKILL))
	require.Equal(t, "newer", get("out/model"))
}
