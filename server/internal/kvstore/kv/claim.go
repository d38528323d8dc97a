package kv

import (
	"context"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// A Claim is a write's request for space under the dirty limit of a writable namespace, which
// bounds the data that has yet to reach the origin. Sizes are in bytes.
type Claim struct {
	// Directory is the one that the writer has declared.
	Directory string
	// Bytes is the space that the write needs in addition to what it has already reserved.
	Bytes int64
	// Size is the total size of the write's chunks so far.
	Size int64
	// Grows means that the write may ask for more space later.
	Grows bool
	// Begun means that the client has already opened its blob, and is continuing to write it.
	Begun bool
}

// proposeReservation proposes op, which begins or renews a blob in a writable namespace.
// It first claims space under the namespace's limit on data that has yet to reach the origin, and
// records the granted amount in op. A renewal asks for a total of at least size bytes.
func (s *Service) proposeReservation(
	ctx context.Context, ns *kvdv1.NamespaceInfo, op *kvdv1.BlobOp, size int64, ttl time.Duration,
) (*kvdv1.BlobResponse, error) {
	if err := checkWriteBackSize(ns, size); err != nil {
		return nil, err
	}
	shard := s.ShardOf(op.GetKey())
	r, err := s.replica(shard)
	if err == nil && r.ServedTerm() == 0 {
		// Only a leader that has applied all committed entries knows how many of the namespace's
		// bytes await upload to the origin. Call Barrier, which fails on a follower and waits on a
		// new leader until it has caught up.
		_, err = s.Barrier(ctx, shard)
	}
	if err != nil {
		return nil, err
	}
	c := Claim{
		Directory: string(op.GetDirectory()),
		Size:      size,
		// A multipart blob never needs more space, because each of its parts is a separate blob
		// with its own reservation.
		Grows: op.GetMultipart() == nil,
		Begun: len(op.GetPartOf()) > 0,
	}
	var held int64
	if op.GetAction() == kvdv1.BlobOp_ACTION_RENEW {
		rec, err := r.Blob(op.GetId())
		if err != nil {
			return nil, rpcerr.FromEngine(err)
		}
		change := &kvdv1.Change{Key: op.GetKey(), Directory: rec.GetDirectory()}
		if err := s.cfg.WriteBack.CheckLoss(ns.GetId(), change); err != nil {
			return nil, err
		}
		held = min(rec.GetReservedBytes(), size)
		c.Bytes = size - held
		c.Directory = string(rec.GetDirectory())
		c.Begun = true
	}
	bytes, release, err := s.cfg.WriteBack.ClaimRoom(ns, r, c)
	if err != nil {
		return nil, err
	}
	defer release()
	op.ReservedBytes = held + bytes
	return s.proposeBlob(ctx, shard, op, ttl)
}
