package blob

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/write"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// stalledNode never acknowledges a chunk, and reports the blob as closed when it is renewed.
type stalledNode struct {
	kvdv1.BlobsClient
	chunks atomic.Int32
}

// newClient returns a Client whose requests all go to node. Its chunks have one byte.
func newClient(node kvdv1.BlobsClient) *Client {
	return &Client{
		MaxInline:   1,
		CallTimeout: 10 * time.Second,
		Window:      write.NewWindow(machine.Size{}),
		ShardOf:     func([]byte) uint32 { return 1 },
		CallLeader: func(ctx context.Context, _ uint32, rpc RPC) error {
			return rpc(ctx, &conn.Remote{Blobs: node})
		},
	}
}

// window is the number of tiny chunks that fit in a new write.Window.
const window = 4 << 20 / minChunkCost

func (*stalledNode) Begin(
	context.Context, *kvdv1.BeginBlobRequest, ...grpc.CallOption,
) (*kvdv1.BlobResponse, error) {
	return &kvdv1.BlobResponse{Id: make([]byte, 16), TtlMs: 1000}, nil
}

func (*stalledNode) Renew(context.Context, *kvdv1.BlobRequest, ...grpc.CallOption) (*kvdv1.BlobResponse, error) {
	return &kvdv1.BlobResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_BLOB_CLOSED}, nil
}

func (n *stalledNode) PutChunk(
	ctx context.Context, _ *kvdv1.PutChunkRequest, _ ...grpc.CallOption,
) (*kvdv1.WriteResponse, error) {
	if ctx.Err() == nil {
		n.chunks.Add(1)
	}
	<-ctx.Done()
	return nil, ctx.Err()
}

// A Writer limits its unacknowledged chunks, and cannot commit until all are acknowledged.
func TestStalledWriter(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		for _, chunks := range []int{1, 3 * window} {
			node := &stalledNode{}
			w, err := newClient(node).Begin(t.Context(), nil, nil)
			require.NoError(t, err)
			_, _ = w.Write(make([]byte, chunks))
			_, err = w.Finish()
			require.ErrorIs(t, err, ErrExpired)
			require.EqualValues(t, min(chunks, window), node.chunks.Load())
			w.Close()
		}
	})
}

// All Writers together buffer no more than the window and one chunk each, and return their share of
// the window when they fail.
func TestWritersShareWindow(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		const blobs = 5
		node := &stalledNode{}
		client := newClient(node)
		for range 2 {
			node.chunks.Store(0)
			var accepted atomic.Int32
			var writers sync.WaitGroup
			for range blobs {
				w, err := client.Begin(t.Context(), nil, nil)
				require.NoError(t, err)
				writers.Go(func() {
					defer w.Close()
					for err == nil { // until the blob expires
						accepted.Add(1)
						_, err = w.Write([]byte{0})
					}
				})
			}
			synctest.Wait()
			require.EqualValues(t, window, node.chunks.Load())
			require.EqualValues(t, window+blobs, accepted.Load())
			writers.Wait()
		}
	})
}

// electingNode renews blobs, but needs longer than their TTL to store a chunk.
type electingNode struct{ stalledNode }

func (*electingNode) Renew(context.Context, *kvdv1.BlobRequest, ...grpc.CallOption) (*kvdv1.BlobResponse, error) {
	return &kvdv1.BlobResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED}, nil
}

func (*electingNode) PutChunk(
	ctx context.Context, _ *kvdv1.PutChunkRequest, _ ...grpc.CallOption,
) (*kvdv1.WriteResponse, error) {
	select {
	case <-time.After(3 * time.Second):
		return &kvdv1.WriteResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED}, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func TestChunkOutlastsElection(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		w, err := newClient(&electingNode{}).Begin(t.Context(), nil, nil)
		require.NoError(t, err)
		defer w.Close()
		_, err = w.Write([]byte("x"))
		require.NoError(t, err)
		_, err = w.Finish()
		require.NoError(t, err)
	})
}
