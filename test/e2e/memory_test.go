//go:build e2e

package e2e

import (
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// A node stays within its memory budget and completes every request, even if the concurrent
// requests together are larger than its Go heap limit.
func TestMemoryBudget(t *testing.T) {
	if os.Getenv("KVD_E2E_RACE") == "1" || inGuest() {
		t.Skip("the race detector multiplies memory use, and the guest has too little")
	}
	const budget = 640 << 20
	c := newCluster(t, devcluster.Config{
		Nodes:  1,
		Shards: 8,
		Memory: budget,
		Args:   []string{"--replication", "1", "--arena-size", "256MiB"},
	})
	clients := make([]*core.Client, 50)
	for i := range clients {
		clients[i] = c.dial(t, overTransport(kvd.TransportGRPC))
	}
	ctx, cancel := withTimeout(5 * time.Minute)
	defer cancel()
	run := func(name string, values, callers int, op func(*core.Client, []byte) error) {
		var g errgroup.Group
		g.SetLimit(callers)
		start := time.Now()
		for i := range values {
			g.Go(func() error { return op(clients[i%len(clients)], fmt.Append(nil, i)) })
		}
		require.NoError(t, g.Wait(), name)
		peak, err := c.Node(1).PeakMemory()
		require.NoError(t, err)
		t.Logf("%s with %d callers: peak %d MiB after %v", name, callers, peak>>20, time.Since(start))
		assert.Less(t, peak, uint64(budget), name)
	}
	value := make([]byte, 1<<20)
	_, _ = rand.Read(value)
	put := func(cl *core.Client, key []byte) error {
		_, err := cl.Put(ctx, key, value)
		return err
	}
	run("put", 800, 16, put)
	run("put", 400, 400, put)
	// Small values go through Pebble, whose memory is outside the Go heap.
	run("small put", 200, 16, func(cl *core.Client, prefix []byte) (err error) {
		entries := make([]kvd.Entry, 32)
		for i := range entries {
			entries[i] = kvd.Entry{Key: fmt.Appendf(nil, "%s/%d", prefix, i), Value: value[:7<<10]}
		}
		for _, r := range cl.PutMany(ctx, entries) {
			err = errors.Join(err, r.Err)
		}
		return err
	})
	run("get", 400, 400, func(cl *core.Client, key []byte) error {
		_, err := cl.Get(ctx, key)
		return err
	})
}
