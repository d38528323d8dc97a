package s3gateway

import (
	"context"
	"net"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/test/testutil"
)

func TestGatewayStaysFenced(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	old := startCluster(t, false)
	next := startCluster(t, false)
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
