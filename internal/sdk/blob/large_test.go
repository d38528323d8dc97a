package blob_test

import (
	"context"
	"fmt"
	"io"
	"io/fs"
	"testing"
	"testing/iotest"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
)

func TestLargeValueReads(t *testing.T) {
	servertest.WithLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		buf := make([]byte, 2000)
		for _, size := range []int{0, 1000, 1001, 2000, 14500} {
			want := servertest.RandomValue(size)
			version, err := c.Client.Put(ctx, c.Key, want)
			require.NoError(t, err)
			c.RequireValue(size)
			info, err := c.Client.Stat(ctx, c.Key)
			require.NoError(t, err)
			require.Equal(t, kvd.Info{
				Size:    int64(size),
				Version: version,
				Digest:  layout.Digest(want),
				ModTime: info.ModTime,
				ETag:    info.ETag,
			}, info)

			v, err := c.Client.GetInto(ctx, c.Key, buf)
			require.NoError(t, err)
			require.Equal(t, want, v.Data)
			var listed []string
			for _, opt := range []core.ListOption{{}, core.KeysOnly()} {
				for it, err := range c.Client.List(ctx, nil, opt) {
					require.NoError(t, err)
					listed = append(listed, fmt.Sprintf("%d %x", it.Size, it.Value))
				}
			}
			require.Equal(t, []string{fmt.Sprintf("%d %x", size, want), fmt.Sprintf("%d ", size)}, listed)

			r, err := c.Client.Open(ctx, c.Key)
			require.NoError(t, err)
			require.NoError(t, iotest.TestReader(r, want))
			_, err = r.ReadAt([]byte{0}, int64(size)+5000)
			require.ErrorIs(t, err, io.EOF)
			_, err = r.Seek(-1, io.SeekStart)
			require.ErrorIs(t, err, kvd.ErrInvalid)
			require.NoError(t, r.Close())
			_, err = r.WriteTo(io.Discard)
			require.ErrorIs(t, err, fs.ErrClosed)
		}
	})
}

func TestLargeValueCollection(t *testing.T) {
	servertest.WithLargeValues(t, 3, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		require.NoError(t, c.BeginWrite(20000).Close())
		c.RequireStored(21)
		r, err := c.Client.Open(ctx, c.Key)
		require.NoError(t, err)

		slow := c.BeginWrite(9000, core.TTL(4*servertest.ChunkGrace))
		c.RequireStored(21 + 9) // the client renews the open blob, so its chunks are kept
		c.RequireValue(20000)
		require.NoError(t, slow.Close())
		old, err := io.ReadAll(r)
		require.NoError(t, err)
		require.Equal(t, servertest.RandomValue(20000), old)
		require.NoError(t, r.Close())

		c.RequireStored(10)
		c.RequireValue(9000)
		time.Sleep(2 * time.Second)
		c.RequireStored(0) // the value has expired, so its chunks are deleted
	})
}

func TestLargeValueFailedWrites(t *testing.T) {
	var setFree func(uint64)
	servertest.WithLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		loser, winner := c.BeginWrite(3000, core.IfAbsent()), c.BeginWrite(4000, core.IfAbsent())
		require.NoError(t, winner.Close())
		winner.Abort()
		require.ErrorIs(t, loser.Close(), kvd.ErrConflict)
		_, err := c.BeginWrite(0, core.IfAbsent()).Write(servertest.RandomValue(3000))
		require.ErrorIs(t, err, kvd.ErrConflict, "a conflict is reported before any chunk is sent")

		truncated := c.BeginWrite(3000)
		_, _ = truncated.ReadFrom(iotest.ErrReader(io.ErrUnexpectedEOF))
		require.ErrorIs(t, truncated.Close(), io.ErrUnexpectedEOF)

		c.BeginWrite(3000)
		c.RequireStored(5 + 3)
		require.NoError(t, c.Client.Close()) // simulate a client that dies during its write
		c.Client = c.Dial()

		full := c.BeginWrite(3500)
		setFree(servertest.MinFreeDisk / 2)
		time.Sleep(2 * server.MaintenanceInterval)
		require.ErrorIs(t, full.Close(), kvd.ErrReadOnly)
		c.RequireStored(5)
		c.RequireValue(4000)
	}, func(cfg *server.Config) { setFree = servertest.UseFakeDisk(cfg, 1<<40).Free.Store })
}

func TestBlobProtocolMisuse(t *testing.T) {
	servertest.WithLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		blobs := kvdv1.NewBlobsClient(c.Conns[0])
		begin := func() []byte {
			resp, err := blobs.Begin(ctx, &kvdv1.BeginBlobRequest{NamespaceId: 1, Key: c.Key})
			require.NoError(t, err)
			return resp.GetId()
		}
		id := begin()
		_, err := blobs.Abort(ctx, &kvdv1.BlobRequest{NamespaceId: 1, Key: c.Key, Id: id})
		require.NoError(t, err)
		for _, data := range []string{"first", "second", "first"} {
			resp, err := blobs.PutChunk(ctx, &kvdv1.PutChunkRequest{NamespaceId: 1, Id: id, Data: []byte(data)})
			require.NoError(t, err)
			require.Equal(t, data == "second", resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT)
		}
		_, err = c.KVClient(0).Delete(ctx, &kvdv1.DeleteRequest{NamespaceId: 1, Key: layout.ChunkKey(layout.ValueID(id), 0)})
		servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_KEY)
		c.RequireStored(0) // the chunk that arrived after the abort is collected

		for _, bad := range [][]byte{{1}, make([]byte, 16)} {
			_, err = blobs.PutChunk(ctx, &kvdv1.PutChunkRequest{NamespaceId: 1, Id: bad})
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
			_, err = c.KVClient(0).Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: c.Key, Value: bad, Manifest: true})
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
		}

		// A plain Put stores a value as ordinary data, even if the value is an encoded manifest.
		m := layout.Manifest{ID: layout.ValueID(begin()), Size: 10, ChunkSize: 5}.Encode()
		_, err = c.Client.Put(ctx, c.Key, m)
		require.NoError(t, err)
		v, err := c.Client.Get(ctx, c.Key)
		require.NoError(t, err)
		require.Equal(t, m, v.Data)
		_, err = c.KVClient(0).Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: c.Key, Value: m, Manifest: true})
		require.NoError(t, err)
		_, err = c.Client.Get(ctx, c.Key)
		require.ErrorIs(t, err, kvd.ErrCorrupt, "the chunks were never written")
	})
}

func TestLargeValueExportHold(t *testing.T) {
	servertest.WithLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		require.NoError(t, c.BeginWrite(20000).Close())
		a, err := admin.Dial(c.ClientConfig.Config)
		require.NoError(t, err)
		defer func() { require.NoError(t, a.Close()) }()
		importer, err := a.NewImporter(ctx)
		require.NoError(t, err)
		e, err := a.OpenExport(ctx, c.ShardOf(c.Key))
		require.NoError(t, err)
		require.EqualValues(t, 1, e.Shard.GetKeys())
		_, err = c.Client.Delete(ctx, c.Key)
		require.NoError(t, err)
		time.Sleep(4 * time.Minute) // long enough that the client must renew its hold on the chunks

		items, err := e.Next(ctx)
		require.NoError(t, err)
		require.Len(t, items, 1)
		m, err := layout.DecodeManifest(items[0].GetValue())
		require.NoError(t, err)
		resp, err := importer.ImportLarge(ctx, items[0], func(w io.Writer) error {
			for span := range m.Spans(0, m.Size) {
				data, err := e.Span(ctx, importer.Cluster(), items[0], adminSpan(span))
				require.NoError(t, err)
				_, _ = w.Write(data)
			}
			return nil
		})
		require.NoError(t, err)
		require.EqualValues(t, 1, resp.GetApplied())
		resp, err = importer.ImportLarge(ctx, items[0], nil)
		require.NoError(t, err)
		require.EqualValues(t, 1, resp.GetIdentical())

		e.Close(ctx)
		time.Sleep(3 * time.Minute)
		c.RequireStored(21)
		c.RequireValue(20000)
		_, err = e.Span(ctx, importer.Cluster(), items[0], adminSpan(m.SpanAt(0)))
		require.ErrorIs(t, err, admin.ErrExportLost)
	})
}

// A writer that keeps replacing a manifest without chunks must not make every export start over.
func TestExportReportsManifestWithoutChunks(t *testing.T) {
	servertest.WithLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		commit := func() layout.Manifest {
			begun, err := kvdv1.NewBlobsClient(c.Conns[0]).Begin(ctx, &kvdv1.BeginBlobRequest{NamespaceId: 1, Key: c.Key})
			require.NoError(t, err)
			m := layout.Manifest{Size: 5000, ChunkSize: servertest.ChunkSize, ID: layout.ValueID(begun.GetId())}
			_, err = c.KVClient(0).Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: c.Key, Value: m.Encode(), Manifest: true})
			require.NoError(t, err)
			return m
		}
		m := commit()
		a, err := admin.Dial(c.ClientConfig.Config)
		require.NoError(t, err)
		defer func() { require.NoError(t, a.Close()) }()
		importer, err := a.NewImporter(ctx)
		require.NoError(t, err)
		e, err := a.OpenExport(ctx, c.ShardOf(c.Key))
		require.NoError(t, err)
		defer e.Close(ctx)
		commit()
		items, err := e.Next(ctx)
		require.NoError(t, err)
		_, err = e.Span(ctx, importer.Cluster(), items[0], adminSpan(m.SpanAt(0)))
		require.ErrorIs(t, err, kvd.ErrCorrupt)
	})
}

func adminSpan(s layout.Span) admin.Span {
	return admin.Span{ID: s.ID, Index: s.Index, ChunkLen: s.ChunkLen, Offset: s.Offset, Length: s.Length}
}
