//go:build e2e

package mount

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/hubtest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// startHub makes a fake with a gated repository the default of the programs that the test starts.
func startHub(t *testing.T, repository string) (*hubtest.Hub, hubtest.Options) {
	hub := hubtest.Start(repository)
	t.Cleanup(hub.Close)
	options := hubtest.Options{Token: "token", Gated: true}
	hub.SetOptions(options)
	t.Setenv("HF_ENDPOINT", hub.URL)
	t.Setenv("HF_TOKEN", options.Token)
	newHost(t)
	return hub, options
}

func TestHubURL(t *testing.T) {
	hub, _ := startHub(t, "org/model")
	weights := random(3 * mib)
	hub.Commit("main", map[string][]byte{"config.json": []byte("old"), "onnx/weights": []byte(weights)})
	m := start(t, tempDir(t), nil, "hf://org/model", "--max-age", shortMaxAge.String())
	require.Equal(t, "./config.json\n./onnx/weights\n", shell(t, m.dir, "find . -type f | sort"))
	require.Equal(t, "old", readFile(t, m.path("config.json")))
	requireSame(t, weights, readFile(t, m.path("onnx/weights")))
	require.ErrorIs(t, os.WriteFile(m.path("new"), nil, 0o644), syscall.EROFS)

	hub.Commit("main", map[string][]byte{"config.json": []byte("new")})
	hub.TakeStats()
	outlastMaxAge()
	require.Equal(t, "new", readFile(t, m.path("config.json")))
	requireSame(t, weights, readFile(t, m.path("onnx/weights")))
	require.Zero(t, hub.TakeStats().Requests[hubtest.Download], "an unchanged file stays cached")

	writable := kvdCommand("mount", "hf://org/model", tempDir(t), "--writable")
	out, err := writable.CombinedOutput()
	require.Error(t, err)
	require.Contains(t, string(out), "can only read")
}

func TestHubMountStaysAtItsCommit(t *testing.T) {
	for name, mount := range map[string]func(t *testing.T) *mounted{
		"URL": func(t *testing.T) *mounted { return start(t, tempDir(t), nil, "hf://org/model") },
		"namespace": func(t *testing.T) *mounted {
			return ownCluster(t, 1, "--store=hf://").namespace(t, admin.NamespaceSpec{Origin: "hf://org/model"}).mount()
		},
	} {
		t.Run(name, func(t *testing.T) {
			hub, _ := startHub(t, "org/model")
			hub.Commit("main", map[string][]byte{"config.json": []byte("old"), "onnx/weights": []byte("old")})
			m := mount(t)
			require.Equal(t, "old", readFile(t, m.path("config.json")))
			hub.Commit("main", map[string][]byte{"config.json": []byte("newer"), "onnx/weights": []byte("newer")})
			m.crash() // which makes a live mount ask the Hub again
			require.Equal(t, "oldold", shell(t, m.dir, "cat config.json onnx/weights"))
		})
	}
}

func TestHubCommitIsListedWithItsReadersToken(t *testing.T) {
	hub, _ := startHub(t, "org/model")
	url := "hf://org/model@" + hub.Commit("main", map[string][]byte{"config.json": []byte("text")})
	require.Equal(t, "text", runLocal(t, kvctlBin, "-n", url, "get", "config.json"))
	t.Setenv("HF_TOKEN", "")
	revision := regexp.MustCompile(`\b[0-9a-f]{16}\b`)
	testutil.Eventually(t, "the commit is listed", func() bool {
		return revision.MatchString(runLocal(t, kvctlBin, "revisions", url))
	})
}

// The limit lasts longer than a node retries, and longer than it takes to check an origin.
func TestHubURLWaitsForRateLimit(t *testing.T) {
	testutil.Slow(t)
	hub, options := startHub(t, "org/model")
	hub.Commit("main", map[string][]byte{"config.json": []byte("config")})
	reset := sync.OnceValue(func() time.Time { return time.Now().Add(7 * time.Second) })
	options.Intercept = func(kind string, w http.ResponseWriter, _ *http.Request) bool {
		left := time.Until(reset())
		if left > 0 {
			hubtest.Refuse(w, kind, int(left.Seconds())+1)
		}
		return left > 0
	}
	hub.SetOptions(options)
	m := start(t, tempDir(t), nil, "hf://org/model")
	require.Equal(t, "config", shell(t, m.dir, "cat *"))
}

func TestHubThroughCluster(t *testing.T) {
	testutil.Slow(t)
	ctx := t.Context()
	hub, options := startHub(t, "datasets/org/name")
	files := map[string][]byte{
		"kept":     []byte(random(20 * mib)),
		"replaced": []byte(random(5 * mib)),
		"deleted":  []byte("small"),
	}
	size := 0
	for _, data := range files {
		size += len(data)
	}
	hub.Commit("main", files)
	c := ownCluster(t, 3, "--store=hf://")
	ns := c.namespace(t, admin.NamespaceSpec{Origin: "hf://datasets/org/name@main"})
	_, err := ns.Tag(ctx, "first", "")
	require.NoError(t, err)
	readTag := func(hosts int) hubtest.Stats {
		var mounts []*mounted
		for range hosts {
			mounts = append(mounts, ns.mount("--revision=first"))
		}
		hub.TakeStats()
		var readers sync.WaitGroup
		for _, m := range mounts {
			readers.Go(func() {
				for name, want := range files {
					got, err := os.ReadFile(m.path(name))
					assert.NoError(t, err)
					assert.True(t, string(want) == string(got), name)
				}
			})
		}
		readers.Wait()
		return hub.TakeStats()
	}
	stats := readTag(4)
	require.EqualValues(t, size, stats.Bytes, "the Hub sends each byte once")
	require.Zero(t, stats.LeakedTokens)

	hub.Commit("main", map[string][]byte{"replaced": []byte(random(5*mib + 1)), "deleted": nil})
	require.Equal(t, "removed  deleted\nchanged  replaced\n", ns.mustRun(t, "diff", "first"))
	requireSame(t, string(files["kept"]), ns.stored("kept"))
	require.Zero(t, hub.TakeStats().Bytes, "an unchanged file stays cached")

	// A listing this large is split by directory, and the branch moves and refuses a request meanwhile.
	samples := func(data string) map[string][]byte {
		changes := map[string][]byte{}
		for i := range 1500 {
			changes[fmt.Sprintf("samples/%d/%d", i%3, i)] = []byte(data)
		}
		return changes
	}
	hub.Commit("main", samples("1"))
	var requests atomic.Int64
	options.Intercept = func(kind string, w http.ResponseWriter, _ *http.Request) bool {
		refuse := requests.Add(1) == 3
		if refuse {
			hub.Commit("main", samples("22"))
			hubtest.Refuse(w, kind, 5)
		}
		return refuse
	}
	hub.SetOptions(options)
	listing, err := ns.Listing(ctx, nil)
	require.NoError(t, err)
	require.EqualValues(t, 25*mib+1+1500, listing.Size(), "the listing is of the commit with which it began")

	require.NoError(t, c.Kill())
	for _, n := range c.Nodes() {
		require.NoError(t, n.Start("--disk-cache-dir", tempDir(t)))
	}
	for _, n := range c.Nodes() {
		require.NoError(t, n.AwaitServing(ctx))
	}
	// A mount would turn from a node that is still starting to another, and both could read the same bytes.
	c.awaitHealth(t, health.Healthy)
	require.EqualValues(t, size, readTag(1).Bytes, "a tag keeps its bytes without the cache")
}

// This test needs the real Hub, or a mirror in HF_ENDPOINT.
func TestPretrainedModel(t *testing.T) {
	testutil.Slow(t)
	const model = "sentence-transformers/all-MiniLM-L6-v2"
	t.Setenv("HF_HOME", tempDir(t))
	m := start(t, tempDir(t), nil, "hf://"+model)
	out, err := exec.Command(python, "testdata/pretrained.py", model, m.dir).CombinedOutput()
	require.NoError(t, err, "%s", out)
	t.Logf("%s", out)
}
