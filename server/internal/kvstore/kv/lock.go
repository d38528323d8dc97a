package kv

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/proposal"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// expiredLeaseTTL is how long a client that has stopped renewing its lease keeps its file locks if
// no other client asks for them.
const expiredLeaseTTL = 24 * time.Hour

// fenceCheckTimeout is how long a node looks for the lock shard's leader before it lets the client
// try again.
const fenceCheckTimeout = 3 * time.Second

// tokenIndexBits is the number of bits of a fencing token that count the entries of the lock shard's
// log. The others hold the cluster's generation, which orders clusters by when they had the lease on
// their state.
const tokenIndexBits = 48

// Lock takes, renews, releases or tests advisory locks and reservations. A refusal is an outcome,
// not an error. Package fsm has the rules.
func (s *Service) Lock(ctx context.Context, p auth.Principal, req *kvdv1.LockRequest) (*kvdv1.LockResponse, error) {
	release, err := s.admit(p, proto.Size(req))
	if err != nil {
		return nil, err
	}
	defer release()
	ns, err := p.AuthorizeID(ctx, s.cfg.Namespaces, meta.RightWrite, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	if ns.GetOrigin() != "" {
		if err := p.RequireWriteBack(ns); err != nil {
			return nil, err
		}
	}
	if meta.IsSavedInState(ns) {
		// Two clusters with one state both have the namespace, so only one may grant and renew its locks.
		if err := s.cfg.Permits.CheckChange(); err != nil {
			return nil, err
		}
	}
	if err := s.checkLockRequest(ns, req); err != nil {
		return nil, err
	}
	if req.GetAction() == kvdv1.LockRequest_ACTION_TEST {
		return s.testLock(ctx, req)
	}
	shard := cmp.Or(req.GetShard(), s.lockShard(ns.GetId()))
	r, err := s.replica(shard)
	if err != nil {
		return nil, err
	}
	if req.GetAction() == kvdv1.LockRequest_ACTION_FENCE {
		if err := s.checkFence(ctx, req); err != nil {
			return nil, err
		}
	}
	done, err := s.admitLocks(ctx, ns, req)
	if err != nil {
		return nil, err
	}
	defer done()
	op := &kvdv1.LockOp{Request: req, OneShard: ns.GetOrigin() != "", TtlMs: uint64(s.cfg.LockTTL.Milliseconds())}
	cmd := &kvdv1.Command{LeaderUnixMs: s.nowMs(), Op: &kvdv1.Command_Lock{Lock: op}}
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
	entries := resp.GetApplied() - meta.InitialIndex(s.spec, uint64(shard))
	resp.FencingToken = s.cfg.Permits.Generation()<<tokenIndexBits + entries
	if chaos.Broken(chaos.TokenFromLease) {
		resp.FencingToken = req.GetLease()
	}
	return resp, nil
}

// admitLocks returns once the namespace owns the objects that req would lock or reserve. The caller
// calls done when the proposal has ended.
func (s *Service) admitLocks(
	ctx context.Context, ns *kvdv1.NamespaceInfo, req *kvdv1.LockRequest,
) (done func(), err error) {
	var keys [][]byte
	for _, l := range req.GetLocks() {
		if l.GetMode() != kvdv1.LockMode_LOCK_MODE_UNSPECIFIED {
			keys = append(keys, layout.WriteBackKey(ns.GetId(), l.GetKey()))
		}
	}
	if r := req.GetReserve(); r != nil && !r.GetConfirm() {
		keys = append(keys, r.GetKey())
	}
	if ns.GetOrigin() == "" || len(keys) == 0 {
		return func() {}, nil
	}
	var names []string
	for _, key := range keys {
		if err := checkWriteBackKey(ns, key); err != nil {
			return nil, err
		}
		names = append(names, string(layout.WriteBackName(key)))
	}
	return s.cfg.Ownership.AdmitLocks(ctx, ns, names)
}

// RevokeLocks revokes the leases that have a lock or a reservation under a prefix, if they have all
// expired, and reports whether none is left. This node must lead the namespace's lock shard.
func (s *Shards) RevokeLocks(ctx context.Context, namespace uint32, prefix string) (bool, error) {
	// The entry skips a lease that is renewed meanwhile, so only another read shows the result.
	for {
		r, err := s.Barrier(ctx, s.lockShard(namespace))
		if err != nil {
			return false, err
		}
		leases, err := r.LeasesUnder(namespace, []byte(prefix))
		switch {
		case err != nil:
			return false, rpcerr.FromEngine(err)
		case r.Retired():
			return false, rpcerr.NoReplica(r.Number)
		case len(leases) == 0:
			return true, nil
		}
		op := &kvdv1.ExpireLeasesOp{}
		for _, id := range slices.Sorted(maps.Keys(leases)) {
			if !leases[id].GetExpired() {
				return false, nil
			}
			if len(op.Leases) < expireBatchSize {
				op.Leases = append(op.Leases, &kvdv1.ExpireLeasesOp_Lease{Id: id, Changed: leases[id].GetChanged()})
			}
		}
		cmd := &kvdv1.Command{Op: &kvdv1.Command_ExpireLeases{ExpireLeases: op}}
		if _, _, err := proposal.Submit(ctx, s.life, r.Number, r.Raft, cmd); err != nil {
			return false, err
		}
	}
}

// lockShard returns the shard that has a namespace's locks.
func (s *Shards) lockShard(namespace uint32) uint32 {
	return s.ShardOf(layout.WatermarkKey(namespace))
}

// checkLockRequest returns an error unless req has the fields that its action needs, and no others.
func (s *Service) checkLockRequest(ns *kvdv1.NamespaceInfo, req *kvdv1.LockRequest) error {
	allowed := &kvdv1.LockRequest{NamespaceId: req.GetNamespaceId(), Action: req.GetAction()}
	switch req.GetAction() {
	case kvdv1.LockRequest_ACTION_OPEN:
		allowed.Secret = req.GetSecret()
	case kvdv1.LockRequest_ACTION_CLOSE:
		allowed.Lease = req.GetLease()
		allowed.Secret = req.GetSecret()
	case kvdv1.LockRequest_ACTION_UPDATE:
		if req.GetLease() == 0 || req.GetSequence() == 0 || req.GetShard() != 0 {
			return rpcerr.Invalid("an update of locks must have a lease and a sequence number, and no shard")
		}
		return checkLockKeys(req)
	case kvdv1.LockRequest_ACTION_TEST:
		if len(req.GetLocks()) > 1 {
			return rpcerr.Invalid("a request tests %d locks; it can test one", len(req.GetLocks()))
		}
		allowed.Lease = req.GetLease()
		allowed.Locks = req.GetLocks()
	case kvdv1.LockRequest_ACTION_FENCE:
		if shards := s.spec.GetShards(); req.GetShard() == 0 || req.GetShard() > shards {
			return rpcerr.Invalid("cannot fence shard %d; the shards are numbered 1 to %d", req.GetShard(), shards)
		}
		allowed.Shard = req.GetShard()
		allowed.Fence = req.GetFence()
	default:
		return rpcerr.Invalid("unknown lock action %v", req.GetAction())
	}
	if !proto.Equal(req, allowed) {
		return rpcerr.Invalid("a lock request has fields that do not belong to %v", req.GetAction())
	}
	return checkLockKeys(req)
}

// checkLockKeys validates the keys and modes of a request.
func checkLockKeys(req *kvdv1.LockRequest) error {
	keys := slices.Clone(req.GetUnreserve())
	if req.GetReserve() != nil {
		keys = append(keys, req.GetReserve().GetKey())
	}
	for _, l := range req.GetLocks() {
		if l.GetMode() < 0 || l.GetMode() > kvdv1.LockMode_LOCK_MODE_EXCLUSIVE {
			return rpcerr.Invalid("unknown lock mode %v", l.GetMode())
		}
		keys = append(keys, l.GetKey())
	}
	for _, key := range keys {
		if len(key) == 0 || len(key) > layout.MaxKeySize {
			return rpcerr.New(kvdv1.ErrorDetail_REASON_INVALID_KEY,
				"key is %d bytes long; it must be 1 to %d bytes", len(key), layout.MaxKeySize)
		}
	}
	return nil
}

// checkFence returns an error if req would raise a shard's fence above that of the lock shard. A
// fence never falls, so one that no renewal can reach would reject every write under a lock for good.
func (s *Service) checkFence(ctx context.Context, req *kvdv1.LockRequest) error {
	route := router.Route{Shard: s.lockShard(req.GetNamespaceId()), Timeout: fenceCheckTimeout}
	test := &kvdv1.LockRequest{NamespaceId: req.GetNamespaceId(), Action: kvdv1.LockRequest_ACTION_TEST}
	current, err := router.Call(ctx, s.cfg.Router, route, kvdv1.KV_Lock_FullMethodName, test, s.testLock)
	if err != nil {
		return err
	}
	if req.GetFence() > current.GetFence() {
		return rpcerr.Invalid("cannot raise a fence to %d, because the lock shard's is %d",
			req.GetFence(), current.GetFence())
	}
	return nil
}

func (s *Service) testLock(ctx context.Context, req *kvdv1.LockRequest) (*kvdv1.LockResponse, error) {
	r, err := s.replica(s.lockShard(req.GetNamespaceId()))
	if err != nil {
		return nil, err
	}
	resp := &kvdv1.LockResponse{Outcome: kvdv1.LockResponse_OUTCOME_GRANTED}
	err = readLinearizable(ctx, r, func() (err error) {
		resp.Fence, err = r.LockFence(req.GetNamespaceId())
		if err == nil && len(req.GetLocks()) > 0 {
			resp.Blocker, err = r.LockBlocker(req)
		}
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
	checked time.Time // when idle was last updated
}

// ExpireLeases expires the leases that have not been renewed for their TTL, in the shards that
// this node leads. It should be called every ExpiryInterval.
//
// Each call counts for at most ExpiryInterval, and the count starts over whenever a shard has had
// another leader or no quorum. Time in which the cluster was down or suspended thus does not count.
// Nor does a call count for more time than has passed, because lock holders rely on the whole TTL.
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

// expireLeases advances the lease timers of one shard, and proposes to expire the
// leases that are overdue. previous holds the timers from the last call, and may be nil. The caller
// must discard the returned timers if there is an error.
func (s *Service) expireLeases(ctx context.Context, r *replica.Replica, previous *shardTimers) (*shardTimers, error) {
	seen := &shardTimers{term: r.ServedTerm(), leases: map[uint64]leaseTimer{}}
	if previous == nil || previous.term != seen.term {
		previous = &shardTimers{}
	}
	op := &kvdv1.ExpireLeasesOp{}
	err := r.Leases(func(id uint64, lease *kvdv1.LeaseRecord) {
		timer := leaseTimer{changed: lease.GetChanged(), checked: s.clock.Now()}
		if old := previous.leases[id]; old.changed == timer.changed {
			elapsed := max(timer.checked.Sub(old.checked), 0)
			timer.idle = old.idle + min(elapsed, ExpiryInterval)
		}
		seen.leases[id] = timer
		limit := time.Duration(lease.GetTtlMs()) * time.Millisecond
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
		cmd := &kvdv1.Command{Op: &kvdv1.Command_ExpireLeases{ExpireLeases: op}}
		_, _, err = proposal.Submit(ctx, s.life, r.Number, r.Raft, cmd)
	}
	return seen, err
}
