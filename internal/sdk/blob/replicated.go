package blob

import (
	"context"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/storage/layout"
)

// A replicatedSink stores each chunk as a key, through the Raft log of its shard.
type replicatedSink struct {
	ctx          context.Context // the Writer's context
	fail         func(error)
	client       *Client
	target       *kvdv1.BlobRequest
	chunkSize    int
	retryTimeout time.Duration
	puts         *sync.WaitGroup
}

func newReplicatedSink(w *Writer) *replicatedSink {
	return &replicatedSink{
		ctx:          w.ctx,
		fail:         w.fail,
		client:       w.client,
		target:       w.target,
		chunkSize:    w.own.ChunkSize,
		retryTimeout: w.retryTimeout(),
		puts:         &w.tasks,
	}
}

func (s *replicatedSink) newBuffer(int64) *buffer { return newHeapBuffer(s.chunkSize) }

func (s *replicatedSink) store(index int64, b *buffer, _ bool, release func(error)) {
	s.puts.Go(func() {
		chunk := b.share()
		err := s.client.outlastGarbage(s.ctx, func() error { return s.putChunk(index, chunk) })
		if err != nil {
			s.fail(err)
		}
		b.free()
		release(err)
	})
}

func (s *replicatedSink) putChunk(index int64, chunk mem.Buffer) error {
	ctx, cancel := context.WithTimeout(s.ctx, s.retryTimeout)
	defer cancel()
	req := &kvdv1.PutChunkRequest{
		NamespaceId: s.target.GetNamespaceId(),
		Id:          s.target.GetId(),
		Index:       index,
		Data:        chunk.ReadOnlyData(),
	}
	shard := s.client.ShardOf(layout.ChunkKey(layout.ValueID(req.GetId()), index))
	resp, err := call(ctx, s.client, shard, kvdv1.BlobsClient.PutChunk, req, grpc.ForceCodecV2(protoalias.Lend(chunk)))
	if err == nil && resp.GetOutcome() != kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
		return fmt.Errorf("%w: chunk %d already exists with different contents", kvd.ErrCorrupt, index)
	}
	return err
}

func (s *replicatedSink) drain() { s.puts.Wait() }
