package kvstore_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/kvstore/quota"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	testQuota = 1 << 20
	// twentieth is a value size in bytes, slightly less than a twentieth of testQuota.
	twentieth = 51 << 10
)

func numberedKey(i int) []byte { return fmt.Appendf(nil, "%04d", i) }

func putNumbered(c *servertest.LargeValueFixture, i, size int) error {
	_, err := c.Client.Put(c.T.Context(), numberedKey(i), make([]byte, size))
	return err
}

func usageOf(t *testing.T, a *admin.Client, id uint32) admin.Usage {
	usage, missing, err := a.Usage(t.Context())
	require.NoError(t, err)
	require.Empty(t, missing)
	return usage[id]
}

// withQuotas is like WithLargeValues, with chunks of 64 KiB.
func withQuotas(t *testing.T, nodes int, f func(*testing.T, context.Context, *servertest.LargeValueFixture)) {
	servertest.Virtual(t, func(t *testing.T) {
		c := &servertest.LargeValueFixture{Cluster: servertest.Start(t, nodes, 3, func(cfg *server.Config) {
			cfg.MaxInlineBytes = 64 << 10
		})}
		c.ClientConfig = core.Config{Config: kvd.Config{
			Endpoints: []string{c.Nodes[0].Address()},
			Dialer:    servertest.Dial,
			Transport: kvd.TransportGRPC,
		}}
		f(t, t.Context(), c)
	})
}

// With five nodes, no node has a replica of every shard, so a leader must ask its peers for the
// storage usage of the other shards.
func TestStorageQuotaRejectsWrites(t *testing.T) {
	withQuotas(t, 5, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		a, id := c.UseNamespace(admin.NamespaceSpec{Name: "a", StorageQuota: testQuota})
		require.ErrorIs(t, putNumbered(c, 0, 2*testQuota), kvd.ErrQuotaExceeded)
		require.NoError(t, putNumbered(c, 0, 10*twentieth))
		for i := range 10 {
			require.NoError(t, putNumbered(c, 1+i, twentieth))
		}
		time.Sleep(2 * quota.Interval)
		u := usageOf(t, a, id)
		manifest := uint64(len(layout.Manifest{}.Encode()))
		require.Equal(t, []uint64{11, 11*4 + 20*twentieth + manifest}, []uint64{u.Keys, u.StoredBytes})
		// The bound is loose because the chunks of the rejected blob are still in memory.
		require.Less(t, u.MemoryBytes, 3*u.StoredBytes, "followers must not keep copies")
		for i := range 10 {
			require.ErrorIs(t, putNumbered(c, 20+i, twentieth), kvd.ErrQuotaExceeded)
		}
		require.NoError(t, putNumbered(c, 1, twentieth), "an overwrite needs no more room")

		_, err := c.Client.Delete(ctx, numberedKey(0))
		require.NoError(t, err)
		time.Sleep(2 * quota.Interval)
		require.NoError(t, putNumbered(c, 20, 10*twentieth), "uncollected chunks must not count")

		_, err = a.UpdateNamespace(ctx, "a", admin.NamespaceUpdate{StorageQuota: proto.Uint64(0)})
		require.NoError(t, err)
		time.Sleep(quota.Interval)
		require.NoError(t, putNumbered(c, 21, twentieth))
	})
}

func TestStorageQuotaEvictsColdKeys(t *testing.T) {
	withQuotas(t, 3, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		a, id := c.UseNamespace(admin.NamespaceSpec{Name: "a", StorageQuota: testQuota, Evict: true})
		_, err := a.UpdateNamespace(ctx, "a", admin.NamespaceUpdate{StorageQuota: proto.Uint64(0)})
		require.ErrorIs(t, err, kvd.ErrInvalid)
		for i := range 50 {
			require.NoError(t, putNumbered(c, i, twentieth+i%2*twentieth/2)) // every second value is split into chunks
			_, err := c.Client.Get(ctx, numberedKey(0))
			require.NoError(t, err, "a hot key was evicted")
			if i == 0 {
				time.Sleep(3 * quota.Interval) // The evictor learns of a read from the node's next report.
			}
		}
		time.Sleep(3 * quota.Interval)
		require.InDelta(t, 0.85*testQuota, usageOf(t, a, id).StoredBytes, 0.15*testQuota)
		_, err = c.Client.Get(ctx, numberedKey(49))
		require.NoError(t, err)
	})
}

func TestDropNamespace(t *testing.T) {
	withQuotas(t, 3, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		a, id := c.UseNamespace(admin.NamespaceSpec{Name: "a", Immutable: true, DefaultTTL: time.Hour})
		for i := range 5 {
			require.NoError(t, putNumbered(c, i, i*twentieth))
		}
		_, err := c.Put("other", "value", nil)
		require.NoError(t, err)
		require.ErrorIs(t, a.DropNamespace(ctx, "default"), kvd.ErrInvalid)
		require.NoError(t, a.DropNamespace(ctx, "a"))
		require.ErrorIs(t, a.DropNamespace(ctx, "a"), kvd.ErrUnknownNamespace)

		importer, err := a.NewImporter(ctx)
		require.NoError(t, err)
		exported, err := importer.Keys(ctx, true)
		require.NoError(t, err)
		require.EqualValues(t, 1, exported)
		c.RequireStored(1)
		require.ErrorIs(t, putNumbered(c, 9, 1), kvd.ErrUnknownNamespace)
		for i, n := range c.Nodes {
			servertest.Within(t, time.Minute, "memory is released", func() bool { return n.Store.Arena.Namespace(id) == nil })
			require.Zero(t, n.Access.Sessions.Count())
			require.NoError(t, n.Store.Engine.Flush())
			c.StopNode(i)
			require.NoError(t, c.StartNode(i))
		}

		_, again := c.UseNamespace(admin.NamespaceSpec{Name: "a"})
		require.Greater(t, again, id)
		_, err = c.Client.Get(ctx, numberedKey(1))
		require.ErrorIs(t, err, kvd.ErrNotFound)
	})
}

// After the node releases memory regions, a client with cached locations in them resumes one-sided
// reads and reports those reads to the node.
func TestReadsAfterRegionsAreReleased(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	const keys = 200
	ctx, providers := servertest.Context(t), []rdma.Provider{tcp.Provider{}}
	c := &servertest.LargeValueFixture{Cluster: servertest.Start(t, 1, 2, func(cfg *server.Config) {
		cfg.Providers, cfg.MemoryReuseDelay, cfg.MaxRegionBytes = providers, time.Millisecond, 2<<20
	})}
	c.ClientConfig = core.Config{Config: kvd.Config{
		Endpoints: []string{c.Nodes[0].Address()},
		Logger:    servertest.Logger(t),
	}, Providers: providers}
	a, id := c.UseNamespace(admin.NamespaceSpec{Name: "a"})
	for i := range keys {
		require.NoError(t, putNumbered(c, i, twentieth))
	}
	memory := c.Nodes[0].Store.Arena.Namespace(id)
	allOneSided := func() bool {
		before := c.Client.Stats().Fallbacks
		for i := range keys {
			_, err := c.Client.Get(ctx, numberedKey(keys-1-i))
			require.NoError(t, err)
		}
		return fmt.Sprint(before) == fmt.Sprint(c.Client.Stats().Fallbacks)
	}
	servertest.Within(t, time.Minute, "reads are one-sided", allOneSided)
	servertest.Within(t, time.Minute, "reads are reported", func() bool {
		return usageOf(t, a, id).ReadFromMemory >= keys*twentieth
	})
	_, err := a.UpdateNamespace(ctx, "a", admin.NamespaceUpdate{MemoryQuota: proto.Uint64(2 << 20)})
	require.NoError(t, err)
	servertest.Within(t, time.Minute, "regions are released", func() bool { return len(memory.Regions()) == 1 })
	memory.SetQuota(0)
	servertest.Within(t, time.Minute, "reads are one-sided again", allOneSided)
}

func TestDefaultTTLSparesRenamedAndAppendedValues(t *testing.T) {
	servertest.WithLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		a, _ := c.UseNamespace(admin.NamespaceSpec{Name: "a"})
		c.Store("old", servertest.RandomValue(3000))
		_, err := a.UpdateNamespace(ctx, "a", admin.NamespaceUpdate{DefaultTTL: new(time.Hour)})
		require.NoError(t, err)

		info, err := c.Client.Rename(ctx, []byte("old"), c.Key)
		require.NoError(t, err)
		require.Zero(t, info.Expires)
		info, err = c.Client.Append(ctx, c.Key, []byte("more"))
		require.NoError(t, err)
		require.Zero(t, info.Expires)
		info, err = c.Client.Stat(ctx, c.Key)
		require.NoError(t, err)
		require.Zero(t, info.Expires)

		_, err = c.Client.Append(ctx, []byte("new"), []byte("more"))
		require.NoError(t, err)
		info, err = c.Client.Stat(ctx, []byte("new"))
		require.NoError(t, err)
		require.NotZero(t, info.Expires)

		time.Sleep(time.Second)
		_, err = c.Client.Copy(ctx, []byte("new"), []byte("new"), core.ContentType("a/b"))
		require.NoError(t, err)
		edited, err := c.Client.Stat(ctx, []byte("new"))
		require.NoError(t, err)
		require.Equal(t, info.Expires, edited.Expires, "changing attributes keeps the expiry time")
	})
}
