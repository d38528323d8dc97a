//go:build !chaos

package main

import (
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
)

func TestReference(t *testing.T) {
	const path = "../../docs/reference/kvd.md"
	want := cliflags.Reference(newRoot())
	if os.Getenv("KVD_UPDATE_DOCS") == "1" {
		require.NoError(t, os.WriteFile(path, []byte(want), 0o644))
	}
	got, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Equal(t, want, string(got), "the reference is stale; rerun with KVD_UPDATE_DOCS=1")
}

func TestHelpFitsATerminal(t *testing.T) {
	for line := range strings.Lines(cliflags.Reference(newRoot())) {
		assert.LessOrEqual(t, len(line), 80+len("\n"), line)
	}
}
