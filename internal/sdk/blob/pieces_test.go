package blob

import (
	"bytes"
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/internal/sdk/write"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const testChunkSize = 3

// A pieceCluster models the leader and the holders of one blob. Requests are reordered, and holders fail.
type pieceCluster struct {
	kvdv1.BlobsClient
	kvdv1.PiecesClient
	t           *testing.T
	pieceChunks int64
	failureRate float64
	writeTime   time.Duration // for which each write occupies the link
	link        chan struct{} // has an element while it is occupied
	othersUntil time.Time     // until when other writers make progress on the link
	hungSince   time.Time     // see hangs
	loan        session.Loan

	mu     sync.Mutex
	rng    *rand.Rand
	pieces map[int64]*modelPiece // by first chunk
	sent   int                   // the bytes of all writes
}

type modelPiece struct {
	*kvdv1.Piece
	chunks map[int64][]byte // those that both holders have
	sealed []byte
}

func (c *pieceCluster) client() *Client {
	return &Client{
		MaxInline:   testChunkSize,
		CallTimeout: 10 * time.Second,
		Window:      write.NewWindow(machine.Size{}),
		DirectoryOf: func([]byte) []byte { return nil },
		ShardOf:     func([]byte) uint32 { return 1 },
		CallLeader: func(ctx context.Context, _ uint32, rpc RPC) error {
			return rpc(ctx, &conn.Remote{Blobs: c, Pieces: c})
		},
		holders: c,
	}
}

// arrive delays a request, and returns a random number. The caller must unlock c.mu.
func (c *pieceCluster) arrive(ctx context.Context) float64 {
	c.mu.Lock()
	delay := time.Duration(c.rng.IntN(1000)) * time.Microsecond
	c.mu.Unlock()
	syncutil.Sleep(ctx, delay) // a request that has been canceled may still take effect
	c.mu.Lock()
	return c.rng.Float64()
}

func (*pieceCluster) Begin(
	context.Context, *kvdv1.BeginBlobRequest, ...grpc.CallOption,
) (*kvdv1.BlobResponse, error) {
	id := layout.ValueID{}.WithPieces()
	return &kvdv1.BlobResponse{Id: id[:], TtlMs: 60_000}, nil
}

func (*pieceCluster) Renew(context.Context, *kvdv1.BlobRequest, ...grpc.CallOption) (*kvdv1.BlobResponse, error) {
	return &kvdv1.BlobResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED}, nil
}

var conflict = &kvdv1.PieceResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT}

func (c *pieceCluster) Open(
	ctx context.Context, req *kvdv1.OpenPieceRequest, _ ...grpc.CallOption,
) (*kvdv1.PieceResponse, error) {
	c.arrive(ctx)
	defer c.mu.Unlock()
	first := req.GetFirstChunk()
	if old := c.pieces[first]; old != nil && (old.sealed != nil || old.GetAttempt() >= req.GetAttempt()) {
		return conflict, nil
	}
	p := &kvdv1.Piece{
		FirstChunk: first,
		Attempt:    req.GetAttempt(),
		MaxChunks:  uint32(min(c.pieceChunks, layout.PieceChunks-first%layout.PieceChunks)),
		Copies:     []*kvdv1.PieceCopy{{Id: req.GetAttempt(), NodeId: 1 + uint64(len(req.GetSlowNodes()))}},
	}
	if req.GetMaxChunks() > 0 {
		p.MaxChunks = min(p.MaxChunks, req.GetMaxChunks())
	}
	c.pieces[first] = &modelPiece{Piece: p, chunks: map[int64][]byte{}}
	return &kvdv1.PieceResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, Piece: p}, nil
}

func (c *pieceCluster) Seal(
	ctx context.Context, req *kvdv1.SealPieceRequest, _ ...grpc.CallOption,
) (*kvdv1.PieceResponse, error) {
	c.arrive(ctx)
	defer c.mu.Unlock()
	p := c.pieces[req.GetFirstChunk()]
	if p == nil || p.GetAttempt() != req.GetAttempt() {
		return conflict, nil
	}
	assert.Nil(c.t, p.sealed)
	if req.GetSize() == 0 {
		delete(c.pieces, req.GetFirstChunk())
	}
	var sums []uint64
	for i := p.GetFirstChunk(); int64(len(p.sealed)) < req.GetSize() && p.chunks[i] != nil; i++ {
		p.sealed = append(p.sealed, p.chunks[i]...)
		sums = append(sums, layout.ValueSum(p.chunks[i]))
	}
	assert.Equal(c.t, layout.PieceSum(sums), req.GetChecksum())
	return &kvdv1.PieceResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED}, nil
}

func (c *pieceCluster) write(
	ctx context.Context, _ uint64, batch *kvdv1.ChunkBatch, b *buffer, offset int,
) (*kvdv1.WriteChunksResponse, error) {
	c.link <- struct{}{}
	syncutil.Sleep(ctx, c.writeTime)
	<-c.link
	if c.hangs(batch) {
		syncutil.Sleep(ctx, writeTimeout)
		return nil, kvd.ErrUnavailable
	}
	luck := c.arrive(ctx)
	defer c.mu.Unlock()
	c.sent += int(batch.GetSize())
	if luck < c.failureRate/2 {
		return &kvdv1.WriteChunksResponse{FailedNode: 2, Failure: "its disk is full"}, nil
	}
	if !slices.Equal(batch.GetChecksums(), checksumsOf(b.data[offset:][:batch.GetSize()], testChunkSize)) {
		return nil, kvd.ErrCorrupt
	}
	for _, p := range c.pieces {
		if p.GetAttempt() != batch.GetCopyId() {
			continue
		}
		index := batch.GetFirstChunk()
		for chunk := range slices.Chunk(b.data[offset:][:batch.GetSize()], testChunkSize) {
			assert.Less(c.t, uint64(index-p.GetFirstChunk()), uint64(p.GetMaxChunks()))
			p.chunks[index] = bytes.Clone(chunk)
			index++
		}
	}
	if luck < c.failureRate {
		return nil, kvd.ErrUnavailable
	}
	return &kvdv1.WriteChunksResponse{}, nil
}

func (c *pieceCluster) stalled(
	_ context.Context, _ uint64, batch *kvdv1.ChunkBatch,
) (stalled, held time.Duration, err error) {
	if c.hangs(batch) {
		held = time.Since(c.hungSince)
	}
	return max(time.Since(c.othersUntil), 0), held, nil
}

// hangs reports whether the batch's holder receives it but never answers. Only the first piece's does.
func (c *pieceCluster) hangs(batch *kvdv1.ChunkBatch) bool {
	return !c.hungSince.IsZero() && batch.GetCopyId() == 1
}

func (*pieceCluster) count() int                     { return 2 * maxSlowSets }
func (*pieceCluster) local(context.Context) []uint64 { return nil }
func (c *pieceCluster) newBuffer(_ context.Context, size int) *buffer {
	return newLentBuffer(&c.loan, size)
}
func (*pieceCluster) permanent(error) bool            { return false }
func (*pieceCluster) readsFiles(context.Context) bool { return true }

// contents returns the bytes of the sealed pieces, which must be adjacent, and the number of other pieces.
func (c *pieceCluster) contents() (data []byte, unsealed int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, first := range slices.Sorted(maps.Keys(c.pieces)) {
		p := c.pieces[first]
		if p.sealed == nil {
			unsealed++
			continue
		}
		require.Len(c.t, data, int(first)*testChunkSize)
		data = append(data, p.sealed...)
	}
	return data, unsealed
}

func (c *pieceCluster) requireValue(m layout.Manifest, want []byte) {
	stored, _ := c.contents()
	var got []byte
	for s := range m.Spans(0, m.Size) {
		got = append(got, stored[int(s.Index)*testChunkSize+s.Offset:][:s.Length]...)
	}
	require.Equal(c.t, string(want), string(got))
}

// withPieces calls f with a Writer, and checks that it frees all buffers.
func withPieces(t *testing.T, seed uint64, failureRate float64, f func(*pieceCluster, *Writer)) {
	testutil.Bubble(t, func(t *testing.T) {
		c := &pieceCluster{t: t, failureRate: failureRate, pieces: map[int64]*modelPiece{}}
		c.link = make(chan struct{}, 1)
		c.rng = rand.New(rand.NewPCG(seed, 1))
		c.pieceChunks = []int64{1, 3, 8, layout.PieceChunks}[seed%4]
		client := c.client()
		w, err := client.Begin(t.Context(), nil, nil)
		require.NoError(t, err)
		f(c, w)
		w.Close()
		require.Zero(t, c.loan.InUse())
		c.loan.Close()
	})
}

func TestPiecesCoverTheValue(t *testing.T) {
	first := testutil.Seed(t)
	for seed := first; seed < first+12; seed++ {
		withPieces(t, seed, 0.05*float64(seed%3), func(c *pieceCluster, w *Writer) {
			rng := rand.New(rand.NewPCG(seed, 2))
			var value []byte
			for range 30 {
				data := make([]byte, 1+rng.IntN(30*testChunkSize))
				for i := range data {
					data[i] = byte('a' + rng.IntN(26))
				}
				write := w.Write
				if rng.IntN(2) == 0 {
					write = func(data []byte) (int, error) { return w.WriteMapped(Mapped{Data: data}) }
				}
				n, err := write(data)
				require.NoError(c.t, err)
				require.Equal(c.t, len(data), n)
				value = append(value, data...)
				clear(data) // No retry may read it again.
				switch rng.IntN(10) {
				case 0:
					m, err := w.Rewind()
					require.NoError(c.t, err)
					c.requireValue(m, value)
					value = nil
				case 1:
					time.Sleep(2 * idleTime)
					_, unsealed := c.contents()
					require.Zero(c.t, unsealed, "an idle Writer has open pieces")
				}
			}
			m, err := w.Finish()
			require.NoError(c.t, err)
			c.requireValue(m, value)
		})
	}
}

func TestWriterGivesUpOnHolders(t *testing.T) {
	withPieces(t, 3, 2, func(c *pieceCluster, w *Writer) {
		_, _ = w.Write(make([]byte, 100*testChunkSize)) // Finish returns the error too
		_, err := w.Finish()
		require.ErrorIs(c.t, err, kvd.ErrUnavailable)
		require.ErrorContains(c.t, err, "node 2 failed last: its disk is full")
	})
}

// save writes a value and checks the result. It returns the time taken, in whole seconds.
func (c *pieceCluster) save(w *Writer, value []byte) time.Duration {
	began := time.Now()
	_, err := w.Write(value)
	require.NoError(c.t, err)
	m, err := w.Finish()
	require.NoError(c.t, err)
	c.requireValue(m, value)
	return time.Since(began).Round(time.Second)
}

// If its own link is slow, a writer tries a few other holders, but sends nothing twice.
func TestSlowLinkCarriesEachBatchOnce(t *testing.T) {
	withPieces(t, 3, 0, func(c *pieceCluster, w *Writer) {
		const batches = (maxSlowSets + 2) * maxBatches
		c.writeTime = 2 * slowAfter
		value := bytes.Repeat([]byte("w"), batches*layout.RunChunks*testChunkSize)
		require.Equal(c.t, batches*c.writeTime, c.save(w, value))
		require.Equal(c.t, len(value), c.sent)

		require.Equal(c.t, []uint64{1, 2, 3}, w.client.slow.recent().nodes())
		time.Sleep(slowMemory)
		require.Empty(c.t, w.client.slow.recent())
	})
}

func TestWriterLeavesAHolderThatHangs(t *testing.T) {
	withPieces(t, 3, 0, func(c *pieceCluster, w *Writer) {
		c.hungSince = time.Now().Add(time.Second) // when the batch arrives
		c.writeTime = time.Second
		require.Equal(c.t, slowAfter+2*c.writeTime, c.save(w, []byte("weights")))
	})
}

func TestWriterStaysWhileItsBatchesQueue(t *testing.T) {
	const largePieces = 3 // a seed with which all batches fit in one piece
	withPieces(t, largePieces, 0, func(c *pieceCluster, w *Writer) {
		c.writeTime = slowAfter - time.Second
		value := bytes.Repeat([]byte("w"), maxBatches*layout.RunChunks*testChunkSize)
		took := c.save(w, value)
		require.Empty(c.t, w.client.slow.recent())
		require.Equal(c.t, maxBatches*c.writeTime, took)
	})
}

func TestWriterStaysWhileOthersMakeProgress(t *testing.T) {
	withPieces(t, 3, 0, func(c *pieceCluster, w *Writer) {
		c.writeTime = 10 * slowAfter
		c.othersUntil = time.Now().Add(c.writeTime)
		require.Equal(c.t, c.writeTime, c.save(w, []byte("weights")))
		require.Empty(c.t, w.client.slow.recent())
	})
}

func TestWriterLeavesOnceOthersStallToo(t *testing.T) {
	withPieces(t, 3, 0, func(c *pieceCluster, w *Writer) {
		const healthy = 7 * time.Second
		c.writeTime = 10 * slowAfter
		c.othersUntil = time.Now().Add(healthy)
		require.Equal(c.t, c.writeTime, c.save(w, []byte("weights")))
		require.Equal(c.t, []uint64{1}, w.client.slow.recent().nodes())
	})
}
