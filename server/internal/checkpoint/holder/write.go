package holder

import (
	"context"
	"log/slog"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/bufpool"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/piece"
)

// A batchInput says how to get the data of a batch of chunks. Either data or read is set.
type batchInput struct {
	// data has the concatenated chunks, if the request carries them.
	data []byte
	// read copies the chunks from the sender's memory into a buffer, and returns the name of the
	// transport that it used.
	read func(*incomingBatch, *buffer) (transport string, err error)
	// buffers, if not nil, has the memory that read fills without a copy.
	buffers *bufpool.Pool
}

// An incomingBatch is a validated request to add a batch of chunks to a file that a client is still
// writing.
type incomingBatch struct {
	*openCopy
	namespace *kvdv1.NamespaceInfo
	batch     *kvdv1.ChunkBatch
	trace     logutil.Trace
}

func (s *Service) logIfSlow(d *incomingBatch) {
	if d.trace.Elapsed() >= logutil.SlowWrite {
		s.cfg.Logger.Warn("slow write of chunks",
			slog.String("namespace", d.namespace.GetName()),
			slog.Any("bytes", d.batch.GetSize()),
			slog.Any("last_holder", d.lastHolder()),
			d.trace.Attr())
	}
}

// Write implements kvdv1.HolderServer. It receives a batch whose data is in the writer's request, and
// does not retain the request's memory.
func (s *Service) Write(ctx context.Context, req *kvdv1.WriteChunksRequest) (*kvdv1.WriteChunksResponse, error) {
	release, err := s.cfg.Limiter.Acquire(auth.FromContext(ctx).Account(), admission.Request(len(req.GetData())))
	if err != nil {
		return nil, err
	}
	defer release()
	return s.fromWriter(ctx, req.GetBatch(), batchInput{data: req.GetData()})
}

// WriteLent implements kvdv1.HolderServer. It receives a batch from the shared memory of a writer
// on this host.
func (s *Service) WriteLent(
	ctx context.Context, req *kvdv1.WriteLentChunksRequest,
) (*kvdv1.WriteChunksResponse, error) {
	read := func(_ *incomingBatch, b *buffer) (string, error) {
		offset := req.GetOffset()
		for i := range b.Chunks() {
			if err := s.cfg.Sessions.ReadLent(ctx, req.GetSessionId(), b.Data(i), offset); err != nil {
				return "", err
			}
			offset += uint64(len(b.Data(i)))
		}
		return "shm", nil
	}
	return s.fromWriter(ctx, req.GetBatch(), batchInput{read: read})
}

// fromWriter stores a writer's batch and forwards it to the piece's other holders. It returns once
// all holders have the chunks in memory. If another holder fails, the response names that node, so
// that the writer avoids it for its next pieces.
func (s *Service) fromWriter(
	ctx context.Context, batch *kvdv1.ChunkBatch, from batchInput,
) (*kvdv1.WriteChunksResponse, error) {
	d, err := s.newIncomingBatch(ctx, batch)
	if err != nil {
		return nil, err
	}
	if p := auth.FromContext(ctx); d.owner != p.Owner() || !d.isFirst() {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_DENIED, "%v has not opened this piece on this node", p)
	}
	d.arrivals.Store(batch.GetFirstChunk(), time.Now())
	defer d.arrivals.Delete(batch.GetFirstChunk())
	defer s.logIfSlow(d)
	s.writes.begin()
	defer s.writes.end(d.batch.GetSize())
	b, err := s.receive(ctx, d, s.buffer.fromWriters, from)
	if err != nil {
		return nil, err
	}
	if b == nil {
		return &kvdv1.WriteChunksResponse{Unread: true}, nil
	}
	defer b.release()
	shuttingDown := d.shuttingDown.Load()
	for _, other := range d.piece.GetCopies()[1:] {
		d.trace.Enter("forward")
		err := s.cfg.Chunks.Call(ctx, other.GetNodeId(), func(ctx context.Context, conn grpc.ClientConnInterface) error {
			resp, err := forward(ctx, kvdv1.NewHolderClient(conn), d, b, other.GetId())
			shuttingDown = shuttingDown || resp.GetShuttingDown()
			return err
		})
		if ctx.Err() != nil {
			return nil, toStatus(ctx, ctx.Err())
		}
		if err != nil {
			return &kvdv1.WriteChunksResponse{FailedNode: other.GetNodeId(), Failure: rpcerr.Item(err).GetMessage()}, nil
		}
	}
	s.cfg.Traffic.AddWritten(d.namespace, int(batch.GetSize()))
	s.chains.add(d.lastHolder(), batch.GetSize())
	return &kvdv1.WriteChunksResponse{ShuttingDown: shuttingDown}, nil
}

// forward passes a batch of chunks to another node that must store it. It first sends only the
// batch's address, for a one-sided READ. If that is impossible or the holder fails to read the
// memory, it sends the data over gRPC.
func forward(
	ctx context.Context, to kvdv1.HolderClient, d *incomingBatch, b *buffer, copyID uint64,
) (*kvdv1.WriteChunksResponse, error) {
	batch := proto.CloneOf(d.batch)
	batch.CopyId = copyID
	if b.slot != nil && d.namespace.GetOneSided() {
		at := b.slot.Place()
		resp, err := to.Forward(ctx, &kvdv1.ForwardChunksRequest{Batch: batch, Region: at.Region, Offset: at.Offset})
		if !resp.GetUnread() {
			return resp, err
		}
	}
	return to.Forward(ctx, &kvdv1.ForwardChunksRequest{Batch: batch, Data: b.pack()})
}

// Forward implements kvdv1.HolderServer. It receives a batch of chunks from the first holder, the
// node to which the client sent them. It does not retain the request's memory.
func (s *Service) Forward(ctx context.Context, req *kvdv1.ForwardChunksRequest) (*kvdv1.WriteChunksResponse, error) {
	d, err := s.newIncomingBatch(ctx, req.GetBatch())
	if err != nil {
		return nil, err
	}
	from := batchInput{data: req.GetData()}
	if len(from.data) == 0 {
		first := d.piece.GetCopies()[0].GetNodeId()
		from.buffers = s.cfg.Chunks.Buffers(ctx, first, d.namespace)
		from.read = func(d *incomingBatch, b *buffer) (string, error) {
			reads := make([]rdma.Read, b.Chunks())
			for i := range reads {
				offset := req.GetOffset() + uint64(b.Offset(i))
				reads[i] = rdma.Read{Region: rdma.RegionID(req.GetRegion()), Offset: offset, Dst: b.Data(i)}
			}
			return s.cfg.Chunks.ReadMemory(ctx, first, d.namespace, reads)
		}
	}
	defer s.logIfSlow(d)
	s.writes.begin()
	defer s.writes.end(d.batch.GetSize())
	b, err := s.receive(ctx, d, s.buffer.fromHolders, from)
	if err != nil {
		return nil, err
	}
	if b != nil {
		b.release()
	}
	return &kvdv1.WriteChunksResponse{Unread: b == nil, ShuttingDown: d.shuttingDown.Load()}, nil
}

// findOpen checks that the caller may write to a namespace, and returns one of its open copies.
func (s *Service) findOpen(
	ctx context.Context, namespace uint32, copyID uint64,
) (*openCopy, *kvdv1.NamespaceInfo, error) {
	ns, err := auth.FromContext(ctx).AuthorizeID(ctx, s.cfg.Namespaces, meta.RightWrite, namespace)
	if err != nil {
		return nil, nil, err
	}
	s.mu.Lock()
	c := s.open[copyID]
	s.mu.Unlock()
	if c == nil || c.id.Namespace != ns.GetId() {
		return nil, nil, rpcerr.New(kvdv1.ErrorDetail_REASON_READ_ONLY,
			"copy %016x is not open here; the node has restarted, or the blob is no longer open", copyID)
	}
	return c, ns, nil
}

// newIncomingBatch finds the open copy that a batch is for, and validates the batch's size.
func (s *Service) newIncomingBatch(ctx context.Context, batch *kvdv1.ChunkBatch) (*incomingBatch, error) {
	c, ns, err := s.findOpen(ctx, batch.GetNamespaceId(), batch.GetCopyId())
	if err != nil {
		return nil, err
	}
	contents := piece.Contents{ChunkSize: int(c.piece.GetChunkSize()), Size: int64(batch.GetSize())}
	if n := contents.Chunks(); n == 0 || n > layout.RunChunks || n != len(batch.GetChecksums()) {
		return nil, rpcerr.Invalid("a batch has %d bytes and %d checksums; it needs one for each of 1 to %d chunks",
			batch.GetSize(), len(batch.GetChecksums()), layout.RunChunks)
	}
	return &incomingBatch{openCopy: c, namespace: ns, batch: batch, trace: logutil.StartTrace("buffer")}, nil
}

// receive copies a batch into a buffer, verifies its checksums and starts writing it to the drive.
// The caller must release the buffer. receive returns neither a buffer nor an error if it could not
// read intact data from the sender's memory; the sender then repeats the request with the data.
func (s *Service) receive(ctx context.Context, d *incomingBatch, share share, from batchInput) (*buffer, error) {
	size := int(d.batch.GetSize())
	if from.read == nil && len(from.data) != size {
		return nil, rpcerr.Invalid("a batch of %d bytes has come with %d", size, len(from.data))
	}
	b, err := share.acquire(ctx, d.id.Namespace, from.buffers, piece.Batch{
		Blob:      d.id.Blob,
		First:     d.batch.GetFirstChunk(),
		ChunkSize: int(d.piece.GetChunkSize()),
		Size:      size,
	})
	if err != nil {
		return nil, err
	}
	defer b.release()
	d.trace.Enter("receive")
	transport := "grpc"
	if from.read == nil {
		b.unpack(from.data)
	} else {
		transport, err = from.read(d, b)
	}
	switch intact := err == nil && b.Verify(d.batch.GetChecksums()); {
	case !intact && from.read != nil:
		return nil, nil
	case !intact:
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_CORRUPT,
			"chunks have arrived with wrong checksums; check the memory of both hosts")
	}
	s.received.WithLabelValues(d.namespace.GetName(), transport).Add(float64(size))
	b.retain()
	if err := s.cfg.Store.Write(d.id, &b.Batch, b.release); err != nil {
		return nil, toStatus(ctx, err)
	}
	b.retain()
	return b, nil
}
