package object_test

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
)

// requireListed checks that Stat, Open and List agree about a key, and returns its description.
func requireListed(t *testing.T, c *core.Client, key []byte) kvd.Info {
	t.Helper()
	info, err := c.Stat(t.Context(), key)
	require.NoError(t, err)
	require.Regexp(t, `^[0-9a-f]{32}-\d$`, info.ETag, "S3 clients take 32 digits alone for an MD5")

	r, err := c.Open(t.Context(), key)
	require.NoError(t, err)
	require.Equal(t, info, r.Info())
	require.NoError(t, r.Close())

	found := 0
	for it, err := range c.List(t.Context(), key, core.KeysOnly(), core.Limit(1)) {
		require.NoError(t, err)
		require.Equal(t, []any{key, info.Size, info.ModTime, info.ETag}, []any{it.Key, it.Size, it.ModTime, it.ETag})
		found++
	}
	require.Equal(t, 1, found)
	return info
}

func TestAttributes(t *testing.T) {
	servertest.WithLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		metadata := map[string]string{"epoch": "7", "Épreuve": ""}
		for _, size := range []int{0, servertest.ChunkSize, 3 * servertest.ChunkSize} {
			time.Sleep(time.Second)
			w := c.BeginWrite(size, core.ContentType("a/b"), core.Metadata(metadata))
			require.NoError(t, w.Close())
			first := requireListed(t, c.Client, c.Key)
			require.WithinDuration(t, time.Now(), first.ModTime, 500*time.Millisecond)
			require.Equal(t, w.Info().ETag, first.ETag)
			require.Equal(t, "a/b", first.ContentType)
			require.Equal(t, metadata, first.Metadata)
			c.RequireValue(size)

			chosen := time.UnixMilli(-1234)
			_, err := c.Client.Put(ctx, c.Key, servertest.RandomValue(size+1), core.ModTime(chosen))
			require.NoError(t, err)
			second := requireListed(t, c.Client, c.Key)
			require.Equal(t, chosen, second.ModTime)
			require.NotEqual(t, first.ETag, second.ETag)
			require.Empty(t, second.ContentType, "a put keeps nothing of the previous value")
			require.Empty(t, second.Metadata)
		}

		for _, opt := range []core.WriteOption{
			core.ContentType("a\nb"),
			core.Metadata(map[string]string{"k": strings.Repeat("v", kvd.MaxMetadataSize)}),
			core.ModTime(time.Date(9999, 1, 1, 0, 0, 0, 0, time.UTC)),
		} {
			_, err := c.Client.Put(ctx, c.Key, nil, opt)
			require.ErrorIs(t, err, kvd.ErrInvalid)
		}
		for _, req := range []*kvdv1.PutRequest{
			{Attributes: []byte{9}},
			{Attributes: layout.Attributes{ETag: "forged"}.Encode()},
			{ModifiedUnixMs: layout.MaxModTime + 1},
		} {
			req.NamespaceId, req.Key = 1, c.Key
			_, err := c.KVClient(0).Put(ctx, req)
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
		}
	})
}

// Rewriting an immutable key succeeds only if it would change nothing that the writer chose.
func TestImmutableAttributes(t *testing.T) {
	servertest.WithLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		a, err := admin.Dial(c.ClientConfig.Config)
		require.NoError(t, err)
		defer func() { require.NoError(t, a.Close()) }()
		_, err = a.CreateNamespace(ctx, admin.NamespaceSpec{Name: "fixed", Immutable: true})
		require.NoError(t, err)
		c.ClientConfig.Namespace = "fixed"
		fixed := c.Dial()
		for range 2 {
			_, err = fixed.Put(ctx, c.Key, nil, core.ContentType("a/b"))
			require.NoError(t, err)
		}
		_, err = fixed.Put(ctx, c.Key, nil, core.ContentType("c/d"))
		require.ErrorIs(t, err, kvd.ErrConflict)
	})
}

func TestOriginAttributes(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		modTime := time.UnixMilli(1_600_000_000_123)
		resolved, listed := c.WriteFile("resolved", 10), c.WriteFile("listed", 10)
		for _, key := range [][]byte{resolved, listed} {
			require.NoError(t, os.Chtimes(filepath.Join(c.Dir, string(key)), modTime, modTime))
		}
		browsed := c.List("listed", core.Limit(1))[0]
		require.Equal(t, browsed.ETag, requireListed(t, c.Snapshot(""), listed).ETag)
		require.Equal(t, modTime, browsed.ModTime)
		for _, key := range [][]byte{resolved, listed} {
			require.Equal(t, modTime, requireListed(t, c.Client, key).ModTime)
		}

		c.WriteFile("listed", 11)
		changed := requireListed(t, c.Snapshot(""), listed)
		require.NotEqual(t, browsed.ETag, changed.ETag)
		require.NotEqual(t, modTime, changed.ModTime)
	})
}
