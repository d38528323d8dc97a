package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func TestNameCannotForgeALine(t *testing.T) {
	const name = "a\nforged"
	var out strings.Builder
	cmd := &cobra.Command{}
	cmd.SetOut(&out)
	cmd.SetErr(&out)
	s := &settings{}
	require.NoError(t, s.printTokens(cmd, []admin.Token{{Name: name, Grants: []admin.Grant{{Namespace: name}}}}))
	require.NoError(t, s.printResult(cmd, nil, "revoked token %s", name))
	warnSkipped(cmd, 1, name)
	newWarningLogger(&out).Warn("waiting for "+name, "key", name)
	require.Equal(t, 6, strings.Count(out.String(), `a\nforged`), out.String())
	require.NotContains(t, out.String(), name)
}

// Package fmt would let a line break in any name start a line.
func TestCommandsPrintThroughPackageTerminal(t *testing.T) {
	files, err := filepath.Glob("*.go")
	require.NoError(t, err)
	require.NotEmpty(t, files)
	for _, file := range files {
		source, err := os.ReadFile(file)
		require.NoError(t, err)
		usesFmt := strings.Contains(string(source), "fmt.Fprint") && !strings.HasSuffix(file, "_test.go")
		require.False(t, usesFmt, "%s must use terminal.Fprintf or terminal.Fprintln", file)
	}
}
