//go:build e2e

package mount

import (
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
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
