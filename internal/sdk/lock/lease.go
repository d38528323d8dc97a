package lock

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// renewalsPerTTL leaves a renewal time to outlast a change of leaders.
	renewalsPerTTL = 6
	// parallelFences is the number of shards whose fences are raised at a time.
	parallelFences = 16
	// maxBatch is the number of other callers' changes that an update can carry.
	maxBatch = 256
	// closeTimeout bounds how long an unreachable cluster delays Close.
	closeTimeout = 3 * time.Second
)

// A lease is the time for which the cluster keeps a client's claims. It is opened when it is first needed, and
// again after it has ended.
type lease struct {
	cluster *session.Cluster
	secret  uint64   // proves that a lease is this client's
	claims  []claims // fixed before the first request

	// turn is full during an update. It guards sequence. Renewals need it, so its
	// holder must wait for no shard but the lock shard.
	turn     chan struct{}
	sequence uint64

	commonFence atomic.Uint64 // a fence that all shards have

	mu        sync.Mutex // also guards the state of the claims
	id        uint64     // zero if the lease is not open
	epoch     uint32     // of the lease; see session.Cluster.Epoch
	confirmed uint64     // a log index at which the lease existed
	ttl       time.Duration
	deadline  time.Time
	handovers uint64    // see State
	pending   []*change // the changes of locks whose callers are waiting, oldest first
	closed    bool
}

// claims are the locks (a Table) or the reservations (a Reservations) that a lease keeps.
type claims interface {
	// anyLocked reports whether the cluster may have any of them.
	anyLocked() bool
	// errLocked returns an error while no update may be sent.
	errLocked() error
	// settleLocked adds the unsettled keys to a request. If that has no certain outcome, unsettleLocked
	// makes all of its keys unsettled.
	settleLocked(*kvdv1.LockRequest)
	unsettleLocked(*kvdv1.LockRequest)
	// expireLocked reports that the lease has ended, and closeLocked that the client is about to end it.
	expireLocked()
	closeLocked()
}

// A change is what an update does besides renewing the lease and settling keys. It has either a lock or a
// reservation. Its functions are called with lease.mu held.
type change struct {
	lock    *kvdv1.LockRequest_Lock
	reserve *kvdv1.LockRequest_Reservation
	check   func() error // if set, it can prevent each attempt at a reservation
	granted func(*kvdv1.LockResponse)
	refused error // the result if the cluster refuses

	// These are for the change of a lock, and guarded by lease.mu.
	batched bool // another caller's update has carried it, and may have made it
	done    bool // granted has been called
}

// A SendFunc sends a write with the given value in its locked_at field.
type SendFunc func(lockedAt uint64) (*kvdv1.WriteResponse, error)

// remainingLocked returns for how much longer the lease is certain to last, if that is positive.
func (l *lease) remainingLocked() time.Duration {
	if l.id == 0 || l.closed || l.epoch != l.cluster.Epoch() {
		return 0
	}
	return time.Until(l.deadline)
}

// guard sends a write with the log index that confirmedLocked returns. If a shard has fenced that index, guard
// makes an update with the given change, which confirms the claims at a later one, and tries again.
func (l *lease) guard(
	ctx context.Context, confirmedLocked func() (uint64, error), confirm *change, send SendFunc,
) (*kvdv1.WriteResponse, error) {
	var fence uint64
	for {
		l.mu.Lock()
		lockedAt, err := confirmedLocked()
		l.mu.Unlock()
		if err != nil {
			return nil, err
		}
		if lockedAt != 0 && lockedAt < fence {
			return nil, fmt.Errorf("%w: a shard's fence, %d, is ahead of the log of the locks", kvd.ErrCorrupt, fence)
		}
		resp, err := send(lockedAt)
		if resp.GetOutcome() != kvdv1.WriteOutcome_WRITE_OUTCOME_FENCED {
			return resp, err
		}
		fence = resp.GetVersion()
		if err := l.update(ctx, confirm); err != nil {
			return nil, err
		}
	}
}

// update renews the lease, settles all keys, and then makes a change, unless that is nil.
func (l *lease) update(ctx context.Context, c *change) error {
	ctx, cancel := l.cluster.WithDeadline(ctx)
	defer cancel()
	for {
		resp, err := l.tryUpdate(ctx, c)
		if resp == nil || err != nil {
			return err
		}
		switch resp.GetOutcome() {
		case kvdv1.LockResponse_OUTCOME_GRANTED:
			return nil
		case kvdv1.LockResponse_OUTCOME_REFUSED:
			if c == nil {
				return kvd.ErrLocked
			}
			return c.refused
		case kvdv1.LockResponse_OUTCOME_NO_LEASE:
		case kvdv1.LockResponse_OUTCOME_UNFENCED:
			if err := l.raiseFences(ctx, resp.GetFence()); err != nil {
				return err
			}
		default:
			return fmt.Errorf("%w: unexpected outcome %v of a lock request", kvd.ErrIncompatible, resp.GetOutcome())
		}
	}
}

// tryUpdate takes the turn and sends one update. The response is nil if there is nothing left to do.
func (l *lease) tryUpdate(ctx context.Context, c *change) (*kvdv1.LockResponse, error) {
	select {
	case l.turn <- struct{}{}:
		defer func() { <-l.turn }()
	case <-ctx.Done():
		return nil, l.cluster.AbortError(ctx, "lock", "waiting for an earlier request", nil)
	}
	l.mu.Lock()
	lease := l.id
	done := c != nil && c.done
	err := l.checkLocked(c)
	l.mu.Unlock()
	switch {
	case done:
		return nil, nil
	case err != nil:
	case lease == 0 && c == nil:
		return nil, nil
	case lease == 0:
		lease, err = l.open(ctx)
	}
	if err != nil {
		return nil, err
	}
	return l.send(ctx, lease, c)
}

// checkLocked returns the reason for which an update cannot be sent, if any.
func (l *lease) checkLocked(c *change) error {
	if l.closed {
		return kvd.ErrClosed
	}
	for _, claims := range l.claims {
		if err := claims.errLocked(); err != nil {
			return err
		}
	}
	if c == nil || c.check == nil {
		return nil
	}
	return c.check()
}

// open starts a lease. The caller must have the turn.
func (l *lease) open(ctx context.Context) (lease uint64, err error) {
	epoch := l.cluster.Epoch()
	resp, err := l.call(ctx, l.shard(), func() *kvdv1.LockRequest {
		return &kvdv1.LockRequest{Action: kvdv1.LockRequest_ACTION_OPEN, Secret: l.secret}
	})
	if err != nil {
		return 0, err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return 0, kvd.ErrClosed
	}
	if l.epoch != epoch {
		l.commonFence.Store(0)
	}
	l.epoch = epoch
	l.id = resp.GetApplied()
	l.ttl = time.Duration(resp.GetTtlMs()) * time.Millisecond
	interval := l.ttl / renewalsPerTTL
	l.cluster.Go(func() { l.renew(resp.GetApplied(), interval) })
	return l.id, nil
}

// send makes one update and records its result. The response is nil if the update has changed c's lock,
// whatever became of those after it. The caller must have the turn.
func (l *lease) send(ctx context.Context, lease uint64, c *change) (*kvdv1.LockResponse, error) {
	keys := &kvdv1.LockRequest{}
	l.mu.Lock()
	for _, claims := range l.claims {
		claims.settleLocked(keys)
	}
	settled := len(keys.Locks)
	batch := l.batchLocked(c)
	l.mu.Unlock()
	locks := slices.Clone(keys.Locks)
	for _, member := range batch {
		locks = append(locks, member.lock)
	}
	if c != nil {
		keys.Reserve = c.reserve
	}
	if len(batch) > 0 {
		keys.Locks = append(keys.Locks, c.lock) // if the update fails, the other callers repeat their changes
	}

	var sent time.Time
	resp, err := l.call(ctx, l.shard(), func() *kvdv1.LockRequest {
		sent = time.Now()
		l.sequence++
		return &kvdv1.LockRequest{
			Action:    kvdv1.LockRequest_ACTION_UPDATE,
			Lease:     lease,
			Sequence:  l.sequence,
			Locks:     locks,
			Fence:     l.commonFence.Load(),
			Secret:    l.secret,
			Unreserve: keys.Unreserve,
			Reserve:   keys.Reserve,
		}
	})

	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case err != nil, resp.GetOutcome() == kvdv1.LockResponse_OUTCOME_SUPERSEDED:
		l.unsettleLocked(keys)
	case resp.GetOutcome() == kvdv1.LockResponse_OUTCOME_NO_LEASE:
		l.id = 0
		for _, claims := range l.claims {
			claims.expireLocked()
		}
	default:
		// The cluster stops at the first lock that it does not grant. That can be one that is being settled:
		// its release was applied without an answer, and it is restated before its caller has given it up.
		made := min(int(resp.GetLocksSet()), settled)
		l.unsettleLocked(&kvdv1.LockRequest{Locks: locks[made:settled]})
		l.deadline = sent.Add(l.ttl)
		l.confirmed = resp.GetApplied()
		l.handovers = resp.GetHandovers()
		if keys.Reserve != nil && resp.GetOutcome() == kvdv1.LockResponse_OUTCOME_GRANTED {
			c.granted(resp)
		}
		for i, member := range batch {
			// A change that is no longer pending has been abandoned, and its key is unsettled.
			if settled+i < int(resp.GetLocksSet()) && l.removePendingLocked(member) {
				member.granted(resp)
				member.done = true
			}
		}
	}
	if c != nil && c.done {
		return nil, nil
	}
	return resp, err
}

// unsettleLocked makes a later update restate the keys of req.
func (l *lease) unsettleLocked(req *kvdv1.LockRequest) {
	for _, claims := range l.claims {
		claims.unsettleLocked(req)
	}
}

// batchLocked returns the changes of locks that an update for c carries. The cluster stops at the first
// that it refuses, so c comes first, and any other that is not made waits for an update of its own.
func (l *lease) batchLocked(c *change) []*change {
	if c == nil || c.lock == nil {
		return nil
	}
	batch := []*change{c}
	// With an origin, a whole update waits or fails if another namespace is using one of its keys.
	if l.cluster.Namespace().Origin != "" {
		return batch
	}
	for _, other := range l.pending[:min(len(l.pending), maxBatch)] {
		if other != c {
			other.batched = true
			batch = append(batch, other)
		}
	}
	return batch
}

// removePendingLocked reports whether c was pending.
func (l *lease) removePendingLocked(c *change) bool {
	i := slices.Index(l.pending, c)
	if i >= 0 {
		l.pending = slices.Delete(l.pending, i, i+1)
	}
	return i >= 0
}

// raiseFences makes all shards reject the writes of revoked leases. The caller must not have the
// turn.
func (l *lease) raiseFences(ctx context.Context, fence uint64) error {
	var g errgroup.Group
	g.SetLimit(parallelFences)
	for i := range l.cluster.Namespace().Shards {
		shard := l.cluster.Namespace().Shard(i + 1)
		g.Go(func() error {
			_, err := l.call(ctx, shard, func() *kvdv1.LockRequest {
				return &kvdv1.LockRequest{Action: kvdv1.LockRequest_ACTION_FENCE, Shard: shard.ID, Fence: fence}
			})
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}
	l.commonFence.Store(fence) // if that lowers it, the next update raises it again
	return nil
}

// renew keeps a lease alive whenever it is needed, until it has ended or the client is closed.
func (l *lease) renew(lease uint64, interval time.Duration) {
	ctx := l.cluster.Context()
	for syncutil.Sleep(ctx, interval) {
		l.mu.Lock()
		needed := l.neededLocked()
		ended := l.id != lease
		l.mu.Unlock()
		if ended {
			return
		}
		if needed {
			_ = l.update(ctx, nil) // the next round tries again, and writes report a loss
		}
	}
}

// neededLocked reports whether the lease may hold any claims.
func (l *lease) neededLocked() bool { return slices.ContainsFunc(l.claims, claims.anyLocked) }

// Close releases all locks and reservations. If the cluster does not answer, they expire.
func (l *lease) Close() {
	l.mu.Lock()
	id := l.id
	updating := len(l.turn) > 0
	needed := id != 0 && !l.closed && (updating || l.neededLocked())
	l.closed = true
	for _, claims := range l.claims {
		claims.closeLocked()
	}
	l.mu.Unlock()
	if !needed {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	_, _ = l.call(ctx, l.shard(), func() *kvdv1.LockRequest {
		return &kvdv1.LockRequest{Action: kvdv1.LockRequest_ACTION_CLOSE, Lease: id, Secret: l.secret}
	})
}

// shard returns the namespace's lock shard.
func (l *lease) shard() *session.Shard {
	ns := l.cluster.Namespace()
	_, shard := ns.HashKey(layout.WatermarkKey(ns.ID))
	return shard
}

// leasedFrom reports whether r leads to the cluster that has granted the lease, and not to a successor.
func (l *lease) leasedFrom(r *conn.Remote) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.epoch == r.Epoch
}

// call sends a request to a shard's leader. It calls next for each attempt.
func (l *lease) call(
	ctx context.Context, shard *session.Shard, next func() *kvdv1.LockRequest,
) (resp *kvdv1.LockResponse, err error) {
	err = l.cluster.CallLeader(ctx, "lock", shard, func(ctx context.Context, r *conn.Remote) (err error) {
		req := next()
		req.NamespaceId = l.cluster.Namespace().ID
		if req.GetLease() != 0 && !l.leasedFrom(r) { // its number may belong to another client there
			req.Lease = 0
			if req.GetAction() == kvdv1.LockRequest_ACTION_UPDATE {
				resp = &kvdv1.LockResponse{Outcome: kvdv1.LockResponse_OUTCOME_NO_LEASE}
				return nil
			}
		}
		resp, err = r.KV.Lock(ctx, req)
		return err
	})
	return resp, err
}
