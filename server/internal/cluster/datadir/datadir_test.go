package datadir

import (
	"os"
	"path/filepath"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
)

func openTemp(t *testing.T) *Dir {
	d, err := Open(t.TempDir())
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, d.Close()) })
	return d
}

func TestOpen(t *testing.T) {
	d := openTemp(t)
	_, err := Open(d.Path())
	require.ErrorIs(t, err, ErrLocked)
	require.ErrorContains(t, err, strconv.Itoa(os.Getpid()))
	_, err = Open(filepath.Join(d.Path(), lockFile))
	require.ErrorIs(t, err, ErrInvalid, "the path is a regular file")
}
