package grpcapi

import (
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/access/auth"
)

// kvService implements kvdv1.KVServer.
type kvService struct {
	kvdv1.UnimplementedKVServer
	*Server
}

func (s kvService) Get(ctx context.Context, req *kvdv1.GetRequest) (*kvdv1.GetResponse, error) {
	return s.backend().KV.Get(ctx, auth.FromContext(ctx), req)
}

func (s kvService) GetMany(ctx context.Context, req *kvdv1.GetManyRequest) (*kvdv1.GetManyResponse, error) {
	return s.backend().KV.GetMany(ctx, auth.FromContext(ctx), req)
}

func (s kvService) List(ctx context.Context, req *kvdv1.ListRequest) (*kvdv1.ListResponse, error) {
	return s.backend().KV.List(ctx, auth.FromContext(ctx), req)
}

func (s kvService) Put(ctx context.Context, req *kvdv1.PutRequest) (*kvdv1.WriteResponse, error) {
	return s.backend().KV.Put(ctx, auth.FromContext(ctx), req)
}

func (s kvService) Delete(ctx context.Context, req *kvdv1.DeleteRequest) (*kvdv1.WriteResponse, error) {
	return s.backend().KV.Delete(ctx, auth.FromContext(ctx), req)
}

func (s kvService) WriteBatch(ctx context.Context, req *kvdv1.BatchRequest) (*kvdv1.WriteResponse, error) {
	return s.backend().KV.WriteBatch(ctx, auth.FromContext(ctx), req)
}

func (s kvService) DeletePage(ctx context.Context, req *kvdv1.DeletePageRequest) (*kvdv1.WriteResponse, error) {
	return s.backend().KV.DeletePage(ctx, auth.FromContext(ctx), req)
}

func (s kvService) Lock(ctx context.Context, req *kvdv1.LockRequest) (*kvdv1.LockResponse, error) {
	return s.backend().KV.Lock(ctx, auth.FromContext(ctx), req)
}

func (s kvService) WaitKey(req *kvdv1.WaitRequest, stream kvdv1.KV_WaitKeyServer) error {
	ctx := stream.Context()
	return s.backend().KV.WaitKey(ctx, auth.FromContext(ctx), req, stream.Send)
}

func (s kvService) WaitLock(req *kvdv1.WaitRequest, stream kvdv1.KV_WaitLockServer) error {
	ctx := stream.Context()
	return s.backend().KV.WaitLock(ctx, auth.FromContext(ctx), req, stream.Send)
}

func (s kvService) OpenWriter(ctx context.Context, req *kvdv1.OpenWriterRequest) (*kvdv1.OpenWriterResponse, error) {
	return s.backend().KV.OpenWriter(ctx, auth.FromContext(ctx), req)
}
