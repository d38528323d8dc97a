package evictable

import (
	"context"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peerhealth"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// lossRetryDelay is how long a reader waits before it asks again for a chunk that is not known to be lost.
const lossRetryDelay = 50 * time.Millisecond

// ConfirmLoss implements readthrough.Losses.
func (s *Service) ConfirmLoss(ctx context.Context, namespace uint32, c layout.EvictableChunk) error {
	req := &kvdv1.ReportMissingRequest{NamespaceId: namespace, Chunk: encodeChunk(c)}
	route := router.Route{Shard: s.cfg.Shards.ShardOf([]byte(c.Key)), Timeout: 2 * callTimeout}
	resp, err := router.Call(ctx, s.cfg.Router, route, kvdv1.Evictable_ReportMissing_FullMethodName, req, s.ReportMissing)
	if err != nil || resp.GetGone() {
		return err
	}
	return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, lossRetryDelay,
		"node %d has a chunk of %.256q but has not supplied it; retry, since the value counts as lost "+
			"only after that node has been silent for %v", c.Owner, c.Key, peerhealth.DeadAfter)
}

// ReportMissing implements kvdv1.EvictableServer.
func (s *Service) ReportMissing(
	ctx context.Context, req *kvdv1.ReportMissingRequest,
) (*kvdv1.ReportMissingResponse, error) {
	key := req.GetChunk().GetKey()
	r, err := s.cfg.Shards.Barrier(ctx, s.cfg.Shards.ShardOf(key))
	if err != nil {
		return nil, err
	}
	m, version, err := readManifest(r, req.GetNamespaceId(), key)
	if err != nil {
		return nil, err
	}
	c := decodeChunk(req.GetChunk())
	if !m.Names(c) {
		return &kvdv1.ReportMissingResponse{Gone: true}, nil
	}
	if !s.isDead(ctx, c.Owner) && !s.ownerLacks(ctx, req.GetNamespaceId(), c) {
		return &kvdv1.ReportMissingResponse{}, nil
	}
	if err := s.remove(ctx, r, req.GetNamespaceId(), &kvdv1.EvictableRecord{Key: key, Version: version}); err != nil {
		return nil, err
	}
	return &kvdv1.ReportMissingResponse{Gone: true}, nil
}

// readManifest returns the manifest and the version of a key's value, or zeros if it has no manifest.
func readManifest(r *replica.Replica, namespace uint32, key []byte) (m layout.Manifest, version uint64, err error) {
	v, _, err := r.Get(namespace, key)
	switch {
	case err != nil:
		return m, 0, rpcerr.FromEngine(err)
	case r.Retired(): // the read may have seen a partly deleted replica
		return m, 0, rpcerr.NoReplica(r.Number)
	case v.Flags&layout.FlagManifest == 0:
		return m, 0, nil
	}
	m, err = layout.DecodeManifest(v.Data)
	return m, v.Version, err
}

// isDead reports whether a node is no member, or has sent this server no heartbeat for peerhealth.DeadAfter.
func (s *Service) isDead(ctx context.Context, id uint64) bool {
	if id == s.cfg.NodeID {
		return false
	}
	if s.cfg.Members.Node(id) == nil && s.cfg.Meta.CatchUp(ctx) != nil {
		return false // It may have just joined.
	}
	node := s.cfg.Members.Node(id)
	if !isMember(node) {
		return true
	}
	silence, seen := s.cfg.Members.SinceLastSeen(id)
	if !seen {
		silence = min(time.Since(s.started), time.Since(time.UnixMilli(node.GetJoinedUnixMs())))
	}
	return silence >= peerhealth.DeadAfter
}

func isMember(node *kvdv1.NodeRecord) bool { return node != nil && node.GetState() != meta.Removed }

// ownerLacks reports whether a chunk's owner answers that it does not have the chunk.
func (s *Service) ownerLacks(ctx context.Context, namespace uint32, c layout.EvictableChunk) bool {
	req := newChunkSet(namespace, c)
	resp, err := callOwner(ctx, s, c.Owner, kvdv1.Evictable_FindStored_FullMethodName, req, s.FindStored)
	return err == nil && slices.Contains(resp.GetSelected(), false)
}

// FindStored implements kvdv1.EvictableServer.
func (s *Service) FindStored(ctx context.Context, req *kvdv1.ChunkSet) (*kvdv1.ChunkSelection, error) {
	ns, err := s.lookUp(ctx, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	resp := &kvdv1.ChunkSelection{}
	for _, c := range req.GetChunks() {
		resp.Selected = append(resp.Selected, s.cfg.Tiers.MayHaveChunk(ns, decodeChunk(c)))
	}
	return resp, nil
}
