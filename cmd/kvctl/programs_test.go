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
	require.Equal(t, cliflags.Describe(newRoot()), cliflags.KvctlProgram)
}

func TestCommandsOfKvdNameIt(t *testing.T) {
	for _, command := range cliflags.KvdProgram.Commands {
		if command == "status" || command == "version" { // both programs have them
			continue
		}
		for _, form := range []string{"%s", "%s a --unknown b", "-n data %s", "-v %s", "help %s", "%s --help"} {
			line := fmt.Sprintf(form, command)
			err := runArgs(t.Context(), strings.Fields(line))
			require.ErrorContains(t, err, "run: kvd "+line)
			require.Equal(t, exitUsage, exitCode(err), line)
		}
	}
}

func TestArgumentsAreNotCommandsOfKvd(t *testing.T) {
	for _, line := range []string{
		"status", "help status", "get mount", "-v get start", "-n dev", "-n dev ls", "nonsense mount",
	} {
		require.NoError(t, cliflags.CheckProgram(newRoot(), cliflags.KvdProgram, strings.Fields(line)), line)
	}
}

func TestSuggestions(t *testing.T) {
	for line, want := range map[string]string{
		"gte k":                         "did you mean kvctl get?",
		"gte k --file f":                "did you mean kvctl get?",
		"list -l":                       "kvctl ls",
		"rm k":                          "did you mean kvctl del?",
		"members":                       "did you mean kvctl cluster members?",
		"cluster helth":                 "did you mean kvctl cluster health?",
		"cluster status":                "did you mean kvctl status?",
		"token craete t --grant a:read": "did you mean kvctl token create?",
		"ns delete a":                   "did you mean kvctl namespace drop?",
		"cert nodes":                    "did you mean kvctl cert node?",
		"token nonsense":                "see kvctl token --help",
		"ls --nonsense":                 "see kvctl ls --help",
		"cert":                          "expected a command: ca, client, node",
	} {
		err := runArgs(t.Context(), strings.Fields(line))
		require.ErrorContains(t, err, want, line)
		require.Equal(t, exitUsage, exitCode(err), line)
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
		require.Contains(t, out.String(), "kvctl "+buildinfo.Version()+"\ncommit unknown\n", arg)
	}
}
