package kv

import (
	"context"
	"maps"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// backupHoldTTL is how long one call to HoldBlobs keeps the chunks of overwritten or deleted
	// values. It is longer than the timeout of an idle backup export.
	backupHoldTTL = 3 * time.Minute
	// maxReadOnlyHolds is the number of overwritten or deleted values that a read-only token can
	// keep readable through one node. It limits the disk space that such a token can keep in use.
	maxReadOnlyHolds = 1024
)

// HoldBlobs delays garbage collection of the chunks of a shard's overwritten large values, so
// that a running backup can still read them. p must be an operator.
func (s *Service) HoldBlobs(ctx context.Context, p auth.Principal, shard uint32) (*kvdv1.BlobResponse, error) {
	if err := p.RequireOperator(); err != nil {
		return nil, err
	}
	return s.proposeBlob(ctx, shard, &kvdv1.BlobOp{Action: kvdv1.BlobOp_ACTION_HOLD}, backupHoldTTL)
}

// HoldValue keeps a large value readable for the time given in the response, even if its key is
// overwritten or deleted.
//
// Most calls need no Raft log entry. A value that its key still has needs no protection, because it
// will stay readable for a whole grace period after it is overwritten or deleted. From then on, all
// of its readers share one deadline, which HoldValue extends only if it was not set recently.
func (s *Service) HoldValue(
	ctx context.Context, p auth.Principal, req *kvdv1.BlobRequest,
) (*kvdv1.BlobResponse, error) {
	release, err := s.admit(p, len(req.GetKey()))
	if err != nil {
		return nil, err
	}
	defer release()
	ns, err := s.checkKey(ctx, p, meta.RightRead, req)
	if err != nil {
		return nil, err
	}
	if err := s.checkBlobID(req.GetId()); err != nil {
		return nil, err
	}
	r, err := s.replica(s.ShardOf(req.GetKey()))
	if err != nil {
		return nil, err
	}
	var rec *kvdv1.BlobRecord
	err = readLinearizable(ctx, r, func() (err error) {
		rec, err = r.Blob(req.GetId())
		return err
	})
	if err != nil {
		return nil, err
	}
	if !fsm.Readable(rec, ns.GetId(), req.GetKey()) {
		return &kvdv1.BlobResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_BLOB_CLOSED}, nil
	}
	if id := layout.ValueID(req.GetId()); id.InPieces() {
		s.noteReader(id)
	}
	now := s.deadlineMs(0)
	ttl := s.blobTTL.Milliseconds()
	remaining := ttl
	if rec.GetDeadlineUnixMs() != 0 {
		remaining = min(ttl, rec.GetDeadlineUnixMs()-now)
	}
	if remaining > ttl*7/8 {
		return &kvdv1.BlobResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, TtlMs: uint64(remaining)}, nil
	}
	if !p.Allows(meta.RightWrite, ns) && !s.holds.add(p.ID(), layout.ValueID(req.GetId()), now, now+ttl) {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_QUOTA_EXCEEDED,
			"a read-only token can keep at most %d replaced values open per node; close some readers", maxReadOnlyHolds)
	}
	op := &kvdv1.BlobOp{
		Action:      kvdv1.BlobOp_ACTION_HOLD_VALUE,
		Id:          req.GetId(),
		NamespaceId: ns.GetId(),
		Key:         req.GetKey(),
	}
	return s.proposeBlob(ctx, r.Number, op, s.blobTTL)
}

// holdTable counts the overwritten or deleted values that this node keeps readable for read-only
// tokens, in order to enforce maxReadOnlyHolds. It is not replicated: a new leader counts a value
// when a reader next calls HoldValue to extend the value's deadline.
type holdTable struct {
	mu        sync.Mutex
	deadlines map[string]map[layout.ValueID]int64 // by token ID, in Unix milliseconds
	prunedAt  int64
}

// add records that a token holds value id until the given deadline. It returns false if the token
// already holds maxReadOnlyHolds other values.
func (t *holdTable) add(token string, id layout.ValueID, now, deadline int64) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if elapsed := now - t.prunedAt; elapsed < 0 || elapsed >= (deadline-now)/8 {
		t.pruneLocked(now)
	}
	held := t.deadlines[token]
	if _, renewal := held[id]; !renewal && len(held) >= maxReadOnlyHolds {
		return false
	}
	if t.deadlines == nil {
		t.deadlines = map[string]map[layout.ValueID]int64{}
	}
	if held == nil {
		held = map[layout.ValueID]int64{}
		t.deadlines[token] = held
	}
	held[id] = deadline
	return true
}

func (t *holdTable) pruneLocked(now int64) {
	t.prunedAt = now
	for token, held := range t.deadlines {
		maps.DeleteFunc(held, func(_ layout.ValueID, deadline int64) bool { return deadline <= now })
		if len(held) == 0 {
			delete(t.deadlines, token)
		}
	}
}
