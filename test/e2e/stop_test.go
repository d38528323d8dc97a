//go:build e2e

package e2e

import (
	"context"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestStoppedLeader pauses a leader with SIGSTOP, which leaves its shared memory readable. Once a
// new leader acknowledges a write, no linearizable get may return the old value.
func TestStoppedLeader(t *testing.T) {
	testutil.Slow(t)
	// With a 100 ms Raft tick, clients have one to two seconds to read from the stopped leader
	// before a new one is elected. Node 3 serves only TCP so that one client mixes transports.
	c := newCluster(t, devcluster.Config{
		Args:     []string{"--tick", "100ms"},
		NodeArgs: map[uint64][]string{3: {"--transports", "tcp"}},
	})
	const stopped = 1
	model := newOracle(40)
	writer := c.dial(t, func(cfg *core.Config) { cfg.Endpoints = c.Endpoints()[1:] })
	model.putAll(t, writer, 1)
	c.setLeader(t, stopped)

	shm := &watcher{name: "shm", model: model, c: c.dial(t, overTransport("shm"))}
	tcp := &watcher{name: "tcp", model: model, c: c.dial(t, func(cfg *core.Config) {
		cfg.Transport = "tcp"
		cfg.CallTimeout = time.Second
	})}
	mixed := &watcher{name: "auto", model: model, c: c.dial(t, nil)}
	watchers := []*watcher{shm, tcp, mixed}
	for _, w := range watchers {
		w.warm(t)
	}
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	stop := func() { cancel(); wg.Wait() }
	defer stop()

	require.NoError(t, c.Node(stopped).Signal(syscall.SIGSTOP))
	defer func() { _ = c.Node(stopped).Signal(syscall.SIGCONT) }()
	shm.readsStoppedMemory(t)
	for _, w := range watchers {
		wg.Go(func() {
			w.run(ctx)
		})
	}
	model.putAll(t, writer, 2) // A newly elected leader acknowledges these writes.
	for i := range model.keys {
		for _, w := range watchers {
			round, violation, err := model.get(context.Background(), w.c, i)
			require.NoError(t, violation, w.name)
			if w == tcp && err != nil {
				require.ErrorIs(t, err, kvd.ErrUnavailable) // This client has a short call timeout.
				continue
			}
			require.NoError(t, err, w.name)
			require.GreaterOrEqual(t, round, 2, "%s: %s", w.name, model.keys[i])
		}
	}
	awaitPasses(t, watchers)

	require.NoError(t, c.Node(stopped).Signal(syscall.SIGCONT))
	admin := c.admin(t)
	await(t, "the old leader steps down", func() error { return steppedDown(admin, stopped) })
	model.putAll(t, writer, 3)
	awaitPasses(t, watchers)
	stop()
	c.setLeader(t, 2) // Node 2 supports every transport that the test's clients use.
	for _, w := range watchers {
		require.NoError(t, w.violation, w.name)
		for _, err := range w.failures {
			require.Same(t, tcp, w, "a get failed: %v", err)
			require.ErrorIs(t, err, kvd.ErrUnavailable)
		}
		w.warm(t) // One-sided reads resume on the new leader.
		t.Logf("%s: %d passes, %d failed gets, retries %v, fallbacks %v",
			w.name, w.rounds.Load(), len(w.failures), w.c.Stats().Retries, w.c.Stats().Fallbacks)
	}
}
