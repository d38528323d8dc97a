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
	const path = "../../docs/reference/kvctl.md"
	want := cliflags.Reference(newRoot())
	if os.Getenv("KVD_UPDATE_DOCS") == "1" {
		require.NoError(t, os.WriteFile(path, []byte(want), 0o644))
	}
	got, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Equal(t, want, string(got), "the reference is stale; rerun with KVD_UPDATE_DOCS=1")
}

func TestHelpIgnoresTheEnvironment(t *testing.T) {
	want := cliflags.Reference(newRoot())
	for _, name := range []string{"ENDPOINTS", "TLS", "CA", "CERT", "KEY", "SERVER_NAME", "TOKEN", "TOKEN_FILE"} {
		t.Setenv("KVD_"+name, "1")
	}
	require.Equal(t, want, cliflags.Reference(newRoot()))
}

func TestHelpAndCompletion(t *testing.T) {
	n := newFakeNode(t)
	output := func(args string) string {
		out, errOut, err := n.run(t, nil, strings.Fields(args)...)
		require.NoError(t, err, args)
		require.Empty(t, errOut, args)
		return string(out)
	}
	for _, shell := range []string{"bash", "zsh", "fish"} {
		require.Contains(t, output("completion "+shell), "kvctl")
	}
	for _, command := range []string{"get", "put", "del", "ls", "status", "namespace create"} {
		require.Contains(t, output(command+" --help"), "Examples:")
	}
	require.Contains(t, output("--help"), "Exit codes:")
}

func TestHelpFitsATerminal(t *testing.T) {
	for line := range strings.Lines(cliflags.Reference(newRoot())) {
		assert.LessOrEqual(t, len(line), 80+len("\n"), line)
	}
}
