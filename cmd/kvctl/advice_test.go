package main

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

var (
	endOfCommand  = regexp.MustCompile(`\.| and | or | kvctl `)
	commentOrJoin = regexp.MustCompile(`(?m)^\s*//.*|" ?\+\n\s*"`)
	advice        = regexp.MustCompile(`\b(?:run|see|use|with|from|check):? kvctl ([^";,:()\\\n` + "`" + `]+)`)
)

// TestAdviceNamesRealCommands checks the commands and flags that kvd's messages recommend.
func TestAdviceNamesRealCommands(t *testing.T) {
	checked := 0
	visit := func(path string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			return err
		}
		source, err := os.ReadFile(path)
		if err != nil || !strings.Contains(string(source), "kvctl ") {
			return err
		}
		for _, match := range advice.FindAllSubmatch(commentOrJoin.ReplaceAll(source, nil), -1) {
			command := endOfCommand.Split(string(match[1]), 2)[0]
			checkAdvice(t, path, strings.Fields(command))
			checked++
		}
		return nil
	}
	for _, dir := range []string{"cmd", "internal", "origin", "rdma", "server"} {
		require.NoError(t, filepath.WalkDir(filepath.Join("../..", dir), visit))
	}
	require.NotZero(t, checked)
}

func checkAdvice(t *testing.T, path string, words []string) {
	cmd, args, err := newRoot().Find(words)
	require.NoError(t, err)
	assert.False(t, cmd.HasSubCommands(), "%s: %q names no command", path, words)
	cmd.InitDefaultHelpFlag()
	for _, arg := range args {
		if name, isFlag := strings.CutPrefix(arg, "--"); isFlag {
			assert.NotNil(t, cmd.Flag(name), "%s: %s has no flag %s", path, cmd.CommandPath(), arg)
		}
	}
}
