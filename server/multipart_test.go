package server

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/storage/layout"
)

func (c *largeFixture) putPart(m *core.Multipart, number int, data []byte) kvd.Part {
	c.t.Helper()
	part, err := m.PutPart(c.t.Context(), number, data)
	require.NoError(c.t, err)
	return part
}

func TestMultipart(t *testing.T) {
	withLargeValues(t, 3, func(t *testing.T, ctx context.Context, c *largeFixture) {
		source := randomValue(3000)
		c.store("src", source)
		created, err := c.sdk.CreateMultipart(ctx, c.key, core.ContentType("a/b"))
		require.NoError(t, err)
		third := c.putPart(created, 30, randomValue(2500))
		c.putPart(created, 1, randomValue(4000)) // replaced below
		c.putPart(created, 7, randomValue(10))   // not selected
		require.NoError(t, c.sdk.Close())
		time.Sleep(5 * testGrace) // nobody has to renew the blob

		c.sdk = c.dial()
		open, err := c.sdk.ListMultiparts(ctx, []byte("k"))
		require.NoError(t, err)
		require.Len(t, open, 1)
		require.Equal(t, created.ID(), open[0].ID)
		m := c.sdk.Multipart(open[0].Key, open[0].ID)
		first := c.putPart(m, 1, []byte("first"))
		empty := c.putPart(m, 3, nil)
		r, err := c.sdk.Open(ctx, []byte("src"))
		require.NoError(t, err)
		w, err := m.CreatePart(ctx, 2)
		require.NoError(t, err)
		require.NoError(t, w.CopyRange(r, 500, 2000))
		require.NoError(t, w.Close())
		require.NoError(t, r.Close())
		c.drop("src")
		c.requireStored(3 + 1 + 1 + 3)

		parts, err := m.Parts(ctx)
		require.NoError(t, err)
		require.Len(t, parts, 5)
		require.Equal(t, third.ETag, parts[4].ETag)
		c.requireContents("key", nil)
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
		open, err = c.sdk.ListMultiparts(ctx, nil)
		require.NoError(t, err)
		require.Empty(t, open)

		renamed, err := c.sdk.Rename(ctx, c.key, []byte("final"))
		require.NoError(t, err)
		require.Equal(t, info.ETag, renamed.ETag)
		c.requireStored(1 + 3 + 1 + 3)
		c.requireContents("final", slices.Concat([]byte("first"), source[500:2500], randomValue(2500)))
		c.drop("final")
		c.requireNothingLeft()
	})
}

func TestAttributesCountAgainstQuota(t *testing.T) {
	withLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *largeFixture) {
		_, err := c.cluster(0).CreateNamespace(ctx, &kvdv1.CreateNamespaceRequest{Name: "small", StorageQuotaBytes: 1 << 20})
		require.NoError(t, err)
		c.cfg.Namespace = "small"
		sdk := c.dial()
		_, err = sdk.Put(ctx, []byte("filler"), randomValue(1<<20-2500))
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
	withLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *largeFixture) {
		m, err := c.sdk.CreateMultipart(ctx, c.key)
		require.NoError(t, err)
		part := c.putPart(m, 1, randomValue(2500))
		manifest := layout.Manifest{}.Encode()
		require.EqualValues(t, len(c.key)+2500+len(manifest), c.defaultUsage().Bytes, "parts count against the quota")
		for _, number := range []int{0, kvd.MaxParts + 1} {
			_, err = m.PutPart(ctx, number, nil)
			require.ErrorIs(t, err, kvd.ErrInvalidPart)
		}
		for _, other := range []*core.Multipart{c.sdk.Multipart([]byte("other"), m.ID()), c.sdk.Multipart(c.key, "xyz")} {
			_, err = other.PutPart(ctx, 1, nil)
			require.ErrorIs(t, err, kvd.ErrNoSuchMultipart)
			require.ErrorIs(t, other.Abort(ctx), kvd.ErrNoSuchMultipart)
		}
		late, err := m.CreatePart(ctx, 2)
		require.NoError(t, err)
		_, _ = late.Write(randomValue(1500))

		require.NoError(t, m.Abort(ctx))
		require.ErrorIs(t, late.Close(), kvd.ErrNoSuchMultipart)
		_, err = m.Complete(ctx, []kvd.Part{part})
		require.ErrorIs(t, err, kvd.ErrNoSuchMultipart)
		c.requireNothingLeft()
	})
}

func TestOversizedValues(t *testing.T) {
	withLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *largeFixture) {
		// Sharing builds a value of 6 GB from 6,000 extents of the same megabyte.
		repeat := func(w *core.Writer, key string, times int) (err error) {
			r, err := c.sdk.Open(ctx, []byte(key))
			require.NoError(t, err)
			defer func() { require.NoError(t, r.Close()) }()
			for range times {
				_ = w.CopyRange(r, 0, r.Size())
			}
			return w.Close()
		}
		create := func() *core.Writer {
			w, err := c.sdk.Create(ctx, []byte("huge"))
			require.NoError(t, err)
			return w
		}
		c.store("unit", randomValue(1_000_000))
		require.NoError(t, repeat(create(), "unit", 6000))
		require.ErrorIs(t, repeat(create(), "huge", 2), kvd.ErrTooManyExtents)
		info, err := c.sdk.Stat(ctx, []byte("huge"))
		require.NoError(t, err)
		require.EqualValues(t, 6e9, info.Size)

		m, err := c.sdk.CreateMultipart(ctx, c.key)
		require.NoError(t, err)
		part := c.putPart(m, 1, []byte("intact"))
		w, err := m.CreatePart(ctx, 1)
		require.NoError(t, err)
		require.ErrorIs(t, repeat(w, "huge", 1), kvd.ErrValueTooLarge)
		_, err = m.Complete(ctx, []kvd.Part{part})
		require.NoError(t, err)
		c.requireContents("key", []byte("intact"))

		before := c.defaultUsage()
		c.stopNode(0)
		require.NoError(t, c.start(0))
		for shard := range uint32(3) {
			c.leaderOf(shard + 1)
		}
		require.Equal(t, before, c.defaultUsage(), "a restart derives the same usage")
	})
}
