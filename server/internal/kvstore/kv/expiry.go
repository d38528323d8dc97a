package kv

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
)

const (
	// ExpiryInterval is how often Expire should be called.
	ExpiryInterval = time.Second
	// writerTTL is how long the state that deduplicates a client's retried writes is kept after
	// that client stops writing.
	writerTTL = time.Hour

	expireBatchSize = 512
	expireTimeout   = 2 * time.Second
)

// Expire deletes expired keys, and the deduplication state of idle writers, from the shards that
// this node leads.
//
// It loops over the shards and deletes one batch from each. Once it has run for ExpiryInterval, it
// does not start another iteration. Otherwise a sustained backlog on one shard would delay the next
// call, and with it expiry on the other shards.
func (s *Service) Expire(ctx context.Context) {
	deadline := s.clock.Now().Add(ExpiryInterval)
	for pending := s.replicas.All(); len(pending) > 0; {
		var backlogged []*replica.Replica
		for _, r := range pending {
			if ctx.Err() == nil && r.Raft.Status().Leading && s.expireBatch(ctx, r) {
				backlogged = append(backlogged, r)
			}
		}
		if !s.clock.Now().Before(deadline) {
			return
		}
		pending = backlogged
	}
}

// expireBatch proposes at most one Raft log entry that deletes expired keys. It reports whether
// more expired keys may remain.
func (s *Service) expireBatch(ctx context.Context, r *replica.Replica) (more bool) {
	now := s.nowMs()
	op, err := r.Expired(now, now-writerTTL.Milliseconds(), expireBatchSize)
	if err != nil {
		s.cfg.Logger.Error("failed to scan for expired keys", "shard", r.Number, "err", err)
		return false
	}
	if len(op.Keys) == 0 && len(op.Writers) == 0 {
		return false
	}
	if err := s.Remove(ctx, r, op); err != nil {
		s.cfg.Logger.Info("failed to delete expired keys; will retry", "shard", r.Number, "err", err)
		return false
	}
	return len(op.Keys) == expireBatchSize
}
