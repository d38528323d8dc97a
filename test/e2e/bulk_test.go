//go:build e2e

package e2e

import (
	"archive/tar"
	"bytes"
	"encoding/json"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// jobCounts is the summary that load, dump and del --prefix print.
type jobCounts struct{ Done, Unchanged, Skipped, Failed int }

// job runs a bulk command, checks its exit code and returns its summary.
func (c *cluster) job(t *testing.T, code int, stdin []byte, args ...string) (n jobCounts) {
	t.Helper()
	r := c.kvctlIn(t, stdin, append(args, "-o", "json")...)
	require.Equal(t, code, r.code, r.text())
	require.NoError(t, json.Unmarshal([]byte(r.stdout), &n), r.text())
	t.Log(r.stderr)
	return n
}

func noise(size int) string {
	b := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{}).Read(b)
	return string(b)
}

func writeTree(t *testing.T, dir string, files map[string]string) string {
	for name, data := range files {
		require.NoError(t, os.MkdirAll(filepath.Dir(filepath.Join(dir, name)), 0o755))
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(data), 0o644))
	}
	return dir
}

// requireTree asserts that dir contains exactly the expected regular files, given as a map from
// path to contents.
func requireTree(t *testing.T, dir string, want map[string]string) {
	t.Helper()
	found := 0
	require.NoError(t, filepath.WalkDir(dir, func(name string, e fs.DirEntry, err error) error {
		if err != nil || !e.Type().IsRegular() {
			return err
		}
		found++
		got, err := os.ReadFile(name)
		data, ok := want[name[len(dir)+1:]]
		require.True(t, ok && data == string(got), "unexpected file or contents: %q", name)
		return err
	}))
	require.Equal(t, len(want), found)
}

// makeTar builds a tar archive from alternating file names and contents. Contents of the form "=x"
// create a hard link to x.
func makeTar(t *testing.T, pairs ...string) []byte {
	var b bytes.Buffer
	w := tar.NewWriter(&b)
	for p := range slices.Chunk(pairs, 2) {
		if target, ok := strings.CutPrefix(p[1], "="); ok {
			require.NoError(t, w.WriteHeader(&tar.Header{Name: p[0], Typeflag: tar.TypeLink, Linkname: target}))
			continue
		}
		require.NoError(t, w.WriteHeader(&tar.Header{Name: p[0], Size: int64(len(p[1]))}))
		_, err := w.Write([]byte(p[1]))
		require.NoError(t, err)
	}
	require.NoError(t, w.Close())
	return b.Bytes()
}

func TestBulkDirectory(t *testing.T) {
	c, big := sharedNodes(t), noise(2<<20+1)
	files := map[string]string{"empty": "", "a/1": "one", "a/b/2": "two", "z\xff/\xfe": "latin", "big": big}
	src, dst := writeTree(t, tempDir(t), files), tempDir(t)
	for name, target := range map[string]string{"a/loop": "..", "up": "..", "self": "self", "link": "a/1"} {
		require.NoError(t, os.Symlink(target, filepath.Join(src, name)))
	}
	files["link"] = "one"
	require.NoError(t, syscall.Mkfifo(src+"/fifo", 0o600))
	require.NoError(t, os.Symlink("/proc/self/mem", src+"/unreadable")) // reads fail even for root
	require.Equal(t, jobCounts{Done: 6, Skipped: 3, Failed: 2}, c.job(t, 1, nil, "load", src, "--prefix", "tree/"))
	require.Equal(t, jobCounts{Done: 6}, c.job(t, 0, nil, "dump", "tree/", dst))
	requireTree(t, dst, files)

	// A second run copies only the files that changed, including those whose size stayed the same.
	require.NoError(t, os.Remove(src+"/self"))
	require.NoError(t, os.Remove(src+"/unreadable"))
	files["big"] = big[:3<<19] + "edit" + big[3<<19+4:]
	writeTree(t, src, files)
	require.Equal(t, jobCounts{Done: 1, Unchanged: 5, Skipped: 3}, c.job(t, 0, nil, "load", src, "--prefix", "tree/"))
	digest := fmt.Sprintf("%x", xxh3.HashString128(files["big"]).Bytes())
	require.Contains(t, c.kvctl(t, "stat", "tree/big").stdout, digest)
	partial := fmt.Sprintf(".kvctl-%016x-%s.partial", xxh3.HashString("big"), digest)
	for _, leftover := range []string{big[:1<<20], "damaged"} {
		writeTree(t, dst, map[string]string{"big": big, partial: leftover})
		require.Equal(t, jobCounts{Done: 1, Unchanged: 5}, c.job(t, 0, nil, "dump", "tree/", dst))
		requireTree(t, dst, files)
	}

	top := []string{"tree/a/", "tree/big", "tree/empty", "tree/link", "tree/z\xff/"}
	require.Equal(t, top, listJSON(t, c, "tree/", "-d", "/"))
	require.Equal(t, top[1:2], listJSON(t, c, "tree/", "-d", "/", "--start-after", top[0], "--limit", "1"))

	region := make([]byte, len(big)+3)
	packed := c.dial(t, nil).GetMany(t.Context(), core.Items([]byte("tree/big"), []byte("tree/link")), region)
	for i, want := range []string{files["big"], "one"} {
		require.NoError(t, packed[i].Err)
		require.True(t, want == string(region[packed[i].Offset:][:len(want)]))
	}

	require.Equal(t, jobCounts{Done: 2}, c.job(t, 0, nil, "del", "--prefix", "tree/a/"))
	require.Equal(t, top[1:], listJSON(t, c, "tree/", "-d", "/"))
	c.job(t, 3, nil, "dump", "tree/a/", dst)
}

func TestBulkArchive(t *testing.T) {
	c := sharedNodes(t)
	load := func(code int, archive []byte) jobCounts {
		return c.job(t, code, archive, "load", "-", "--prefix", "tar/")
	}
	require.Equal(t, jobCounts{Done: 4, Failed: 3}, load(1, slices.Concat(
		makeTar(t, "./big", "older", "../up", "x", "/abs", "x", "big", "old"), make([]byte, 4096),
		makeTar(t, "link", "=big", "escape", "=../x", "empty", ""))))

	big := noise(8<<20 + 1)
	archive := makeTar(t, "small", "data", "big", big)
	for _, cut := range []int{0, 100, 514, 1024, 2 << 20} { // offset 1024 is the boundary between the two files
		load(1, archive[:cut])
	}
	load(2, []byte(noise(2000)))
	require.Equal(t, "old", c.kvctl(t, "get", "tar/big").stdout)
	require.Equal(t, jobCounts{Done: 1, Unchanged: 1}, load(0, archive))
	dst := tempDir(t)
	c.job(t, 0, nil, "dump", "tar/", dst)
	requireTree(t, dst, map[string]string{"small": "data", "big": big, "link": "old", "empty": ""})
}

func TestBulkDumpStaysInDirectory(t *testing.T) {
	c := sharedNodes(t)
	outer := writeTree(t, tempDir(t), map[string]string{"victim": "intact", "dst/dir/file": "intact"})
	require.NoError(t, os.Symlink("..", outer+"/dst/up"))
	require.NoError(t, os.Symlink("../victim", outer+"/dst/link"))
	bad := []string{"", "../victim", outer +
		"/victim", "up/victim", "a//b", "a/", "nul\x00", "dir", "dir/file/x", strings.Repeat("n", 300)}
	var entries []kvd.Entry
	for _, name := range append(bad, "link") {
		entries = append(entries, kvd.Entry{Key: []byte("escape/" + name), Value: []byte("new")})
	}
	c.dial(t, nil).PutMany(t.Context(), entries)
	require.Equal(t, jobCounts{Done: 1, Failed: len(bad)}, c.job(t, 1, nil, "dump", "escape/", outer+"/dst"))
	requireTree(t, outer, map[string]string{"victim": "intact", "dst/dir/file": "intact", "dst/link": "new"})
}

// TestFilesSurvivePowerFailure lets kvctl write to a file system on a loop device. A copy of the
// device's image has only what the kernel has written out, like a drive after a power failure.
func TestFilesSurvivePowerFailure(t *testing.T) {
	testutil.Slow(t)
	needRoot(t)
	run := func(t *testing.T, args ...string) {
		out, err := exec.Command(args[0], args[1:]...).CombinedOutput()
		require.NoError(t, err, "%v: %s", args, out)
	}
	mount := func(t *testing.T, image string) string {
		dir := tempDir(t)
		// The long interval keeps the journal from being committed unless a program asks for it.
		run(t, "mount", "-o", "loop,commit=600", image, dir)
		t.Cleanup(func() { run(t, "umount", dir) })
		return dir
	}
	c := sharedNodes(t)
	files := map[string]string{"top": "small", "a/b/c": noise(1 << 20)}
	c.job(t, 0, nil, "load", writeTree(t, tempDir(t), files), "--prefix", "durable/")

	for _, test := range []struct {
		command []string // gets the path as its last argument
		path    string
		written []string
	}{
		{
			command: []string{"dump", "durable/"},
			path:    "new/dir",
			written: []string{"new/dir/top", "new/dir/a/b/c"},
		},
		{command: []string{"get", "durable/top", "--file"}, path: "value", written: []string{"value"}},
		{command: []string{"token", "generate", "--file"}, path: "token", written: []string{"token"}},
	} {
		t.Run(test.command[0], func(t *testing.T) {
			image := filepath.Join(tempDir(t), "image")
			run(t, "mkfs.ext4", "-q", image, "16M")
			dir := mount(t, image)
			r := c.kvctl(t, append(test.command, filepath.Join(dir, test.path))...)
			require.Zero(t, r.code, r.text())
			run(t, "cp", image, image+".copy")

			want := map[string]string{}
			for _, name := range test.written {
				data, err := os.ReadFile(filepath.Join(dir, name))
				require.NoError(t, err)
				want[name] = string(data)
			}
			requireTree(t, mount(t, image+".copy"), want)
		})
	}
}

// TestBulkStalledPut checks that a put that is interrupted or killed midway leaves the old value in
// place. It also checks that a slow put succeeds even if it takes longer than --timeout.
func TestBulkStalledPut(t *testing.T) {
	testutil.Slow(t)
	const timeout = 3 * time.Second
	c, data := sharedNodes(t), noise(4<<20)
	require.Zero(t, c.kvctl(t, "put", "stalled", "old").code)
	for _, signal := range []os.Signal{os.Interrupt, os.Kill, nil} {
		cmd := exec.CommandContext(t.Context(), kvctlBin, "--endpoints", c.Node(1).Address,
			"--timeout", timeout.String(), "put", "stalled", "-")
		cmd.Env = append(os.Environ(), c.env()...)
		stdin, err := cmd.StdinPipe()
		require.NoError(t, err)
		require.NoError(t, cmd.Start())
		_, err = stdin.Write([]byte(data))
		require.NoError(t, err)
		if signal != nil {
			require.NoError(t, cmd.Process.Signal(signal))
			require.Error(t, cmd.Wait())
			require.True(t, c.kvctl(t, "get", "stalled").stdout == "old")
			continue
		}
		require.Zero(t, c.kvctl(t, "put", "stalled", "second writer").code)
		<-time.After(timeout)
		require.NoError(t, stdin.Close())
		require.NoError(t, cmd.Wait())
		require.True(t, c.kvctl(t, "get", "stalled").stdout == data)
	}
}

// TestBulkFullDisk checks that load and dump stop when a disk fills, and finish on a second run.
func TestBulkFullDisk(t *testing.T) {
	testutil.Slow(t)
	needRoot(t)
	dir := tempDir(t)
	disk := mountDisks(t, dir, "600m", 1)[0]
	c := newClusterIn(t, dir, devcluster.Config{Nodes: 1, Args: []string{"--min-free-disk", "256MiB"}})
	src := writeTree(t, tempDir(t), map[string]string{"big": "old"})
	c.job(t, 0, nil, "load", src)
	resize := func(size string, code int) {
		resizeTmpfs(t, disk, size)
		testutil.Eventually(t, "the node checks its disk", func() bool { return c.kvctl(t, "put", "probe", "").code == code })
	}
	files := map[string]string{"big": noise(3 << 20)}
	resize("200m", 8)
	require.Equal(t, jobCounts{Failed: 1}, c.job(t, 8, nil, "load", writeTree(t, src, files)))
	require.Equal(t, "old", c.kvctl(t, "get", "big").stdout)
	resize("600m", 0)
	require.Equal(t, jobCounts{Done: 1}, c.job(t, 0, nil, "load", src))

	dst, old := filepath.Join(dir, "dst"), map[string]string{"big": "old"}
	mountTmpfs(t, dst, "2m")
	require.Equal(t, jobCounts{Failed: 1}, c.job(t, 1, nil, "dump", "big", writeTree(t, dst, old)))
	requireTree(t, dst, old)
	resizeTmpfs(t, dst, "8m")
	c.job(t, 0, nil, "dump", "big", dst)
	requireTree(t, dst, files)
}

func TestBulkHardLinkNeedsTargetInArchive(t *testing.T) {
	c := sharedNodes(t)
	require.Equal(t, jobCounts{Done: 1}, c.job(t, 0, makeTar(t, "a", "old"), "load", "-", "--prefix", "links/"))
	require.Equal(t, jobCounts{Failed: 1}, c.job(t, 1, makeTar(t, "b", "=a"), "load", "-", "--prefix", "links/"))
}
