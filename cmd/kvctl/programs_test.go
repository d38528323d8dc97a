package main

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
)

func TestProgramListsAllCommands(t *testing.T) {
	require.Equal(t, cliflags.Describe(newRoot()), cliflags.KvctlProgram)
}

func TestCommandsOfKvdNameIt(t *testing.T) {
	for _, command := range cliflags.KvdProgram.Commands {
		if command == "status" { // both programs have it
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
