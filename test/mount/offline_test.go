//go:build e2e

package mount

import (
	"bufio"
	"regexp"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// offlineFiles has an empty file, a small one, and one of several chunks.
var offlineFiles = map[string][]byte{
	"empty":        {},
	"config.json":  []byte("config"),
	"onnx/weights": []byte(random(5 * mib)),
}

// readAllAndStop reads offlineFiles as a model's loader would, which also looks for files that do not exist.
func readAllAndStop(t *testing.T, m *mounted) {
	t.Helper()
	require.Equal(t, "./config.json\n./empty\n./onnx/weights\n", shell(t, m.dir, "find . -type f | sort"))
	for name, want := range offlineFiles {
		requireSame(t, string(want), readFile(t, m.path(name)))
	}
	require.NoFileExists(t, m.path("adapter_config.json"))
	require.Zero(t, m.stop(syscall.SIGTERM))
}

func newOfflineBucket(t *testing.T) *bucket {
	b := newBucket(t)
	for name, data := range offlineFiles {
		b.Put(name, data)
	}
	return b
}

func TestClusterNeedsNoOrigin(t *testing.T) {
	testutil.Slow(t)
	ctx := t.Context()
	hub, _ := startHub(t, "org/model")
	id := hub.Commit("main", offlineFiles)
	b := newOfflineBucket(t)
	c := ownCluster(t, 1, "--store=hf://", "--store="+b.url(""))
	commit := c.namespace(t, admin.NamespaceSpec{Origin: "hf://org/model@" + id})
	tagged := c.namespace(t, admin.NamespaceSpec{Origin: "s3://bucket"})
	tagged.mustRun(t, "tag", "v1")
	readAllAndStop(t, commit.mount())
	readAllAndStop(t, tagged.mount("--revision=v1"))
	testutil.Eventually(t, "the commit is listed unasked", func() bool {
		revisions, _ := commit.Revisions(ctx)
		return len(revisions) == 1
	})

	hub.Close()
	b.server.Close()
	require.NoError(t, c.Stop(ctx))
	require.NoError(t, c.Node(1).Start())
	require.NoError(t, c.Node(1).AwaitServing(ctx))
	readAllAndStop(t, commit.mount())
	readAllAndStop(t, commit.mount("--snapshot"))
	readAllAndStop(t, tagged.mount("--revision=v1"))
}

func TestLocalCacheNeedsNoOrigin(t *testing.T) {
	testutil.Slow(t)
	hub, _ := startHub(t, "org/model")
	commit := "hf://org/model@" + hub.Commit("main", offlineFiles)
	b := newOfflineBucket(t)
	mount := func(url string, args ...string) *mounted { return start(t, tempDir(t), nil, url, args...) }
	changing := []string{"hf://org/model", b.url("")}
	for _, url := range append(changing, commit) {
		readAllAndStop(t, mount(url, "--snapshot"))
	}

	hub.Close()
	b.server.Close()
	stopCaches(t, syscall.SIGTERM)
	readAllAndStop(t, mount(commit))
	readAllAndStop(t, mount(commit, "--snapshot"))
	for _, url := range changing {
		readAllAndStop(t, mount(url, "--revision", suggestedRevision(t, url)))
	}
}

// suggestedRevision returns the stored revision that a snapshot names while it waits for its origin.
func suggestedRevision(t *testing.T, url string) string {
	waiting := kvdCommand("mount", url, tempDir(t), "--snapshot", "--background")
	stderr, err := waiting.StderrPipe()
	require.NoError(t, err)
	require.NoError(t, waiting.Start())
	warning, err := bufio.NewReader(stderr).ReadString('\n')
	require.NoError(t, err)
	require.NoError(t, waiting.Process.Signal(syscall.SIGTERM))
	require.Error(t, waiting.Wait())
	remedy := regexp.MustCompile(`--revision.*: ([0-9a-f]{16}) `).FindStringSubmatch(warning)
	require.NotNil(t, remedy, warning)
	return remedy[1]
}
