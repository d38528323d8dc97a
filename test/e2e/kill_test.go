//go:build e2e

package e2e

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// TestKill kills each node in turn, and then all at once, under write load. Acknowledged writes
// must survive, and rejected writes must not appear.
func TestKill(t *testing.T) {
	c := newCluster(t, devcluster.Config{})
	reader := c.dial(t, nil)
	writer := func(transport string) *core.Client {
		// Puts in flight when all nodes die block until this timeout.
		return c.dial(t, func(cfg *core.Config) { cfg.Transport, cfg.CallTimeout = transport, 3*time.Second })
	}
	l := startLoad(t, "kill", writer("shm"), writer("tcp"))
	l.awaitProgress(t)
	for _, n := range c.Nodes() {
		require.NoError(t, n.Kill())
		l.awaitProgress(t) // The other two nodes keep serving every shard.
		l.pause()
		l.verify(t, reader)
		l.resume()
		c.restart(t, n.ID)
		l.awaitProgress(t)
	}
	require.NoError(t, c.Kill())
	l.pause()
	c.restartAll(t)
	l.verify(t, reader)
	// A new client reads the same values over gRPC.
	l.verify(t, c.dial(t, overTransport(kvd.TransportGRPC)))
	l.resume()
	l.awaitProgress(t)
	l.pause()
	l.verify(t, reader)
	t.Logf("%d puts acknowledged, %d of unknown outcome, %d refused", l.acked.Load(), l.unknown.Load(), l.refused.Load())
}
