//go:build e2e

package mount

import (
	"fmt"
	"os"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

const (
	waitingForCredentials = "waiting for new credentials"
	waitingToResume       = "calls wait while kvd keeps trying"
)

// startCounting starts a job that, once it is resumed, prints the number of bytes in all files. Like most programs,
// it overlooks the directories that it cannot list.
func startCounting(t *testing.T, m *mounted) *job {
	j := startJob(t, m.dir, "python3", "-ISc", `if True:
		import os, sys
		print(flush=True)
		sys.stdin.read()
		print(sum(len(open(f"{d}/{f}").read()) for d, _, files in os.walk("data") for f in files))`)
	j.awaitLines(1)
	return j
}

func bucketWith40Bytes(t *testing.T) *bucket {
	b := newBucket(t)
	for i := range 40 {
		b.Put(fmt.Sprintf("data/%d/%d", i%4, i), []byte("x"))
	}
	return b
}

// Nodes treat a revoked token like an expired one, and revoking needs no clock.
func TestMountWaitsForANewToken(t *testing.T) {
	ns := bucketWith40Bytes(t).namespace()
	operator := ns.cluster.admin(t)
	for _, name := range []string{"running", "restarted"} {
		t.Run(name, func(t *testing.T) {
			text, token, err := operator.CreateToken(t.Context(), admin.TokenSpec{
				Name: name, Grants: []admin.Grant{{Namespace: ns.name, Read: true, Write: true}},
			})
			require.NoError(t, err)
			file := tokenFile(t, text)
			m := ns.mount("--token-file", file)
			writeFile(t, m.path(name), "old")
			walk := startCounting(t, m)
			save := startJob(t, m.dir, "sh", "-c", "echo; read _; printf new >"+name)
			save.awaitLines(1)

			require.NoError(t, operator.RevokeToken(t.Context(), token.ID))
			m.awaitLog(waitingForCredentials)
			if name == "restarted" {
				require.NoError(t, syscall.Kill(m.server(), syscall.SIGKILL))
				m.awaitLog(waitingToResume)
			}
			walk.resume()
			save.resume()
			m.outlast()
			walk.requireRunning()
			writeFile(t, file, readFile(t, ns.tokenFile))
			require.Contains(t, walk.finish(), "40")
			save.finish()
			require.Equal(t, "new", ns.stored(name))
		})
	}
}

func TestMountOutlastsItsNamespace(t *testing.T) {
	b := newBucket(t)
	c := ownCluster(t, 1, "--store="+b.url(""))
	operator := c.admin(t)
	for _, mode := range []string{"read-only", "snapshot", "writable"} {
		t.Run(mode, func(t *testing.T) {
			for i := range 40 {
				b.Put(fmt.Sprintf("%s/data/%d/%d", mode, i%4, i), []byte("x"))
			}
			url := "s3://bucket/" + mode + "/"
			grant := func(name string) (text, id string) {
				text, token, err := operator.CreateToken(t.Context(), admin.TokenSpec{
					Name: name + mode, Grants: []admin.Grant{{Namespace: url, Read: true, Write: true}},
				})
				require.NoError(t, err)
				return text, token.ID
			}
			lapsing, id := grant("lapsing")
			file := tokenFile(t, lapsing)
			m := start(t, tempDir(t), nil, url, "--"+mode, "--token-file", file, "--endpoints", c.Endpoints()[0])
			walk := startCounting(t, m)
			require.NoError(t, operator.RevokeToken(t.Context(), id))
			require.NoError(t, operator.DropNamespace(t.Context(), url))

			renewed, _ := grant("renewed")
			writeFile(t, file, renewed)
			walk.resume()
			require.Contains(t, walk.finish(), "40")
			require.ErrorIs(t, os.WriteFile(m.path("done"), nil, 0o600), syscall.EROFS)
		})
	}
}

// The bucket changes after each snapshot, so that no new listing can reproduce its revision.
func TestSnapshotKeepsItsListingWithoutItsNamespace(t *testing.T) {
	b := bucketWith40Bytes(t)
	c := ownCluster(t, 1, "--store="+b.url(""))
	endpoints := "--endpoints=" + c.Endpoints()[0]
	const url = "s3://bucket/"

	t.Run("URL", func(t *testing.T) {
		m := start(t, tempDir(t), nil, url, "--snapshot", endpoints)
		b.Put("data/0/later", []byte("x"))
		old := m.server()
		require.NoError(t, c.admin(t).DropNamespace(t.Context(), url))
		require.Contains(t, startCounting(t, m).finish(), "40")
		m.awaitServerAfter(old)
		require.NoFileExists(t, m.path("data/0/later"))
		require.Zero(t, m.stop(syscall.SIGTERM))
		require.NoError(t, c.admin(t).DropNamespace(t.Context(), url))
	})
	t.Run("name", func(t *testing.T) {
		ns := c.namespace(t, admin.NamespaceSpec{Origin: url})
		m := start(t, tempDir(t), nil, ns.name+"/data", "--snapshot", endpoints)
		b.Put("data/0/latest", []byte("x"))
		require.NoError(t, c.admin(t).DropNamespace(t.Context(), ns.name))
		require.Equal(t, "41\n", shell(t, m.dir, "find . -type f | wc -l"))

		reader := startJob(t, m.dir, "sh", "-c", "cat */* | wc -c")
		m.awaitLog("the namespace was dropped")
		_, err := c.admin(t).CreateNamespace(t.Context(), admin.NamespaceSpec{Name: ns.name, Origin: url})
		require.NoError(t, err)
		require.Equal(t, "41", reader.finish())
	})
	t.Run("local cache", func(t *testing.T) {
		m := b.mount("", "--snapshot")
		b.Put("data/0/last", []byte("x"))
		pid := cachePIDs(t)[0]
		require.NoError(t, os.RemoveAll(os.Getenv("KVD_CACHE_DIR")))
		awaitExit(t, pid)
		require.Contains(t, startCounting(t, m).finish(), "42")
	})
}

// These mounts have no listing of their own, so a walk must wait.
func TestMountWaitsForADroppedNamespace(t *testing.T) {
	b := bucketWith40Bytes(t)
	c := ownCluster(t, 1, "--store="+b.url(""))
	endpoints := "--endpoints=" + c.Endpoints()[0]
	operator := c.admin(t)
	ns := c.namespace(t, admin.NamespaceSpec{Origin: "s3://bucket"})
	_, err := ns.Tag(t.Context(), "first", "")
	require.NoError(t, err)
	live := start(t, tempDir(t), nil, ns.name, endpoints)
	tagged := start(t, tempDir(t), nil, ns.name, "--revision=first", endpoints)
	liveWalk := startCounting(t, live)
	taggedWalk := startCounting(t, tagged)

	require.NoError(t, operator.DropNamespace(t.Context(), ns.name))
	liveWalk.resume()
	live.awaitLog("the namespace was dropped")
	require.NoError(t, syscall.Kill(tagged.server(), syscall.SIGKILL))
	taggedWalk.resume()
	tagged.awaitLog(waitingToResume)

	_, err = operator.CreateNamespace(t.Context(), admin.NamespaceSpec{Name: ns.name, Origin: "s3://bucket"})
	require.NoError(t, err)
	require.Contains(t, liveWalk.finish(), "40")
	require.Contains(t, taggedWalk.finish(), "40")
}

func TestMountWaitsForNewBucketKeys(t *testing.T) {
	requireWait := func(t *testing.T, b *bucket, m *mounted, forget func()) {
		walk := startCounting(t, m)
		b.server.SetFaults(s3test.Faults{Failure: s3test.Expired})
		forget()
		walk.resume()
		m.awaitLog("credentials")
		m.outlast()
		walk.requireRunning()
		b.server.SetFaults(s3test.Faults{})
		require.Contains(t, walk.finish(), "40")
	}
	// Each case restarts the process that knows that the keys have worked.
	t.Run("cluster", func(t *testing.T) {
		b := bucketWith40Bytes(t)
		ns := b.namespace()
		requireWait(t, b, ns.mount(), func() {
			require.NoError(t, ns.cluster.Node(1).Kill())
			require.NoError(t, ns.cluster.Node(1).Start())
		})
	})
	t.Run("local cache", func(t *testing.T) {
		b := bucketWith40Bytes(t)
		requireWait(t, b, b.mount(""), func() { stopCaches(t, syscall.SIGKILL) })
	})
	t.Run("writable", func(t *testing.T) {
		b := bucketWith40Bytes(t)
		m := b.mount("", "--writable")
		requireWait(t, b, m, func() { require.NoError(t, syscall.Kill(m.server(), syscall.SIGKILL)) })
	})
}
