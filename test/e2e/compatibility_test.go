//go:build e2e

package e2e

import (
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/test/framework/fixtures"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	// fixtureRoot is the same URL wherever the fixture is unpacked.
	fixtureRoot  = "file:///proc/self/cwd/"
	fixtureState = "--state=" + fixtureRoot + "bucket/state"
)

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

// writeFixture archives the named parts of what a node leaves when it is killed: its data directory node1,
// its stores bucket and runs, of which the first has a state, and a backup.
func writeFixture(t *testing.T, path string, names ...string) {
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
	mustRun(t, "tar", append([]string{"--format=posix", "-czf", path, "-C", dir}, names...)...)
}

func unpackFixture(t *testing.T, path string, names ...string) string {
	dir := tempDir(t)
	mustRun(t, "tar", append([]string{"--no-same-owner", "-xzf", path, "-C", dir}, names...)...)
	return dir
}

func TestSupportedFixtures(t *testing.T) {
	fixtures.DataDir.Add(func(path string) { writeFixture(t, path, "bucket", "runs", "node1") })
	fixtures.State.Add(func(path string) { writeFixture(t, path, "bucket", "runs") })
	fixtures.Backup.Add(func(path string) { writeFixture(t, path, "bucket", "runs", "backup") })
	requireValues := func(n fixtureNode) {
		require.Equal(n.t, "value", n.must("get", "small"))
		require.True(n.t, n.must("get", "large") == largeValue)
	}
	requireTag := func(n fixtureNode) {
		require.Equal(n.t, "cat", n.must("-n", "data", "get", "sample", "--revision", "run-1"))
	}

	fixtures.DataDir.Each(t, func(t *testing.T, path string) {
		dir := unpackFixture(t, path)
		n := startFixtureNode(t, dir, fixtureState, "--state-lease=2s")
		requireValues(n)
		requireTag(n)
		n.must("-n", "runs", "flush", "--wait=20s")
		uploaded, err := os.ReadFile(filepath.Join(dir, "runs/model.pt"))
		require.NoError(t, err)
		require.True(t, string(uploaded) == largeValue)
	})
	fixtures.State.Each(t, func(t *testing.T, path string) {
		requireTag(startFixtureNode(t, unpackFixture(t, path), fixtureState, "--state-lease=2s"))
	})
	fixtures.Backup.Each(t, func(t *testing.T, path string) {
		dir := unpackFixture(t, path)
		n := startFixtureNode(t, dir)
		n.must("restore", dir+"/backup")
		requireValues(n)
		requireTag(n)
	})
}

// The fixture is from a build before the first release.
func TestUnsupportedFixture(t *testing.T) {
	dir := unpackFixture(t, fixtures.Path("unsupported.tar.gz"))
	before := filesIn(t, dir)
	n := startFixtureNode(t, unpackFixture(t, fixtures.Path("unsupported.tar.gz"), "bucket", "runs"))
	requireRefused := func(r result, found int, format compat.Format) {
		t.Helper()
		require.NotZero(t, r.code, r.text())
		want := fmt.Sprintf("has format %d, but this kvd supports %v; %s", found, format.Range, format.IfOlder)
		require.Contains(t, r.stderr, want)
	}
	requireRefused(n.kvctl(t, "restore", dir+"/backup"), 4, compat.Backup)
	require.NotContains(t, n.must("namespace", "list"), "runs")
	require.NoError(t, n.Kill())

	t.Chdir(dir)
	start := func(dataDir string) result {
		args := withFlags(n.Node(1).Args(), "--data-dir", dataDir)
		return command{bin: kvdBin, args: append(args, fixtureState)}.run(t)
	}
	requireRefused(start(dir+"/node1"), 7, compat.DataDir)
	requireRefused(start(tempDir(t)), 1, compat.State)
	require.True(t, maps.Equal(before, filesIn(t, dir)), "the files were changed")
}

func read(t testing.TB, file string) string {
	t.Helper()
	b, err := os.ReadFile(file)
	require.NoError(t, err)
	return string(b)
}

// TestNewerDirectory checks that a data directory in a newer format is rejected and left unchanged.
func TestNewerDirectory(t *testing.T) {
	testutil.Slow(t)
	c := newCluster(t, devcluster.Config{Nodes: 1})
	values := fill(t, c.dial(t, nil), "held", 20, 500)
	n := c.Node(1)
	ctx, cancel := withTimeout(stopTimeout)
	defer cancel()
	require.NoError(t, n.Stop(ctx))
	for _, x := range []struct {
		name  string
		newer func(t *testing.T, dir string)
		words []string
	}{
		{
			name: "cluster.json",
			newer: func(t *testing.T, dir string) {
				file := filepath.Join(dir, "cluster.json")
				require.NoError(t, os.WriteFile(file, []byte(`{"format": 99, "node": {"id": 1}}`), 0o600))
			},
			words: []string{"cluster.json has format 99"},
		},
		{
			name: "replicas.json",
			newer: func(t *testing.T, dir string) {
				file := filepath.Join(dir, "replicas.json")
				require.NoError(t, os.WriteFile(file, []byte(`{"format": 99, "replicas": [1, 2]}`), 0o600))
			},
			words: []string{"replicas.json has format 99"},
		},
		{
			name: "stores",
			newer: func(t *testing.T, dir string) {
				require.NoError(t, os.WriteFile(filepath.Join(dir, "FORMAT"), []byte("kvd-engine 99\n"), 0o600))
			},
			words: []string{"format 99", "upgrade to the kvd that wrote it"},
		},
		{
			name:  "Pebble log store",
			newer: newerPebble("log"),
			words: []string{"was written with Pebble's format", "run the newer kvd"},
		},
		{
			name:  "Pebble state store",
			newer: newerPebble("state"),
			words: []string{"was written with Pebble's format", "run the newer kvd"},
		},
	} {
		t.Run(x.name, func(t *testing.T) {
			dir := copyOf(t, n.DataDir)
			x.newer(t, dir)
			before := filesIn(t, dir)
			command{bin: kvdBin, args: withFlags(n.Args(), "--data-dir", dir)}.run(t).startFailed(t, 4, append(x.words, dir)...)
			after := filesIn(t, dir)
			for name := range before {
				require.True(t, before[name] == after[name], "%s was changed", name)
			}
			require.Len(t, after, len(before))
		})
	}
	c.restart(t, 1)
	checkValues(t, c.dial(t, nil), values)
}

// newerPebble returns a function that marks the named Pebble database as written by a future
// version of Pebble.
func newerPebble(store string) func(*testing.T, string) {
	return func(t *testing.T, dir string) {
		files, err := filepath.Glob(filepath.Join(dir, store, "marker.format-version.*"))
		require.NoError(t, err)
		require.Len(t, files, 1)
		newer := strings.TrimSuffix(files[0], filepath.Ext(files[0])) + ".999"
		require.NoError(t, os.Rename(files[0], newer))
	}
}

// filesIn returns the file contents of a data directory by path, except for the files that every
// start rewrites.
func filesIn(t *testing.T, dir string) map[string]string {
	t.Helper()
	all := map[string]string{}
	require.NoError(t, filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err == nil && d.Type().IsRegular() && d.Name() != "LOCK" && d.Name() != "RUNNING" {
			all[path] = read(t, path)
		}
		return err
	}))
	require.NotEmpty(t, all)
	return all
}
