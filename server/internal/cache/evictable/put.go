package evictable

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"log/slog"
	"time"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// PutChunks implements kvdv1.EvictableServer.
func (s *ownerService) PutChunks(ctx context.Context, req *kvdv1.PutChunksRequest) (*kvdv1.PutChunksResponse, error) {
	size, err := checkChunks(req)
	if err != nil {
		return nil, err
	}
	cost := admission.Request(proto.Size(req) + size - len(req.GetData()))
	release, err := s.cfg.Limiter.Acquire(auth.FromContext(ctx).Account(), cost)
	if err != nil {
		return nil, err
	}
	defer release()
	ns, err := s.authorize(ctx, meta.RightWrite, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	rest := req.GetData()
	if len(req.GetSessionId()) > 0 {
		// The client can still change its memory, so only a copy can be verified and stored.
		buf := protoalias.Buffers.Get(size)
		defer protoalias.Buffers.Put(buf)
		rest = (*buf)[:size]
		if s.sessions.ReadLent(ctx, req.GetSessionId(), rest, req.GetLentOffset()) != nil {
			return &kvdv1.PutChunksResponse{Unread: true}, nil
		}
	}
	resp := &kvdv1.PutChunksResponse{NodeId: s.cfg.NodeID, Nonces: make([]uint64, len(req.GetChunks())), ReadsLent: true}
	for i, c := range req.GetChunks() {
		data := rest[:c.GetSize()]
		rest = rest[len(data):]
		if err := s.reports.checkFits(ns, c.GetMinValueSize()); err != nil {
			resp.Refusal = rpcerr.Item(err).GetMessage()
			continue
		}
		resp.Nonces[i], err = s.putChunk(ctx, ns, c, data)
		if err != nil {
			return nil, err
		}
		if resp.Nonces[i] == 0 {
			resp.NoRoom = append(resp.NoRoom, uint32(i))
		}
	}
	// The threshold is above the mean that the namespace's limit allows, so some node is below it.
	capacity, room := s.cfg.Tiers.Space(ns)
	resp.NearlyFull = len(resp.NoRoom) > 0 || room <= capacity/32
	resp.WithinShare = s.reports.noteHostWrites(ns, req.GetWrittenBytes())
	return resp, nil
}

// checkChunks returns the total size of a request's chunks. It returns a status error unless they are well-formed,
// and add up to the request's data or are in lent memory.
func checkChunks(req *kvdv1.PutChunksRequest) (total int, err error) {
	if n := len(req.GetChunks()); n > layout.MaxCacheBatch {
		return 0, rpcerr.Invalid("put chunks: the request has %d; the limit is %d", n, layout.MaxCacheBatch)
	}
	for _, c := range req.GetChunks() {
		validIndex := c.GetIndex() >= 0 && c.GetIndex() < layout.MaxEvictableChunks
		if !validIndex || c.GetSize() == 0 || c.GetSize() > layout.ChunkSize {
			return 0, rpcerr.Invalid("put chunks: invalid index %d or size %d", c.GetIndex(), c.GetSize())
		}
		total += int(c.GetSize())
	}
	switch isLent := len(req.GetSessionId()) > 0; {
	case isLent && (total > layout.MaxPutBytes || len(req.GetData()) > 0):
		return 0, rpcerr.Invalid("put chunks: a request for lent memory can have no data, and at most %d bytes of chunks",
			layout.MaxPutBytes)
	case !isLent && total != len(req.GetData()):
		return 0, rpcerr.Invalid("put chunks: they have %d bytes, but the request has %d", total, len(req.GetData()))
	}
	return total, nil
}

// putChunk stores one chunk, and returns the nonce of its receipt, or zero if this node cannot keep it.
func (s *ownerService) putChunk(
	ctx context.Context, ns *kvdv1.NamespaceInfo, put *kvdv1.PutChunksRequest_Chunk, data []byte,
) (uint64, error) {
	trace := logutil.StartTrace("check")
	defer func() {
		if trace.Elapsed() >= logutil.SlowWrite {
			s.cfg.Logger.Warn("slow write of chunks",
				slog.String("namespace", ns.GetName()),
				slog.Any("bytes", len(data)),
				trace.Attr())
		}
	}()
	id, err := s.valueID(ctx, ns, put.GetValue())
	if err != nil {
		return 0, err
	}
	if layout.ValueSum(data) != put.GetChecksum() {
		return 0, rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY,
			"put chunks: one has reached node %d with a wrong checksum; check the network", s.cfg.NodeID)
	}
	c := layout.EvictableChunk{
		Key:     string(put.GetValue().GetKey()),
		Value:   id,
		Index:   put.GetIndex(),
		Size:    len(data),
		Receipt: layout.Receipt{Owner: s.cfg.NodeID, Nonce: newNonce()},
	}
	if s.namespaces.get(ns).uncommitted.full() {
		return 0, rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_EXHAUSTED, interval/4,
			"put chunks: node %d has too many uncommitted ones in namespace %s; retry later", s.cfg.NodeID, ns.GetName())
	}
	trace.Enter("cache")
	stored, err := s.store(ctx, ns, c, put.GetMinValueSize(), data)
	if !stored {
		return 0, err
	}
	s.cfg.Traffic.AddWritten(ns, len(data))
	return c.Nonce, nil
}

// store stores a chunk if this node can keep it along with the rest of its value, and reports whether it has.
func (s *ownerService) store(
	ctx context.Context, ns *kvdv1.NamespaceInfo, c layout.EvictableChunk, valueSize int64, data []byte,
) (stored bool, err error) {
	state := s.namespaces.get(ns)
	if valueSize > layout.OwnerChunks*layout.ChunkSize {
		valueSize = 0 // The rest of the value may go to other nodes.
	}
	room := func() int64 {
		_, room := s.cfg.Tiers.Space(ns)
		return room
	}
	needed, ok := state.uncommitted.reserve(c, valueSize, room)
	if !ok {
		s.makeRoom(ns, needed)
		return false, nil
	}
	s.markIfReconciling(ns, c)
	stored, err = s.cfg.Tiers.PutChunk(ctx, ns, c, data)
	if !stored {
		s.drop(ns, c)
		return false, status.FromContextError(err).Err()
	}
	state.uncommitted.noteStored(c, time.Now().Add(s.cfg.ChunkGrace))
	return true, nil
}

// makeRoom tells the evictor of a value that this node has refused. The namespace may be within its limit although
// no node has room for a large value, and nothing else would then be evicted.
func (s *ownerService) makeRoom(ns *kvdv1.NamespaceInfo, size int64) {
	if capacity, _ := s.cfg.Tiers.Space(ns); size <= capacity {
		s.reports.noteRefusal(ns, size)
	}
}

// newNonce returns a random number other than zero.
func newNonce() uint64 {
	var b [8]byte
	_, _ = rand.Read(b[:]) // never fails
	return max(binary.LittleEndian.Uint64(b[:]), 1)
}

// valueID returns the ID of a value that the caller is writing.
func (s *ownerService) valueID(
	ctx context.Context, ns *kvdv1.NamespaceInfo, v *kvdv1.UncommittedValue,
) (id layout.ValueID, err error) {
	if len(v.GetKey()) == 0 || len(v.GetKey()) > layout.MaxKeySize || len(v.GetWriteId()) != len(id) {
		return id, rpcerr.Invalid("a value's key or write ID has an invalid length; use the SDK")
	}
	scope := layout.CacheScope{Seed: s.cfg.Spec.GetHashSeed(), Namespace: ns.GetId()}
	return scope.EvictableID(auth.FromContext(ctx).Owner(), v.GetKey(), layout.ValueID(v.GetWriteId())), nil
}

// RenewChunks implements kvdv1.EvictableServer.
func (s *ownerService) RenewChunks(
	ctx context.Context, req *kvdv1.RenewChunksRequest,
) (*kvdv1.RenewChunksResponse, error) {
	ns, err := s.authorize(ctx, meta.RightWrite, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	deadline := time.Now()
	if !req.GetAbort() {
		deadline = deadline.Add(s.cfg.ChunkGrace)
	}
	for _, v := range req.GetValues() {
		id, err := s.valueID(ctx, ns, v)
		if err != nil {
			return nil, err
		}
		s.namespaces.get(ns).uncommitted.setDeadline(id, deadline)
		s.namespaces.get(ns).reconciler.noteRenewal(id, deadline)
	}
	return &kvdv1.RenewChunksResponse{}, nil
}
