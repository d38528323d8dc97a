package kv

import (
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// Get reads a key. If possible, it also loads the value into memory and returns its location, so
// that the client can read it directly next time.
func (s *Service) Get(ctx context.Context, p auth.Principal, req *kvdv1.GetRequest) (*kvdv1.GetResponse, error) {
	release, err := s.admit(p, 0)
	if err != nil {
		return nil, err
	}
	defer release()
	ns, err := s.checkKey(ctx, p, meta.RightRead, req)
	if err != nil {
		return nil, err
	}
	if req.GetRange() != nil && !layout.IsChunkKey(req.GetKey()) {
		return nil, rpcerr.Invalid("only a chunk can be read in part")
	}
	r, err := s.replica(s.ShardOf(req.GetKey()))
	if err != nil {
		return nil, err
	}
	term, err := readBarrier(ctx, r, req.GetConsistency())
	if err != nil {
		return nil, err
	}
	if ns.GetOrigin() != "" {
		// Live readers would otherwise have to ask again and again, since a namespace may never get a head.
		r.EnsureTable(req.GetNamespaceId())
	}
	if req.GetOmitValue() {
		resp, err := s.describeInline(r, term, req)
		if resp != nil || err != nil {
			return resp, err
		}
	}
	tier := tierOf(r, req)
	resp, err := s.readValue(p, ns, r, term, req)
	if err != nil {
		return nil, err
	}
	s.countGet(ns, req.GetKey(), tier, resp)
	return resp, nil
}

// readValue answers an authorized get that has passed the read barrier of the given term.
func (s *Service) readValue(
	p auth.Principal, ns *kvdv1.NamespaceInfo, r *replica.Replica, term uint64, req *kvdv1.GetRequest,
) (*kvdv1.GetResponse, error) {
	// Reserve memory for the value only after the read barrier, because the request does not hold
	// the value while it waits for a quorum.
	releaseValue, err := s.cfg.Limiter.Acquire(p.Account(), admission.Cost{Bytes: s.estimateSize(r, req)})
	if err != nil {
		return nil, err
	}
	defer releaseValue()
	if resp := s.getResidentRange(r, req); resp != nil {
		s.fallbacks.add(req.GetFallback())
		return resp, validateRead(r, term)
	}
	applied := r.AppliedIndex()
	v, ok, err := r.Get(req.GetNamespaceId(), req.GetKey())
	if err != nil {
		return nil, readError(r, err)
	}
	if err := validateRead(r, term); err != nil {
		return nil, err
	}
	s.fallbacks.add(req.GetFallback())
	found := ok && !s.expired(v.Expiry)
	if ns.GetEvict() {
		s.cfg.Evictor.NoteRead(ns, req.GetKey(), found, applied)
	}
	resp := &kvdv1.GetResponse{}
	if !found {
		return resp, nil
	}
	resp.Found = true
	resp.Value = v.Data
	resp.Version = v.Version
	resp.ExpiresUnixMs = v.Expiry
	resp.ModifiedUnixMs = v.ModTime
	resp.Attributes = v.Attributes
	if v.Flags&layout.FlagManifest != 0 {
		resp.Value, resp.Manifest = nil, v.Data
	}
	if part := req.GetRange(); part != nil {
		start, end := clip(part, len(v.Data))
		resp.Value = v.Data[start:end]
		resp.ChunkLength = uint32(len(v.Data))
	}
	if loc, ok := r.Readmit(req.GetNamespaceId(), req.GetKey(), v); ok {
		resp.Location = s.location(loc)
	}
	return resp, nil
}

// StageChunk reads a whole chunk from this node's replica into dst, without verifying it, and
// returns the XXH3 hash that it should have. The caller must have authorized the read. It returns
// false if the chunk is in memory, should be loaded into memory or cannot be read; Get handles all
// of those.
func (s *Service) StageChunk(ctx context.Context, ns *kvdv1.NamespaceInfo, key, dst []byte) (hash uint64, ok bool) {
	r, err := s.replica(s.ShardOf(key))
	if err != nil || checkInitialized(r) != nil {
		return 0, false
	}
	if r.KeepsInMemory(len(dst)) {
		space := r.Space(ns.GetId())
		if space == nil {
			return 0, false
		}
		if _, resident := space.Lookup(key); resident || space.ShouldLoad(key, len(dst), len(dst)) {
			return 0, false
		}
	}
	return r.Store.ReadUnverified(ns.GetId(), key, dst)
}

// getResidentRange serves a request for part of a chunk from the arena, which is possible because
// chunks never change. It returns nil for any other request, or if the chunk is not intact in
// memory.
func (s *Service) getResidentRange(r *replica.Replica, req *kvdv1.GetRequest) *kvdv1.GetResponse {
	part := req.GetRange()
	if part == nil {
		return nil
	}
	space := r.Space(req.GetNamespaceId())
	if space == nil {
		return nil
	}
	head, ok := space.Header(req.GetKey())
	if !ok {
		return nil
	}
	start, end := clip(part, head.ValueLen)
	data := make([]byte, end-start)
	if found, _ := space.ReadAt(req.GetKey(), head.ValueLen, data, start); !found {
		return nil
	}
	return &kvdv1.GetResponse{
		Found: true, Value: data, Version: head.Version,
		ChunkLength: uint32(head.ValueLen), ChunkInMemory: true,
	}
}

// clip returns the bounds of the part of a range that lies within a chunk of the given size.
func clip(part *kvdv1.ByteRange, size int) (start, end int) {
	offset := int64(part.GetOffset())
	return int(min(offset, int64(size))), int(min(offset+int64(part.GetLength()), int64(size)))
}

// estimateSize returns the bytes of memory to reserve for reading a value. The size of a value that
// is only on disk is unknown until it has been read, so the maximum is assumed.
func (s *Service) estimateSize(r *replica.Replica, req keyRequest) int64 {
	if space := r.Space(req.GetNamespaceId()); space != nil {
		if loc, ok := space.Lookup(req.GetKey()); ok {
			return int64(loc.Length)
		}
	}
	return int64(s.cfg.MaxInlineBytes)
}

// readBarrier waits until the engine may be read with consistency c. Unknown values of c mean
// linearizable. It returns the term to pass to validateRead, which is 0 for a stale read.
func readBarrier(ctx context.Context, r *replica.Replica, c kvdv1.Consistency) (uint64, error) {
	if c == kvdv1.Consistency_CONSISTENCY_STALE {
		return 0, checkInitialized(r)
	}
	term, err := leaderTerm(r)
	if err != nil {
		return 0, err
	}
	index, err := r.Raft.ReadIndex(ctx)
	if err == nil {
		err = r.WaitApplied(ctx, index)
	}
	return term, rpcerr.FromRaft(err, r.Number, r.Raft)
}

// leaderTerm returns the term in which a replica serves as leader, without confirming it with a quorum.
func leaderTerm(r *replica.Replica) (uint64, error) {
	if term := r.ServedTerm(); term != 0 {
		return term, nil
	}
	if r.Raft.Status().Leading {
		return 0, rpcerr.FromRaft(raft.ErrNotReady, r.Number, r.Raft)
	}
	return 0, rpcerr.NotLeader(r.Number, r.Raft)
}

// checkInitialized rejects a new, empty replica, in which every key would appear absent.
func checkInitialized(r *replica.Replica) error {
	if r.AppliedIndex() == 0 {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY,
			"shard %d: replica not initialized; retry on another node", r.Number)
	}
	return nil
}

// validateRead checks that the replica has not been removed or halted and, for a linearizable read,
// still leads in the given term. Call it after reading the engine and before returning the result.
// A deposed leader may apply a write before the new leader does. If it returned that write, a
// client could next read the new leader's memory and see the older value.
func validateRead(r *replica.Replica, term uint64) error {
	if r.Retired() { // the read may have seen a partially deleted replica
		return rpcerr.NoReplica(r.Number)
	}
	if term != 0 && r.ServedTerm() != term {
		return rpcerr.NotLeader(r.Number, r.Raft)
	}
	return nil
}

// readError converts an error from reading the engine to a status error. If the shard has other
// voters, the error is retryable: a corrupt node stops itself, so the retry reaches a healthy one.
func readError(r *replica.Replica, err error) error {
	if len(r.Raft.Status().Conf.GetVoters()) > 1 {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY, "read shard %d: %v", r.Number, err)
	}
	return rpcerr.FromEngine(err)
}
