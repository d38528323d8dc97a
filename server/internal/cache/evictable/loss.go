package evictable

import (
	"context"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// A reader that cannot get a chunk tells the key's leader, which asks the chunk's owner. The job can compute the
// value again, so the leader does not wait for an owner that might come back. It keeps the record only if the owner
// has the chunk, or shows that it is alive but too busy to say. Removing a record is always correct, so a wrong
// verdict costs no more than the values that were requested.

const (
	// maxSilence is how long an owner may leave a ping unanswered before its values count as lost.
	maxSilence = 3 * time.Second
	// confirmSilence replaces maxSilence for an owner whose heartbeats have already been missing for that
	// long. It matters if the reader had to wait for an election, because the silent host also led the key's shard.
	confirmSilence = 300 * time.Millisecond
	// pingInterval is how often the leader checks on an owner whose response is late.
	pingInterval = 50 * time.Millisecond
	// maxBusyTime is how long the leader waits for an owner that answers pings. The reader then tries again.
	maxBusyTime = 5 * time.Second
)

// ReportMissing implements kvdv1.EvictableServer.
func (s *leaderService) ReportMissing(ctx context.Context, req *kvdv1.ChunkSet) (*kvdv1.ChunkSelection, error) {
	ns, err := s.authorize(ctx, meta.RightRead, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	chunks := req.GetChunks()
	if err := checkReport(chunks); err != nil {
		return nil, err
	}
	r, err := s.cfg.Shards.Barrier(ctx, s.cfg.Shards.ShardOf(chunks[0].GetKey()))
	if err != nil {
		return nil, err
	}

	gone := make([]bool, len(chunks))
	var named []*missingChunk
	for i, encoded := range chunks {
		m, version, err := readManifest(r, ns.GetId(), encoded.GetKey())
		if err != nil {
			return nil, err
		}
		c := decodeChunk(encoded)
		if m.Names(c) {
			named = append(named, &missingChunk{EvictableChunk: c, position: i, version: version})
			continue
		}
		gone[i] = true
		if m.Evictable() {
			s.keepForReread(ns, m)
		}
	}

	s.askOwners(ctx, ns.GetId(), named)
	var lost []*kvdv1.EvictableRecord
	for _, c := range named {
		if c.lost {
			gone[c.position] = true
			lost = append(lost, &kvdv1.EvictableRecord{Key: []byte(c.Key), Version: c.version})
		}
	}
	if len(lost) > 0 {
		if err := s.remove(ctx, r, ns.GetId(), lost...); err != nil {
			return nil, err
		}
	}
	return &kvdv1.ChunkSelection{Selected: gone}, nil
}

// checkReport returns a status error unless a report of missing chunks is within its limits.
func checkReport(chunks []*kvdv1.EvictableChunk) error {
	keyBytes := 0
	for _, c := range chunks {
		keyBytes += len(c.GetKey())
	}
	if len(chunks) == 0 || len(chunks) > layout.MaxCacheBatch || keyBytes > layout.MaxMissingKeyBytes {
		return rpcerr.Invalid("report missing chunks: cannot take %d chunks with %d bytes of keys; use the SDK",
			len(chunks), keyBytes)
	}
	return nil
}

// A missingChunk is a chunk that a reader could not get, although the record of its key names it.
type missingChunk struct {
	layout.EvictableChunk
	position int    // in the reader's request
	version  uint64 // of the record
	lost     bool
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

// askOwners marks the chunks that are lost. It asks all of their owners at once.
func (s *leaderService) askOwners(ctx context.Context, namespace uint32, chunks []*missingChunk) {
	byOwner := map[uint64][]*missingChunk{}
	for _, c := range chunks {
		byOwner[c.Owner] = append(byOwner[c.Owner], c)
	}
	var calls sync.WaitGroup
	for owner, owned := range byOwner {
		calls.Go(func() { s.askOwner(ctx, namespace, owner, owned) })
	}
	calls.Wait()
}

// askOwner marks the lost ones among some chunks of one owner.
func (s *leaderService) askOwner(ctx context.Context, namespace uint32, owner uint64, chunks []*missingChunk) {
	ctx, cancel := context.WithTimeout(ctx, maxBusyTime)
	defer cancel()
	req := newChunkSet(namespace)
	for _, c := range chunks {
		req.Chunks = append(req.Chunks, encodeChunk(c.EvictableChunk))
	}
	resp, err := callOwner(ctx, s, owner, kvdv1.Evictable_FindStored_FullMethodName, req, s.local.FindStored)
	if ctx.Err() != nil || rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_EXHAUSTED {
		return // The owner is busy, or the reader has given up.
	}
	// Any other error means that the owner has stopped, is silent, or is still starting.
	stored := resp.GetSelected()
	for i, c := range chunks {
		c.lost = i >= len(stored) || !stored[i]
	}
}

// callOwner is like router.Call for a request to one node. It fails once that node is silent.
func callOwner[Resp any](
	ctx context.Context, s *leaderService, owner uint64,
	method string, req *kvdv1.ChunkSet, handler func(context.Context, *kvdv1.ChunkSet) (*Resp, error),
) (*Resp, error) {
	if owner == s.cfg.NodeID {
		return handler(ctx, req)
	}
	// The call is canceled here, and so has no deadline that the owner could reach before this node does.
	call, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	stop := context.AfterFunc(ctx, cancel)
	defer stop()
	go func() {
		defer cancel()
		for !s.isSilent(owner) {
			if !syncutil.Sleep(call, pingInterval) {
				return
			}
		}
	}()
	resp := new(Resp)
	return resp, s.cfg.Transport.ConnTo(owner).Invoke(call, method, req, resp)
}

// isSilent pings an owner, and reports whether the owner has given no sign of life for too long. A ping stays
// outstanding until it is answered, so only the first request to a silent owner has to wait.
func (s *leaderService) isSilent(owner uint64) bool {
	limit := maxSilence
	if s.lacksHeartbeats(owner) {
		limit = confirmSilence
	}
	return s.cfg.Transport.Unresponsive(raft.NodeID(owner), limit)
}

// FindStored implements kvdv1.EvictableServer.
func (s *ownerService) FindStored(ctx context.Context, req *kvdv1.ChunkSet) (*kvdv1.ChunkSelection, error) {
	ns, err := s.lookUp(ctx, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	resp := &kvdv1.ChunkSelection{}
	for _, c := range req.GetChunks() {
		resp.Selected = append(resp.Selected, s.cfg.Tiers.HasChunk(ns, decodeChunk(c)))
	}
	return resp, nil
}
