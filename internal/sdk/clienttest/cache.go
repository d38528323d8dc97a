package clienttest

import (
	"context"

	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// cacheServer serves a node's replicated chunks, always inline.
type cacheServer struct {
	kvdv1.UnimplementedCacheServer
	node *Node
}

func (s cacheServer) Fetch(stream kvdv1.Cache_FetchServer) error {
	for {
		req, err := stream.Recv()
		if err != nil {
			return err
		}
		var busy bool
		s.node.Cluster.Locked(func() { busy = s.node.Busy })
		if busy {
			detail := &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_EXHAUSTED, RetryAfterMs: 20}
			return FailWith(codes.ResourceExhausted, detail)
		}
		resp := &kvdv1.FetchResponse{Done: true}
		var inline []byte
		for i, wanted := range req.GetChunks() {
			result := &kvdv1.FetchResponse_Result{Position: uint32(i)}
			resp.Results = append(resp.Results, result)
			data, reason := s.read(stream.Context(), wanted)
			if data == nil {
				result.Error = &kvdv1.ItemError{Detail: &kvdv1.ErrorDetail{Reason: reason}, Message: reason.String()}
				continue
			}
			result.Tier = kvdv1.Tier_TIER_DISK
			result.Delivery = kvdv1.FetchResponse_DELIVERY_INLINE
			inline = append(inline, data...)
		}
		err = stream.Send(resp)
		if err == nil && len(inline) > 0 {
			err = stream.Send(&kvdv1.FetchResponse{Data: inline})
		}
		if err != nil {
			return err
		}
	}
}

// read returns the wanted bytes, or nil and the reason.
func (s cacheServer) read(ctx context.Context, wanted *kvdv1.FetchRequest_Chunk) ([]byte, kvdv1.ErrorDetail_Reason) {
	req := &kvdv1.GetRequest{Key: wanted.GetKey(), Consistency: kvdv1.Consistency_CONSISTENCY_STALE}
	resp, err := s.node.Get(ctx, req)
	if err == nil && !resp.GetFound() {
		req.Consistency = kvdv1.Consistency_CONSISTENCY_LINEARIZABLE
		resp, err = s.node.Get(ctx, req)
	}
	data := resp.GetValue()
	switch {
	case err != nil:
		return nil, kvdv1.ErrorDetail_REASON_NOT_LEADER
	case !resp.GetFound():
		return nil, kvdv1.ErrorDetail_REASON_ORIGIN_CHANGED
	case int64(len(data)) != wanted.GetSize():
		return nil, kvdv1.ErrorDetail_REASON_CORRUPT
	}
	if part := wanted.GetRange(); part != nil {
		data = data[part.GetOffset():][:part.GetLength()]
	}
	return data, kvdv1.ErrorDetail_REASON_UNSPECIFIED
}

// healthServer answers probes unless its node is hung.
type healthServer struct {
	healthpb.UnimplementedHealthServer
	node *Node
}

func (s healthServer) Check(
	ctx context.Context, _ *healthpb.HealthCheckRequest,
) (*healthpb.HealthCheckResponse, error) {
	if s.node.hangs() {
		<-ctx.Done()
	}
	return &healthpb.HealthCheckResponse{}, ctx.Err()
}
