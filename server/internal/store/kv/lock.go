package kv

import (
	"context"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/base/proposal"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/store/fsm"
	"github.com/kvd-io/kvd/server/internal/store/replica"
	"github.com/kvd-io/kvd/storage/layout"
)

// expiredLeaseTTL is how long a client that has stopped renewing its lease keeps its file locks if
// no other client asks for them.
const expiredLeaseTTL = 24 * time.Hour

// Lock takes, renews, releases or tests advisory locks. A refusal is an outcome, not an error.
// Package fsm has the rules.
func (s *Service) Lock(ctx context.Context, p auth.Principal, req *kvdv1.LockRequest) (*kvdv1.LockResponse, error) {
	size := 0
	for _, l := range req.GetLocks() {
		size += len(l.GetKey())
	}
	release, err := s.admit(p, size)
	if err != nil {
		return nil, err
	}
	defer release()
	ns, err := p.AuthorizeID(ctx, s.cfg.Namespaces, meta.RightWrite, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	if err := checkLockRequest(ns, req); err != nil {
		return nil, err
	}
	shard := s.ShardOf(layout.WatermarkKey(ns.GetId()))
	if req.GetAction() == kvdv1.LockRequest_ACTION_FENCE {
		shard = req.GetShard()
	}
	r, err := s.replica(shard)
	if err != nil {
		return nil, err
	}
	if req.GetAction() == kvdv1.LockRequest_ACTION_TEST {
		return testLock(ctx, r, req)
	}
	op := &kvdv1.LockOp{Request: req, OneShard: ns.GetOrigin() != ""}
	cmd := &kvdv1.Command{LeaderUnixMs: s.nowMs(), Format: fsm.LockFormat, Op: &kvdv1.Command_Lock{Lock: op}}
	// Skip the check for disk space that other writes undergo. A client's lease on its file locks
	// expires even when the disk is full, so the client must still be able to renew it.
	result, _, err := proposal.Submit(ctx, s.life, shard, r.Raft, cmd)
	if err != nil {
		return nil, err
	}
	resp, ok := result.(*kvdv1.LockResponse)
	if !ok {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY, "shard %d changed its leader during the request", shard)
	}
	resp.TtlMs = uint64(s.cfg.LockTTL.Milliseconds())
	return resp, nil
}

func checkLockRequest(ns *kvdv1.NamespaceInfo, req *kvdv1.LockRequest) error {
	if ns.GetOrigin() != "" && !ns.GetWritable() {
		return errReadOnlyCache(ns)
	}
	switch req.GetAction() {
	case kvdv1.LockRequest_ACTION_OPEN, kvdv1.LockRequest_ACTION_UPDATE, kvdv1.LockRequest_ACTION_FENCE:
	case kvdv1.LockRequest_ACTION_TEST:
		if len(req.GetLocks()) != 1 {
			return rpcerr.Invalid("a request tests %d locks; it must test one", len(req.GetLocks()))
		}
	default:
		return rpcerr.Invalid("unknown lock action %v", req.GetAction())
	}
	for _, l := range req.GetLocks() {
		if n := len(l.GetKey()); n == 0 || n > layout.MaxKeySize {
			return rpcerr.New(kvdv1.ErrorDetail_REASON_INVALID_KEY,
				"key is %d bytes long; it must be 1 to %d bytes", n, layout.MaxKeySize)
		}
		if l.GetMode() < 0 || l.GetMode() > kvdv1.LockMode_LOCK_MODE_EXCLUSIVE {
			return rpcerr.Invalid("unknown lock mode %v", l.GetMode())
		}
	}
	return nil
}

func testLock(ctx context.Context, r *replica.Replica, req *kvdv1.LockRequest) (*kvdv1.LockResponse, error) {
	resp := &kvdv1.LockResponse{Outcome: kvdv1.LockResponse_OUTCOME_GRANTED}
	err := readLinearizable(ctx, r, func() (err error) {
		resp.Blocker, err = r.LockBlocker(req)
		return err
	})
	if err != nil {
		return nil, err
	}
	if resp.Blocker != kvdv1.LockMode_LOCK_MODE_UNSPECIFIED {
		resp.Outcome = kvdv1.LockResponse_OUTCOME_REFUSED
	}
	return resp, nil
}

// leaseTimers measures how long each client's lease on its file locks has gone without a renewal,
// in the shards that this node leads.
type leaseTimers struct {
	mu     sync.Mutex
	shards map[uint32]*shardTimers
}

// shardTimers holds one shard's timers for the leases that clients renew to keep their file locks.
// The timers are keyed by lease ID, and are valid only in the Raft term in which they were started.
type shardTimers struct {
	term   uint64
	leases map[uint64]leaseTimer
}

type leaseTimer struct {
	// changed is the Raft log index of the entry that last modified the client's lease on its file
	// locks. When it advances, idle restarts from zero.
	changed uint64
	idle    time.Duration
}

// ExpireLeases expires the leases that have not been renewed for Config.LockTTL, in the shards that
// this node leads. It should be called every ExpiryInterval.
//
// It measures time by counting its calls, and starts over whenever a shard has had another leader
// or no quorum. Time in which the cluster was down or suspended thus does not count, and no clock
// is read.
func (s *Service) ExpireLeases(ctx context.Context) {
	s.leaseTimers.mu.Lock()
	defer s.leaseTimers.mu.Unlock()
	previous := s.leaseTimers.shards
	s.leaseTimers.shards = map[uint32]*shardTimers{}
	for _, r := range s.replicas.All() {
		if r.ServedTerm() == 0 {
			continue
		}
		seen, err := s.expireLeases(ctx, r, previous[r.Number])
		if err != nil {
			s.cfg.Logger.Info("failed to expire the leases of locks; will retry", "shard", r.Number, "err", err)
			continue
		}
		s.leaseTimers.shards[r.Number] = seen
	}
}

// expireLeases advances the lease timers of one shard by ExpiryInterval, and proposes to expire the
// leases that are overdue. previous holds the timers from the last call, and may be nil. The caller
// must discard the returned timers if there is an error.
func (s *Service) expireLeases(ctx context.Context, r *replica.Replica, previous *shardTimers) (*shardTimers, error) {
	seen := &shardTimers{term: r.ServedTerm(), leases: map[uint64]leaseTimer{}}
	if previous == nil || previous.term != seen.term {
		previous = &shardTimers{}
	}
	op := &kvdv1.ExpireLeasesOp{}
	err := r.Leases(func(id uint64, lease *kvdv1.LeaseRecord) {
		timer := leaseTimer{changed: lease.GetChanged()}
		if old := previous.leases[id]; old.changed == timer.changed {
			timer.idle = old.idle + ExpiryInterval
		}
		seen.leases[id] = timer
		limit := s.cfg.LockTTL
		if lease.GetExpired() {
			limit = expiredLeaseTTL
		}
		if timer.idle > limit && len(op.Leases) < expireBatchSize {
			op.Leases = append(op.Leases, &kvdv1.ExpireLeasesOp_Lease{Id: id, Changed: timer.changed})
		}
	})
	if err != nil || len(seen.leases) == 0 {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, expireTimeout)
	defer cancel()
	// Clients cannot renew the leases on their file locks while the shard has no quorum, and a
	// leader can lack one for some time before it notices. Confirm the quorum, so that such time
	// does not count toward the expiry of a lease.
	if _, err := readBarrier(ctx, r, kvdv1.Consistency_CONSISTENCY_LINEARIZABLE); err != nil {
		return nil, err
	}
	if len(op.Leases) > 0 {
		cmd := &kvdv1.Command{Format: fsm.LockFormat, Op: &kvdv1.Command_ExpireLeases{ExpireLeases: op}}
		_, _, err = proposal.Submit(ctx, s.life, r.Number, r.Raft, cmd)
	}
	return seen, err
}
