//go:build e2e

package mount

import (
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestInvalidNamesAreLeftOutOnlyOnRequest(t *testing.T) {
	b := newBucket(t)
	b.Put("set/good", []byte("good"))
	b.Put("set/a//b", []byte("omitted"))
	b.Put("long/good", []byte("good"))
	b.Put("long/"+strings.Repeat("n", 256), []byte("omitted"))
	revision := filepath.Join(tempDir(t), "set.rev")
	runLocal(t, kvctlBin, "revisions", b.url("/set"), "--save", revision)

	for _, test := range []struct{ dir, flag string }{
		{"/set", "--snapshot"},
		{"/set", "--revision=" + revision},
		{"/long", "--snapshot"},
	} {
		point := tempDir(t)
		t.Cleanup(func() { _ = syscall.Unmount(point, syscall.MNT_DETACH) })
		refusal := refusedLocal(t, kvdBin, "mount", b.url(test.dir), point, test.flag, "--background")
		require.Contains(t, refusal, "--skip-invalid")
		require.False(t, isMounted(t, point))
		m := b.mount(test.dir, test.flag, "--skip-invalid")
		require.Equal(t, "./good\n", shell(t, m.dir, "find . -type f"))
	}

	dumped := tempDir(t)
	require.Regexp(t, `a//b.*--skip-invalid`, refusedLocal(t, kvctlBin, "dump", b.url("/set/"), dumped))
	require.Empty(t, shell(t, dumped, "ls -A"))
	runLocal(t, kvctlBin, "dump", b.url("/set/"), dumped, "--skip-invalid")
	require.Equal(t, "good\n", shell(t, dumped, "ls -A"))
}

// A directory to which clients write is dumped without a revision.
func TestDumpOfAWrittenDirectoryRefusesInvalidNames(t *testing.T) {
	m := newTeam(t)
	m.bucket.Put("runs/a//b", []byte("omitted"))
	m.put("good", "good")
	dump := "kvctl dump " + guideURL + "/ " + tempDir(t)
	require.Contains(t, m.fails(dump), "--skip-invalid")
	m.succeeds(dump + " --skip-invalid")
}
