package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestSpellingsOfALocation(t *testing.T) {
	t.Setenv("AWS_ENDPOINT_URL_S3", "http://minio:9000")
	dir := t.TempDir()
	link := filepath.Join(t.TempDir(), "link")
	require.NoError(t, os.Symlink(dir, link))
	for url, others := range map[string][]string{
		"s3://b/runs":   {"s3://b/runs/", "S3://b/r%75ns?region=x", "s3://b/runs?profile=p&endpoint=http://MinIO:9000/"},
		"file://" + dir: {"file://" + dir + "/./", "file://" + link + "?strict=true"},
	} {
		for _, other := range others {
			require.Equal(t, locationOf(url), locationOf(other), other)
		}
	}
	require.NotEqual(t, locationOf("s3://b/runs"), locationOf("s3://b/runs?endpoint=http://other"))
	require.NotEqual(t, locationOf("az://c?account_name=one"), locationOf("az://c?account_name=two"))
	const account = "@account.dfs.core.windows.net"
	require.NotEqual(t, locationOf("abfs://one"+account), locationOf("abfs://two"+account))
}

func TestWarningOfLeftovers(t *testing.T) {
	t.Setenv("XDG_DATA_HOME", t.TempDir())
	dir := t.TempDir()
	require.NoError(t, publishDir(dir))
	held, err := uploadNote{location: locationOf("s3://b/runs"), URL: "s3://b/runs"}.write(dir)
	require.NoError(t, err)
	warning := func(e embeddedSettings, url string) string { return strings.Join(e.leftovers(url), "\n") }
	require.Empty(t, warning(embeddedSettings{}, "s3://b/runs"), "the mount is still running")

	require.NoError(t, held.Close())
	for _, url := range []string{"s3://b", "s3://b/runs/", "s3://b/runs/1?endpoint=http://other"} {
		require.Contains(t, warning(embeddedSettings{writable: true}, url), "--cache-dir "+dir)
	}
	require.Empty(t, warning(embeddedSettings{}, "s3://b/runs-2"))
	require.Empty(t, warning(embeddedSettings{writable: true, dir: dir}, "s3://b/runs"), "this mount uploads them")
}
