package grpcapi

import (
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/access/auth"
)

// blobService implements kvdv1.BlobsServer.
type blobService struct {
	kvdv1.UnimplementedBlobsServer
	*Server
}

func (s blobService) Begin(ctx context.Context, req *kvdv1.BeginBlobRequest) (*kvdv1.BlobResponse, error) {
	return s.backend().KV.BeginBlob(ctx, auth.FromContext(ctx), req)
}

func (s blobService) PutChunk(ctx context.Context, req *kvdv1.PutChunkRequest) (*kvdv1.WriteResponse, error) {
	return s.backend().KV.PutChunk(ctx, auth.FromContext(ctx), req)
}

func (s blobService) Renew(ctx context.Context, req *kvdv1.BlobRequest) (*kvdv1.BlobResponse, error) {
	return s.backend().KV.RenewBlob(ctx, auth.FromContext(ctx), req)
}

func (s blobService) Abort(ctx context.Context, req *kvdv1.BlobRequest) (*kvdv1.BlobResponse, error) {
	return s.backend().KV.AbortBlob(ctx, auth.FromContext(ctx), req)
}

func (s blobService) Share(ctx context.Context, req *kvdv1.ShareRequest) (*kvdv1.BlobResponse, error) {
	return s.backend().KV.ShareBlobs(ctx, auth.FromContext(ctx), req)
}

func (s blobService) CommitPart(ctx context.Context, req *kvdv1.CommitPartRequest) (*kvdv1.BlobResponse, error) {
	return s.backend().KV.CommitPart(ctx, auth.FromContext(ctx), req)
}

func (s blobService) ListParts(ctx context.Context, req *kvdv1.ListPartsRequest) (*kvdv1.ListPartsResponse, error) {
	return s.backend().KV.ListParts(ctx, auth.FromContext(ctx), req)
}

func (s blobService) ListMultiparts(
	ctx context.Context, req *kvdv1.ListMultipartsRequest,
) (*kvdv1.ListMultipartsResponse, error) {
	return s.backend().KV.ListMultiparts(ctx, auth.FromContext(ctx), req)
}

func (s blobService) HoldValue(ctx context.Context, req *kvdv1.BlobRequest) (*kvdv1.BlobResponse, error) {
	return s.backend().KV.HoldValue(ctx, auth.FromContext(ctx), req)
}

func (s blobService) Hold(ctx context.Context, req *kvdv1.HoldBlobsRequest) (*kvdv1.BlobResponse, error) {
	return s.backend().KV.HoldBlobs(ctx, auth.FromContext(ctx), req.GetShard())
}

func (s blobService) FindReleased(ctx context.Context, req *kvdv1.BlobSet) (*kvdv1.ReleasedBlobs, error) {
	return s.backend().KV.FindReleased(ctx, req)
}
