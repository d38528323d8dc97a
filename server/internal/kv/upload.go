package kv

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/auth"
	"github.com/kvd-io/kvd/server/internal/fsm"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/replica"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// holdTTL is how long one call to HoldUploads keeps the chunks of replaced values. It is longer
// than the timeout of an idle backup export.
const holdTTL = 3 * time.Minute

// BeginUpload starts the chunked upload of a large value. Only principal p can commit the upload,
// and only to the requested key.
func (s *Service) BeginUpload(
	ctx context.Context, p auth.Principal, req *kvdv1.BeginUploadRequest,
) (*kvdv1.UploadResponse, error) {
	var id layout.ValueID
	binary.BigEndian.PutUint32(id[:], s.ShardOf(req.GetKey()))
	_, _ = rand.Read(id[4:]) // never fails
	op := &kvdv1.UploadOp{Action: kvdv1.UploadOp_ACTION_BEGIN, Id: id[:], Precondition: req.GetPrecondition()}
	return s.updateUpload(ctx, p, req, op)
}

// RenewUpload extends the deadline of an open upload.
func (s *Service) RenewUpload(
	ctx context.Context, p auth.Principal, req *kvdv1.UploadRequest,
) (*kvdv1.UploadResponse, error) {
	return s.updateUpload(ctx, p, req, &kvdv1.UploadOp{Action: kvdv1.UploadOp_ACTION_RENEW, Id: req.GetId()})
}

// AbortUpload discards an upload unless it has been committed.
func (s *Service) AbortUpload(
	ctx context.Context, p auth.Principal, req *kvdv1.UploadRequest,
) (*kvdv1.UploadResponse, error) {
	return s.updateUpload(ctx, p, req, &kvdv1.UploadOp{Action: kvdv1.UploadOp_ACTION_ABORT, Id: req.GetId()})
}

func (s *Service) updateUpload(
	ctx context.Context, p auth.Principal, req keyRequest, op *kvdv1.UploadOp,
) (*kvdv1.UploadResponse, error) {
	release, err := s.admit(p, len(req.GetKey()))
	if err != nil {
		return nil, err
	}
	defer release()
	if _, err := s.checkKey(ctx, p, meta.RightWrite, req); err != nil {
		return nil, err
	}
	if err := s.checkUploadID(op.GetId()); err != nil {
		return nil, err
	}
	op.NamespaceId = req.GetNamespaceId()
	op.Key = req.GetKey()
	op.Owner = p.ID()
	return s.proposeUpload(ctx, s.ShardOf(req.GetKey()), op, s.cfg.UploadTTL)
}

// HoldUploads delays garbage collection of the chunks of a shard's overwritten large values, so
// that a running backup can still read them. p must be an operator.
func (s *Service) HoldUploads(ctx context.Context, p auth.Principal, shard uint32) (*kvdv1.UploadResponse, error) {
	if err := p.RequireOperator(); err != nil {
		return nil, err
	}
	return s.proposeUpload(ctx, shard, &kvdv1.UploadOp{Action: kvdv1.UploadOp_ACTION_HOLD}, holdTTL)
}

func (s *Service) proposeUpload(
	ctx context.Context, shard uint32, op *kvdv1.UploadOp, ttl time.Duration,
) (*kvdv1.UploadResponse, error) {
	cmd := &kvdv1.Command{LeaderUnixMs: s.nowMs(), Format: fsm.UploadFormat, Op: &kvdv1.Command_Upload{Upload: op}}
	op.DeadlineUnixMs = cmd.LeaderUnixMs + ttl.Milliseconds()
	w, err := s.writeShard(ctx, shard, cmd)
	if err != nil {
		return nil, err
	}
	return &kvdv1.UploadResponse{
		Outcome: w.GetOutcome(), Version: w.GetVersion(), Applied: w.GetApplied(),
		Id: op.GetId(), TtlMs: uint64(ttl.Milliseconds()),
	}, nil
}

// PutChunk stores one immutable chunk of a large value. It does not check that the upload is still
// in progress, because another shard may track the upload. Chunks of unknown uploads are garbage
// collected later.
func (s *Service) PutChunk(
	ctx context.Context, p auth.Principal, req *kvdv1.PutChunkRequest,
) (*kvdv1.WriteResponse, error) {
	release, err := s.admit(p, len(req.GetData()))
	if err != nil {
		return nil, err
	}
	defer release()
	// Chunk keys are reserved, so checkKey would reject the real key. Pass the upload ID instead,
	// since only authorization and the namespace are needed.
	ns, err := s.checkKey(ctx, p, meta.RightWrite, &kvdv1.PutOp{NamespaceId: req.GetNamespaceId(), Key: req.GetId()})
	if err != nil {
		return nil, err
	}
	if err := cmp.Or(s.checkUploadID(req.GetId()), s.checkValue(req.GetData())); err != nil {
		return nil, err
	}
	// Reject an upload that will exceed the quota now rather than when it is committed. Earlier
	// chunks are at least as large as this one, which gives a lower bound on the upload's size.
	if ns.GetStorageQuotaBytes() > 0 {
		if err := s.cfg.CheckQuota(ns, (req.GetIndex()+1)*int64(len(req.GetData())), 0); err != nil {
			return nil, err
		}
	}
	key := layout.ChunkKey(layout.ValueID(req.GetId()), req.GetIndex())
	op := &kvdv1.PutOp{NamespaceId: ns.GetId(), Key: key, Value: req.GetData(), Immutable: true}
	return s.put(ctx, ns, op, s.nowMs())
}

// checkUploadID rejects an upload ID that does not contain a valid shard number. The chunks of such
// an upload could never be garbage collected.
func (s *Service) checkUploadID(id []byte) error {
	if len(id) == len(layout.ValueID{}) {
		if shard := layout.ValueID(id).Shard(); shard >= 1 && shard <= s.cfg.Spec.GetShards() {
			return nil
		}
	}
	return rpcerr.Invalid("invalid upload ID: it has the wrong length or names a shard that does not exist")
}

type valueRequest interface {
	GetValue() []byte
	GetManifest() bool
}

// checkContents validates an inline value or the manifest of an upload.
func (s *Service) checkContents(req valueRequest) error {
	if !req.GetManifest() {
		return s.checkValue(req.GetValue())
	}
	if m, err := layout.DecodeManifest(req.GetValue()); err != nil {
		return rpcerr.Invalid("%v", err)
	} else if m.Cached() {
		return rpcerr.Invalid("only cluster nodes, not clients, can create the manifest of an origin object")
	}
	return nil
}

// FindReleased returns those of the given uploads that the shard no longer tracks, which means that
// their chunks can be deleted. Only nodes call it, so it performs no authorization.
func (s *Service) FindReleased(ctx context.Context, req *kvdv1.UploadSet) (*kvdv1.UploadSet, error) {
	r, err := s.replica(req.GetShard())
	if err != nil {
		return nil, err
	}
	if r.ServedTerm() == 0 {
		return nil, rpcerr.NotLeader(r.Number, r.Raft)
	}
	// Look up the uploads without a read barrier first, because a barrier would wake an idle shard.
	// A stale read that finds an already deleted upload only delays garbage collection. A stale
	// read that misses an existing upload would cause live chunks to be deleted, so missing uploads
	// are checked again after a barrier.
	missing, err := missingUploads(r, req)
	if err != nil || len(missing.Ids) == 0 {
		return missing, err
	}
	term, err := readBarrier(ctx, r, kvdv1.Consistency_CONSISTENCY_LINEARIZABLE, 0)
	if err != nil {
		return nil, err
	}
	if missing, err = missingUploads(r, missing); err != nil {
		return nil, err
	}
	return missing, validateRead(r, term)
}

func missingUploads(r *replica.Replica, set *kvdv1.UploadSet) (*kvdv1.UploadSet, error) {
	missing := &kvdv1.UploadSet{Shard: r.Number}
	for _, id := range set.GetIds() {
		if ok, err := r.HasUpload(id); err != nil {
			return nil, rpcerr.FromEngine(err)
		} else if !ok {
			missing.Ids = append(missing.Ids, id)
		}
	}
	return missing, nil
}
