package blob

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/attachment"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// writeTimeout limits a write to a holder whose connection is alive. It is longer than the holder's
// own timeouts for its drive and for the second holder, so that a failure of the second holder is
// not attributed to the first.
const writeTimeout = time.Minute

// minBulkBytes is the size of the smallest request that takes an auxiliary connection.
const minBulkBytes = 128 << 10

// holders sends the chunks of blobs to the nodes that store their pieces. clusterHolders
// implements it.
type holders interface {
	// count returns the number of nodes.
	count() int
	// local returns the IDs of the nodes on this host.
	local(ctx context.Context) []uint64
	// newBuffer returns an empty buffer with a capacity of size bytes.
	newBuffer(ctx context.Context, size int) *buffer
	// readsFiles reports whether a node on this host can take chunks from a session.FileLoan.
	readsFiles(ctx context.Context) bool
	// write sends a batch of chunks, whose data begins at offset in b, to a piece's first holder.
	// Its errors are those of conn.FromRPC.
	write(ctx context.Context, node uint64, batch *kvdv1.ChunkBatch, b *buffer, offset int) (
		*kvdv1.WriteChunksResponse, error)
	// stalled asks the node with an open piece's first copy how long the piece's holders have made no
	// progress for any writer.
	// It also returns for how long the node has held the batch, which is zero if that has not arrived.
	stalled(ctx context.Context, node uint64, batch *kvdv1.ChunkBatch) (stalled, held time.Duration, err error)
	// permanent reports whether an error of write would recur on any node.
	permanent(err error) bool
}

// clusterHolders implements holders with a client's sessions.
type clusterHolders struct {
	cluster *session.Cluster
}

func (h *clusterHolders) count() int { return len(h.cluster.Members.All()) }

func (h *clusterHolders) local(ctx context.Context) (ids []uint64) {
	for _, n := range h.cluster.Members.Local(ctx) {
		ids = append(ids, n.ID)
	}
	return ids
}

func (h *clusterHolders) newBuffer(ctx context.Context, size int) *buffer {
	canBorrow := func(n *session.Node) bool { return n.Live().CanLend() }
	if slices.ContainsFunc(h.cluster.Members.Local(ctx), canBorrow) {
		if b := newLentBuffer(h.cluster.Loan, size); b != nil {
			return b
		}
	}
	return newHeapBuffer(size)
}

func (h *clusterHolders) readsFiles(ctx context.Context) bool {
	canBorrow := func(n *session.Node) bool { return n.Live().CanLendFiles() }
	return slices.ContainsFunc(h.cluster.Members.Local(ctx), canBorrow)
}

func (h *clusterHolders) write(
	ctx context.Context, node uint64, batch *kvdv1.ChunkBatch, b *buffer, offset int,
) (resp *kvdv1.WriteChunksResponse, err error) {
	n, err := h.member(node)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, writeTimeout)
	defer cancel()
	send := func(ctx context.Context, n *session.Node, r *conn.Remote) (err error) {
		resp, err = sendBatch(ctx, n.Live(), r, batch, b, offset)
		return conn.Idempotent(conn.FromRPC(r.Addr, err))
	}
	for delays := h.cluster.NewBackoff(0); ; {
		err := n.TryBulk(ctx, send)
		if !conn.Overloaded(err) || !h.cluster.Pause(ctx, conn.RetryAfter(err)+delays.Next()) {
			return resp, err
		}
	}
}

// sendBatch sends a batch of chunks to a node. If b is in shared memory that the node can map, it
// sends only the offset. Otherwise, or if the node fails to read the memory, it sends the data over
// gRPC. s may be nil.
func sendBatch(
	ctx context.Context, s *session.Session, r *conn.Remote, batch *kvdv1.ChunkBatch, b *buffer, offset int,
) (*kvdv1.WriteChunksResponse, error) {
	if id, start, ok := b.lendTo(ctx, s); ok {
		req := &kvdv1.WriteLentChunksRequest{Batch: batch, SessionId: id, Offset: start + uint64(offset)}
		if resp, err := r.Holder.WriteLent(ctx, req); !resp.GetUnread() {
			return resp, err
		}
	}
	data := b.data[offset:][:batch.GetSize()]
	// A value that does not fill one batch is not worth opening connections for.
	large := batch.GetFirstChunk() >= layout.RunChunks || len(b.data) == cap(b.data)
	if large && len(data) >= minBulkBytes {
		field := attachment.Field{Name: "data", Parts: [][]byte{data}}
		return r.BulkHolder.Write(ctx, &kvdv1.WriteChunksRequest{Batch: batch}, field)
	}
	// The default codec copies the data, because gRPC may still be sending after the call has
	// returned and the buffer has been reused.
	codec := protoalias.Codec
	if b.shared != nil {
		lent := b.shared.Slice(offset, offset+len(data))
		defer lent.Free()
		codec = protoalias.Lend(lent)
	}
	return r.Holder.Write(ctx, &kvdv1.WriteChunksRequest{Batch: batch, Data: data}, grpc.ForceCodecV2(codec))
}

func (h *clusterHolders) stalled(
	ctx context.Context, node uint64, batch *kvdv1.ChunkBatch,
) (stalled, held time.Duration, err error) {
	n, err := h.member(node)
	if err != nil {
		return 0, 0, err
	}
	r, err := n.Remote()
	if err != nil {
		return 0, 0, err
	}
	resp, err := r.Holder.Progress(ctx, &kvdv1.HolderProgressRequest{
		NamespaceId: batch.GetNamespaceId(),
		CopyId:      batch.GetCopyId(),
		FirstChunk:  batch.GetFirstChunk(),
	})
	stalled = time.Duration(resp.GetStalledMs()) * time.Millisecond
	held = time.Duration(resp.GetHeldMs()) * time.Millisecond
	return stalled, held, err
}

func (h *clusterHolders) member(id uint64) (*session.Node, error) {
	n := h.cluster.Members.Node(id)
	if n == nil {
		return nil, fmt.Errorf("%w: node %d is not known to be a member", kvd.ErrUnavailable, id)
	}
	return n, nil
}

func (h *clusterHolders) permanent(err error) bool {
	if h.cluster.Context().Err() != nil {
		return true
	}
	return conn.ReasonOf(err) != kvdv1.ErrorDetail_REASON_CORRUPT && h.cluster.Permanent(err)
}
