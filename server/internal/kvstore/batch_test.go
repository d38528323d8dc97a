package kvstore_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/internal/kvstore/quota"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
)

func entriesUnder(prefix string, count, size int) (entries []kvd.Entry) {
	for i := range count {
		entries = append(entries, kvd.Entry{Key: fmt.Appendf(nil, "%s%05d", prefix, i), Value: make([]byte, size)})
	}
	return entries
}

func requireWritten(t *testing.T, results []kvd.WriteResult) {
	t.Helper()
	for _, r := range results {
		require.NoError(t, r.Err)
	}
}

func TestBatchIsOneEntryForEachShard(t *testing.T) {
	servertest.WithLargeValues(t, 3, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		entries := entriesUnder("k", 100, 8)
		reserved := kvd.Entry{Key: layout.WriteBackKey(1, []byte("name"))}
		results := c.Client.PutMany(ctx, append(entries, reserved), core.TTL(time.Minute))
		require.ErrorIs(t, results[len(entries)].Err, kvd.ErrInvalid)
		versions := map[uint32]uint64{}
		for i, e := range entries {
			require.NoError(t, results[i].Err)
			shard := c.Client.ShardOf(e.Key)
			if versions[shard] == 0 {
				versions[shard] = results[i].Version
			}
			v, err := c.Client.Get(ctx, e.Key)
			require.NoError(t, err)
			require.Equal(t, versions[shard], v.Version)
		}
		require.EqualValues(t, len(entries), c.Client.Stats().Writes)

		time.Sleep(time.Minute + 3*time.Second)
		require.Zero(t, c.Usage().Keys, "the TTL applies to each key")
	})
}

func TestInvalidBatchIsRefused(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.StartAlone(t, 1)
		c.RequireWritable()
		a, b := layout.Write{Key: []byte("a")}, layout.Write{Key: []byte("b")}
		manifest := layout.Manifest{Size: 1, ChunkSize: layout.ChunkSize}.Encode()
		half := make([]byte, layout.MaxBatchBytes/2)
		for name, writes := range map[string][]layout.Write{
			"no writes":     nil,
			"one key twice": {a, b, b},
			"empty key":     {{}, a},
			"chunk key":     {a, {Key: []byte(layout.ChunkPrefix)}},
			"blob":          {a, {Key: b.Key, Value: manifest, Manifest: true}},
			"too large":     {{Key: a.Key, Value: half}, {Key: b.Key, Value: half}},
		} {
			req := &kvdv1.BatchRequest{Template: &kvdv1.BatchRequest_Put{Put: &kvdv1.PutRequest{NamespaceId: 1}}}
			for _, w := range writes {
				req.Writes = layout.AppendWrite(req.Writes, w)
			}
			_, err := c.LeaderKV().WriteBatch(t.Context(), req)
			require.Equal(t, codes.InvalidArgument, status.Code(err), "%s: %v", name, err)
		}
		resp, err := c.Get("a")
		require.NoError(t, err)
		require.False(t, resp.GetFound())
	})
}

func TestEachPutOfABatchMeetsTheQuotaOnItsOwn(t *testing.T) {
	withQuotas(t, 3, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		c.UseNamespace(admin.NamespaceSpec{Name: "a", StorageQuota: testQuota})
		old := entriesUnder("old", 20, twentieth)
		requireWritten(t, c.Client.PutMany(ctx, old))
		time.Sleep(2 * quota.Interval)

		results := c.Client.PutMany(ctx, append(old, entriesUnder("new", 19, twentieth)...))
		requireWritten(t, results[:len(old)]) // an overwrite needs no more room
		for _, r := range results[len(old):] {
			require.ErrorIs(t, r.Err, kvd.ErrQuotaExceeded)
		}
	})
}

func TestConflictingPutMakesNoRoomForItsBatch(t *testing.T) {
	withQuotas(t, 3, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		c.UseNamespace(admin.NamespaceSpec{Name: "a", StorageQuota: testQuota})
		old := entriesUnder("old", 20, twentieth)
		requireWritten(t, c.Client.PutMany(ctx, old))
		time.Sleep(2 * quota.Interval)

		shrunk := entriesUnder("old", 20, 0)
		results := c.Client.PutMany(ctx, append(shrunk, entriesUnder("new", 3, twentieth)...), core.IfAbsent())
		for _, r := range results[len(old):] {
			require.ErrorIs(t, r.Err, kvd.ErrQuotaExceeded)
		}
	})
}

func TestDeletePrefix(t *testing.T) {
	servertest.WithLargeValues(t, 3, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		const prefix = "directory/"
		small := entriesUnder(prefix, 600, 1) // several pages in each shard, because the inline limit is low
		requireWritten(t, c.Client.PutMany(ctx, small))
		const largeSize = 3 * servertest.ChunkSize
		version := c.Store(prefix+"large", make([]byte, largeSize))
		c.Store("other", []byte("value"))
		woken := servertest.StartWait(t, c.Dial(), prefix+"large", version)

		var keys, bytes int64
		count := func(k, b int64) { keys, bytes = keys+k, bytes+b }
		_, err := c.Client.DeleteTree(ctx, []byte(prefix), core.UnambiguousPrefix, count)
		require.NoError(t, err)
		require.EqualValues(t, len(small)+1, keys)
		require.EqualValues(t, len(small)+largeSize, bytes)
		require.Zero(t, <-woken)
		c.RequireContents("other", []byte("value"))

		c.Store("large", make([]byte, largeSize))
		deleted, err := c.Client.DeletePrefix(ctx, []byte(layout.ChunkPrefix[:1]))
		require.NoError(t, err)
		require.Zero(t, deleted, "chunks are not keys")
		c.Delete("other", "large")
		c.RequireNothingLeft()
	})
}

func TestImmutableKeysSurviveBatches(t *testing.T) {
	withQuotas(t, 3, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		c.UseNamespace(admin.NamespaceSpec{Name: "a", Immutable: true})
		entries := entriesUnder("k", 40, 1)
		first := c.Client.PutMany(ctx, entries)
		requireWritten(t, first)
		require.Equal(t, first, c.Client.PutMany(ctx, entries), "the same value keeps its version")

		var keys [][]byte
		for _, e := range entries {
			keys = append(keys, e.Key)
		}
		for _, results := range [][]kvd.WriteResult{
			c.Client.PutMany(ctx, entriesUnder("k", len(entries), 2)),
			c.Client.DeleteMany(ctx, keys),
		} {
			for i, r := range results {
				conflict, _ := errors.AsType[*kvd.ConflictError](r.Err)
				require.Equal(t, &kvd.ConflictError{Current: first[i].Version, Immutable: true}, conflict)
			}
		}
		deleted, err := c.Client.DeletePrefix(ctx, []byte("k"))
		require.ErrorIs(t, err, kvd.ErrConflict)
		require.Zero(t, deleted)
	})
}
