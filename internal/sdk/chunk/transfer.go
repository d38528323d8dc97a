package chunk

import (
	"context"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/attachment"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/storage/layout"
)

// minLentBytes is the size of the smallest batch that is worth a buffer of lent memory.
const minLentBytes = 64 << 10

// transfer passes a batch to its node, through lent memory if the node can read that, and otherwise over gRPC.
func (o *Owners) transfer(ctx context.Context, b *putBatch, remote *conn.Remote) (*kvdv1.PutChunksResponse, error) {
	req := &kvdv1.PutChunksRequest{NamespaceId: o.cluster.Namespace().ID}
	if b.node == b.chunks[0].own {
		req.WrittenBytes = o.unreported.Swap(0)
	}
	if resp, ok, err := o.transferLent(ctx, b, req, remote); ok {
		return resp, err
	}
	data := attachment.Field{Name: "data", Parts: make([][]byte, len(b.chunks))}
	for i, c := range b.chunks {
		data.Parts[i] = c.data()
	}
	req.Chunks = b.describe()
	return remote.BulkEvictable.PutChunks(ctx, req, data)
}

// transferLent is like transfer, given a request without chunks. ok is false if the batch must go over gRPC instead.
//
// After a failed call, the node may read the buffer although it has been reused. The checksums then do not match,
// so the node stores nothing.
func (o *Owners) transferLent(
	ctx context.Context, b *putBatch, template *kvdv1.PutChunksRequest, remote *conn.Remote,
) (resp *kvdv1.PutChunksResponse, ok bool, err error) {
	s := b.node.Live()
	if b.bytes < minLentBytes || !s.CanLend() {
		return nil, false, nil
	}
	buf := o.cluster.Loan.Get()
	if buf == nil {
		return nil, false, nil
	}
	defer buf.Free()
	id, err := buf.LendTo(ctx, s)
	if err != nil {
		return nil, false, err
	}
	buf.Populate(0, b.bytes)
	rest := buf.Bytes()
	for _, c := range b.chunks {
		rest = rest[copy(rest, c.data()):]
	}
	resp, err = remote.Evictable.PutChunks(ctx, &kvdv1.PutChunksRequest{
		NamespaceId:  template.GetNamespaceId(),
		WrittenBytes: template.GetWrittenBytes(),
		Chunks:       b.describe(),
		SessionId:    id,
		LentOffset:   uint64(buf.Offset),
	})
	if err != nil && errors.Is(conn.FromRPC(remote.Addr, err), kvd.ErrInvalid) {
		// The request is well-formed, unless the node expects the data in it.
		err = status.Errorf(codes.Unimplemented, "chunks in lent memory: %s", status.Convert(err).Message())
	}
	return resp, !resp.GetUnread(), err
}

// describe returns the descriptions of the batch's chunks.
func (b *putBatch) describe() []*kvdv1.PutChunksRequest_Chunk {
	chunks := make([]*kvdv1.PutChunksRequest_Chunk, len(b.chunks))
	for i, c := range b.chunks {
		chunks[i] = &kvdv1.PutChunksRequest_Chunk{
			Value:        c.Value.encode(),
			Index:        c.Index + int64(c.i),
			Size:         uint32(len(c.data())),
			Checksum:     layout.ValueSum(c.data()),
			MinValueSize: c.MinValueSize,
		}
	}
	return chunks
}
