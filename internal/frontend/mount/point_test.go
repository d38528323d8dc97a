package mount

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestPointCovers(t *testing.T) {
	t.Chdir(t.TempDir())
	require.NoError(t, os.MkdirAll("point/inside", 0o755))
	require.NoError(t, os.Mkdir("pointless", 0o755))
	require.NoError(t, os.Symlink("point/inside", "link"))
	p, err := resolve("point")
	require.NoError(t, err)
	for path, want := range map[string]bool{
		"point": true, "point/inside": true, "link": true, "pointless": false, ".": false,
	} {
		require.Equal(t, want, p.Covers(path), path)
	}
}
