//go:build e2e

package mount

import (
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// namespace starts a cluster with a writable namespace for the bucket.
func (b *bucket) namespace() *namespace {
	c := ownCluster(b.t, 1, "--store="+b.url(""))
	return c.namespace(b.t, admin.NamespaceSpec{Origin: "s3://bucket", Writable: true})
}

func TestRequestsPerSmallFile(t *testing.T) {
	testutil.Slow(t)
	const files = 1000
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
		b.server.SetFaults(s3test.Faults{Latency: 10 * time.Millisecond}) // so that the uploads fall behind
		flush := func() { require.NoError(t, ns.Flush(t.Context(), nil, nil)) }
		require.Less(t, untar(t, b, ns.mount(), flush), 1.02)
	})
	t.Run("URL", func(t *testing.T) {
		b := newBucket(t)
		require.Less(t, untar(t, b, b.mount("", "--writable", "--max-age=1h"), func() {}), 2.02)
	})
}

// Neither the names nor the sizes show the order, and the bucket gives most files the same time.
func TestRenameKeepsTheOrderOfWriting(t *testing.T) {
	b := newBucket(t)
	rng := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	writer := b.mount("", "--writable")
	order := rng.Perm(20)
	for _, name := range order {
		writeFile(t, writer.path(fmt.Sprint("a/", name)), random(rng.IntN(1000)))
	}
	newHost(t)
	m := b.mount("", "--writable")
	changed := make(chan string, 10*len(order))
	b.Watch(func(key string) { changed <- key })
	requireMoved := func(from, to string) {
		require.Len(t, changed, 2*len(order))
		for _, name := range order {
			require.Equal(t, fmt.Sprint(to, name), <-changed)
		}
		for _, name := range slices.Backward(order) {
			require.Equal(t, fmt.Sprint(from, name), <-changed)
		}
	}

	require.NoError(t, syscall.Rename(m.path("a"), m.path("b")))
	requireMoved("a/", "b/")
	runLocal(t, kvctlBin, "mv", "--prefix", b.url("/b/"), b.url("/c/"))
	requireMoved("b/", "c/")
}

func TestRenameHoldsUpOnlyItsDirectory(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	b.Put("runs/old/model", []byte("weights"))
	ns := b.namespace()
	m := ns.mount("--max-age=1h")
	shell(t, m.dir, "mkdir other; echo 1 >other/log; ls runs/old; test ! -e runs/new")
	// Nobody has read the model, so its copy needs the bucket, and the rename waits.
	b.server.SetFaults(s3test.Faults{Failure: s3test.Unavailable, Suffix: "/old/model"})
	failed := b.server.Counts().Failed
	renamed := make(chan error, 1)
	go func() { renamed <- syscall.Rename(m.path("runs/old"), m.path("runs/new")) }()
	testutil.Eventually(t, "the rename waits", func() bool { return b.server.Counts().Failed > failed+10 })

	shell(t, m.dir, "echo 2 >>other/log; echo 3 >other/new; mkdir other/dir; rm other/new")
	select {
	case err := <-renamed:
		t.Fatalf("the rename returned %v while the bucket was unavailable", err)
	default:
	}
	b.server.SetFaults(s3test.Faults{})
	require.NoError(t, <-renamed)
	require.Equal(t, "1\n2\nweights", shell(t, m.dir, "cat other/log runs/new/model"))
	require.False(t, slices.Contains(ns.keys(), "runs/old/model"))
}
