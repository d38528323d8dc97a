package server

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"testing"
	"testing/iotest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	testChunkSize = 1000
	testGrace     = time.Second
)

// largeFixture is a cluster with tiny chunks and a client, in virtual time.
type largeFixture struct {
	*testCluster
	cfg core.Config
	sdk *core.Client
	key []byte
}

func withLargeValues(
	t *testing.T, nodes int, f func(*testing.T, context.Context, *largeFixture), change ...func(*Config),
) {
	virtual(t, func(t *testing.T) {
		c := &largeFixture{key: []byte("key")}
		c.testCluster = startCluster(t, nodes, 3, append(change, func(cfg *Config) {
			cfg.MaxInlineBytes, cfg.ChunkGrace = testChunkSize, testGrace
		})...)
		for shard := range uint32(3) {
			c.leaderOf(shard + 1)
		}
		c.cfg = core.Config{Config: kvd.Config{
			Endpoints: []string{c.nodes[0].Address()}, Dialer: testDial, Transport: kvd.TransportGRPC,
		}}
		c.sdk = c.dial()
		f(t, t.Context(), c)
	})
}

func (c *largeFixture) dial() *core.Client {
	cl, err := core.Dial(c.t.Context(), c.cfg)
	require.NoError(c.t, err)
	c.t.Cleanup(func() { require.NoError(c.t, cl.Close()) })
	return cl
}

// randomValue returns pseudorandom bytes. The same size always yields the same bytes.
func randomValue(size int) []byte {
	// The tests generate gigabytes, for which this is several times faster than ChaCha8.
	random := rand.NewPCG(uint64(uint16(size)), 0)
	b := make([]byte, size+8)
	for i := 0; i < size; i += 8 {
		binary.LittleEndian.PutUint64(b[i:], random.Uint64())
	}
	return b[:size:size]
}

// write starts writing randomValue(size) without committing it.
func (c *largeFixture) write(size int, opts ...core.WriteOption) *core.Writer {
	w, err := c.sdk.Create(c.t.Context(), c.key, opts...)
	require.NoError(c.t, err)
	_, err = w.ReadFrom(iotest.OneByteReader(bytes.NewReader(randomValue(size))))
	require.NoError(c.t, err)
	return w
}

func (c *largeFixture) requireValue(size int) {
	c.t.Helper()
	v, err := c.sdk.Get(c.t.Context(), c.key)
	require.NoError(c.t, err)
	require.Equal(c.t, randomValue(size), v.Data)
}

// requireStored waits until unused chunks have been collected, and then checks the number of keys
// on the first node, including chunks.
func (c *largeFixture) requireStored(want int) {
	c.t.Helper()
	time.Sleep(3 * testGrace)
	var keys uint64
	for _, r := range c.nodes[0].store.Replicas.All() {
		m, err := r.Store.Meta()
		require.NoError(c.t, err)
		keys += m.Keys
	}
	require.EqualValues(c.t, want, keys)
}

func TestLargeValueReads(t *testing.T) {
	withLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *largeFixture) {
		buf := make([]byte, 2000)
		for _, size := range []int{0, 1000, 1001, 2000, 14500} {
			want := randomValue(size)
			version, err := c.sdk.Put(ctx, c.key, want)
			require.NoError(t, err)
			c.requireValue(size)
			info, err := c.sdk.Stat(ctx, c.key)
			require.NoError(t, err)
			require.Equal(t, kvd.Info{
				Size:    int64(size),
				Version: version,
				Digest:  layout.Digest(want),
				ModTime: info.ModTime,
				ETag:    info.ETag,
			}, info)

			v, err := c.sdk.GetInto(ctx, c.key, buf)
			require.NoError(t, err)
			require.Equal(t, want, v.Data)
			var listed []string
			for _, opt := range []core.ListOption{{}, core.KeysOnly()} {
				for it, err := range c.sdk.List(ctx, nil, opt) {
					require.NoError(t, err)
					listed = append(listed, fmt.Sprintf("%d %x", it.Size, it.Value))
				}
			}
			require.Equal(t, []string{fmt.Sprintf("%d %x", size, want), fmt.Sprintf("%d ", size)}, listed)

			r, err := c.sdk.Open(ctx, c.key)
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
	withLargeValues(t, 3, func(t *testing.T, ctx context.Context, c *largeFixture) {
		require.NoError(t, c.write(20000).Close())
		c.requireStored(21)
		r, err := c.sdk.Open(ctx, c.key)
		require.NoError(t, err)

		slow := c.write(9000, core.TTL(4*testGrace))
		c.requireStored(21 + 9) // the client renews the open blob, so its chunks are kept
		c.requireValue(20000)
		require.NoError(t, slow.Close())
		old, err := io.ReadAll(r)
		require.NoError(t, err)
		require.Equal(t, randomValue(20000), old)
		require.NoError(t, r.Close())

		c.requireStored(10)
		c.requireValue(9000)
		time.Sleep(2 * time.Second)
		c.requireStored(0) // the value has expired, so its chunks are deleted
	})
}

func TestLargeValueFailedWrites(t *testing.T) {
	var setFree func(uint64)
	withLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *largeFixture) {
		loser, winner := c.write(3000, core.IfAbsent()), c.write(4000, core.IfAbsent())
		require.NoError(t, winner.Close())
		winner.Abort()
		require.ErrorIs(t, loser.Close(), kvd.ErrConflict)
		_, err := c.write(0, core.IfAbsent()).Write(randomValue(3000))
		require.ErrorIs(t, err, kvd.ErrConflict, "a conflict is reported before any chunk is sent")

		truncated := c.write(3000)
		_, _ = truncated.ReadFrom(iotest.ErrReader(io.ErrUnexpectedEOF))
		require.ErrorIs(t, truncated.Close(), io.ErrUnexpectedEOF)

		c.write(3000)
		c.requireStored(5 + 3)
		require.NoError(t, c.sdk.Close()) // simulate a client that dies during its write
		c.sdk = c.dial()

		full := c.write(3500)
		setFree(testMinFree / 2)
		time.Sleep(2 * tickInterval)
		require.ErrorIs(t, full.Close(), kvd.ErrReadOnly)
		c.requireStored(5)
		c.requireValue(4000)
	}, func(cfg *Config) { setFree = withFakeDisk(cfg, 1<<40).free.Store })
}

func TestBlobProtocolMisuse(t *testing.T) {
	withLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *largeFixture) {
		blobs := kvdv1.NewBlobsClient(c.conns[0])
		begin := func() []byte {
			resp, err := blobs.Begin(ctx, &kvdv1.BeginBlobRequest{NamespaceId: 1, Key: c.key})
			require.NoError(t, err)
			return resp.GetId()
		}
		id := begin()
		_, err := blobs.Abort(ctx, &kvdv1.BlobRequest{NamespaceId: 1, Key: c.key, Id: id})
		require.NoError(t, err)
		for _, data := range []string{"first", "second", "first"} {
			resp, err := blobs.PutChunk(ctx, &kvdv1.PutChunkRequest{NamespaceId: 1, Id: id, Data: []byte(data)})
			require.NoError(t, err)
			require.Equal(t, data == "second", resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT)
		}
		_, err = c.kv(0).Delete(ctx, &kvdv1.DeleteRequest{NamespaceId: 1, Key: layout.ChunkKey(layout.ValueID(id), 0)})
		requireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_KEY)
		c.requireStored(0) // the chunk that arrived after the abort is collected

		for _, bad := range [][]byte{{1}, make([]byte, 16)} {
			_, err = blobs.PutChunk(ctx, &kvdv1.PutChunkRequest{NamespaceId: 1, Id: bad})
			requireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
			_, err = c.kv(0).Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: c.key, Value: bad, Manifest: true})
			requireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
		}

		// A plain Put stores a value as ordinary data, even if the value is an encoded manifest.
		m := layout.Manifest{ID: layout.ValueID(begin()), Size: 10, ChunkSize: 5}.Encode()
		_, err = c.sdk.Put(ctx, c.key, m)
		require.NoError(t, err)
		v, err := c.sdk.Get(ctx, c.key)
		require.NoError(t, err)
		require.Equal(t, m, v.Data)
		_, err = c.kv(0).Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: c.key, Value: m, Manifest: true})
		require.NoError(t, err)
		_, err = c.sdk.Get(ctx, c.key)
		require.ErrorIs(t, err, kvd.ErrCorrupt, "the chunks were never written")
	})
}

func TestLargeValueExportHold(t *testing.T) {
	withLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *largeFixture) {
		require.NoError(t, c.write(20000).Close())
		a, err := admin.Dial(c.cfg.Config)
		require.NoError(t, err)
		defer func() { require.NoError(t, a.Close()) }()
		importer, err := a.NewImporter(ctx)
		require.NoError(t, err)
		e, err := a.OpenExport(ctx, c.shardOf(c.key))
		require.NoError(t, err)
		require.EqualValues(t, 1, e.Shard.GetKeys())
		_, err = c.sdk.Delete(ctx, c.key)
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
		c.requireStored(21)
		c.requireValue(20000)
		_, err = e.Span(ctx, importer.Cluster(), items[0], adminSpan(m.SpanAt(0)))
		require.ErrorIs(t, err, admin.ErrExportLost)
	})
}

// A writer that keeps replacing a manifest without chunks must not make every export start over.
func TestExportReportsManifestWithoutChunks(t *testing.T) {
	withLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *largeFixture) {
		commit := func() layout.Manifest {
			begun, err := kvdv1.NewBlobsClient(c.conns[0]).Begin(ctx, &kvdv1.BeginBlobRequest{NamespaceId: 1, Key: c.key})
			require.NoError(t, err)
			m := layout.Manifest{Size: 5000, ChunkSize: testChunkSize, ID: layout.ValueID(begun.GetId())}
			_, err = c.kv(0).Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: c.key, Value: m.Encode(), Manifest: true})
			require.NoError(t, err)
			return m
		}
		m := commit()
		a, err := admin.Dial(c.cfg.Config)
		require.NoError(t, err)
		defer func() { require.NoError(t, a.Close()) }()
		importer, err := a.NewImporter(ctx)
		require.NoError(t, err)
		e, err := a.OpenExport(ctx, c.shardOf(c.key))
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
