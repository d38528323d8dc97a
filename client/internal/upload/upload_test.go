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
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/internal/test/testutil"
)

// stalledNode never acknowledges a chunk, and reports the upload as closed when it is renewed.
type stalledNode struct {
	kvdv1.UploadsClient
	chunks atomic.Int32
	slots  Slots
}

func (n *stalledNode) Slots() Slots { return n.slots }

func (*stalledNode) CallTimeout() time.Duration { return 10 * time.Second }

func (*stalledNode) ShardOf([]byte) uint32 { return 1 }

func (n *stalledNode) Call(ctx context.Context, _ uint32, _ int, rpc RPC) error {
	return rpc(ctx, &conn.Remote{Uploads: n})
}

func (*stalledNode) Begin(context.Context, *kvdv1.BeginUploadRequest, ...grpc.CallOption) (*kvdv1.UploadResponse, error) {
	return &kvdv1.UploadResponse{Id: make([]byte, 16), TtlMs: 1000}, nil
}

func (*stalledNode) Renew(context.Context, *kvdv1.UploadRequest, ...grpc.CallOption) (*kvdv1.UploadResponse, error) {
	return &kvdv1.UploadResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_UPLOAD_CLOSED}, nil
}

func (n *stalledNode) PutChunk(ctx context.Context, _ *kvdv1.PutChunkRequest, _ ...grpc.CallOption) (*kvdv1.WriteResponse, error) {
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
			node := &stalledNode{slots: NewSlots()}
			u, err := Begin(t.Context(), node, &kvdv1.BeginUploadRequest{}, 1)
			require.NoError(t, err)
			_, _ = u.Write(make([]byte, chunks))
			_, err = u.Finish()
			require.ErrorIs(t, err, ErrExpired)
			require.EqualValues(t, min(chunks, window), node.chunks.Load())
			u.Close()
		}
	})
}

func TestUploadsShareSlots(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		node := &stalledNode{slots: NewSlots()}
		var writers sync.WaitGroup
		for range 2 * sharedWindow / window {
			u, err := Begin(t.Context(), node, &kvdv1.BeginUploadRequest{}, 1)
			require.NoError(t, err)
			writers.Go(func() {
				_, _ = u.Write(make([]byte, window))
				_, _ = u.Finish() // waits for the upload to expire
			})
		}
		synctest.Wait()
		require.EqualValues(t, sharedWindow, node.chunks.Load())
		writers.Wait()
		require.Empty(t, node.slots)
	})
}

// electingNode renews uploads, but needs longer than their TTL to store a chunk.
type electingNode struct{ stalledNode }

func (n *electingNode) Call(ctx context.Context, _ uint32, _ int, rpc RPC) error {
	return rpc(ctx, &conn.Remote{Uploads: n})
}

func (*electingNode) Renew(context.Context, *kvdv1.UploadRequest, ...grpc.CallOption) (*kvdv1.UploadResponse, error) {
	return &kvdv1.UploadResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED}, nil
}

func (*electingNode) PutChunk(ctx context.Context, _ *kvdv1.PutChunkRequest, _ ...grpc.CallOption) (*kvdv1.WriteResponse, error) {
	select {
	case <-time.After(3 * time.Second):
		return &kvdv1.WriteResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED}, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func TestChunkOutlastsElection(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		u, err := Begin(t.Context(), &electingNode{stalledNode{slots: NewSlots()}}, &kvdv1.BeginUploadRequest{}, 1)
		require.NoError(t, err)
		defer u.Close()
		_, err = u.Write([]byte("x"))
		require.NoError(t, err)
		_, err = u.Finish()
		require.NoError(t, err)
	})
}
