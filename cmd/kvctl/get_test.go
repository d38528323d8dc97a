package main

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCheckFileRejectsDevice(t *testing.T) {
	require.ErrorContains(t, checkFile(os.DevNull), "not a regular file")
	require.NoError(t, checkFile(filepath.Join(t.TempDir(), "new")))
}
