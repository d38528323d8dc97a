package client

import (
	"context"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
)

// When a connection silently drops READs, gets use other paths and the connection is replaced.
func TestStalledConnection(t *testing.T) {
	for name, c := range map[string]struct {
		query bool
		cache int
		read  func(f *fixture) error
	}{
		"batch":  {read: (*fixture).getTheKey},
		"bucket": {cache: -1, read: (*fixture).getTheKey},
		"lookup": {query: true, cache: -1, read: (*fixture).getTheKey},
		"many": {read: func(f *fixture) error {
			return f.c.GetMany(context.Background(), [][]byte{[]byte(theKey)})[0].Err
		}},
		"many, buckets": {cache: -1, read: func(f *fixture) error {
			return f.c.GetMany(context.Background(), [][]byte{[]byte(theKey)})[0].Err
		}},
		"stale": {read: func(f *fixture) error {
			_, err := f.c.Get(context.Background(), []byte(theKey), WithConsistency(Stale))
			return err
		}},
	} {
		t.Run(name, func(t *testing.T) {
			drop := &dropper{}
			f := start(t, fakeOptions{}, netOptions{run: drop.run, query: c.query}, func(cfg *Config) {
				cfg.StallTimeout = 500 * time.Millisecond
				if c.cache != 0 {
					cfg.CacheEntries = c.cache
				}
			})
			f.put(theKey, "1")
			require.NoError(t, c.read(f))
			drop.set(1)
			old := f.c.sessionOf(1)
			require.NoError(t, c.read(f))
			eventually(t, "the connection to be marked stalled", func() bool { return old.stalled.Load() > 0 })
			began := time.Now()
			for range 5 {
				require.NoError(t, c.read(f))
			}
			require.Less(t, time.Since(began), 4*attemptTimeout, "gets must avoid a stalled connection")
			eventually(t, "a new connection", func() bool { s := f.c.sessionOf(1); return s != nil && s != old })
			drop.set()
			eventually(t, "the stalled batches to complete", func() bool { return old.stalled.Load() == 0 })
			eventually(t, "one-sided reads", func() bool {
				s := f.during(func() { require.NoError(t, c.read(f)) })
				return s.gets(Linearizable, "fake")+s.gets(Stale, "fake") == 1
			})
		})
	}
}

func (f *fixture) getTheKey() error {
	_, err := f.c.Get(context.Background(), []byte(theKey))
	return err
}

// If all other voters are stalled, gets fall back to gRPC without waiting for them.
func TestStalledVoters(t *testing.T) {
	drop := &dropper{}
	f := start(t, fakeOptions{}, netOptions{run: drop.run}, nil)
	f.put(theKey, "1")
	f.want(t, theKey, "1")
	drop.set(2, 3)
	f.want(t, theKey, "1")
	eventually(t, "both voters to be marked stalled", func() bool {
		return f.c.sessionOf(2).stalled.Load() > 0 && f.c.sessionOf(3).stalled.Load() > 0
	})
	began := time.Now()
	f.want(t, theKey, "1")
	require.Less(t, time.Since(began), attemptTimeout)
	require.NotZero(t, f.c.Stats().Fallbacks["voters"])
}

// dropper discards the batches sent to selected nodes.
type dropper struct {
	mu    sync.Mutex
	nodes []uint64
}

func (d *dropper) run(n *fakeNode, _ *rdma.Batch, exec func() error, done func(error)) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if !slices.Contains(d.nodes, n.id) {
		go done(exec())
	}
}

func (d *dropper) set(nodes ...uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.nodes = nodes
}
