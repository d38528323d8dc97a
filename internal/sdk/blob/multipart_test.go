package blob_test

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
)

func putPart(c *servertest.LargeValueFixture, m *core.Multipart, number int, data []byte) kvd.Part {
	c.T.Helper()
	part, err := m.PutPart(c.T.Context(), number, data)
	require.NoError(c.T, err)
	return part
}

func TestMultipart(t *testing.T) {
	servertest.WithLargeValues(t, 3, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		source := servertest.RandomValue(3000)
		c.Store("src", source)
		created, err := c.Client.CreateMultipart(ctx, c.Key, core.ContentType("a/b"))
		require.NoError(t, err)
		third := putPart(c, created, 30, servertest.RandomValue(2500))
		putPart(c, created, 1, servertest.RandomValue(4000)) // replaced below
		putPart(c, created, 7, servertest.RandomValue(10))   // not selected
		require.NoError(t, c.Client.Close())
		time.Sleep(5 * servertest.ChunkGrace) // nobody has to renew the blob

		c.Client = c.Dial()
		open, err := c.Client.ListMultiparts(ctx, []byte("k"))
		require.NoError(t, err)
		require.Len(t, open, 1)
		require.Equal(t, created.ID(), open[0].ID)
		m := c.Client.Multipart(open[0].Key, open[0].ID)
		first := putPart(c, m, 1, []byte("first"))
		empty := putPart(c, m, 3, nil)
		r, err := c.Client.Open(ctx, []byte("src"))
		require.NoError(t, err)
		w, err := m.CreatePart(ctx, 2)
		require.NoError(t, err)
		require.NoError(t, w.CopyRange(r, 500, 2000))
		require.NoError(t, w.Close())
		require.NoError(t, r.Close())
		c.Delete("src")
		c.RequireStored(3 + 1 + 1 + 3)

		parts, err := m.Parts(ctx)
		require.NoError(t, err)
		require.Len(t, parts, 5)
		require.Equal(t, third.ETag, parts[4].ETag)
		c.RequireContents("key", nil)
		for name, bad := range map[string][]kvd.Part{
			"none":       {},
			"missing":    {first, {Number: 4}},
			"repeated":   {first, third, first},
			"other tag":  {{Number: 1, ETag: third.ETag}},
			"other size": {{Number: 1, Size: 4000}},
		} {
			_, err = m.Complete(ctx, bad)
			require.ErrorIs(t, err, kvd.ErrInvalidPart, name)
		}
		selected := []kvd.Part{first, {Number: 2}, empty, third}
		_, err = m.Complete(ctx, selected, core.IfVersion(1))
		require.ErrorIs(t, err, kvd.ErrConflict)

		info, err := m.Complete(ctx, selected, core.IfAbsent())
		require.NoError(t, err)
		again, err := m.Complete(ctx, selected, core.IfAbsent())
		require.NoError(t, err)
		require.Equal(t, info.Version, again.Version)
		require.Equal(t, "a/b", again.ContentType)
		require.ErrorIs(t, m.Abort(ctx), kvd.ErrNoSuchMultipart)
		open, err = c.Client.ListMultiparts(ctx, nil)
		require.NoError(t, err)
		require.Empty(t, open)

		renamed, err := c.Client.Rename(ctx, c.Key, []byte("final"))
		require.NoError(t, err)
		require.Equal(t, info.ETag, renamed.ETag)
		c.RequireStored(1 + 3 + 1 + 3)
		c.RequireContents("final", slices.Concat([]byte("first"), source[500:2500], servertest.RandomValue(2500)))
		c.Delete("final")
		c.RequireNothingLeft()
	})
}

func TestAttributesCountAgainstQuota(t *testing.T) {
	servertest.WithLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		_, err := c.ClusterClient(0).CreateNamespace(ctx,
			&kvdv1.CreateNamespaceRequest{Name: "small", StorageQuotaBytes: 1 << 20})
		require.NoError(t, err)
		c.ClientConfig.Namespace = "small"
		sdk := c.Dial()
		_, err = sdk.Put(ctx, []byte("filler"), servertest.RandomValue(1<<20-2500))
		require.NoError(t, err)
		metadata := core.Metadata(map[string]string{"note": strings.Repeat("x", 1000)})
		for range 3 { // overwriting frees the old attributes
			_, err = sdk.Put(ctx, []byte("a"), nil, metadata)
			require.NoError(t, err)
		}
		m, err := sdk.CreateMultipart(ctx, []byte("b"), metadata)
		require.NoError(t, err)
		_, err = sdk.CreateMultipart(ctx, []byte("c"), metadata)
		require.ErrorIs(t, err, kvd.ErrQuotaExceeded)
		_, err = sdk.Put(ctx, []byte("c"), nil, metadata)
		require.ErrorIs(t, err, kvd.ErrQuotaExceeded)
		require.NoError(t, m.Abort(ctx))
		_, err = sdk.Put(ctx, []byte("c"), nil, metadata)
		require.NoError(t, err)
	})
}

func TestMultipartAbort(t *testing.T) {
	servertest.WithLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		m, err := c.Client.CreateMultipart(ctx, c.Key)
		require.NoError(t, err)
		part := putPart(c, m, 1, servertest.RandomValue(2500))
		manifest := layout.Manifest{}.Encode()
		require.EqualValues(t, len(c.Key)+2500+len(manifest), c.Usage().Bytes, "parts count against the quota")
		for _, number := range []int{0, kvd.MaxParts + 1} {
			_, err = m.PutPart(ctx, number, nil)
			require.ErrorIs(t, err, kvd.ErrInvalidPart)
		}
		others := []*core.Multipart{c.Client.Multipart([]byte("other"), m.ID()), c.Client.Multipart(c.Key, "xyz")}
		for _, other := range others {
			_, err = other.PutPart(ctx, 1, nil)
			require.ErrorIs(t, err, kvd.ErrNoSuchMultipart)
			require.ErrorIs(t, other.Abort(ctx), kvd.ErrNoSuchMultipart)
		}
		late, err := m.CreatePart(ctx, 2)
		require.NoError(t, err)
		_, _ = late.Write(servertest.RandomValue(1500))

		require.NoError(t, m.Abort(ctx))
		require.ErrorIs(t, late.Close(), kvd.ErrNoSuchMultipart)
		_, err = m.Complete(ctx, []kvd.Part{part})
		require.ErrorIs(t, err, kvd.ErrNoSuchMultipart)
		c.RequireNothingLeft()
	})
}

func TestOversizedValues(t *testing.T) {
	servertest.WithLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		// Sharing builds a value of 6 GB from 6,000 extents of the same megabyte.
		repeat := func(w *core.Writer, key string, times int) (err error) {
			r, err := c.Client.Open(ctx, []byte(key))
			require.NoError(t, err)
			defer func() { require.NoError(t, r.Close()) }()
			for range times {
				_ = w.CopyRange(r, 0, r.Size())
			}
			return w.Close()
		}
		create := func() *core.Writer {
			w, err := c.Client.Create(ctx, []byte("huge"))
			require.NoError(t, err)
			return w
		}
		c.Store("unit", servertest.RandomValue(1_000_000))
		require.NoError(t, repeat(create(), "unit", 6000))
		require.ErrorIs(t, repeat(create(), "huge", 2), kvd.ErrTooManyExtents)
		info, err := c.Client.Stat(ctx, []byte("huge"))
		require.NoError(t, err)
		require.EqualValues(t, 6e9, info.Size)

		m, err := c.Client.CreateMultipart(ctx, c.Key)
		require.NoError(t, err)
		part := putPart(c, m, 1, []byte("intact"))
		w, err := m.CreatePart(ctx, 1)
		require.NoError(t, err)
		require.ErrorIs(t, repeat(w, "huge", 1), kvd.ErrValueTooLarge)
		_, err = m.Complete(ctx, []kvd.Part{part})
		require.NoError(t, err)
		c.RequireContents("key", []byte("intact"))

		before := c.Usage()
		c.StopNode(0)
		require.NoError(t, c.StartNode(0))
		for shard := range uint32(3) {
			c.LeaderOf(shard + 1)
		}
		require.Equal(t, before, c.Usage(), "a restart derives the same usage")
	})
}
