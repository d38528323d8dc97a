package localcache

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestLogIsKeptWhileOpen(t *testing.T) {
	path := filepath.Join(t.TempDir(), "log")
	log, err := OpenLog(path)
	require.NoError(t, err)
	require.NoError(t, RemoveUnusedLog(path))
	require.FileExists(t, path)

	require.NoError(t, log.Close())
	require.NoError(t, RemoveUnusedLog(path))
	require.NoFileExists(t, path)
	require.NoError(t, RemoveUnusedLog(path), "another process may remove a log first")
}

func TestOpenLogReplacesALogThatIsBeingRemoved(t *testing.T) {
	path := filepath.Join(t.TempDir(), "log")
	// The test stands in for RemoveUnusedLog, so that it can pause while it has the lock.
	old, err := os.Create(path)
	require.NoError(t, err)
	require.NoError(t, syscall.Flock(int(old.Fd()), syscall.LOCK_EX))
	var log *os.File
	opened := make(chan error, 1)
	go func() {
		var err error
		log, err = OpenLog(path)
		opened <- err
	}()
	testutil.Eventually(t, "OpenLog to open the old log", func() bool { return countDescriptors(t, old) == 2 })
	require.NoError(t, os.Remove(path))
	require.NoError(t, old.Close())

	require.NoError(t, <-opened)
	_, err = log.WriteString("mounted")
	require.NoError(t, err)
	require.NoError(t, log.Close())
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Equal(t, "mounted", string(text))
}

// countDescriptors returns how many of this process's descriptors refer to a file.
func countDescriptors(t *testing.T, file *os.File) int {
	descriptors, err := filepath.Glob("/proc/self/fd/*")
	require.NoError(t, err)
	n := 0
	for _, descriptor := range descriptors {
		if isAt(file, descriptor) {
			n++
		}
	}
	return n
}
