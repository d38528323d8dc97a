//go:build e2e

package mount

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/test/s3test"
	"github.com/kvd-io/kvd/internal/test/testutil"
)

// namespace starts a cluster with a writable namespace for the bucket.
func (b *bucket) namespace() *namespace {
	c := ownCluster(b.t, 1, "--store="+b.url(""))
	return c.namespace(b.t, admin.NamespaceSpec{Origin: "s3://bucket", Writable: true})
}

func TestRequestsPerSmallFile(t *testing.T) {
	testutil.Slow(t)
	const files = 200
	source := tempDir(t)
	for i := range files {
		writeFile(t, filepath.Join(source, "dir", fmt.Sprint(i)), random(4096))
	}
	// untar returns the requests per file, less those that recur with time, of which a slow machine sends more.
	untar := func(t *testing.T, b *bucket, m *mounted, flush func()) float64 {
		const perSecond = 5
		before := b.server.Counts()
		began := time.Now()
		shell(t, m.dir, "tar -cC "+source+" dir | tar -x")
		flush()
		after := b.server.Counts()
		t.Logf("in %v, from %+v to %+v", time.Since(began), before, after)
		require.Len(t, b.objects(), files)
		return (float64(after.Requests()-before.Requests()) - perSecond*time.Since(began).Seconds()) / files
	}
	t.Run("cluster", func(t *testing.T) {
		b := newBucket(t)
		ns := b.namespace()
		flush := func() { require.NoError(t, ns.Flush(t.Context(), nil, nil)) }
		require.Less(t, untar(t, b, ns.mount(), flush), 1.1)
	})
	t.Run("URL", func(t *testing.T) {
		b := newBucket(t)
		require.Less(t, untar(t, b, b.mount("", "--writable", "--ttl=1h"), func() {}), 2.1)
	})
}

func TestLookupsInADirectoryThatIsBeingFilled(t *testing.T) {
	b := newBucket(t)
	m := b.mount("", "--writable", "--ttl=1h")
	shell(t, m.dir, "mkdir dir; touch dir/first")
	for _, key := range []string{"file", "file/hidden", "file2", "sub/file", "sub.rclonelink", "link.rclonelink"} {
		b.Put("dir/"+key, []byte("file"))
	}
	const describe = "stat -c %F file sub link file.kvd-dir; test ! -e fil; test ! -e su"
	require.Equal(t, "regular file\ndirectory\nsymbolic link\ndirectory\n", shell(t, m.path("dir"), describe))

	require.NoError(t, os.Remove(m.path("dir/first")))
	b.Put("dir/first", []byte("theirs"))
	require.Equal(t, "theirs", readFile(t, m.path("dir/first")))
}

// The files are only in the bucket, which makes their copies take the most requests.
func TestRenameOfADirectoryIsParallel(t *testing.T) {
	testutil.Slow(t)
	const files = 100
	b := newBucket(t)
	for i := range files - 1 {
		b.Put(fmt.Sprint("old/", i), []byte("data"))
	}
	b.Put("old/DONE", []byte("1"))
	// Requests that are sent together count as one round trip only if they overlap, even on a busy machine.
	b.server.SetFaults(s3test.Faults{Latency: 500 * time.Millisecond})
	m := b.mount("", "--writable", "--ttl=16s")
	changed := make(chan string, 10*files)
	b.Watch(func(key string) {
		if !strings.Contains(key, ".kvd-") {
			changed <- key
		}
	})

	before := b.server.RoundTrips()
	require.NoError(t, syscall.Rename(m.path("old"), m.path("new")))
	trips := b.server.RoundTrips() - before
	t.Logf("%d round trips", trips)
	require.LessOrEqual(t, trips, 40)

	require.Len(t, changed, 2*files)
	for range files - 1 {
		<-changed
	}
	require.Equal(t, "new/DONE", <-changed)
	require.Equal(t, "old/DONE", <-changed)
}

func TestRenameHoldsUpOnlyItsDirectory(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	b.Put("runs/old/model", []byte("weights"))
	ns := b.namespace()
	m := ns.mount("--ttl=1h")
	shell(t, m.dir, "mkdir other; echo 1 >other/log; cat runs/old/model; test ! -e runs/new")
	// The copy of an object that only the bucket has needs the bucket, so the rename waits.
	b.server.SetFaults(s3test.Faults{Failure: s3test.Unavailable})
	failed := b.server.Counts().Failed
	renamed := make(chan error, 1)
	go func() { renamed <- syscall.Rename(m.path("runs/old"), m.path("runs/new")) }()
	testutil.Eventually(t, "the rename waits", func() bool { return b.server.Counts().Failed > failed+10 })

	shell(t, m.dir, "echo 2 >>other/log; echo 3 >other/new; mkdir other/dir; rm other/new")
	require.Empty(t, renamed)
	b.server.SetFaults(s3test.Faults{})
	require.NoError(t, <-renamed)
	require.Equal(t, "1\n2\nweights", shell(t, m.dir, "cat other/log runs/new/model"))
	require.False(t, slices.Contains(ns.keys(), "runs/old/model"))
}
