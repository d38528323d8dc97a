package node

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
)

// The writer replaces its segments as a log does, and then overwrites the file that names the current one.
func TestCopyDataDirIsOfOneMoment(t *testing.T) {
	const digits = 8 // so that the size of the overwritten file stays the same
	from := t.TempDir()
	segment := func(dir string, n int) string { return filepath.Join(dir, "log", strconv.Itoa(n)) }
	require.NoError(t, os.Mkdir(filepath.Join(from, "log"), 0o700))
	require.NoError(t, os.WriteFile(filepath.Join(from, runningName), nil, 0o600))
	current, err := os.Create(filepath.Join(from, "current"))
	require.NoError(t, err)
	defer current.Close()
	advance := func(n int) error {
		if err := os.WriteFile(segment(from, n), []byte("data"), 0o600); err != nil {
			return err
		}
		if _, err := current.WriteAt(fmt.Appendf(nil, "%0*d", digits, n), 0); err != nil {
			return err
		}
		return os.RemoveAll(segment(from, n-1))
	}
	require.NoError(t, advance(0))

	for round := range 5 {
		var writer errgroup.Group
		writer.Go(func() error {
			const burst = 50
			for n := round*burst + 1; n <= (round+1)*burst; n++ {
				if err := advance(n); err != nil {
					return err
				}
				time.Sleep(time.Millisecond)
			}
			return nil
		})
		to := filepath.Join(t.TempDir(), "copy")
		_, err := copyDataDir(context.Background(), from, to)
		require.NoError(t, err)
		require.NoError(t, writer.Wait())

		text, err := os.ReadFile(filepath.Join(to, "current"))
		require.NoError(t, err)
		n, err := strconv.Atoi(string(text))
		require.NoError(t, err)
		require.FileExists(t, segment(to, n))
		require.NoFileExists(t, segment(to, n-2))
		require.NoFileExists(t, filepath.Join(to, runningName))
	}
}
