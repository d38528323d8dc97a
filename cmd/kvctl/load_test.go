package main

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestLoadAndDumpRefuseURLs(t *testing.T) {
	t.Chdir(t.TempDir())
	n := newFakeNode(t)
	for remedy, args := range map[string][]string{
		"--prefix URL": {"dump", "p/", "s3://bucket/x"},
		"warm":         {"load", "gs://bucket/x"},
	} {
		_, _, err := n.run(t, nil, args...)
		require.Equal(t, exitUsage, exitCode(err))
		require.ErrorContains(t, err, "is a URL")
		require.ErrorContains(t, err, remedy)
	}
	entries, err := os.ReadDir(".")
	require.NoError(t, err)
	require.Empty(t, entries)
}

func TestDumpNamesAnEmptyURL(t *testing.T) {
	t.Chdir(t.TempDir())
	withShell(t, func(t *testing.T, sh shell) {
		require.ErrorContains(t, sh.try("dump s3://b/typo out").err, `no key starts with "s3://b/typo/"`)
	})
}
