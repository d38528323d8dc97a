//go:build e2e

package e2e

import (
	"bytes"
	"crypto/rand"
	"encoding/binary"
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
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testutil"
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

// The embeddings are larger than the memory of all nodes together, so most of them are only on the
// drives. Each costs a record on every server, and an entry in its owner's index.
func TestMillionEmbeddings(t *testing.T) {
	testutil.Slow(t)
	if os.Getenv("KVD_E2E_RACE") == "1" || inGuest() {
		t.Skip("the race detector multiplies memory use, and the guest has too little")
	}
	const (
		budget           = 1 << 30
		embeddings, size = 1 << 20, 4 << 10
		batch, callers   = 512, 4
		quota            = embeddings * size * 11 / 10 // leaves room for the keys and manifests
	)
	c := newCluster(t, devcluster.Config{Nodes: 3, Shards: 8, Memory: budget})
	ctx, cancel := withTimeout(15 * time.Minute)
	defer cancel()
	operator := c.admin(t)
	ns, err := operator.CreateNamespace(ctx, admin.NamespaceSpec{Name: "embeddings", Evict: true, StorageQuota: quota})
	require.NoError(t, err)
	client := c.dial(t, func(cfg *core.Config) { cfg.Namespace = ns.Name })

	pattern := make([]byte, size)
	_, _ = rand.Read(pattern)
	entriesFrom := func(first int) (entries []kvd.Entry) {
		for i := first; i < first+batch; i++ {
			value := bytes.Clone(pattern)
			binary.LittleEndian.PutUint64(value, uint64(i))
			entries = append(entries, kvd.Entry{Key: fmt.Appendf(nil, "embedding/%d", i), Value: value})
		}
		return entries
	}
	put := func(entries []kvd.Entry) (err error) {
		for _, result := range client.PutMany(ctx, entries) {
			err = errors.Join(err, result.Err)
		}
		return err
	}
	get := func(entries []kvd.Entry) error {
		var keys [][]byte
		for _, e := range entries {
			keys = append(keys, e.Key)
		}
		for i, result := range client.GetMany(ctx, core.Items(keys...), nil) {
			if result.Err != nil || !bytes.Equal(result.Value.Data, entries[i].Value) {
				return fmt.Errorf("%s has a wrong value or none: %v", keys[i], result.Err)
			}
		}
		return nil
	}
	run := func(name string, from, to int, op func([]kvd.Entry) error) {
		var g errgroup.Group
		g.SetLimit(callers)
		start := time.Now()
		for first := from; first < to; first += batch {
			g.Go(func() error { return op(entriesFrom(first)) })
		}
		require.NoError(t, g.Wait(), name)
		t.Logf("%s: %.0f values per second", name, float64(to-from)/time.Since(start).Seconds())
	}
	awaitUsage := func(limit uint64) {
		start := time.Now()
		awaitWithin(t, 5*time.Minute, time.Second, "the eviction", func() error {
			usage, _, err := operator.Usage(ctx)
			if stored := usage[ns.ID].StoredBytes; err == nil && stored > limit {
				return fmt.Errorf("%d bytes are stored", stored)
			}
			return err
		})
		t.Logf("within %d MiB after %v", limit>>20, time.Since(start))
	}

	run("put", 0, embeddings, put)
	run("get", 0, embeddings, get)
	run("put beyond the quota", embeddings, embeddings*5/4, put)
	awaitUsage(quota)
	const lowQuota = 1 << 20
	_, err = operator.UpdateNamespace(ctx, ns.Name, admin.NamespaceUpdate{StorageQuota: new(uint64(lowQuota))})
	require.NoError(t, err)
	awaitUsage(lowQuota)

	for _, n := range c.Nodes() {
		peak, err := n.PeakMemory()
		require.NoError(t, err)
		t.Logf("node %d: peak %d MiB", n.ID, peak>>20)
		assert.Less(t, peak, uint64(budget))
	}
}
