package kv

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// A put can copy an existing object of the origin, whose size and version string the client
// supplies. These limits on the two exceed what any origin allows, so they reject only malformed
// requests.
const (
	maxSourceBytes        = 1 << 50
	maxSourceVersionBytes = 1 << 10
)

// change commits a client's put or delete of a key, and logs its trace if it was slow.
func (s *Service) change(
	ctx context.Context, p auth.Principal, ns *kvdv1.NamespaceInfo, op fsm.TimelineWrite, cmd *kvdv1.Command,
	trace *logutil.Trace,
) (*kvdv1.WriteResponse, error) {
	key := op.GetKey()
	shard := s.ShardOf(key)
	defer s.logIfSlow(ns, shard, trace)
	if !layout.IsWriteBackKey(key) {
		trace.Enter("raft")
		return s.writeShard(ctx, shard, cmd)
	}
	trace.Enter("directory")
	if cmd.GetPut().GetHierarchical() {
		release, err := s.paths.acquire(ns.GetOrigin() + string(layout.WriteBackName(key)))
		if err != nil {
			return nil, err
		}
		defer release()
		if err := s.checkPathConflict(ctx, ns, key); err != nil {
			return nil, err
		}
	}
	done, err := s.cfg.Ownership.Admit(ctx, ns, string(layout.WriteBackName(key)))
	if err != nil {
		return nil, err
	}
	trace.Enter("raft")
	resp, err := s.writeAudited(ctx, p, ns, key, cmd)
	done()
	trace.Enter("lease")
	return s.acknowledge(ctx, ns, op, resp, err)
}

func (s *Service) logIfSlow(ns *kvdv1.NamespaceInfo, shard uint32, trace *logutil.Trace) {
	if trace.Elapsed() >= logutil.SlowWrite {
		s.cfg.Logger.Warn("slow write",
			slog.String("namespace", ns.GetName()),
			slog.Any("shard", shard),
			trace.Attr())
	}
}

// acknowledge returns the response for the client, given the result (resp, err) of proposing its
// write. It first checks again that this cluster may write to the origin.
// Another cluster may have taken the origin over before the write committed, without knowing of the
// write, which might then never be uploaded. If the check fails, acknowledge reports the write's
// outcome as unknown.
func (s *Service) acknowledge(
	ctx context.Context, ns *kvdv1.NamespaceInfo, op fsm.TimelineWrite, resp *kvdv1.WriteResponse, err error,
) (*kvdv1.WriteResponse, error) {
	if err != nil {
		return resp, err
	}
	if resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_ROLLED_BACK {
		return nil, cmp.Or(s.checkDiscarded(ns, op), rpcerr.Fenced("a rollback"))
	}
	if resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_PATH_CONFLICT {
		return nil, errInvalidName(ns, op.GetKey(), errPathConflict)
	}
	if err := s.awaitWritable(ctx, ns); err != nil {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN,
			"the write may never reach %s: %s", ns.GetOrigin(), rpcerr.Item(err).GetMessage())
	}
	if resp != nil {
		resp.UploadsBlocked = s.cfg.WriteBack.BlockedReason(ns.GetId(), string(op.GetDirectory()))
	}
	return resp, nil
}

// checkWritable is checkKey for a write that has not been proposed. For a write-back key it also
// calls awaitWritable, and gives up before ctx's deadline, so that the client learns that the write
// had no effect. Requests that only keep a write alive must not wait like that, or it would expire.
func (s *Service) checkWritable(ctx context.Context, p auth.Principal, req keyRequest) (*kvdv1.NamespaceInfo, error) {
	ns, err := s.checkKey(ctx, p, meta.RightWrite, req)
	if err != nil || !layout.IsWriteBackKey(req.GetKey()) {
		return ns, err
	}
	if deadline, ok := ctx.Deadline(); ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Until(deadline)/2)
		defer cancel()
	}
	return ns, s.awaitWritable(ctx, ns)
}

// awaitWritable returns a status error unless this cluster will upload a write to a namespace that
// has been committed by now.
func (s *Service) awaitWritable(ctx context.Context, ns *kvdv1.NamespaceInfo) error {
	if err := s.cfg.Pieces.CheckQuorum(s.ShardOf(layout.WatermarkKey(ns.GetId()))); err != nil {
		return err
	}
	return s.cfg.Permits.AwaitWritable(ctx, ns.GetId())
}

// checkWriteBackKey validates a key that a client wants to put or delete, and that has the prefix
// reserved for writes to an origin (see layout.WriteBackKey).
func checkWriteBackKey(ns *kvdv1.NamespaceInfo, key []byte) error {
	if ns.GetOrigin() == "" || !bytes.HasPrefix(key, layout.WriteBackKey(ns.GetId(), nil)) {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_INVALID_KEY,
			"keys that start with %q are reserved", layout.WriteBackPrefix)
	}
	if err := layout.CheckPath(objectName(key)); err != nil {
		return errInvalidName(ns, key, err)
	}
	return nil
}

// checkDirectory validates the directory that the writer of a write-back key has declared.
func checkDirectory(directory, key []byte) error {
	name := layout.WriteBackName(key)
	isDirectory := len(directory) == 0 || bytes.HasSuffix(directory, []byte("/"))
	_, isExact := layout.CutExactPrefix(string(directory))
	if (!isDirectory && !isExact) || !layout.NameHasPrefix(name, directory) {
		return rpcerr.Invalid("the writer has declared %.256q, which is not a directory above %.256q", directory, name)
	}
	return nil
}

// sourceKeyOf returns the PutOp.SourceKey of a put of a write-back key. A copy can be ordered with the changes of
// its source only if the writer's directory contains both, so any other source is detached.
func sourceKeyOf(req *kvdv1.PutRequest) []byte {
	key := req.GetSourceKey()
	if layout.IsWriteBackKey(key) && !layout.NameHasPrefix(layout.WriteBackName(key), req.GetDirectory()) {
		return fsm.Detach(key)
	}
	return key
}

// checkLinks refuses a change of a write-back key that a symbolic link in the origin forbids, because
// the change would block all later uploads.
func (s *Service) checkLinks(ctx context.Context, ns *kvdv1.NamespaceInfo, key []byte, kind origin.ChangeKind) error {
	name := string(layout.WriteBackName(key))
	if err := s.cfg.WriteBack.CheckLinks(ctx, ns, name, kind); err != nil {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_INVALID_KEY,
			"%s cannot change %.256q: %v", ns.GetOrigin(), name, err)
	}
	return nil
}

// objectName returns the name of key's object in the origin, without the slash that ends a
// directory marker.
func objectName(key []byte) string { return strings.TrimSuffix(string(layout.WriteBackName(key)), "/") }

func errInvalidName(ns *kvdv1.NamespaceInfo, key []byte, cause error) error {
	return rpcerr.New(kvdv1.ErrorDetail_REASON_INVALID_KEY,
		"%s cannot store %.256q: %v", ns.GetOrigin(), layout.WriteBackName(key), cause)
}

// checkNewObject returns an error if the origin would reject the name in key or the encoded
// attributes. Deletes need no such check, because they name objects that have already been
// accepted.
func (s *Service) checkNewObject(ns *kvdv1.NamespaceInfo, key, encoded []byte) error {
	maxNameSize := origin.Locate(s.cfg.Stores, ns.GetOrigin()).MaxNameSize()
	if err := layout.CheckNewName(objectName(key), maxNameSize); err != nil {
		return errInvalidName(ns, key, err)
	}
	attributes, err := layout.DecodeAttributes(encoded)
	if err == nil {
		err = attributes.CheckWritten()
	}
	if err != nil {
		return rpcerr.Invalid("%s cannot store the attributes: %v", ns.GetOrigin(), err)
	}
	return nil
}

func checkWriteBackSize(ns *kvdv1.NamespaceInfo, size int64) error {
	if size > layout.MaxWriteBackSize {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_VALUE_TOO_LARGE,
			"%s cannot store an object of more than %s; split it",
			ns.GetOrigin(), humanize.IBytes(layout.MaxWriteBackSize))
	}
	return nil
}

// checkWriteBackPut makes the additional checks for an otherwise valid put that will be uploaded to
// an origin, such as whether the namespace has space for it.
func (s *Service) checkWriteBackPut(ns *kvdv1.NamespaceInfo, op *kvdv1.PutOp) error {
	if err := s.checkNewObject(ns, op.GetKey(), op.GetAttributes()); err != nil {
		return err
	}
	switch {
	case op.GetExpiresUnixMs() != 0:
		return rpcerr.Invalid("values cannot expire, because %s keeps them; omit the TTL", ns.GetOrigin())
	case len(op.GetSourceKey()) > layout.MaxKeySize:
		return rpcerr.Invalid("the source of a copy has a key of %d bytes", len(op.GetSourceKey()))
	case bytes.HasSuffix(op.GetKey(), []byte("/")) && len(op.GetValue()) > 0:
		return rpcerr.New(kvdv1.ErrorDetail_REASON_INVALID_KEY,
			"%s cannot store %.256q: a key that ends in a slash marks a directory, and must be empty",
			ns.GetOrigin(), layout.WriteBackName(op.GetKey()))
	case op.GetSource() != nil:
		// The put copies an object that is already in the origin, so it adds nothing to the bytes
		// that await upload, and needs no check against their limit.
		return nil
	case op.GetManifest():
		// The client sent this large value's chunks earlier, and reserved room for them then under
		// the namespace's limit on bytes that await upload to the origin. The limit therefore need
		// not be checked again.
		m, _ := layout.DecodeManifest(op.GetValue()) // validated by checkContents
		return cmp.Or(checkWriteBackSize(ns, m.Size), checkInPieces(m), s.checkCopies(op, m))
	}
	r := s.replicas.Get(s.ShardOf(op.GetKey()))
	if r == nil || r.ServedTerm() == 0 {
		return nil // this node is not the leader, so proposing the write will redirect the client
	}
	// Check that the value fits under the namespace's limit on data that has yet to reach the
	// origin, but do not keep the space reserved until the put commits. Concurrent puts can
	// therefore exceed the limit, but only slightly, because admission control bounds the total
	// size of the requests in flight.
	claim := Claim{Directory: string(op.GetDirectory()), Bytes: int64(len(op.GetValue()))}
	_, release, err := s.cfg.WriteBack.ClaimRoom(ns, r, claim)
	if err != nil {
		return err
	}
	release()
	return nil
}

// checkInPieces returns an error unless all chunks of the large value m are stored in pieces, which
// are files outside the Raft log. Only those files are uploaded, so other chunks could never reach
// the origin.
func checkInPieces(m layout.Manifest) error {
	for _, e := range m.Slice(0, m.Size) {
		if !e.ID.InPieces() {
			return rpcerr.Invalid("blob %x is not one of a write-back key; use the SDK", e.ID)
		}
	}
	return nil
}

// checkCopies returns an error if the large value m must not be committed now. The value's chunks
// are in files, called pieces, each of which is replicated on several nodes. The state machine
// checks only the records of the value's own pieces. It knows nothing of those that the value
// shares, or of which nodes answer, and it would reject for good a value whose missing copies are
// about to be replaced.
//
// If the value is copied from another key, its pieces need not be available.
// Either the origin has that key's value and can copy it itself, or the upload queue is already
// waiting for the same pieces. That does not hold for a detached source, which another job may delete.
func (s *Service) checkCopies(op *kvdv1.PutOp, m layout.Manifest) error {
	key := op.GetKey()
	isCopy := len(op.GetSourceKey()) > 0 && !fsm.IsDetached(op.GetSourceKey())
	if !m.ID.InPieces() || chaos.Broken(chaos.CommitUncovered) {
		return nil
	}
	r := s.replicas.Get(s.ShardOf(key))
	if r == nil || r.ServedTerm() == 0 {
		return nil // this node is not the leader, so proposing the write will redirect the client
	}
	rec, err := r.Blob(m.ID[:])
	if err != nil {
		return readError(r, err)
	}
	if rec == nil {
		return nil // the state machine decides the put's outcome
	}
	if rec.GetState() != kvdv1.BlobRecord_STATE_OPEN {
		if isCopy {
			return nil
		}
		return s.checkCommittedCopies(r, m)
	}
	coverage, err := r.Coverage(m)
	if err != nil {
		return readError(r, err)
	}
	if coverage == fsm.LacksBytes {
		return nil // the state machine rejects the put
	}
	pieces, err := r.PiecesOf(m)
	switch {
	case errors.Is(err, fsm.ErrValueLost):
		return checkRejected(r, m)
	case err != nil:
		return readError(r, err)
	}
	// An append need not wait for the holders of the log's beginning, which the origin may have.
	isOwn := func(p *kvdv1.Piece) bool { return bytes.Equal(p.GetBlobId(), m.ID[:]) }
	if op.GetLog() && !isCopy && s.cfg.Pieces.AnyUnavailable(slices.DeleteFunc(slices.Clone(pieces), isOwn)) {
		return errSharedChunksLost
	}
	// The check also starts the repair of pieces that were only cache, so a copy needs it too.
	err = s.cfg.Pieces.CheckCopies(r.Number, pieces)
	if isCopy && coverage == fsm.Covered {
		return nil
	}
	return err
}

// checkCommittedCopies is checkCopies for the retry of a put that may have been committed, but not
// acknowledged. The first attempt's check may be outdated. For example, the servers have stopped in
// the meantime, and told the holders that no write needs them. Only the pieces that still await
// upload matter.
func (s *Service) checkCommittedCopies(r *replica.Replica, m layout.Manifest) error {
	pieces, err := r.PiecesOf(m)
	switch {
	case errors.Is(err, fsm.ErrValueLost):
		return nil // the state machine decides the put's outcome
	case err != nil:
		return readError(r, err)
	}
	isUploaded := func(p *kvdv1.Piece) bool { return !r.Queue(p.GetNamespaceId()).Needs(p.GetBlobId()) }
	return s.cfg.Pieces.CheckCopies(r.Number, slices.DeleteFunc(pieces, isUploaded))
}

// checkRejected handles a value m that shares chunks for which r has no piece. It returns nil if
// the state machine will reject the put, because a blob that m shares is gone, and otherwise an
// error.
func checkRejected(r *replica.Replica, m layout.Manifest) error {
	for _, id := range m.Shared() {
		rec, err := r.Blob(id[:])
		if err != nil {
			return readError(r, err)
		}
		if rec == nil && id.Shard() == r.Number {
			return nil
		}
	}
	return errSharedChunksLost
}

var errSharedChunksLost = rpcerr.New(kvdv1.ErrorDetail_REASON_VALUE_LOST,
	"the value reuses chunks that the cluster does not have; write it again in full")

// checkSource authorizes and validates a put that takes its value from another key or an origin
// object, its source.
func (s *Service) checkSource(
	ctx context.Context, p auth.Principal, ns *kvdv1.NamespaceInfo, req *kvdv1.PutRequest,
) error {
	if _, err := p.AuthorizeID(ctx, s.cfg.Namespaces, meta.RightRead, ns.GetId()); err != nil {
		return err
	}
	written := layout.WriteBackKey(ns.GetId(), nil)
	source := req.GetSource()
	switch {
	case !layout.IsWriteBackKey(req.GetKey()), !bytes.HasPrefix(req.GetSourceKey(), written):
		return rpcerr.Invalid("only the keys of a namespace that writes to an origin can have a source")
	case len(req.GetValue()) > 0, req.GetManifest():
		return rpcerr.Invalid("a put cannot have both a value and a source")
	case source.GetSize() < 0, source.GetSize() > maxSourceBytes, len(source.GetOriginVersion()) > maxSourceVersionBytes:
		return rpcerr.Invalid("the source of a put has an invalid size or version")
	case bytes.HasSuffix(req.GetKey(), []byte("/")) && !bytes.Equal(req.GetKey(), req.GetSourceKey()):
		return rpcerr.New(kvdv1.ErrorDetail_REASON_INVALID_KEY,
			"a key that ends in a slash marks a directory, and must be empty")
	}
	return nil
}

// arrival returns the current term and commit index of key's shard, to be stored in a write that
// has just arrived. The write is uploaded to the origin only after the writes up to that index.
// arrival returns nil unless this node serves as the shard's leader, because only the leader knows
// of all commits.
func (s *Service) arrival(key []byte) *kvdv1.Arrival {
	r := s.replicas.Get(s.ShardOf(key))
	if r == nil {
		return nil
	}
	term := r.ServedTerm()
	if term == 0 {
		return nil
	}
	return &kvdv1.Arrival{Term: term, Commit: max(r.Raft.Status().Commit, r.MaxVisibleIndex())}
}

// opened returns the log index at which the value of a put was opened, if that is above the inline
// size and neither a log nor a copy. Otherwise, or if this node cannot tell, it returns zero, which
// orders the put by its commit.
func (s *Service) opened(op *kvdv1.PutOp) uint64 {
	r := s.replicas.Get(s.ShardOf(op.GetKey()))
	if r == nil || !op.GetManifest() || op.GetLog() || len(op.GetSourceKey()) > 0 {
		return 0
	}
	m, _ := layout.DecodeManifest(op.GetValue()) // validated by checkContents
	if m.Size <= int64(s.cfg.MaxInlineBytes) {
		return 0
	}
	rec, _ := r.Blob(m.ID[:]) // A failure to read is left to the state machine.
	return rec.GetOpened()
}
