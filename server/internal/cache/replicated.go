package cache

import (
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/auth"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// Replicas reads replicated values. *kv.Service implements it.
type Replicas interface {
	Get(ctx context.Context, p auth.Principal, req *kvdv1.GetRequest) (*kvdv1.GetResponse, error)
}

// fetchReplicated serves a request with MODE_READ_REPLICATED.
func (s *Service) fetchReplicated(stream kvdv1.Cache_FetchServer, req *kvdv1.FetchRequest, r *reply) error {
	ctx := stream.Context()
	chunks, size, err := parseChunks(req, func(c *chunk, wanted *kvdv1.FetchRequest_Chunk) bool {
		c.size = int(wanted.GetSize())
		return layout.IsChunkKey(wanted.GetKey()) && wanted.GetSize() > 0 && wanted.GetSize() <= layout.MaxFetchBytes
	})
	if err != nil {
		return err
	}
	release, err := s.admit(ctx, len(chunks), size)
	if err != nil {
		return err
	}
	defer release()
	parallel(chunks, maxDiskReads, func(c *chunk) {
		key := req.GetChunks()[c.result.GetPosition()].GetKey()
		if err := s.readReplicated(ctx, req.GetNamespaceId(), key, c, r); err != nil {
			c.fail(err)
		}
	})
	return send(stream, &kvdv1.FetchResponse{Done: true}, chunks)
}

// readReplicated reads a chunk from the node's replica, however stale, because chunks never change.
// Unlike a cached chunk, it is verified here: damage to a replica must be noticed and repaired.
func (s *Service) readReplicated(ctx context.Context, namespace uint32, key []byte, c *chunk, r *reply) error {
	req := &kvdv1.GetRequest{NamespaceId: namespace, Key: key, Consistency: kvdv1.Consistency_CONSISTENCY_STALE, Fallback: "chunk"}
	resp, err := s.cfg.Replicas.Get(ctx, auth.FromContext(ctx), req)
	if err != nil {
		return err
	}
	if len(resp.GetValue()) != c.size {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY, "this replica has no such chunk of %d bytes; ask the leader", c.size)
	}
	c.result.Tier = kvdv1.Tier_TIER_DISK
	if at := resp.GetLocation(); at != nil && r.oneSided {
		r.deliverObject(c, layout.Place{Region: at.GetRegion(), Offset: at.GetOffset()})
	} else {
		r.deliver(c, hashChunk(newBuffer(resp.GetValue()), 0, c.size))
	}
	return nil
}
