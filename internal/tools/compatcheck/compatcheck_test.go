package main

import (
	"maps"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

func writeFiles(t *testing.T, dir string, files map[string]string) {
	for name, text := range files {
		path := filepath.Join(dir, name)
		require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o777))
		require.NoError(t, os.WriteFile(path, []byte(text), 0o666))
	}
}

func TestCheckHistory(t *testing.T) {
	t.Chdir(t.TempDir())
	git := func(args ...string) string {
		settings := []string{"-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"}
		out, err := output("git", append(settings, args...)...)
		require.NoError(t, err)
		return out
	}
	commit := func(files map[string]string) string {
		writeFiles(t, ".", files)
		git("add", "--all")
		git("commit", "--message=change")
		return git("rev-parse", "HEAD")
	}
	problems := func() []string {
		releases, err := readReleases()
		require.NoError(t, err)
		problems, err := checkHistory(releases)
		require.NoError(t, err)
		return problems
	}
	const released, later = fixturesDir + "/released", fixturesDir + "/later"

	git("init")
	first := commit(map[string]string{released: "1"})
	second := commit(map[string]string{releasesFile: "# comment\n" + first + "\n"})
	both := "0.1.0 " + first + "\n0.2.0 " + second + "\n"
	commit(map[string]string{releasesFile: both, later: "2"})
	require.Empty(t, problems())

	require.NoError(t, os.Remove(later))
	commit(map[string]string{releasesFile: "0.2.0 " + second + "\n", released: "changed"})
	commit(map[string]string{"unrelated": ""})
	found := problems()
	require.Len(t, found, 3)
	require.Contains(t, found[0], first)
	require.Contains(t, found[1], released)
	require.Contains(t, found[2], later)

	commit(map[string]string{releasesFile: both, released: "1", later: "2"})
	require.Empty(t, problems())

	writeFiles(t, ".", map[string]string{releasesFile: "0.1.0 " + first + "\n0.3.0 " + second + "\n"})
	found = problems()
	require.Len(t, found, 1, "a commit must keep its number")
	require.Contains(t, found[0], "0.2.0 "+second)
}

func TestPublicNames(t *testing.T) {
	libraries, err := compiledLibraries([]string{"."})
	require.NoError(t, err)
	libraries["encoding/json"], err = output("go", "list", "-export", "-f={{.Export}}", "encoding/json")
	require.NoError(t, err)
	tree := t.TempDir()
	writeFiles(t, tree, map[string]string{
		"internal/core/core.go": `package core
type Base struct{ Size, hidden int }
func (*Base) Close() {}`,
		"client/client.go": `package client
import "github.com/kvd-io/kvd/internal/core"
type Client = core.Base
func private() {}`,
		"cmd/kvctl/main.go": `package main
import "encoding/json"
type Command struct{ Use string; Run func() }
type row struct{ ID int "json:\"id\""; Secret int "json:\"-\"" }
func show(v any) { json.NewEncoder(nil).Encode(v) }
func root() []Command { return []Command{{Use: "kvctl"}, ls(), put()} }
func ls() Command { return Command{Use: "ls PREFIX", Run: func() { show([]row{}) }} }
func put() Command { return Command{Use: "put", Run: func() { show(result()) }} }
func result() any {
	m := map[string]any{"row": row{}}
	m["key"] = "KVD_USED KVD_UNDOCUMENTED"
	return m
}`,
		"python/src/kvd/__init__.py": "from ._a import Client\n__all__ = ['Client']",
		"python/src/kvd/_a.py": `
class Base:
    def get(self, key, *, wait): ...
class Client(Base):
    def __init__(self, url):
        self.name = self._private = url`,
		"docs/reference/kvctl.md":   "# kvctl\n## kvctl put\nFlags:\n  -f, --file string\n      --ttl duration\n",
		"docs/reference/kvd.md":     "",
		"docs/reference/kvd-s3.md":  "",
		"docs/reference/metrics.md": "| `kvd_reads` | counter | tier | Reads. |\n",
		"docs/using/guide.md":       "Set KVD_USED and KVD_IGNORED.",
	})
	names, err := publicNames(tree, libraries)
	require.NoError(t, err)
	var got []string
	for _, n := range slices.SortedFunc(maps.Keys(names), compareNames) {
		got = append(got, n.String())
	}
	require.Equal(t, []string{
		"the Go name client.Client",
		"the Go name client.Client.Close",
		"the Go name client.Client.Size",
		"the JSON field .[] in kvctl ls",
		"the JSON field .[].id in kvctl ls",
		"the JSON field .key in kvctl put",
		"the JSON field .row in kvctl put",
		"the JSON field .row.id in kvctl put",
		"the Python name kvd",
		"the Python name kvd.Client",
		"the Python name kvd.Client.get",
		"the Python name kvd.Client.get.key",
		"the Python name kvd.Client.get.wait",
		"the Python name kvd.Client.name",
		"the Python name kvd.Client.url",
		"the command kvctl",
		"the command kvctl put",
		"the flag --file in kvctl put",
		"the flag --ttl in kvctl put",
		"the flag -f in kvctl put",
		"the metric kvd_reads",
		"the metric kvd_reads.tier",
		"the variable KVD_USED",
	}, got)
}

func TestRemovedOmitsMembers(t *testing.T) {
	class := name{path: "kvd.Lock"}
	method := name{path: "kvd.Lock.release"}
	similar := name{path: "kvd.LockedError"}
	kept := name{path: "kvd"}
	old := nameSet{class: true, method: true, similar: true, kept: true}
	require.Equal(t, []name{class, similar}, removed(old, nameSet{kept: true}))
}

func TestUpgradeSteps(t *testing.T) {
	steps := upgradeSteps(`### Features
- kvctl get has --raw.
### Upgrade steps
#### Commands
- Instead of kvctl
  put --ttl-seconds, use --expires.
- kvctl ls has no --all.
### Fixes
- kvctl del has --force.
`)
	for n, want := range map[name]bool{
		{scope: "kvctl put", path: "--ttl-seconds"}: true,
		{scope: "kvctl ls", path: "--all"}:          true,
		{scope: "kvctl put", path: "--ttl"}:         false,
		{scope: "kvctl put", path: "--all"}:         false,
		{scope: "kvctl get", path: "--raw"}:         false,
		{scope: "kvctl del", path: "--force"}:       false,
	} {
		require.Equal(t, want, slices.ContainsFunc(steps, n.isIn), "%v", n)
	}
}
