package grpcapi

import (
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/auth"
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

func (s uploadService) Hold(ctx context.Context, req *kvdv1.HoldUploadsRequest) (*kvdv1.UploadResponse, error) {
	return s.backend().KV.HoldUploads(ctx, auth.FromContext(ctx), req.GetShard())
}

func (s uploadService) FindReleased(ctx context.Context, req *kvdv1.UploadSet) (*kvdv1.UploadSet, error) {
	return s.backend().KV.FindReleased(ctx, req)
}
