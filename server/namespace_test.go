package server

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/server/internal/kvstore/quota"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/testutil"
)

const (
	testQuota = 1 << 20
	// twentieth is a value size in bytes, slightly less than a twentieth of testQuota.
	twentieth = 51 << 10
)

// useNamespace creates a namespace and connects c.sdk to it.
func (c *largeFixture) useNamespace(spec admin.NamespaceSpec) (*admin.Client, uint32) {
	a, err := admin.Dial(c.cfg.Config)
	require.NoError(c.t, err)
	c.t.Cleanup(func() { require.NoError(c.t, a.Close()) })
	ns, err := a.CreateNamespace(c.t.Context(), spec)
	require.NoError(c.t, err)
	c.cfg.Namespace = spec.Name
	c.sdk = c.dial()
	return a, ns.ID
}

func numberedKey(i int) []byte { return fmt.Appendf(nil, "%04d", i) }

func (c *largeFixture) putNumbered(i, size int) error {
	_, err := c.sdk.Put(c.t.Context(), numberedKey(i), make([]byte, size))
	return err
}

func usageOf(t *testing.T, a *admin.Client, id uint32) admin.Usage {
	usage, missing, err := a.Usage(t.Context())
	require.NoError(t, err)
	require.Empty(t, missing)
	return usage[id]
}

// withQuotas is like withLargeValues, with chunks of 64 KiB.
func withQuotas(t *testing.T, nodes int, f func(*testing.T, context.Context, *largeFixture)) {
	virtual(t, func(t *testing.T) {
		c := &largeFixture{testCluster: startCluster(t, nodes, 3, func(cfg *Config) { cfg.MaxInlineBytes = 64 << 10 })}
		c.cfg = core.Config{Config: kvd.Config{
			Endpoints: []string{c.nodes[0].Address()},
			Dialer:    testDial,
			Transport: kvd.TransportGRPC,
		}}
		f(t, t.Context(), c)
	})
}

// With five nodes, no node has a replica of every shard, so a leader must ask its peers for the
// storage usage of the other shards.
func TestStorageQuotaRejectsWrites(t *testing.T) {
	withQuotas(t, 5, func(t *testing.T, ctx context.Context, c *largeFixture) {
		a, id := c.useNamespace(admin.NamespaceSpec{Name: "a", StorageQuota: testQuota})
		require.ErrorIs(t, c.putNumbered(0, 2*testQuota), kvd.ErrQuotaExceeded)
		require.NoError(t, c.putNumbered(0, 10*twentieth))
		for i := range 10 {
			require.NoError(t, c.putNumbered(1+i, twentieth))
		}
		time.Sleep(2 * quota.Interval)
		u := usageOf(t, a, id)
		manifest := uint64(len(layout.Manifest{}.Encode()))
		require.Equal(t, []uint64{11, 11*4 + 20*twentieth + manifest}, []uint64{u.Keys, u.StoredBytes})
		// The bound is loose because the chunks of the rejected blob are still in memory.
		require.Less(t, u.MemoryBytes, 3*u.StoredBytes, "followers must not keep copies")
		for i := range 10 {
			require.ErrorIs(t, c.putNumbered(20+i, twentieth), kvd.ErrQuotaExceeded)
		}
		require.NoError(t, c.putNumbered(1, twentieth), "an overwrite needs no more room")

		_, err := c.sdk.Delete(ctx, numberedKey(0))
		require.NoError(t, err)
		time.Sleep(2 * quota.Interval)
		require.NoError(t, c.putNumbered(20, 10*twentieth), "uncollected chunks must not count")

		_, err = a.UpdateNamespace(ctx, "a", admin.NamespaceUpdate{StorageQuota: proto.Uint64(0)})
		require.NoError(t, err)
		time.Sleep(quota.Interval)
		require.NoError(t, c.putNumbered(21, twentieth))
	})
}

func TestStorageQuotaEvictsColdKeys(t *testing.T) {
	withQuotas(t, 3, func(t *testing.T, ctx context.Context, c *largeFixture) {
		a, id := c.useNamespace(admin.NamespaceSpec{Name: "a", StorageQuota: testQuota, Evict: true})
		_, err := a.UpdateNamespace(ctx, "a", admin.NamespaceUpdate{StorageQuota: proto.Uint64(0)})
		require.ErrorIs(t, err, kvd.ErrInvalid)
		for i := range 50 {
			require.NoError(t, c.putNumbered(i, twentieth+i%2*twentieth/2)) // every second value is split into chunks
			_, err := c.sdk.Get(ctx, numberedKey(0))
			require.NoError(t, err, "a hot key was evicted")
		}
		time.Sleep(3 * quota.Interval)
		require.InDelta(t, 0.85*testQuota, usageOf(t, a, id).StoredBytes, 0.15*testQuota)
		_, err = c.sdk.Get(ctx, numberedKey(49))
		require.NoError(t, err)
	})
}

func TestDropNamespace(t *testing.T) {
	withQuotas(t, 3, func(t *testing.T, ctx context.Context, c *largeFixture) {
		a, id := c.useNamespace(admin.NamespaceSpec{Name: "a", Immutable: true, DefaultTTL: time.Hour})
		for i := range 5 {
			require.NoError(t, c.putNumbered(i, i*twentieth))
		}
		_, err := c.put("other", "value", nil)
		require.NoError(t, err)
		require.ErrorIs(t, a.DropNamespace(ctx, "default"), kvd.ErrInvalid)
		require.NoError(t, a.DropNamespace(ctx, "a"))
		require.ErrorIs(t, a.DropNamespace(ctx, "a"), kvd.ErrUnknownNamespace)

		importer, err := a.NewImporter(ctx)
		require.NoError(t, err)
		exported, err := importer.Keys(ctx, true)
		require.NoError(t, err)
		require.EqualValues(t, 1, exported)
		c.requireStored(1)
		require.ErrorIs(t, c.putNumbered(9, 1), kvd.ErrUnknownNamespace)
		for i, n := range c.nodes {
			within(t, time.Minute, "memory is released", func() bool { return n.store.Arena.Namespace(id) == nil })
			require.Zero(t, n.access.Sessions.Count())
			require.NoError(t, n.store.Engine.Flush())
			c.stopNode(i)
			require.NoError(t, c.start(i))
		}

		_, again := c.useNamespace(admin.NamespaceSpec{Name: "a"})
		require.Greater(t, again, id)
		_, err = c.sdk.Get(ctx, numberedKey(1))
		require.ErrorIs(t, err, kvd.ErrNotFound)
	})
}

// After the node releases memory regions, a client with cached locations in them resumes one-sided
// reads and reports those reads to the node.
func TestReadsAfterRegionsAreReleased(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	const keys = 200
	ctx, providers := testContext(t), []rdma.Provider{tcp.Provider{}}
	c := &largeFixture{testCluster: startCluster(t, 1, 2, func(cfg *Config) {
		cfg.Providers, cfg.MemoryReuseDelay, cfg.MaxRegionBytes = providers, time.Millisecond, 2<<20
	})}
	c.cfg = core.Config{Config: kvd.Config{
		Endpoints: []string{c.nodes[0].Address()},
		Logger:    testLogger(t),
	}, Providers: providers}
	a, id := c.useNamespace(admin.NamespaceSpec{Name: "a"})
	for i := range keys {
		require.NoError(t, c.putNumbered(i, twentieth))
	}
	memory := c.nodes[0].store.Arena.Namespace(id)
	allOneSided := func() bool {
		before := c.sdk.Stats().Fallbacks
		for i := range keys {
			_, err := c.sdk.Get(ctx, numberedKey(keys-1-i))
			require.NoError(t, err)
		}
		return fmt.Sprint(before) == fmt.Sprint(c.sdk.Stats().Fallbacks)
	}
	within(t, time.Minute, "reads are one-sided", allOneSided)
	within(t, time.Minute, "reads are reported", func() bool { return usageOf(t, a, id).ReadFromMemory >= keys*twentieth })
	_, err := a.UpdateNamespace(ctx, "a", admin.NamespaceUpdate{MemoryQuota: proto.Uint64(2 << 20)})
	require.NoError(t, err)
	within(t, time.Minute, "regions are released", func() bool { return len(memory.Regions()) == 1 })
	memory.SetQuota(0)
	within(t, time.Minute, "reads are one-sided again", allOneSided)
}

func TestDefaultTTLSparesRenamedAndAppendedValues(t *testing.T) {
	withLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *largeFixture) {
		a, _ := c.useNamespace(admin.NamespaceSpec{Name: "a"})
		c.store("old", randomValue(3000))
		_, err := a.UpdateNamespace(ctx, "a", admin.NamespaceUpdate{DefaultTTL: new(time.Hour)})
		require.NoError(t, err)

		info, err := c.sdk.Rename(ctx, []byte("old"), c.key)
		require.NoError(t, err)
		require.Zero(t, info.Expires)
		info, err = c.sdk.Append(ctx, c.key, []byte("more"))
		require.NoError(t, err)
		require.Zero(t, info.Expires)
		info, err = c.sdk.Stat(ctx, c.key)
		require.NoError(t, err)
		require.Zero(t, info.Expires)

		_, err = c.sdk.Append(ctx, []byte("new"), []byte("more"))
		require.NoError(t, err)
		info, err = c.sdk.Stat(ctx, []byte("new"))
		require.NoError(t, err)
		require.NotZero(t, info.Expires)

		time.Sleep(time.Second)
		_, err = c.sdk.Copy(ctx, []byte("new"), []byte("new"), core.ContentType("a/b"))
		require.NoError(t, err)
		edited, err := c.sdk.Stat(ctx, []byte("new"))
		require.NoError(t, err)
		require.Equal(t, info.Expires, edited.Expires, "changing attributes keeps the expiry time")
	})
}
