package upload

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
	"github.com/kvd-io/kvd/internal/test/testutil"
)

// stalledNode never acknowledges a chunk, and reports the upload as closed when it is renewed.
type stalledNode struct {
	kvdv1.UploadsClient
	chunks atomic.Int32
}

// newUploader returns an Uploader whose requests all go to node. Its chunks have one byte.
func newUploader(node kvdv1.UploadsClient) *Uploader {
	return &Uploader{
		MaxInline:   1,
		CallTimeout: 10 * time.Second,
		Window:      write.NewWindow(machine.Size{}),
		ShardOf:     func([]byte) uint32 { return 1 },
		CallLeader: func(ctx context.Context, _ uint32, rpc RPC) error {
			return rpc(ctx, &conn.Remote{Uploads: node})
		},
	}
}

// window is the number of tiny chunks that fit in a new write.Window.
const window = 4 << 20 / minChunkCost

func (*stalledNode) Begin(
	context.Context, *kvdv1.BeginUploadRequest, ...grpc.CallOption,
) (*kvdv1.UploadResponse, error) {
	return &kvdv1.UploadResponse{Id: make([]byte, 16), TtlMs: 1000}, nil
}

func (*stalledNode) Renew(context.Context, *kvdv1.UploadRequest, ...grpc.CallOption) (*kvdv1.UploadResponse, error) {
	return &kvdv1.UploadResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_UPLOAD_CLOSED}, nil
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

// An upload limits its unacknowledged chunks, and cannot commit until all are acknowledged.
func TestStalledUpload(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		for _, chunks := range []int{1, 3 * window} {
			node := &stalledNode{}
			u, err := newUploader(node).Begin(t.Context(), nil, nil)
			require.NoError(t, err)
			_, _ = u.Write(make([]byte, chunks))
			_, err = u.Finish()
			require.ErrorIs(t, err, ErrExpired)
			require.EqualValues(t, min(chunks, window), node.chunks.Load())
			u.Close()
		}
	})
}

// All uploads together buffer no more than the window and one chunk each, and return their share of
// the window when they fail.
func TestUploadsShareWindow(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		const uploads = 5
		node := &stalledNode{}
		up := newUploader(node)
		for range 2 {
			node.chunks.Store(0)
			var accepted atomic.Int32
			var writers sync.WaitGroup
			for range uploads {
				u, err := up.Begin(t.Context(), nil, nil)
				require.NoError(t, err)
				writers.Go(func() {
					defer u.Close()
					for err == nil { // until the upload expires
						accepted.Add(1)
						_, err = u.Write([]byte{0})
					}
				})
			}
			synctest.Wait()
			require.EqualValues(t, window, node.chunks.Load())
			require.EqualValues(t, window+uploads, accepted.Load())
			writers.Wait()
		}
	})
}

// electingNode renews uploads, but needs longer than their TTL to store a chunk.
type electingNode struct{ stalledNode }

func (*electingNode) Renew(context.Context, *kvdv1.UploadRequest, ...grpc.CallOption) (*kvdv1.UploadResponse, error) {
	return &kvdv1.UploadResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED}, nil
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
		u, err := newUploader(&electingNode{}).Begin(t.Context(), nil, nil)
		require.NoError(t, err)
		defer u.Close()
		_, err = u.Write([]byte("x"))
		require.NoError(t, err)
		_, err = u.Finish()
		require.NoError(t, err)
	})
}
