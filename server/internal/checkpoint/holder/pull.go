package holder

import (
	"context"
	"errors"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/piece"
)

// parallelPulls is the number of batches of chunks that Pull reads from other nodes at a time.
const parallelPulls = 2

// Pull implements kvdv1.CopiesServer. It gives this node a copy of a sealed piece by reading the
// chunks from its holders, and returns once the copy is durable.
func (s *Service) Pull(ctx context.Context, a *kvdv1.Assignment) (*kvdv1.PullCopyResponse, error) {
	if s.stopping.Load() {
		return nil, errStopping
	}
	id, err := parse(a)
	if err != nil {
		return nil, err
	}
	contents := contentsOf(a.GetPiece())
	if contents.ChunkSize == 0 || contents.Size <= 0 {
		return nil, rpcerr.Invalid("only a sealed piece can be pulled")
	}
	ns, err := s.cfg.Namespaces.NamespaceByID(ctx, id.Namespace)
	if err != nil {
		return nil, err
	}
	// If fetching the data fails, Pull does not delete the file that it creates. The file and its
	// reserved space remain until Sweep learns that the cluster does not need them.
	switch err := s.cfg.Store.Create(ctx, id, contents.ChunkSize, contents.Chunks()); {
	case errors.Is(err, piece.ErrSealed):
		// This request is a retry, and an earlier attempt has already written the whole file.
	case err != nil:
		return nil, toStatus(ctx, err)
	default:
		if err := s.fill(ctx, ns, id, contents); err != nil {
			return nil, err
		}
	}
	if err := s.cfg.Store.Confirm(ctx, id, contents); err != nil {
		return nil, toStatus(ctx, err)
	}
	return &kvdv1.PullCopyResponse{}, nil
}

// fill reads all chunks of a piece from its holders, and writes them to this node's new copy. Each
// chunk may come from a different node, so two damaged copies can yield an intact one.
func (s *Service) fill(ctx context.Context, ns *kvdv1.NamespaceInfo, id piece.ID, contents piece.Contents) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(parallelPulls)
	for first := 0; first < contents.Chunks(); first += layout.RunChunks {
		left := contents.Size - int64(first*contents.ChunkSize)
		batch := piece.Batch{
			Blob:      id.Blob,
			First:     id.First + int64(first),
			ChunkSize: contents.ChunkSize,
			Size:      int(min(left, int64(layout.RunChunks*contents.ChunkSize))),
		}
		group.Go(func() error { return s.pullBatch(ctx, ns, id, batch) })
	}
	return group.Wait()
}

// pullBatch reads one batch of chunks from the piece's holders, verifies it, and starts writing it
// to this node's new copy.
func (s *Service) pullBatch(ctx context.Context, ns *kvdv1.NamespaceInfo, id piece.ID, batch piece.Batch) error {
	b, err := s.buffer.pulled.acquire(ctx, id.Namespace, nil, batch)
	if err != nil {
		return err
	}
	defer b.release()
	checksums := make([]uint64, b.Chunks())
	read := chunks.Read{Namespace: ns, Use: func(c *chunks.Chunk, data *[]byte) {
		i := int(c.Index - b.First)
		checksums[i] = layout.ValueSum(*data)
		copy(b.Data(i), *data)
		protoalias.Buffers.Put(data)
	}}
	for i := range b.Chunks() {
		read.Chunks = append(read.Chunks, chunks.WriteBackChunk(id.Blob, b.First+int64(i), len(b.Data(i))))
	}
	s.cfg.Reader.FromHolders(ctx, read)
	for _, c := range read.Chunks {
		if !c.Used {
			return c.Err
		}
	}
	if !b.Verify(checksums) {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_CORRUPT, "chunks have changed in memory; check this host's RAM")
	}
	b.retain()
	return toStatus(ctx, s.cfg.Store.Write(id, &b.Batch, b.release))
}
