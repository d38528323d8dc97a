package main

import (
	"bytes"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
)

func TestOnlyConfigurationSelectsACluster(t *testing.T) {
	isLocal := func(command string, flags ...string) bool {
		s := &settings{}
		cmd, _, err := newRootWith(s).Find([]string{command})
		require.NoError(t, err)
		s.command = cmd
		require.NoError(t, cmd.ParseFlags(flags))
		return s.isLocal()
	}
	const url = "--namespace=s3://bucket"
	t.Setenv("KVD_ENDPOINTS", "")
	require.True(t, isLocal("get", url))
	require.True(t, isLocal("put", url))
	require.False(t, isLocal("get"))
	require.False(t, isLocal("flush", url))
	require.False(t, isLocal("resolve", url))
	require.False(t, isLocal("get", url, "--endpoints=node:7400"))
	t.Setenv("KVD_ENDPOINTS", "node:7400")
	require.False(t, isLocal("get", url))
}

// A shell without KVD_ENDPOINTS must not use a cluster for some commands and the local cache for others.
func TestNoCommandHasADefaultCluster(t *testing.T) {
	t.Setenv("KVD_ENDPOINTS", "")
	for _, line := range []string{
		"put k v", "get k", "-n data warm", "status", "cluster health", "namespace ls", "token ls",
		"backup " + filepath.Join(t.TempDir(), "backup"), "flush s3://b/runs", "--cluster-id c warm s3://b/data",
	} {
		root := newRoot()
		root.SetArgs(strings.Fields(line))
		err := execute(t.Context(), root)
		require.ErrorIs(t, err, kvd.ErrNoCluster, line)
		require.ErrorContains(t, err, "set KVD_ENDPOINTS", line)
	}
}

func TestWarmSaysThatItsCacheIsLocal(t *testing.T) {
	t.Setenv("KVD_ENDPOINTS", "")
	t.Setenv(localcache.DirVariable, "/dev/null") // so that no cache starts
	var stderr bytes.Buffer
	root := newRoot()
	root.SetErr(&stderr)
	root.SetArgs([]string{"warm", "file://" + t.TempDir()})
	require.Error(t, execute(t.Context(), root))
	require.Contains(t, stderr.String(), localcache.Notice)
}
