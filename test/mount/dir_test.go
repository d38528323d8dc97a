//go:build e2e

package mount

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// describeTree returns the path and type of everything in dir, and the targets of links.
func describeTree(t testing.TB, dir string) string {
	return shell(t, dir, `find . -mindepth 1 -printf '%P %y %l\n' | sed 's/ $//' | LC_ALL=C sort`)
}

// A bucketFixture is a bucket and a cluster that can reach it.
type bucketFixture struct {
	*s3test.Memory
	t      *testing.T
	server *s3test.Server
}

func newBucketFixture(t *testing.T, emptyObjects ...string) *bucketFixture {
	b := &bucketFixture{Memory: &s3test.Memory{}, t: t}
	for _, key := range emptyObjects {
		b.Put(key, nil)
	}
	b.server = s3test.Start(map[string]s3test.Bucket{"bucket": b.Memory})
	t.Cleanup(b.server.Close)
	return b
}

func (b *bucketFixture) startCluster() *cluster {
	return ownCluster(b.t, 1, "--store="+b.server.BucketURL("bucket"))
}

// namespace returns a writable namespace in a new cluster, which knows only what the bucket has.
func (b *bucketFixture) namespace() *namespace {
	return b.startCluster().namespace(b.t, admin.NamespaceSpec{Origin: "s3://bucket", Writable: true})
}

// flushed returns the bucket's keys once it has the changes of a namespace.
func (b *bucketFixture) flushed(ns *namespace) (keys []string) {
	require.NoError(b.t, ns.Flush(b.t.Context(), nil, nil))
	for obj := range b.List("") {
		if !strings.HasPrefix(obj.Key, ".kvd-") {
			keys = append(keys, obj.Key)
		}
	}
	return keys
}

func TestDirectoriesSortByAge(t *testing.T) {
	b := newBucketFixture(t)
	ns := b.namespace()
	writer := ns.mount("--max-age=1ns")
	// Neither the names nor the files at the top of each directory are in order of age.
	for i, script := range []string{
		"mkdir -p 1000; echo >1000/config; mkdir 200; echo >200/model",
		"mkdir -p 30/a/b; echo >30/a/b/model",
		"mkdir 1000/shards; echo >1000/shards/0",
	} {
		if i > 0 {
			time.Sleep(1100 * time.Millisecond) // a bucket reports whole seconds
		}
		shell(t, writer.dir, script)
		b.flushed(ns)
	}
	const times = "stat -c '%n %y' . * 30/a"
	require.Equal(t, shell(t, writer.dir, times), shell(t, ns.mount().dir, times))

	replacement := b.namespace()
	for _, m := range []*mounted{writer, ns.mount(), replacement.mount(), replacement.mount("--snapshot")} {
		require.Equal(t, "1000\n30\n200\n", shell(t, m.dir, "ls -td *"))
	}
	other := ns.mount("--max-age=1ns")
	shell(t, other.dir, "ls -l")
	shell(t, writer.dir, "echo >200/later")
	require.Equal(t, "200\n1000\n30\n", shell(t, other.dir, "ls -td *"))
}

func TestFileAndDirectoryWithOneName(t *testing.T) {
	ns := newNamespace(t)
	// The keys that claim one name are on different pages of the listing.
	entries := []kvd.Entry{{Key: []byte("a/1")}, {Key: []byte("a/sub/2")}, {Key: []byte("a"), Value: []byte("file")}}
	for i := range 1000 {
		entries = append(entries, kvd.Entry{Key: fmt.Appendf(nil, "a.s%d", i)})
	}
	for _, r := range ns.PutMany(t.Context(), entries) {
		require.NoError(t, r.Err)
	}
	for _, key := range []string{"a.rclonelink", "b.rclonelink", "b/3", "c.rclonelink", "c.rclonelink.rclonelink"} {
		ns.put(key, "a")
	}
	ns.put("empty.rclonelink", "")
	const want = "a f\na.kvd-dir d\na.kvd-dir/1 f\na.kvd-dir/sub d\na.kvd-dir/sub/2 f\na.rclonelink f\n" +
		"b d\nb.rclonelink f\nb/3 f\nc l a\nc.rclonelink.rclonelink f\nempty.rclonelink f\n"
	// With the short time, lookups must agree with the listing.
	for _, maxAge := range []string{"--max-age=1h", "--max-age=1ns"} {
		var got string
		for line := range strings.Lines(describeTree(t, ns.mount(maxAge).dir)) {
			if !strings.HasPrefix(line, "a.s") {
				got += line
			}
		}
		require.Equal(t, want, got)
	}

	m := ns.mount("--max-age=1ns")
	shell(t, m.dir, "echo new >a.kvd-dir/new; mv a.kvd-dir/sub moved; rm a")
	require.Equal(t, "new\n", ns.stored("a/new"))
	require.Equal(t, "1\nnew\n", shell(t, m.dir, "ls a"))
	require.ErrorIs(t, syscall.Rename(m.path("a.kvd-dir"), m.path("a/inside")), syscall.EINVAL)
	ns.put("a", "file")
	shell(t, m.dir, "mv a.kvd-dir z; test -f a -a -f z/new -a -f moved/2")
	require.Equal(t, absent, ns.stored("a/new"))
}

func TestSymbolicLinks(t *testing.T) {
	b := newBucketFixture(t)
	ns := b.namespace()
	m := ns.mount()
	other := ns.mount("--max-age=1h")
	local := tempDir(t)
	for _, script := range []string{
		"mkdir -p run/1 run/2; echo 1 >run/1/model; echo 2 >run/2/model; ln -s 1 run/latest; cat run/latest/model",
		"ln -sfn 2 run/latest; cat run/latest/model; stat -c %s run/latest",
		"echo file >f; ln -s run/1/model tmp; mv -T tmp f; cat f",
		"ln -s missing g; echo file >tmp; mv -T tmp g; cat g",
		"ln -s /etc/absolute dangling; mv dangling run/1; mv run done; cat done/latest/model",
		"ln -s g h; echo through >h; touch -h -d @1000 h; stat -c %Y h; cat g; ! ln -s g h 2>/dev/null; rm h",
	} {
		require.Equal(t, shell(t, local, script), shell(t, m.dir, script), script)
		require.Equal(t, describeTree(t, local), describeTree(t, other.dir), script)
	}
	require.Equal(t, []string{
		"done/1/dangling.rclonelink", "done/1/model", "done/2/model", "done/latest.rclonelink", "f.rclonelink", "g",
	}, b.flushed(ns))
	stored, _ := b.Get("done/latest.rclonelink")
	require.Equal(t, "2", string(stored.Bytes()))

	replacement := b.namespace()
	require.Equal(t, "2\n", readFile(t, replacement.mount().path("done/latest/model")))
	require.Equal(t, describeTree(t, local), describeTree(t, replacement.mount().dir))
	require.Equal(t, "2\n", readFile(t, replacement.mount("--snapshot").path("done/latest/model")))
	require.Equal(t, describeTree(t, local), describeTree(t, replacement.mount("--snapshot").dir))

	// The other mount still has the previous names.
	shell(t, m.dir, "ln -sfn 1 done/latest; rm f g; echo file >f; ln -s f g")
	require.Equal(t, "1\nfile\n", shell(t, other.dir, "cat done/latest/model f"))
	require.NoError(t, syscall.Unlink(other.path("g")))
	require.Equal(t, absent, ns.stored("g.rclonelink"))

	require.ErrorIs(t, os.WriteFile(m.path("x.rclonelink"), nil, 0o644), syscall.EINVAL)
	require.ErrorIs(t, syscall.Rename(m.path("f"), m.path("x.rclonelink")), syscall.EINVAL)
}

func TestMarkersOfOtherTools(t *testing.T) {
	b := newBucketFixture(t, "keep", "old/", "old/empty/", "run/", "run/empty/", "run/model", "run/sub/deep/")
	b.Put("old/", []byte("placeholder"))
	ns := b.namespace()
	const all = "keep f\nold d\nold/empty d\nrun d\nrun/empty d\nrun/model f\nrun/sub d\nrun/sub/deep d\n"
	m := ns.mount("--max-age=1ns")
	require.Equal(t, all, describeTree(t, m.dir))
	readOnly := b.startCluster().namespace(t, admin.NamespaceSpec{Origin: "s3://bucket"})
	require.Equal(t, all, describeTree(t, readOnly.mount("--max-age=1ns").dir))
	require.Equal(t, []string{"keep", "run/model"}, readOnly.keys(), "markers are not samples")

	shell(t, m.dir, "rmdir run/empty; test ! -e run/empty; rm -rf run; mv old new; mkdir made")
	require.Equal(t, []string{"keep", "made/", "new/", "new/empty/"}, b.flushed(ns))
	const rest = "keep f\nmade d\nnew d\nnew/empty d\n"
	require.Equal(t, rest, describeTree(t, m.dir))
	require.Equal(t, rest, describeTree(t, b.namespace().mount().dir))
}

func TestEmptyDirectoriesOfAFileSystem(t *testing.T) {
	c := sharedCluster(t)
	origin := filepath.Join(c.origin, "empty-directories")
	shell(t, c.origin, "mkdir empty-directories; cd empty-directories; mkdir -p a/b/c d e f; touch e/file f/file")
	ns := c.namespace(t, admin.NamespaceSpec{Origin: "files/empty-directories", Writable: true})
	m := ns.mount()
	require.Equal(t, "a d\na/b d\na/b/c d\nd d\ne d\ne/file f\nf d\nf/file f\n", describeTree(t, m.dir))

	shell(t, m.dir, "rmdir a/b/c; mv d moved; rm e/file; rm -r f; touch f; mkdir g")
	require.NoError(t, ns.Flush(t.Context(), nil, nil))
	dumped := tempDir(t)
	out, err := exec.Command(kvctlBin, ns.endpoints(), "-n", ns.name, "dump", "", dumped).CombinedOutput()
	require.NoError(t, err, "%s", out)
	shell(t, origin, "rm -r .kvd-*")
	require.Equal(t, describeTree(t, origin), describeTree(t, dumped))
	require.Equal(t, "a d\na/b d\ne d\nf f\ng d\nmoved d\n", describeTree(t, origin))
}

func TestSaveWaitsThroughAnOutage(t *testing.T) {
	testutil.Slow(t)
	b := newBucketFixture(t, "ckpt/step-1/model")
	ns := b.namespace()
	m := ns.mount()
	shell(t, m.dir, "cat ckpt/step-1/model")

	b.server.SetFaults(s3test.Faults{Failure: s3test.Unavailable})
	time.AfterFunc(4*time.Second, func() { b.server.SetFaults(s3test.Faults{}) })
	require.Equal(t, "2\nstep-2\nlatest\n", shell(t, m.dir, `
		test -d ckpt; mkdir -p ckpt/tmp/shards; (set -C; echo 2 >ckpt/tmp/model); mv ckpt/tmp ckpt/step-2
		ln -s step-2 ckpt/latest; rm -r ckpt/step-1; cat ckpt/latest/model; ls -r ckpt`))
	require.Equal(t, []string{"ckpt/latest.rclonelink", "ckpt/step-2/model", "ckpt/step-2/shards/"}, b.flushed(ns))
}

func TestWalkListsEachDirectoryOnce(t *testing.T) {
	const directories = 20
	var keys []string
	for i := range directories {
		keys = append(keys, fmt.Sprintf("%d/sample", i))
	}
	b := newBucketFixture(t, keys...)
	m := b.startCluster().namespace(t, admin.NamespaceSpec{Origin: "s3://bucket"}).mount()
	before := b.server.Counts().Lists
	shell(t, m.dir, "find . -printf '%T@'")
	// Without sharing, the time of each directory would take a request of its own.
	require.Less(t, int(b.server.Counts().Lists-before), 2*directories)
}
