package s3gateway

import (
	"context"
	"net"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestGatewayStaysFenced(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	old := startNode(t, false)
	next := startNode(t, false)
	create := func(c *cluster, names ...string) {
		for _, name := range names {
			c.create(t, admin.NamespaceSpec{Name: name, Origin: "s3://data/" + name, Writable: true})
		}
	}
	create(old, "used", "unused")
	create(next, "used", "unused", "later")
	var current atomic.Pointer[string]
	current.Store(&old.config.Endpoints[0])
	old.config.Dialer = func(ctx context.Context, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", *current.Load())
	}
	e := old.serve(t, Config{})
	clients := e.gateway.clients
	testutil.Eventually(t, "the gateway has its timeline", func() bool {
		return clients.timeline.first.Load() != nil
	})
	create(old, "later")
	require.NoError(t, e.put("used", "shard", nil))

	// The cluster is replaced while the gateway is idle.
	idle := clients.acquire(poolKey{namespace: "used"})
	clients.evict(idle)
	clients.release(idle)
	current.Store(&next.config.Endpoints[0])

	restarted := next.serve(t, Config{})
	for _, bucket := range []string{"used", "unused", "later"} {
		requireCode(t, "ClientFenced", e.put(bucket, "done", nil))
		require.NoError(t, restarted.put(bucket, "done", []byte("new")))
		e.requireObject(bucket, "done", []byte("new"))
	}
}

// A client cannot follow a new cluster that lacks its namespace, for example after a drop.
func TestGatewayReplacesAClientOfALostCluster(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	old := startNode(t, false)
	next := startNode(t, false)
	for _, c := range []*cluster{old, next} {
		c.create(t, admin.NamespaceSpec{Name: "runs", Origin: "s3://data", Writable: true})
	}
	next.objects.Put("saved", []byte("data"))
	var current atomic.Pointer[string]
	current.Store(&old.config.Endpoints[0])
	old.config.Dialer = func(ctx context.Context, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", *current.Load())
	}
	e := old.serve(t, Config{})
	require.NoError(t, e.put("runs", "shard", nil))

	current.Store(&next.config.Endpoints[0])
	require.NoError(t, old.node.Stop(t.Context()))
	require.Error(t, e.put("runs", "done", nil), "this request finds that the cluster is gone")
	requireCode(t, "ClientFenced", e.put("runs", "done", nil))
	e.requireObject("runs", "saved", []byte("data"))
}

func TestDropFencesTheGateway(t *testing.T) {
	t.Parallel()
	for name, isIdle := range map[string]bool{"connected": false, "idle": true} {
		t.Run(name, func(t *testing.T) {
			c := startNode(t, false)
			c.objects.Put("old", []byte("data"))
			runs := admin.NamespaceSpec{Name: "runs", Origin: "s3://data", Writable: true}
			c.create(t, runs)
			e := c.serve(t, Config{})
			require.NoError(t, e.put("runs", "shard", nil))
			if clients := e.gateway.clients; isIdle {
				idle := clients.acquire(poolKey{namespace: "runs"})
				clients.evict(idle)
				clients.release(idle)
			}
			require.NoError(t, c.admin.ForceDropNamespace(t.Context(), "runs"))
			c.create(t, runs)

			for range 3 {
				requireCode(t, "ClientFenced", e.put("runs", "done", nil))
				e.requireObject("runs", "old", []byte("data"))
			}
			require.NoError(t, c.serve(t, Config{}).put("runs", "done", nil))
		})
	}
}

func TestDropFencesGatewaysThatHaveNotUsedTheName(t *testing.T) {
	t.Parallel()
	c := startNode(t, false)
	start := func() *endpoint {
		e := c.serve(t, Config{})
		testutil.Eventually(t, "the gateway has its timeline", func() bool {
			return e.gateway.clients.timeline.first.Load() != nil
		})
		return e
	}
	create := func(name, url string) { c.create(t, admin.NamespaceSpec{Name: name, Origin: url, Writable: true}) }

	beforeCreation := start()
	create("runs", "s3://data/runs")
	used := start()
	unused := start()
	c.origin.SetFaults(s3test.Faults{Failure: s3test.Unavailable, Suffix: "shard"})
	require.NoError(t, used.put("runs", "shard", []byte("data")))
	require.NoError(t, c.admin.ForceDropNamespace(t.Context(), "runs"))
	afterDrop := start()
	create("runs", "s3://data/runs")
	create("other", "s3://data/other")

	for _, e := range []*endpoint{beforeCreation, used, unused} {
		requireCode(t, "ClientFenced", e.put("runs", "done", nil))
		require.NoError(t, e.put("other", "done", nil))
	}
	require.NoError(t, afterDrop.put("runs", "done", nil))
}

func TestDropFencesAnIdleGatewayWithoutAToken(t *testing.T) {
	t.Parallel()
	c := startNode(t, true)
	runs := admin.NamespaceSpec{Name: "runs", Origin: "s3://data", Writable: true}
	c.create(t, runs)
	credentials, _ := keyring(t, c.config.Token, gatewayKey).Credentials()
	c.config.Token = ""
	start := func() *endpoint { return c.serve(t, Config{Keyring: keyring(t, "", gatewayKey)}).as(credentials) }

	idle := start()
	testutil.Eventually(t, "the gateway has its timeline", func() bool {
		return idle.gateway.clients.timeline.first.Load() != nil
	})
	c.origin.SetFaults(s3test.Faults{Failure: s3test.Unavailable, Suffix: "shard"})
	require.NoError(t, start().put("runs", "shard", []byte("data")))
	require.NoError(t, c.admin.ForceDropNamespace(t.Context(), "runs"))
	c.create(t, runs)

	requireCode(t, "ClientFenced", idle.put("runs", "done", nil))
	require.NoError(t, start().put("runs", "done", nil))
}
