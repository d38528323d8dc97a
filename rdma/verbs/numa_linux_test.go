package verbs

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestNUMANodesOf(t *testing.T) {
	dir := t.TempDir()
	for _, name := range []string{"node0/cpu0", "node0/cpu1", "node0/cpulist", "node1/cpu2", "node1/cpu3"} {
		require.NoError(t, os.MkdirAll(filepath.Join(dir, name), 0o755))
	}
	require.Equal(t, []int{0, 1}, numaNodesOf(dir, func(int) bool { return true }))
	require.Equal(t, []int{1}, numaNodesOf(dir, func(cpu int) bool { return cpu >= 2 }))
}
