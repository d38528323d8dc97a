package main

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// A command fails if its output cannot be written, including tables and help.
func TestOutputWriteError(t *testing.T) {
	full, err := os.OpenFile("/dev/full", os.O_WRONLY, 0)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, full.Close()) })
	n := newFakeNode(t)
	n.members = []*kvdv1.MemberStatus{member(1, n.addr, kvdv1.NodeState_NODE_STATE_ACTIVE)}
	for _, args := range [][]string{{"members"}, {"members", "-o", "json"}, {"--help"}} {
		root := newRoot()
		root.SetOut(full)
		root.SetArgs(append([]string{"--endpoints", n.addr}, args...))
		err := execute(t.Context(), root)
		require.ErrorIs(t, err, syscall.ENOSPC, "%v", args)
		require.Equal(t, exitFailed, exitCode(err))
	}
}

func TestHasName(t *testing.T) {
	name := filepath.Join(t.TempDir(), "b.partial")
	f, err := os.Create(name)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, f.Close()) })
	require.True(t, hasName(f, name))
	require.NoError(t, os.Rename(name, name+".done"))
	require.False(t, hasName(f, name))
	require.NoError(t, os.WriteFile(name, nil, 0o600))
	require.False(t, hasName(f, name))
}
