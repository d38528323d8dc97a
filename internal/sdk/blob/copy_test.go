package blob_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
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

func TestCopySharesChunks(t *testing.T) {
	servertest.WithLargeValues(t, 3, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		value := servertest.RandomValue(9500)
		c.Store("0", value, core.ContentType("a/b"), core.Metadata(map[string]string{"x": "y"}), core.TTL(time.Hour))
		first, err := c.Client.Stat(ctx, []byte("0"))
		require.NoError(t, err)
		time.Sleep(time.Second)
		for i := range 8 {
			_, err := c.Client.Rename(ctx, fmt.Append(nil, i), fmt.Append(nil, i+1))
			require.NoError(t, err)
			c.RequireContents(fmt.Sprint(i), nil)
		}
		c.RequireStored(1 + 10)
		records, references := c.Bookkeeping()
		require.Equal(t, 2, records, "only the owner of the chunks and the last copy remain")
		require.Equal(t, 1, references)
		last, err := c.Client.Stat(ctx, []byte("8"))
		require.NoError(t, err)
		require.True(t, last.CommitTime.After(first.ModTime), "a rename is a new commit")
		last.Version = first.Version
		last.CommitTime = first.CommitTime
		require.Equal(t, first, last, "a rename keeps all attributes")

		info, err := c.Client.Copy(ctx, []byte("8"), []byte("copy"), core.ContentType("c/d"))
		require.NoError(t, err)
		require.Equal(t, first.Digest, info.Digest)
		require.Less(t, c.Usage().Bytes, int64(10000), "shared chunks are charged once")
		c.Store("8", []byte("other"))
		c.RequireStored(2 + 10)
		require.Greater(t, c.Usage().Bytes, int64(9500), "and for as long as a copy needs them")
		c.RequireContents("copy", value)
		info, err = c.Client.Stat(ctx, []byte("copy"))
		require.NoError(t, err)
		require.Equal(t, "c/d", info.ContentType)
		require.Equal(t, first.Metadata, info.Metadata)
		require.Equal(t, first.Expires, info.Expires)

		c.Delete("8", "copy")
		c.RequireNothingLeft()
	})
}

func TestCopyFailuresChangeNothing(t *testing.T) {
	servertest.WithLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		src, dst := []byte("src"), []byte("dst")
		for _, size := range []int{10, 3000} {
			value := servertest.RandomValue(size)
			version := c.Store("src", value)
			other := c.Store("dst", []byte("other"))
			rename := func(from, to []byte, opts ...core.WriteOption) error {
				_, err := c.Client.Rename(ctx, from, to, opts...)
				return err
			}
			require.ErrorIs(t, rename(src, src), kvd.ErrInvalid)
			require.ErrorIs(t, rename([]byte("absent"), dst), kvd.ErrNotFound)
			require.ErrorIs(t, rename(src, nil), kvd.ErrInvalid)
			var conflict *kvd.ConflictError
			require.ErrorAs(t, rename(src, dst, core.IfAbsent()), &conflict)
			require.Equal(t, kvd.ConflictError{Current: other}, *conflict)
			require.ErrorAs(t, rename(src, dst, core.IfSourceVersion(version+1)), &conflict)
			require.Equal(t, kvd.ConflictError{Current: version, Source: true}, *conflict)
			_, err := c.Client.Put(ctx, dst, nil, core.IfSourceVersion(version))
			require.ErrorIs(t, err, kvd.ErrInvalid)
			c.RequireContents("src", value)
			c.RequireContents("dst", []byte("other"))

			require.NoError(t, rename(src, dst, core.IfSourceVersion(version), core.IfVersion(other)))
			_, err = c.Client.Copy(ctx, dst, dst, core.ContentType("a/b"))
			require.NoError(t, err)
			time.Sleep(3 * servertest.ChunkGrace)
			c.RequireContents("dst", value)
			c.Delete("dst")
		}
		c.RequireNothingLeft()
	})
}

func TestCopyOntoItselfKeepsConcurrentWrites(t *testing.T) {
	servertest.WithLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		for i := range 10 {
			c.Store("key", servertest.RandomValue(3000))
			var wg sync.WaitGroup
			wg.Go(func() {
				if _, err := c.Client.Copy(ctx, c.Key, c.Key, core.ContentType("a/b")); err != nil {
					t.Error(err)
				}
			})
			newer := fmt.Append(nil, i)
			c.Store("key", newer)
			wg.Wait()
			c.RequireContents("key", newer)
		}
	})
}

// The reference keeps the chunks from the moment it is added, and ends if the copy never commits.
func TestCopyOutlivesSourceOrItsClient(t *testing.T) {
	servertest.WithLargeValues(t, 3, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		value := servertest.RandomValue(5000)
		for _, dies := range []bool{false, true} {
			c.Store("src", value)
			copier := c.Dial()
			r, err := copier.Open(ctx, []byte("src"))
			require.NoError(t, err)
			w, err := copier.Create(ctx, []byte("dst"))
			require.NoError(t, err)
			_, _ = w.Write([]byte("<"))
			require.NoError(t, w.CopyRange(r, 1500, 2000))
			_, _ = w.Write([]byte(">"))
			require.NoError(t, r.Close())
			c.Delete("src")
			c.RequireStored(5)
			if dies {
				require.NoError(t, copier.Close())
			} else {
				require.NoError(t, w.Close())
				require.Zero(t, w.Info().Digest)
				c.RequireContents("dst", slices.Concat([]byte("<"), value[1500:3500], []byte(">")))
				c.Delete("dst")
			}
			c.RequireNothingLeft()
		}
	})
}

func TestCopyOfCollectedValueFails(t *testing.T) {
	servertest.WithLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		c.Store("src", servertest.RandomValue(3000))
		r, err := c.Client.Open(ctx, []byte("src"))
		require.NoError(t, err)
		require.NoError(t, r.Close())
		c.Delete("src")
		c.RequireNothingLeft()
		w, err := c.Client.Create(ctx, []byte("dst"))
		require.NoError(t, err)
		require.ErrorIs(t, w.CopyRange(r, 0, 3000), kvd.ErrChanged)
		require.ErrorIs(t, w.Close(), kvd.ErrChanged)
		c.RequireNothingLeft()
	})
}

func TestAppend(t *testing.T) {
	servertest.WithLargeValues(t, 3, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		var want []byte
		add := func(data []byte, opts ...core.WriteOption) {
			info, err := c.Client.Append(ctx, c.Key, data, opts...)
			require.NoError(t, err)
			want = append(want, data...)
			require.EqualValues(t, len(want), info.Size)
		}
		add([]byte("inline"), core.IfAbsent(), core.ContentType("a/b"))
		add(servertest.RandomValue(20000))
		chunks := c.Usage().Chunks
		add(servertest.RandomValue(1500))
		require.Equal(t, chunks+2, c.Usage().Chunks, "existing chunks are not written again")
		_, err := c.Client.Append(ctx, c.Key, want, core.IfVersion(1))
		require.ErrorIs(t, err, kvd.ErrConflict)

		for i := range 100 {
			add(servertest.RandomValue(i + 1))
		}
		time.Sleep(3 * servertest.ChunkGrace)
		c.RequireContents("key", want)
		resp, err := c.KVClient(c.LeaderOf(c.ShardOf(c.Key))).Get(ctx, &kvdv1.GetRequest{NamespaceId: 1, Key: c.Key})
		require.NoError(t, err)
		m, err := layout.DecodeManifest(resp.GetManifest())
		require.NoError(t, err)
		require.Less(t, len(m.Extents), 25, "small extents are coalesced")
		records, references := c.Bookkeeping()
		require.Equal(t, len(m.Extents), records, "earlier versions leave nothing behind")
		require.Equal(t, len(m.Extents)-1, references)
		info, err := c.Client.Stat(ctx, c.Key)
		require.NoError(t, err)
		require.Equal(t, "a/b", info.ContentType)

		w, err := c.Client.OpenAppend(ctx, c.Key)
		require.NoError(t, err)
		add([]byte("first"))
		require.ErrorIs(t, w.Close(), kvd.ErrConflict)

		var wg sync.WaitGroup
		for i := range byte(5) {
			wg.Go(func() {
				if _, err := c.Client.Append(ctx, c.Key, []byte{i}); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
		v, err := c.Client.Get(ctx, c.Key)
		require.NoError(t, err)
		require.Equal(t, want, v.Data[:len(want)])
		require.ElementsMatch(t, []byte{0, 1, 2, 3, 4}, v.Data[len(want):])
		c.Delete("key")
		c.RequireNothingLeft()
	})
}

func TestReaderHoldsValue(t *testing.T) {
	servertest.WithLargeValues(t, 3, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		value := servertest.RandomValue(4000)
		c.Store("src", value)
		_, err := c.Client.Rename(ctx, []byte("src"), c.Key)
		require.NoError(t, err)
		reader := c.Dial()
		r, err := reader.Open(ctx, c.Key)
		require.NoError(t, err)
		c.RequireStored(1 + 4)
		shard := c.Nodes[0].Store.Replicas.Get(c.ShardOf(c.Key))
		applied := shard.AppliedIndex()
		time.Sleep(3 * servertest.ChunkGrace)
		require.Equal(t, applied, shard.AppliedIndex(), "holding a current value writes nothing")

		c.Delete("key")
		time.Sleep(20 * servertest.ChunkGrace)
		got, err := io.ReadAll(r)
		require.NoError(t, err)
		require.Equal(t, value, got)

		require.NoError(t, reader.Close()) // the client dies with the Reader open
		c.RequireNothingLeft()
		require.NoError(t, r.Close())
	})
}

func TestCopyBetweenNamespacesMovesBytes(t *testing.T) {
	servertest.WithLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		c.Store("src", servertest.RandomValue(3000))
		source := c.Client
		r, err := source.Open(ctx, []byte("src"))
		require.NoError(t, err)
		c.UseNamespace(admin.NamespaceSpec{Name: "other"})
		w, err := c.Client.Create(ctx, c.Key)
		require.NoError(t, err)
		require.NoError(t, w.CopyRange(r, 0, 3000))
		require.NoError(t, errors.Join(w.Close(), r.Close()))
		_, err = source.Delete(ctx, []byte("src"))
		require.NoError(t, err)
		c.RequireStored(1 + 3)
		c.RequireValue(3000)
	})
}

// A rename that cannot delete its source says so, and leaves the value under both keys.
func TestRenameInterruptedBetweenSteps(t *testing.T) {
	servertest.WithLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		value := servertest.RandomValue(3000)
		c.Store("src", value)
		writer := c.Client
		c.Client = c.Dial()
		// The rename is canceled as soon as it has written the destination.
		renameCtx, cancel := context.WithCancel(ctx)
		defer cancel()
		interrupted := stepContext{renameCtx, func() {
			if writer.Stats().Writes == 2 {
				cancel()
			}
		}}
		info, err := writer.Rename(interrupted, []byte("src"), []byte("dst"))
		require.ErrorIs(t, err, kvd.ErrSourceRemains)
		require.False(t, core.Retryable(err))
		require.EqualValues(t, 3000, info.Size)
		require.NoError(t, writer.Close())
		c.RequireStored(2 + 3)
		c.RequireContents("src", value)
		c.RequireContents("dst", value)

		_, err = c.Client.Rename(ctx, []byte("src"), []byte("dst"))
		require.NoError(t, err)
		c.RequireStored(1 + 3)
		c.RequireContents("dst", value)
	})
}

// stepContext calls a function before each request, when the SDK looks for the caller's deadline.
type stepContext struct {
	context.Context
	beforeRequest func()
}

func (c stepContext) Deadline() (time.Time, bool) {
	c.beforeRequest()
	return c.Context.Deadline()
}

func TestBackupOfComposedAndDamagedValues(t *testing.T) {
	servertest.WithLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		c.Store("key", servertest.RandomValue(1500))
		appended, err := c.Client.Append(ctx, c.Key, []byte("tail"))
		require.NoError(t, err)
		want := append(servertest.RandomValue(1500), "tail"...)
		a, err := admin.Dial(c.ClientConfig.Config)
		require.NoError(t, err)
		defer func() { require.NoError(t, a.Close()) }()
		importer, err := a.NewImporter(ctx)
		require.NoError(t, err)
		e, err := a.OpenExport(ctx, c.ShardOf(c.Key))
		require.NoError(t, err)
		defer e.Close(ctx)
		c.Delete("key")
		time.Sleep(10 * servertest.ChunkGrace) // the export's hold also keeps the value's references

		items, err := e.Next(ctx)
		require.NoError(t, err)
		m, err := layout.DecodeManifest(items[0].GetValue())
		require.NoError(t, err)
		contents := func(w io.Writer) error {
			for span := range m.Spans(0, m.Size) {
				data, err := e.Span(ctx, importer.Cluster(), items[0], adminSpan(span))
				require.NoError(t, err)
				_, _ = w.Write(data)
			}
			return nil
		}
		for identical := range 2 {
			resp, err := importer.ImportLarge(ctx, items[0], contents)
			require.NoError(t, err)
			require.EqualValues(t, identical, resp.GetIdentical())
		}
		c.RequireContents("key", want)
		restored, err := c.Client.Stat(ctx, c.Key)
		require.NoError(t, err)
		require.Equal(t, appended.ETag, restored.ETag)

		begun, err := kvdv1.NewBlobsClient(c.Conns[0]).Begin(ctx, &kvdv1.BeginBlobRequest{NamespaceId: 1, Key: c.Key})
		require.NoError(t, err)
		m = layout.Manifest{ID: layout.ValueID(begun.GetId()), Size: 10, ChunkSize: 5}
		_, err = c.KVClient(0).Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: c.Key, Value: m.Encode(), Manifest: true})
		require.NoError(t, err)
		damaged := &kvdv1.BackupItem{NamespaceId: 1, Key: c.Key, Value: m.Encode()}
		_, err = e.Span(ctx, importer.Cluster(), damaged, adminSpan(m.SpanAt(0)))
		require.ErrorIs(t, err, kvd.ErrCorrupt, "a new export would not help")
	})
}
