//go:build e2e || rdmaguest

package e2e

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// oracle tracks the newest version of each key that was acknowledged or returned by a linearizable
// get. Later linearizable gets must not return an older version.
type oracle struct {
	keys   []string
	floors []atomic.Uint64
}

func newOracle(n int) *oracle {
	model := &oracle{floors: make([]atomic.Uint64, n)}
	for i := range n {
		model.keys = append(model.keys, fmt.Sprintf("stop/%03d", i))
	}
	return model
}

func raise(a *atomic.Uint64, v uint64) {
	for have := a.Load(); have < v && !a.CompareAndSwap(have, v); have = a.Load() {
	}
}

// put writes key i with a value that encodes the given round number.
func (model *oracle) put(ctx context.Context, c *core.Client, i, round int) error {
	v, err := c.Put(ctx, []byte(model.keys[i]), fmt.Appendf(nil, "%s#%d", model.keys[i], round))
	if err == nil {
		raise(&model.floors[i], v)
	}
	return err
}

func (model *oracle) putAll(t testing.TB, c *core.Client, round int) {
	t.Helper()
	for i := range model.keys {
		ctx, cancel := withTimeout(waitTimeout)
		require.NoError(t, model.put(ctx, c, i, round))
		cancel()
	}
}

// roundOf extracts the round number from a value of key i.
func (model *oracle) roundOf(i int, v kvd.Value) (int, error) {
	text, ok := strings.CutPrefix(string(v.Data), model.keys[i]+"#")
	if !ok {
		return 0, fmt.Errorf("%s holds %q", model.keys[i], v.Data)
	}
	return strconv.Atoi(text)
}

// get performs a linearizable get of key i and reports a stale or malformed value as a violation.
func (model *oracle) get(ctx context.Context, c *core.Client, i int) (round int, violation, err error) {
	floor := model.floors[i].Load()
	v, err := c.Get(ctx, []byte(model.keys[i]))
	if err != nil {
		return 0, nil, err
	}
	if v.Version < floor {
		return 0, fmt.Errorf("stale read: %s has version %d after version %d was observed",
			model.keys[i], v.Version, floor), nil
	}
	raise(&model.floors[i], v.Version)
	round, violation = model.roundOf(i, v)
	return round, violation, nil
}

// watcher repeatedly reads all keys through one client at every consistency level.
type watcher struct {
	name  string
	c     *core.Client
	model *oracle

	rounds    atomic.Int64 // successful passes over all keys
	failures  []error      // errors from failed gets
	violation error
}

func (w *watcher) run(ctx context.Context) {
	pace := time.NewTicker(2 * time.Millisecond)
	defer pace.Stop()
	for ctx.Err() == nil && w.violation == nil {
		<-pace.C // Leave CPU time for the nodes.
		if err := w.pass(ctx); err != nil && ctx.Err() == nil {
			w.failures = append(w.failures, err)
		} else {
			w.rounds.Add(1)
		}
	}
}

func (w *watcher) pass(ctx context.Context) error {
	for i, key := range w.model.keys {
		_, violation, err := w.model.get(ctx, w.c, i)
		if violation != nil {
			w.violation = violation
			return nil
		}
		if err != nil {
			return fmt.Errorf("linearizable get: %w", err)
		}
		v, err := w.c.Get(ctx, []byte(key), core.WithConsistency(kvd.Stale))
		if err != nil {
			return fmt.Errorf("stale get: %w", err)
		}
		if _, err := w.model.roundOf(i, v); err != nil {
			w.violation = err
		}
	}
	return nil
}

// warm reads until every get is one-sided and hits the location cache.
func (w *watcher) warm(t testing.TB) {
	t.Helper()
	await(t, w.name+" uses one-sided reads", func() error {
		before := w.c.Stats()
		for i := range w.model.keys {
			_, violation, err := w.model.get(context.Background(), w.c, i)
			require.NoError(t, violation, w.name)
			if err != nil {
				return err
			}
		}
		d := w.c.Stats().Sub(before)
		if n := getsVia(d, kvd.TransportGRPC); n > 0 || d.LocationMisses > 0 {
			return fmt.Errorf("%d gets over gRPC (%v), %d misses", n, d.Fallbacks, d.LocationMisses)
		}
		for _, p := range w.c.Stats().Peers {
			// Node 3 serves only TCP, so the shm client never connects to it.
			if !p.Connected && (w.name != "shm" || p.NodeID != 3) {
				return fmt.Errorf("node %d is not connected: %s", p.NodeID, p.Reason)
			}
		}
		return nil
	})
}

// readsStoppedMemory checks that one-sided gets from a paused leader succeed before the next
// election.
func (w *watcher) readsStoppedMemory(t testing.TB) {
	t.Helper()
	before := w.c.Stats()
	took := timed(func() {
		for i := range w.model.keys {
			round, violation, err := w.model.get(context.Background(), w.c, i)
			require.NoError(t, violation)
			require.NoError(t, err)
			require.Equal(t, 1, round)
		}
	})
	d := w.c.Stats().Sub(before)
	require.Equal(t, uint64(len(w.model.keys)), getsVia(d, w.name), "one-sided gets from the stopped leader: %+v", d)
	require.Zero(t, sum(d.Fallbacks))
	t.Logf("%d gets from the stopped leader's memory in %v", len(w.model.keys), took)
}

func awaitPasses(t testing.TB, watchers []*watcher) {
	t.Helper()
	for _, w := range watchers {
		from := w.rounds.Load()
		await(t, w.name+" keeps reading", func() error {
			if w.rounds.Load() < from+2 {
				return errors.New("no pass over the keys succeeded")
			}
			return nil
		})
	}
}

// steppedDown returns nil if the node reports that it leads no data shard.
func steppedDown(a *admin.Client, node uint64) error {
	ctx, cancel := withTimeout(5 * time.Second)
	defer cancel()
	nodes, err := a.Status(ctx)
	if err != nil {
		return err
	}
	for _, n := range nodes {
		if n.NodeID != node {
			continue
		}
		if n.Err != nil {
			return n.Err
		}
		for _, s := range n.Status.GetShards() {
			if s.GetShard() != 0 && s.GetServedTerm() != 0 {
				return fmt.Errorf("node %d still serves term %d of shard %d", node, s.GetServedTerm(), s.GetShard())
			}
		}
		return nil
	}
	return fmt.Errorf("node %d is missing from the status report", node)
}

// keepReading reads values in a loop on each client. The stop function returns the number of gets
// and fails the test if any of them failed or returned a wrong value.
func keepReading(t testing.TB, values map[string]string, clients ...*core.Client) (stop func() int64) {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	var gets atomic.Int64
	faults := make([]error, len(clients))
	for i, c := range clients {
		wg.Go(func() {
			pace := time.NewTicker(2 * time.Millisecond)
			defer pace.Stop()
			for ctx.Err() == nil && faults[i] == nil {
				if inGuest() { // Leave CPU time for the nodes.
					<-pace.C
				}
				for k, want := range values {
					v, err := c.Get(context.Background(), []byte(k))
					if err == nil && string(v.Data) != want {
						err = fmt.Errorf("value mismatch")
					}
					if err != nil {
						faults[i] = fmt.Errorf("%s: %w", k, err)
						break
					}
					gets.Add(1)
				}
			}
		})
	}
	t.Cleanup(func() { cancel(); wg.Wait() })
	return func() int64 {
		t.Helper()
		cancel()
		wg.Wait()
		for i, err := range faults {
			require.NoError(t, err, "reader %d", i)
		}
		return gets.Load()
	}
}

// statsDuring runs f and returns the change in the client's statistics.
func statsDuring(c *core.Client, f func()) kvd.Stats {
	before := c.Stats()
	f()
	return c.Stats().Sub(before)
}

// steadyStats is like statsDuring but repeats f until a run has no retries or hedged reads, both of
// which inflate the READ counts. It also discards the run that follows a retry: the leader may have
// changed, and the client then needs extra READs to refill its location cache.
func steadyStats(t testing.TB, c *core.Client, f func()) kvd.Stats {
	t.Helper()
	var d kvd.Stats
	retried := false
	await(t, "a measurement without retries", func() error {
		d = statsDuring(c, f)
		after := retried
		retried = sum(d.Retries) > 0
		if retried || after || d.Hedges > 0 {
			return fmt.Errorf("%d hedges, retries %v", d.Hedges, d.Retries)
		}
		return nil
	})
	return d
}
