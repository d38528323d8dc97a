package writeback

import (
	"context"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// GetWriteIDs implements kvdv1.WriteBackServer. A client needs the IDs to put objects in the order
// of their writes after the cluster has removed their records, and to find those that were written
// concurrently.
func (s *Service) GetWriteIDs(ctx context.Context, req *kvdv1.GetWriteIDsRequest) (*kvdv1.GetWriteIDsResponse, error) {
	ns, err := s.authorizeCache(ctx, meta.RightRead, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	keys := req.GetKeys()
	if len(keys) > layout.MaxCacheBatch {
		return nil, rpcerr.Invalid("get %d write IDs: the limit is %d", len(keys), layout.MaxCacheBatch)
	}
	resp := &kvdv1.GetWriteIDsResponse{WriteIds: make([][]byte, len(keys)), QueuedIds: make([][]byte, len(keys))}
	return resp, s.asLeader(ctx, ns, func(ctx context.Context, l *leader) error {
		g, ctx := errgroup.WithContext(ctx)
		g.SetLimit(lookupConcurrency)
		for i, key := range keys {
			g.Go(func() error {
				// The queue comes first, so that a change which leaves it meanwhile is found in the origin.
				queuedID, err := l.uploader.queuedWriteID(key)
				if err != nil {
					return rpcerr.FromEngine(err)
				}
				resp.QueuedIds[i] = []byte(queuedID)
				_, writeID, err := inspect(ctx, l.origin, string(key))
				resp.WriteIds[i] = []byte(writeID)
				return err
			})
		}
		return g.Wait()
	})
}
