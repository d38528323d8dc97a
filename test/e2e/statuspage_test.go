//go:build e2e

package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const datasetSamples = 32

// newDatasetCluster starts a cluster whose namespace "train" caches a directory of samples.
func newDatasetCluster(t testing.TB) *cluster {
	dir := tempDir(t)
	for i := range datasetSamples {
		require.NoError(t, os.WriteFile(filepath.Join(dir, fmt.Sprint(i)), make([]byte, 100<<10), 0o600))
	}
	c := newCluster(t, devcluster.Config{Args: []string{"--store", "file://" + dir}})
	ctx, cancel := withTimeout(waitTimeout)
	defer cancel()
	_, err := c.admin(t).CreateNamespace(ctx, admin.NamespaceSpec{Name: "train", Origin: "file://" + dir})
	require.NoError(t, err)
	c.awaitConverged(t)
	return c
}

// readDataset reads one sample per interval until the test ends.
func readDataset(t testing.TB, c *cluster, name, transport string, interval time.Duration) *core.Client {
	cl := c.dial(t, func(cfg *core.Config) { cfg.Namespace, cfg.ClientName, cfg.Transport = "train", name, transport })
	var reader sync.WaitGroup
	t.Cleanup(reader.Wait)
	reader.Go(func() {
		for i := 0; syncutil.Sleep(t.Context(), interval); i++ {
			_, _ = cl.Get(t.Context(), fmt.Append(nil, i%datasetSamples)) // fails once the test stops nodes
		}
	})
	return cl
}

func (b *browser) signIn(token string) {
	b.await("#sign-in", "")
	require.Empty(b.t, b.text("main"))
	b.eval(fmt.Sprintf(`document.querySelector("#token").value = %q; document.forms[0].requestSubmit()`, token))
}

func TestStatusPageWithoutTokens(t *testing.T) {
	testutil.Slow(t)
	b := newBrowser(t)
	c := newOpenCluster(t, devcluster.Config{Nodes: 1})
	b.open(c.Node(1).StatusPage())
	b.await("#nodes", c.Node(1).Address)
}

func TestStatusPage(t *testing.T) {
	b := newBrowser(t)
	c := newDatasetCluster(t)
	b.open(c.Node(1).StatusPage())
	b.signIn(c.rootToken())
	b.await("[data-code=idle]", "")

	readDataset(t, c, "trainer", "shm", 2*time.Millisecond)
	b.await("[data-code=reading]", "train")
	b.await("#health .healthy", "")
	b.await("#clients .healthy", "shm")
	require.EqualValues(t, 3, b.eval(`document.querySelectorAll("#nodes tbody tr").length`))
	require.EqualValues(t, 2, b.eval(`document.querySelectorAll("canvas").length`))
	b.screenshot("healthy")

	const markup = `<img id="injected" src="x" onerror="alert(1)">`
	readDataset(t, c, markup, "verbs", time.Second)
	require.NoError(t, c.Node(3).Kill())
	b.await("#health .degraded", "")
	b.await("[data-code=cluster]", c.Node(3).Address)
	b.await("#nodes tr:has(.unavailable)", c.Node(3).Address)
	b.await("#clients", markup)
	if !hasDevice() {
		b.await("[data-code=fallback]", "verbs")
	}
	require.Equal(t, true, b.eval(`document.querySelector("#injected") === null`))
	b.screenshot("degraded")

	b.resize(390)
	b.call("Emulation.setEmulatedMedia", object{"features": []object{{"name": "prefers-color-scheme", "value": "dark"}}})
	require.NoError(t, c.Node(2).Kill())
	b.await("#health .unavailable", "")
	require.EqualValues(t, 390, b.eval("document.documentElement.scrollWidth"))
	b.screenshot("unavailable")

	require.NoError(t, c.Node(1).Kill())
	b.await("#error", "")
}

func TestStatusPageTokens(t *testing.T) {
	testutil.Slow(t)
	b := newBrowser(t)
	s := newCluster(t, devcluster.Config{})
	for _, name := range []string{"team-a", "team-b"} {
		require.Zero(t, s.kvctl(t, "namespace", "create", name).code)
	}
	token, id := s.token(t, "reader", "team-a:read")
	b.open(s.Node(1).StatusPage())
	b.signIn("invalid")
	b.await("#error", "")
	b.screenshot("sign-in")

	b.signIn(readFile(t, token))
	b.await("#namespaces", "team-a")
	require.NotContains(t, b.text("body"), "team-b")
	require.Empty(t, b.text("#nodes"))

	require.Zero(t, s.kvctl(t, "token", "revoke", id).code)
	b.signIn(s.rootToken())
	b.await("#namespaces", "team-b")
	b.await("#health .healthy", "")
	b.await("#nodes", s.Node(3).Address)
}
