//go:build e2e

package mount

import (
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/hanwen/go-fuse/v2/posixtest"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

// checkExceptions compares the failures of a suite with a file in testdata. Each paragraph of the file
// is a comment that gives a reason, followed by patterns of the tests that fail for it. Every failure
// must match a pattern, and every pattern a failure.
func checkExceptions(t *testing.T, file string, failures []string) {
	unexpected := slices.Clone(failures)
	for line := range strings.Lines(readFile(t, filepath.Join("testdata", file))) {
		pattern := strings.TrimSpace(line)
		if pattern == "" || pattern[0] == '#' {
			continue
		}
		matches := func(name string) bool {
			ok, err := path.Match(pattern, name)
			require.NoError(t, err)
			return ok
		}
		assert.True(t, slices.ContainsFunc(failures, matches), "%s no longer fails; remove it from %s", pattern, file)
		unexpected = slices.DeleteFunc(unexpected, matches)
	}
	assert.Empty(t, unexpected, "failures that are not in %s", file)
}

func TestPosixtest(t *testing.T) {
	// Each case runs in a child process, so that an expected failure does not fail this test.
	if name := os.Getenv("POSIXTEST_CASE"); name != "" {
		posixtest.All[name](t, os.Getenv("POSIXTEST_DIR"))
		return
	}
	testutil.Slow(t)
	m := newNamespace(t).mount()
	var failures []string
	for _, name := range slices.Sorted(maps.Keys(posixtest.All)) {
		require.NoError(t, os.Mkdir(m.path(name), 0o755))
		cmd := exec.Command(os.Args[0], "-test.run=^TestPosixtest$", "-test.v", "-test.timeout=1m")
		cmd.Env = append(os.Environ(), "POSIXTEST_CASE="+name, "POSIXTEST_DIR="+m.path(name))
		out, err := cmd.CombinedOutput()
		if err != nil || strings.Contains(string(out), "--- SKIP") {
			t.Logf("%s: %.300s", name, strings.ReplaceAll(string(out), "---", ""))
			failures = append(failures, name)
		}
	}
	t.Logf("%d of %d pass", len(posixtest.All)-len(failures), len(posixtest.All))
	checkExceptions(t, "posixtest.txt", failures)
}

// mountDirect mounts a new bucket for writing, without a cluster and with the default maximum age.
func mountDirect(t *testing.T, args ...string) *mounted {
	return start(t, tempDir(t), nil, newBucket(t).url(""), append(args, "--writable")...)
}

func TestPjdfstest(t *testing.T) {
	testutil.Slow(t)
	t.Run("cluster", func(t *testing.T) {
		checkExceptions(t, "pjdfstest.txt", runPjdfstest(t, newNamespace(t).mount("--allow-other")))
	})
	t.Run("direct", func(t *testing.T) {
		// These cases begin by creating a path of 4 KiB, and a bucket's names end at 1 KiB.
		needsLongPath := func(name string) bool { return strings.HasSuffix(name, "::enametoolong_path") }
		failures := runPjdfstest(t, mountDirect(t, "--allow-other"))
		checkExceptions(t, "pjdfstest.txt", slices.DeleteFunc(failures, needsLongPath))
	})
}

// runPjdfstest returns the names of the cases that fail.
func runPjdfstest(t *testing.T, m *mounted) []string {
	// The exit code only says that some tests failed.
	out := shell(t, "testdata", "NO_COLOR=1 pjdfstest -c pjdfstest.toml -p "+m.dir+" || true")
	summary := regexp.MustCompile(`(?m)^Summary: .*`).FindString(out)
	require.NotEmpty(t, summary, out)
	t.Log(summary)
	var failures []string
	for _, match := range regexp.MustCompile(`(?m)^(\S+)\s+FAILED\n.*`).FindAllStringSubmatch(out, -1) {
		t.Log(strings.Join(strings.Fields(match[0]), " "))
		failures = append(failures, match[1])
	}
	return failures
}

func TestFsx(t *testing.T) {
	testutil.Slow(t)
	t.Run("cluster", func(t *testing.T) { runFsx(t, newNamespace(t).mount()) })
	t.Run("direct", func(t *testing.T) { runFsx(t, mountDirect(t)) })
}

func runFsx(t *testing.T, m *mounted) {
	command := fmt.Sprintf("fsx -f fsx.toml -N 100000 -S %d -P %s %s", testutil.Seed(t), tempDir(t), m.path("f"))
	require.Contains(t, shell(t, "testdata", command), "A-OK")
}

// TestArchivers writes through one mount and reads through another, whose cache is empty.
func TestArchivers(t *testing.T) {
	testutil.Slow(t)
	ns := newNamespace(t)
	dir := tempDir(t)
	for i := range 30 {
		writeFile(t, fmt.Sprintf("%s/tree/%d/with space/%d", dir, i%4, i), random(i*i*i*100))
	}
	shell(t, dir, fmt.Sprintf(`w=%s r=%s
		describe() { (cd $1; find . -type d -print -o -printf '%%p %%s %%Ts\n' | sort); }
		mkdir tree/empty; find tree -exec touch -d '2020-01-02 03:04:05' {} +
		tar cf $w/tree.tar tree; mkdir $w/tar; tar xf $r/tree.tar -C $w/tar
		rsync -a tree $w/rsync/; mkdir $w/cp; cp -a tree $w/cp/
		for copy in tar rsync cp; do
			diff -r tree $r/$copy/tree
			diff <(describe tree) <(describe $r/$copy/tree)
		done
		tar cf - -C $r/tar tree | tar df -
		echo changed >>'tree/1/with space/29'; rm -r tree/2
		test "$(rsync -ai --delete tree $w/rsync/ | grep -c '^>f')" = 1
		diff -r tree $r/rsync/tree`, ns.mount().dir, ns.mount("--max-age=1ns").dir))
}

func TestPythonPrograms(t *testing.T) {
	testutil.Slow(t)
	ns := newNamespace(t)
	out, err := exec.Command(python, "testdata/programs.py", tempDir(t), ns.mount().dir, ns.mount().dir).CombinedOutput()
	require.NoError(t, err, "%s", out)
	t.Logf("%s", out)
}
