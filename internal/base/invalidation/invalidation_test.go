package invalidation

import (
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestWriteInvalidatesItsKeyAndDirectories(t *testing.T) {
	path := filepath.Join(t.TempDir(), "table")
	require.NoError(t, Invalidate(path, "s3://b/runs/1/model"))
	require.NoFileExists(t, path)

	table, err := Open(path, "s3://b/runs/")
	require.NoError(t, err)
	before := table.Sequence()
	require.NoError(t, Invalidate(path, "s3://b/runs/1/model"))
	after := table.Sequence()
	require.NoError(t, Invalidate(path, "s3://other/runs/1/model"))
	for name, want := range map[string]bool{"": true, "1/": true, "1/model": true, "1/other": false, "2/": false} {
		require.Equal(t, want, table.InvalidatedSince(name, before), name)
		require.False(t, table.InvalidatedSince(name, after), name)
	}
}

func TestConcurrentWritersLoseNoInvalidation(t *testing.T) {
	path := filepath.Join(t.TempDir(), "table")
	var writers sync.WaitGroup
	for writer := range 8 {
		writers.Go(func() {
			table, err := Open(path, "s3://b/")
			assert.NoError(t, err)
			for range 100 {
				seq := table.Sequence()
				assert.NoError(t, Invalidate(path, fmt.Sprint("s3://b/", writer)))
				assert.True(t, table.InvalidatedSince("", seq))
			}
		})
	}
	writers.Wait()
}

func TestTableThatACrashLeftEmpty(t *testing.T) {
	path := filepath.Join(t.TempDir(), "table")
	require.NoError(t, os.WriteFile(path, nil, 0o600))
	table, err := Open(path, "s3://b/")
	require.NoError(t, err)
	require.NoError(t, Invalidate(path, "s3://b/k"))
	require.True(t, table.InvalidatedSince("k", 0))
}

func TestLayoutNeverChanges(t *testing.T) {
	path := filepath.Join(t.TempDir(), "table")
	require.NoError(t, create(path))
	require.NoError(t, Invalidate(path, "s3://b/model"))
	data, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Equal(t, uint32(0xb17a2ade), crc32.ChecksumIEEE(data))
}
