package readthrough

import (
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// Replicas reads replicated values. *kv.Service implements it.
type Replicas interface {
	Get(ctx context.Context, p auth.Principal, req *kvdv1.GetRequest) (*kvdv1.GetResponse, error)
	StageChunk(ctx context.Context, ns *kvdv1.NamespaceInfo, key, dst []byte) (hash uint64, ok bool)
}

// fetchReplicated serves a request for the chunks of replicated values from this node's replicas.
func (s *Server) fetchReplicated(
	stream kvdv1.Cache_FetchServer, ns *kvdv1.NamespaceInfo, req *kvdv1.FetchRequest, r *reply,
) error {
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
	trace := logutil.StartTrace("replica")
	defer s.logIfSlow(ns, req, size, &trace)
	parallel(chunks, maxDiskReads, func(c *chunk) {
		key := req.GetChunks()[c.result.GetPosition()].GetKey()
		if s.stageReplicated(ctx, ns, key, c, r) {
			return
		}
		if err := s.readReplicated(ctx, req.GetNamespaceId(), key, c, r); err != nil {
			c.fail(err)
		}
	})
	if ns.GetOrigin() == "" { // The replicated chunks of a cache namespace are listings.
		countInline(s.cfg.Traffic, ns, chunks)
	}
	trace.Enter("send")
	return send(stream, &kvdv1.FetchResponse{Done: true}, chunks)
}

// stageReplicated reads a chunk from the storage engine's value log into a buffer that the client
// reads directly, and reports whether it did. Only the client verifies the chunk. If the chunk is
// corrupt, the client requests it again over gRPC. This node verifies that second read, and so
// learns of the corruption.
func (s *Server) stageReplicated(ctx context.Context, ns *kvdv1.NamespaceInfo, key []byte, c *chunk, r *reply) bool {
	// The storage engine has a checksum only for the whole chunk, so the client could not verify a
	// part of it. A request for a part is therefore left to readReplicated, which verifies the
	// chunk on this node.
	if c.length < c.size {
		return false
	}
	slot := r.newSlot(c.size)
	if slot == nil {
		return false
	}
	hash, ok := s.replicas.StageChunk(ctx, ns, key, slot.data)
	if !ok {
		slot.release()
		return false
	}
	c.result.Tier = kvdv1.Tier_TIER_DISK
	c.result.Hash = &hash
	r.deliverSlot(c, blocks{buf: slot, length: c.size})
	return true
}

// readReplicated reads and verifies a chunk of a replicated value. Chunks never change, so even a
// stale replica's answer is correct. Only a chunk that seems to be missing needs a linearizable
// read.
func (s *Server) readReplicated(ctx context.Context, namespace uint32, key []byte, c *chunk, r *reply) error {
	req := &kvdv1.GetRequest{
		NamespaceId: namespace,
		Key:         key,
		Consistency: kvdv1.Consistency_CONSISTENCY_STALE,
		Fallback:    "chunk",
	}
	if !r.oneSided {
		req.Range = &kvdv1.ByteRange{Offset: uint32(c.skip), Length: uint32(c.length)}
	}
	resp, err := s.replicas.Get(ctx, auth.FromContext(ctx), req)
	if err == nil && !resp.GetFound() {
		req.Consistency = kvdv1.Consistency_CONSISTENCY_LINEARIZABLE
		resp, err = s.replicas.Get(ctx, auth.FromContext(ctx), req)
	}
	if err != nil {
		return err
	}
	if !resp.GetFound() {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_ORIGIN_CHANGED, "a chunk of the value no longer exists")
	}
	if size := max(int(resp.GetChunkLength()), len(resp.GetValue())); size != c.size {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_CORRUPT, "a chunk of the value has %d bytes, want %d", size, c.size)
	}
	c.result.Tier = kvdv1.Tier_TIER_DISK
	if resp.GetChunkInMemory() {
		c.result.Tier = kvdv1.Tier_TIER_MEMORY
	}
	switch at := resp.GetLocation(); {
	case !r.oneSided:
		r.deliverInline(c, func(dst []byte) bool { return copy(dst, resp.GetValue()) == len(dst) })
	case at != nil:
		r.deliverObject(c, layout.Place{Region: at.GetRegion(), Offset: at.GetOffset()})
	default:
		r.deliver(c, hashChunk(newBuffer(resp.GetValue()), 0, c.size))
	}
	return nil
}
