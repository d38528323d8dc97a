package local_test

import (
	"context"
	"os"
	"path/filepath"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
	_ "github.com/kvd-io/kvd/test/framework/testenv"
)

// TestMain keeps the tests from finding a kvd program, and the user's cache. The end-to-end tests have one.
func TestMain(m *testing.M) {
	dir, err := os.MkdirTemp("", "kvd-local")
	check(err)
	defer os.RemoveAll(dir)
	check(os.Setenv("PATH", dir))
	check(os.Setenv("KVD_CACHE_DIR", dir))
	m.Run()
}

func TestWriterNeedsNoProgram(t *testing.T) {
	ctx, dir := t.Context(), t.TempDir()
	cfg, err := client.FromEnv(client.Config{Namespace: "file://" + dir, Writable: true})
	require.NoError(t, err)
	c, err := client.Dial(ctx, cfg)
	require.NoError(t, err)
	defer c.Close()
	keys := []string{"a/1", "a/2", "b"}
	for _, key := range keys {
		_, err := c.Put(ctx, []byte(key), []byte(key))
		require.NoError(t, err)
		require.FileExists(t, filepath.Join(dir, key))
	}
	require.NoError(t, fstest.TestFS(c.FS(ctx), keys...))

	var scanned []string
	for item, err := range c.List(ctx, nil, client.StartAt([]byte("a/2")), client.EndBefore([]byte("b"))) {
		require.NoError(t, err)
		scanned = append(scanned, string(item.Value))
	}
	require.Equal(t, []string{"a/2"}, scanned)

	canceled, cancel := context.WithCancel(ctx)
	cancel()
	_, err = c.Put(canceled, []byte("c"), nil)
	require.ErrorIs(t, err, context.Canceled)

	deleted, err := c.DeletePrefix(ctx, []byte("a/"))
	require.NoError(t, err)
	require.EqualValues(t, 2, deleted)
	require.NoFileExists(t, filepath.Join(dir, "a/1"))
}

func TestReaderNamesTheMissingProgram(t *testing.T) {
	_, err := client.Dial(t.Context(), client.Config{Namespace: "file://" + t.TempDir()})
	require.ErrorIs(t, err, client.ErrUnavailable)
	require.ErrorContains(t, err, "install it")
}

// Whoever has a cluster's settings expects its queued writes, which the bucket lacks.
func TestSettingsOfAClusterRuleOutTheLocalCache(t *testing.T) {
	for name, cfg := range map[string]client.Config{
		"token":        {Token: "t"},
		"token file":   {TokenFile: "f"},
		"TLS":          {RequireTLS: true},
		"cluster ID":   {ClusterID: "c"},
		"require RDMA": {RequireRDMA: true},
	} {
		cfg.Namespace = "file://" + t.TempDir()
		cfg.Writable = true
		_, err := client.Dial(t.Context(), cfg)
		require.ErrorIs(t, err, client.ErrInvalid, name)
		require.ErrorContains(t, err, "Config.Endpoints", name)
	}
}
