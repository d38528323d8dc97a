package writeback

import (
	"context"
	"errors"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/cache/readthrough"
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
	if !ns.HasQueue() {
		return resp, readthrough.ToStatus(s.readWriteIDs(ctx, ns, keys, resp.WriteIds))
	}
	return resp, s.asLeader(ctx, ns, func(ctx context.Context, l *leader) error {
		return lookUpEach(ctx, keys, func(ctx context.Context, i int) error {
			// The queue comes first, so that a change which leaves it meanwhile is found in the origin.
			queuedID, err := l.uploader.queuedWriteID(keys[i])
			if err != nil {
				return rpcerr.FromEngine(err)
			}
			resp.QueuedIds[i] = []byte(queuedID)
			writeID, err := l.uploader.storedWriteID(ctx, keys[i])
			resp.WriteIds[i] = []byte(writeID)
			return err
		})
	})
}

// readWriteIDs sets the write IDs of some keys of a namespace without an upload queue. Another cluster, or a client
// without one, may have written their objects.
func (s *Service) readWriteIDs(ctx context.Context, ns *kvdv1.NamespaceInfo, keys, writeIDs [][]byte) error {
	// Service.origin would require the mark of a writable namespace.
	o, err := s.cfg.Cache.OpenOrigin(ns)
	if err != nil {
		return err
	}
	defer o.Close()
	return lookUpEach(ctx, keys, func(ctx context.Context, i int) error {
		_, writeID, err := inspect(ctx, o, string(keys[i]))
		if errors.Is(err, origin.ErrMisconfigured) {
			return nil // kvd cannot write to this kind of store, so its objects have no IDs
		}
		writeIDs[i] = []byte(writeID)
		return err
	})
}

// lookUpEach calls lookUp concurrently with the index of each key.
func lookUpEach(ctx context.Context, keys [][]byte, lookUp func(context.Context, int) error) error {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(lookupConcurrency)
	for i := range keys {
		g.Go(func() error { return lookUp(ctx, i) })
	}
	return g.Wait()
}

// storedWriteID returns the write ID of a key's object in the origin. It needs no request if the key's record is
// clean and this uploader has made the object. The caller's listing has just confirmed that record.
func (u *uploader) storedWriteID(ctx context.Context, key []byte) (string, error) {
	record, err := u.queue.Record(layout.WriteBackKey(u.scope.Namespace, key))
	if err != nil {
		return "", rpcerr.FromEngine(err)
	}
	if writeID, ok := u.uploadedIDs.Get(record.Version); ok && !record.Dirty {
		return writeID, nil
	}
	_, writeID, err := inspect(ctx, u.origin, string(key))
	return writeID, err
}
