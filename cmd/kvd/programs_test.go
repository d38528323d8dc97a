package main

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/base/buildinfo"
)

func TestProgramListsAllCommands(t *testing.T) {
	require.Equal(t, cliflags.Describe(newRoot()), cliflags.KvdProgram)
}

func TestCommandsOfKvctlNameIt(t *testing.T) {
	for _, command := range cliflags.KvctlProgram.Commands {
		if command == "status" || command == "version" { // both programs have them
			continue
		}
		for _, form := range []string{"%s", "%s a --unknown b", "-n data %s", "-v %s", "help %s", "%s --help"} {
			line := fmt.Sprintf(form, command)
			err := runArgs(t.Context(), strings.Fields(line))
			require.ErrorContains(t, err, "run: kvctl "+line)
			require.Equal(t, exitUsage, exitCode(err), line)
		}
	}
}

func TestArgumentsAreNotCommandsOfKvctl(t *testing.T) {
	for _, line := range []string{
		"status", "help status", "mount ls get", "help mount", "nonsense warm", "__complete warm",
	} {
		require.NoError(t, cliflags.CheckProgram(newRoot(), cliflags.KvctlProgram, strings.Fields(line)), line)
	}
}

func TestVersionNeedsNoCredentials(t *testing.T) {
	t.Setenv("KVD_CA", "/nonexistent")
	for _, arg := range []string{"version", "--version"} {
		var out strings.Builder
		root := newRoot()
		root.SetOut(&out)
		root.SetArgs([]string{arg})
		require.NoError(t, root.Execute(), arg)
		require.Contains(t, out.String(), "kvd "+buildinfo.Version()+"\ncommit unknown\n", arg)
	}
}
