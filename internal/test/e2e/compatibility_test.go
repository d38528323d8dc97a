//go:build e2e

package e2e

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
)

const (
	// fixtureRoot is the same URL wherever the fixture is unpacked.
	fixtureRoot  = "file:///proc/self/cwd/"
	fixtureState = "--state=" + fixtureRoot + "bucket/state"
)

// releaseFixture holds what a node of version 0.1 left when it was killed: its data directory, its bucket with
// a state, and a backup. Every 0.1 release must read them, so never replace the file once one is published.
// Until then, KVD_UPDATE_FIXTURE=1 does.
var releaseFixture, _ = filepath.Abs("testdata/v0.1.tar.gz")

// largeValue needs chunks, but compresses to almost nothing.
var largeValue = strings.Repeat("0123456789abcdef", 150_000)

// A fixtureNode runs in the directory of a fixture.
type fixtureNode struct {
	*cluster
	t *testing.T
}

func startFixtureNode(t *testing.T, dir string, args ...string) fixtureNode {
	// A state records the URLs of its stores, so those must not depend on the directory.
	t.Chdir(dir)
	args = append(args, "--store="+fixtureRoot+"bucket", "--store="+fixtureRoot+"runs")
	return fixtureNode{newClusterWith(t, dir, nil, devcluster.Config{Nodes: 1, Args: args}), t}
}

func (n fixtureNode) must(args ...string) string {
	n.t.Helper()
	r := n.kvctlIn(n.t, []byte(largeValue), args...)
	require.Zero(n.t, r.code, "kvctl %v: %s", args, r.stderr)
	return r.stdout
}

func mustRun(t *testing.T, program string, args ...string) {
	t.Helper()
	r := command{bin: program, args: args}.run(t)
	require.Zero(t, r.code, r.text())
}

func writeReleaseFixture(t *testing.T) {
	dir := tempDir(t)
	require.NoError(t, os.MkdirAll(dir+"/bucket/data", 0o755))
	require.NoError(t, os.MkdirAll(dir+"/runs", 0o755))
	require.NoError(t, os.WriteFile(dir+"/bucket/data/sample", []byte("cat"), 0o644))
	n := startFixtureNode(t, dir, fixtureState, "--state-lease=2s")
	n.must("put", "small", "value")
	n.must("put", "large", "-")
	n.must("namespace", "create", "data", "--origin="+fixtureRoot+"bucket/data")
	n.must("-n", "data", "warm")
	n.must("-n", "data", "tag", "run-1")
	n.must("namespace", "create", "runs", "--origin="+fixtureRoot+"runs", "--writable")
	n.must("backup", dir+"/backup")

	// The checkpoint stays dirty while its origin is away.
	require.NoError(t, os.Rename(dir+"/runs", dir+"/away"))
	n.must("-n", "runs", "put", "model.pt", "-")
	require.NoError(t, n.Kill())
	require.NoError(t, os.Rename(dir+"/away", dir+"/runs"))
	// A file's version includes its time in nanoseconds, which only this format keeps.
	mustRun(t, "tar", "--format=posix", "-czf", releaseFixture, "-C", dir, "node1", "bucket", "runs", "backup")
}

func TestReadsWhatTheFirstReleaseWrote(t *testing.T) {
	if os.Getenv("KVD_UPDATE_FIXTURE") != "" {
		writeReleaseFixture(t)
	}
	unpack := func(t *testing.T, names ...string) string {
		dir := tempDir(t)
		mustRun(t, "tar", append([]string{"--no-same-owner", "-xzf", releaseFixture, "-C", dir}, names...)...)
		return dir
	}
	requireValues := func(n fixtureNode) {
		require.Equal(n.t, "value", n.must("get", "small"))
		require.True(n.t, n.must("get", "large") == largeValue)
	}
	requireTag := func(n fixtureNode) {
		require.Equal(n.t, "cat", n.must("-n", "data", "get", "sample", "--revision", "run-1"))
	}

	t.Run("data directory", func(t *testing.T) {
		dir := unpack(t)
		n := startFixtureNode(t, dir, fixtureState, "--state-lease=2s")
		requireValues(n)
		requireTag(n)
		n.must("-n", "runs", "flush", "--wait=20s")
		uploaded, err := os.ReadFile(filepath.Join(dir, "runs/model.pt"))
		require.NoError(t, err)
		require.True(t, string(uploaded) == largeValue)
	})
	t.Run("state", func(t *testing.T) {
		requireTag(startFixtureNode(t, unpack(t, "bucket", "runs"), fixtureState, "--state-lease=2s"))
	})
	t.Run("backup", func(t *testing.T) {
		dir := unpack(t, "bucket", "runs", "backup")
		n := startFixtureNode(t, dir)
		n.must("restore", dir+"/backup")
		requireValues(n)
		requireTag(n)
	})
}
