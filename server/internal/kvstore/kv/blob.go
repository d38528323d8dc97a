package kv

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// BeginBlob opens a blob, the chunks of one write of a large value. It can be committed only to the
// requested key and, unless it is a multipart blob, only by principal p.
func (s *Service) BeginBlob(
	ctx context.Context, p auth.Principal, req *kvdv1.BeginBlobRequest,
) (*kvdv1.BlobResponse, error) {
	if parent := req.GetPartOf(); len(parent) > 0 {
		if err := s.checkBlobID(parent); err != nil {
			return nil, err
		}
	}
	var id layout.ValueID
	binary.BigEndian.PutUint32(id[:], s.ShardOf(req.GetKey()))
	_, _ = rand.Read(id[4:]) // never fails
	if layout.IsWriteBackKey(req.GetKey()) {
		id = id.WithPieces()
	}
	op := &kvdv1.BlobOp{
		Action:       kvdv1.BlobOp_ACTION_BEGIN,
		Id:           id[:],
		Precondition: req.GetPrecondition(),
		PartOf:       req.GetPartOf(),
	}
	ns, err := s.checkWritable(ctx, p, req)
	if err != nil {
		return nil, err
	}
	if ns.GetEvict() {
		return nil, errEvicts(ns, "replicated or multipart blobs")
	}
	if layout.IsWriteBackKey(req.GetKey()) {
		change := &kvdv1.Change{Key: req.GetKey(), Directory: req.GetDirectory()}
		if err := s.checkLosses(ns, req.GetTimeline(), change); err != nil {
			return nil, err
		}
		if err := s.checkNewObject(ns, req.GetKey(), req.GetMultipart().GetAttributes()); err != nil {
			return nil, err
		}
		if err := s.checkLinks(ctx, ns, req.GetKey(), origin.PutChange); err != nil {
			return nil, err
		}
		if err := s.checkPathConflict(ctx, ns, req.GetKey()); err != nil {
			return nil, err
		}
		if err := checkDirectory(req.GetDirectory(), req.GetKey()); err != nil {
			return nil, err
		}
		op.Directory = req.GetDirectory()
	}
	if err := s.cfg.Quotas.CheckBlob(ns); err != nil {
		return nil, err
	}
	if req.GetMultipart() == nil {
		return s.updateBlob(ctx, p, req, op, s.blobTTL)
	}
	if _, err := layout.DecodeAttributes(req.GetMultipart().GetAttributes()); err != nil {
		return nil, rpcerr.Invalid("%v", err)
	}
	if err := s.cfg.Quotas.Check(ns, int64(len(req.GetKey())+len(req.GetMultipart().GetAttributes())), 0); err != nil {
		return nil, err
	}
	op.Multipart = &kvdv1.Multipart{Attributes: req.GetMultipart().GetAttributes(), CreatedUnixMs: s.nowMs()}
	return s.updateBlob(ctx, p, req, op, multipartTTL)
}

// RenewBlob extends the deadline of an open blob, and reserves more space for it
// if req asks for that.
func (s *Service) RenewBlob(
	ctx context.Context, p auth.Principal, req *kvdv1.BlobRequest,
) (*kvdv1.BlobResponse, error) {
	op := &kvdv1.BlobOp{Action: kvdv1.BlobOp_ACTION_RENEW, Id: req.GetId(), ReservedBytes: req.GetReserveBytes()}
	return s.updateBlob(ctx, p, req, op, s.blobTTL)
}

// AbortBlob discards a blob unless it has been committed.
func (s *Service) AbortBlob(
	ctx context.Context, p auth.Principal, req *kvdv1.BlobRequest,
) (*kvdv1.BlobResponse, error) {
	return s.updateBlob(ctx, p, req, &kvdv1.BlobOp{Action: kvdv1.BlobOp_ACTION_ABORT, Id: req.GetId()}, 0)
}

// updateBlob authorizes and validates op, an operation on a blob for req's key, and
// proposes it with a deadline of ttl from now. In a writable namespace, it reserves at least
// op.ReservedBytes under the limit on data that has yet to reach the origin.
func (s *Service) updateBlob(
	ctx context.Context, p auth.Principal, req keyRequest, op *kvdv1.BlobOp, ttl time.Duration,
) (*kvdv1.BlobResponse, error) {
	release, err := s.admit(p, len(req.GetKey())+len(op.GetPart().GetManifest()))
	if err != nil {
		return nil, err
	}
	defer release()
	ns, err := s.checkKey(ctx, p, meta.RightWrite, req)
	if err != nil {
		return nil, err
	}
	if err := s.checkBlobID(op.GetId()); err != nil {
		return nil, err
	}
	op.NamespaceId = req.GetNamespaceId()
	op.Key = req.GetKey()
	op.Owner = p.Owner()
	needsRoom := op.GetAction() == kvdv1.BlobOp_ACTION_BEGIN || op.GetReservedBytes() > 0
	if needsRoom && layout.IsWriteBackKey(req.GetKey()) {
		return s.proposeReservation(ctx, ns, op, op.GetReservedBytes(), ttl)
	}
	return s.proposeBlob(ctx, s.ShardOf(req.GetKey()), op, ttl)
}

// ShareBlobs lets an open blob use the chunks of committed ones. A reference keeps data alive
// and makes it part of another value, so p must be allowed both to read and to write.
func (s *Service) ShareBlobs(
	ctx context.Context, p auth.Principal, req *kvdv1.ShareRequest,
) (*kvdv1.BlobResponse, error) {
	ids := req.GetIds()
	release, err := s.admit(p, len(ids)*len(layout.ValueID{}))
	if err != nil {
		return nil, err
	}
	defer release()
	for _, right := range []meta.Right{meta.RightRead, meta.RightWrite} {
		if _, err := p.AuthorizeID(ctx, s.cfg.Namespaces, right, req.GetNamespaceId()); err != nil {
			return nil, err
		}
	}
	if len(ids) == 0 || len(ids) > layout.MaxExtents {
		return nil, rpcerr.Invalid("request shares %d blobs; it must share 1 to %d", len(ids), layout.MaxExtents)
	}
	for _, id := range append([][]byte{req.GetReferrer()}, ids...) {
		if err := s.checkBlobID(id); err != nil {
			return nil, err
		}
	}
	op := &kvdv1.BlobOp{
		Action:      kvdv1.BlobOp_ACTION_SHARE,
		NamespaceId: req.GetNamespaceId(),
		Id:          req.GetReferrer(),
		Shared:      ids,
	}
	return s.proposeBlob(ctx, layout.ValueID(ids[0]).Shard(), op, 0)
}

func (s *Service) proposeBlob(
	ctx context.Context, shard uint32, op *kvdv1.BlobOp, ttl time.Duration,
) (*kvdv1.BlobResponse, error) {
	cmd := &kvdv1.Command{LeaderUnixMs: s.nowMs(), Op: &kvdv1.Command_Blob{Blob: op}}
	op.DeadlineUnixMs = s.deadlineMs(ttl.Milliseconds())
	w, err := s.writeShard(ctx, shard, cmd)
	if err != nil {
		return nil, err
	}
	return &kvdv1.BlobResponse{
		Outcome: w.GetOutcome(), Version: w.GetVersion(),
		Id: op.GetId(), TtlMs: uint64(ttl.Milliseconds()), ReservedBytes: op.GetReservedBytes(),
	}, nil
}

// PutChunk stores one immutable chunk of a large value. It does not check that the blob is still
// open, because another shard may track the blob. Chunks of unknown blobs are garbage
// collected later.
func (s *Service) PutChunk(
	ctx context.Context, p auth.Principal, req *kvdv1.PutChunkRequest,
) (*kvdv1.WriteResponse, error) {
	trace := logutil.StartTrace("check")
	release, err := s.admit(p, len(req.GetData()))
	if err != nil {
		return nil, err
	}
	defer release()
	ns, err := p.AuthorizeID(ctx, s.cfg.Namespaces, meta.RightWrite, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	if ns.GetEvict() {
		return nil, errEvicts(ns, "replicated chunks")
	}
	// A namespace that caches an origin does not accept chunks from clients through this call.
	// Operators are exempt, because they use the call to restore the namespace's stored listing of
	// the origin from a backup.
	if ns.GetOrigin() != "" && !p.IsOperator() {
		return nil, errNeedsSDK(ns)
	}
	if err := cmp.Or(s.checkBlobID(req.GetId()), s.checkValue(req.GetData())); err != nil {
		return nil, err
	}
	if layout.ValueID(req.GetId()).InPieces() {
		return nil, rpcerr.Invalid("the chunks of this blob belong in pieces; use the SDK")
	}
	// Reject a blob that will exceed the quota now rather than when it is committed. Earlier
	// chunks are at least as large as this one, which gives a lower bound on the blob's size.
	if ns.GetStorageQuotaBytes() > 0 {
		if err := s.cfg.Quotas.CheckChunk(ns, (req.GetIndex()+1)*int64(len(req.GetData()))); err != nil {
			return nil, err
		}
	}
	key := layout.ChunkKey(layout.ValueID(req.GetId()), req.GetIndex())
	op := &kvdv1.PutOp{NamespaceId: ns.GetId(), Key: key, Value: req.GetData(), Immutable: true}
	return s.put(ctx, p, ns, op, s.nowMs(), &trace)
}

// checkBlobID rejects a blob ID that does not contain a valid shard number. The chunks of such
// a blob could never be garbage collected.
func (s *Service) checkBlobID(id []byte) error {
	if len(id) == len(layout.ValueID{}) {
		if shard := layout.ValueID(id).Shard(); shard >= 1 && shard <= s.spec.GetShards() {
			return nil
		}
	}
	return rpcerr.Invalid("invalid blob ID: it has the wrong length or names a shard that does not exist")
}

type valueRequest interface {
	GetValue() []byte
	GetManifest() bool
}

// checkContents validates an inline value or the manifest of a blob.
func (s *Service) checkContents(ns *kvdv1.NamespaceInfo, req valueRequest) error {
	if !req.GetManifest() {
		return s.checkValue(req.GetValue())
	}
	switch m, err := layout.DecodeManifest(req.GetValue()); {
	case err != nil:
		return rpcerr.Invalid("%v", err)
	case m.Cached():
		return rpcerr.Invalid("only cluster nodes, not clients, can create the manifest of an origin object")
	case m.Evictable() != ns.GetEvict():
		return rpcerr.Invalid("the manifest is for another kind of namespace; use the SDK")
	}
	return nil
}

// FindReleased returns those of the given blobs whose values can no longer be read or committed,
// so that their chunks may be garbage. Only nodes call it, so it performs no authorization.
func (s *Shards) FindReleased(ctx context.Context, req *kvdv1.BlobSet) (*kvdv1.ReleasedBlobs, error) {
	r, err := s.replica(req.GetShard())
	if err != nil {
		return nil, err
	}
	if r.ServedTerm() == 0 {
		return nil, rpcerr.NotLeader(r.Number, r.Raft)
	}
	// Each blob has a record that says whether its chunks are still needed. Read the records
	// without a read barrier first, because a barrier would wake an idle Raft group. Unneeded
	// chunks never become needed again, so a stale record can only delay garbage collection. A
	// record may be missing, however, only because this replica has yet to apply its creation, and
	// reporting it as deleted would destroy live chunks. If any record is missing, therefore,
	// repeat the read after a barrier.
	released, err := releasedBlobs(r, req.GetIds())
	if err != nil {
		return nil, rpcerr.FromEngine(err)
	}
	if len(released.Deleted) == 0 {
		return released, nil
	}
	err = readLinearizable(ctx, r, func() (err error) {
		released, err = releasedBlobs(r, req.GetIds())
		return err
	})
	return released, err
}

func releasedBlobs(r *replica.Replica, ids [][]byte) (*kvdv1.ReleasedBlobs, error) {
	released := &kvdv1.ReleasedBlobs{}
	for _, id := range ids {
		rec, err := r.Blob(id)
		switch {
		case err != nil:
			return nil, err
		case rec == nil:
			released.Deleted = append(released.Deleted, id)
		case rec.GetState() == kvdv1.BlobRecord_STATE_RETIRED:
			released.Retired = append(released.Retired, id)
		}
	}
	return released, nil
}

// readLinearizable calls read once r's engine has every acknowledged write. The caller may use what
// read found only if readLinearizable returns nil.
func readLinearizable(ctx context.Context, r *replica.Replica, read func() error) error {
	term, err := readBarrier(ctx, r, kvdv1.Consistency_CONSISTENCY_LINEARIZABLE)
	if err != nil {
		return err
	}
	if err := read(); err != nil {
		return rpcerr.FromEngine(err)
	}
	return validateRead(r, term)
}
