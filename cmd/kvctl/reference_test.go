package main

import (
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
)

func TestReference(t *testing.T) {
	const path = "../../docs/reference/kvctl.md"
	// Clear the KVD_ environment variables, because they would change the flag defaults in the
	// generated reference.
	for _, kv := range os.Environ() {
		if name, _, _ := strings.Cut(kv, "="); strings.HasPrefix(name, "KVD_") && name != "KVD_UPDATE_DOCS" {
			t.Setenv(name, "")
		}
	}
	want := cliflags.Reference(newRoot())
	if os.Getenv("KVD_UPDATE_DOCS") == "1" {
		require.NoError(t, os.WriteFile(path, []byte(want), 0o644))
	}
	got, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Equal(t, want, string(got), "the reference is stale; rerun with KVD_UPDATE_DOCS=1")
}
