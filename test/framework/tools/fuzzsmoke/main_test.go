package main

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

const fuzzFile = `package m

import "testing"

func FuzzGood(f *testing.F) { f.Fuzz(func(t *testing.T, b []byte) {}) }
func FuzzBad(f *testing.F) {
	f.Add([]byte("x"))
	f.Fuzz(func(t *testing.T, b []byte) { t.Fatal("found") })
}
func FuzzyHelper(n int) {}
func TestFuzzNot(t *testing.T) {}
`

func TestFindsAndRuns(t *testing.T) {
	testutil.Slow(t)
	dir := t.TempDir()
	require.NoError(t, os.MkdirAll(filepath.Join(dir, "sub", "testdata"), 0o755))
	write := func(name, text string) {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644))
	}
	write("go.mod", "module m\n\ngo 1.24\n")
	write("sub/a_test.go", fuzzFile)
	write("sub/testdata/b_test.go", "not Go at all")

	targets, err := find(dir)
	require.NoError(t, err)
	require.Equal(t, []target{{"./sub", "FuzzBad"}, {"./sub", "FuzzGood"}}, targets)

	// Build without coverage guidance, which would recompile the standard library. make fuzz-smoke
	// exercises guided builds.
	t.Chdir(dir)
	b, out, err := build("./sub", filepath.Join(dir, "x.test"), false)
	require.NoError(t, err, string(out))
	out, err = b.run("FuzzBad", 200*time.Millisecond)
	require.Error(t, err)
	require.Contains(t, string(out), "found")
	require.False(t, spuriousDeadline(out))
	out, err = b.run("FuzzGood", 200*time.Millisecond)
	require.NoError(t, err, string(out))
	require.Contains(t, lastProgress(out), "execs: ")
	require.NotEqual(t, "0 (0/sec)", lastProgress(out))

	passed, failed := runAll(targets, t.TempDir(), 200*time.Millisecond, []string{"./sub"})
	require.Equal(t, []int{1, 1}, []int{passed, failed})

	write("sub/c_test.go", "package m\n\nvar x int = \"\"\n")
	_, out, err = build("./sub", filepath.Join(dir, "x.test"), false)
	require.ErrorContains(t, err, "./sub")
	require.Contains(t, string(out), "c_test.go:3")
}

func TestSpuriousDeadline(t *testing.T) {
	ended := "fuzz: elapsed: 5s, execs: 10 (0/sec)\n--- FAIL: FuzzX (5.01s)\n    context deadline exceeded\nFAIL\n"
	require.True(t, spuriousDeadline([]byte(ended)))
	require.False(t, spuriousDeadline([]byte(ended+"    Failing input written to testdata/fuzz/FuzzX/1\n")))
	require.False(t, spuriousDeadline([]byte("--- FAIL: FuzzX (0.01s)\n    panic: index out of range\n")))
}
