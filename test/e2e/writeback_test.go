//go:build e2e

package e2e

import (
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

func TestKvctlWriteBack(t *testing.T) {
	bucket := &s3test.Memory{}
	origin := s3test.Start(map[string]s3test.Bucket{"bucket": bucket})
	t.Cleanup(origin.Close)
	c := newCluster(t, devcluster.Config{Args: []string{"--store=" + origin.BucketURL("bucket")}})
	try := func(args ...string) result { return c.kvctl(t, append([]string{"-n", "runs"}, args...)...) }
	run := func(args ...string) string {
		t.Helper()
		r := try(args...)
		require.Zero(t, r.code, r.text())
		return r.stdout
	}
	stored := func(key string) string {
		obj, ok := bucket.Get("runs/" + key)
		require.True(t, ok, key)
		return string(obj.Bytes())
	}

	try("namespace", "create", "runs", "--writable").failed(t, 2, "--origin")
	require.Contains(t, run("namespace", "create", "runs", "--origin=s3://bucket/runs", "--writable"), "writable")
	try("flush").failed(t, 3, "no record of a write")

	origin.SetFaults(s3test.Faults{ReadOnly: true})
	run("put", "a", "one")
	require.Contains(t, run("stat", "a"), "uploaded: no")
	require.Regexp(t, `UPLOADED\na .* no\n`, run("ls", "-l"))
	require.Contains(t, run("namespace", "ls"), "to upload: 1 change (3 B)")
	dir := tempDir(t)
	run("dump", "", dir)
	require.FileExists(t, filepath.Join(dir, "a"))
	try("flush").failed(t, 6, "access denied", "keeps the 1 change")
	try("namespace", "drop", "runs", "--yes").failed(t, 4, "--force")

	origin.SetFaults(s3test.Faults{Full: true})
	try("flush").failed(t, 8, "out of space")
	origin.SetFaults(s3test.Faults{Failure: s3test.Unavailable})
	run("put", "b", "two")
	try("flush", "--wait=1s").failed(t, 5, "2 changes")
	try("flush", "--timeout=3s").failed(t, 5, "timed out", "2 changes")
	origin.SetFaults(s3test.Faults{})
	run("flush")
	require.Contains(t, run("flush"), "up to date")
	require.Equal(t, "one two", stored("a")+" "+stored("b"))
	require.Contains(t, run("stat", "a", "-o", "json"), `"uploaded": true`)

	for key, resolution := range map[string]struct{ flag, want string }{
		"a": {"--overwrite", "ours"}, "b": {"--discard", "theirs"},
	} {
		version := strings.TrimSpace(run("put", key, "first"))
		run("flush")
		origin.SetFaults(s3test.Faults{ReadOnly: true})
		run("put", key, "ours", "--if-version", version)
		bucket.Put("runs/"+key, []byte("theirs"))
		origin.SetFaults(s3test.Faults{})
		try("flush").failed(t, 4, "resolve")
		try("resolve", key).failed(t, 2, "--overwrite")
		run("resolve", key, resolution.flag)
		run("flush")
		require.Equal(t, resolution.want, stored(key))
		require.Equal(t, resolution.want, run("get", key))
	}

	bucket.Put("runs/a", []byte("theirs"))
	run("put", "a", "unconditional")
	run("flush")
	require.Equal(t, "unconditional", stored("a"))
	require.Contains(t, run("namespace", "ls"), "2 outside objects")

	run("put", "tmp/shard", "weights")
	run("put", "tmp/.done", "")
	run("flush")
	changed := make(chan string, 16)
	bucket.Watch(func(key string) { changed <- key })
	run("mv", "--prefix", "tmp/", "1/")
	run("del", "--prefix", "1/")
	run("flush")
	for _, key := range []string{"1/shard", "1/.done", "tmp/.done", "tmp/shard", "1/.done", "1/shard"} {
		require.Equal(t, "runs/"+key, <-changed)
	}

	origin.SetFaults(s3test.Faults{Latency: 4 * time.Second})
	run("put", "slow", "x")
	try("flush", "--wait=1s").failed(t, 5, "s3://bucket/runs/", "1 change")
	try("warm", "clean/", "--timeout=3s").failed(t, 5, "s3://bucket/runs/")
	origin.SetFaults(s3test.Faults{})
	run("flush")

	origin.SetFaults(s3test.Faults{ReadOnly: true})
	run("del", "a")
	run("namespace", "drop", "runs", "--yes", "--force")
	require.Equal(t, "unconditional", stored("a"))
}
