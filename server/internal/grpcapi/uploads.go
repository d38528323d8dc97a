package grpcapi

import (
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/access/auth"
)

// uploadService implements kvdv1.UploadsServer.
type uploadService struct {
	kvdv1.UnimplementedUploadsServer
	*Server
}

func (s uploadService) Begin(ctx context.Context, req *kvdv1.BeginUploadRequest) (*kvdv1.UploadResponse, error) {
	return s.backend().KV.BeginUpload(ctx, auth.FromContext(ctx), req)
}

func (s uploadService) PutChunk(ctx context.Context, req *kvdv1.PutChunkRequest) (*kvdv1.WriteResponse, error) {
	return s.backend().KV.PutChunk(ctx, auth.FromContext(ctx), req)
}

func (s uploadService) Renew(ctx context.Context, req *kvdv1.UploadRequest) (*kvdv1.UploadResponse, error) {
	return s.backend().KV.RenewUpload(ctx, auth.FromContext(ctx), req)
}

func (s uploadService) Abort(ctx context.Context, req *kvdv1.UploadRequest) (*kvdv1.UploadResponse, error) {
	return s.backend().KV.AbortUpload(ctx, auth.FromContext(ctx), req)
}

func (s uploadService) Share(ctx context.Context, req *kvdv1.ShareRequest) (*kvdv1.UploadResponse, error) {
	return s.backend().KV.ShareUploads(ctx, auth.FromContext(ctx), req)
}

func (s uploadService) CommitPart(ctx context.Context, req *kvdv1.CommitPartRequest) (*kvdv1.UploadResponse, error) {
	return s.backend().KV.CommitPart(ctx, auth.FromContext(ctx), req)
}

func (s uploadService) ListParts(ctx context.Context, req *kvdv1.ListPartsRequest) (*kvdv1.ListPartsResponse, error) {
	return s.backend().KV.ListParts(ctx, auth.FromContext(ctx), req)
}

func (s uploadService) ListMultiparts(
	ctx context.Context, req *kvdv1.ListMultipartsRequest,
) (*kvdv1.ListMultipartsResponse, error) {
	return s.backend().KV.ListMultiparts(ctx, auth.FromContext(ctx), req)
}

func (s uploadService) HoldValue(ctx context.Context, req *kvdv1.UploadRequest) (*kvdv1.UploadResponse, error) {
	return s.backend().KV.HoldValue(ctx, auth.FromContext(ctx), req)
}

func (s uploadService) Hold(ctx context.Context, req *kvdv1.HoldUploadsRequest) (*kvdv1.UploadResponse, error) {
	return s.backend().KV.HoldUploads(ctx, auth.FromContext(ctx), req.GetShard())
}

func (s uploadService) FindReleased(ctx context.Context, req *kvdv1.UploadSet) (*kvdv1.ReleasedUploads, error) {
	return s.backend().KV.FindReleased(ctx, req)
}
