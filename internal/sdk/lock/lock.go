// Package lock holds a client's advisory locks and reservations under one lease, and fences its writes
// with that lease.
//
// Requests state the mode that a key should have, and are numbered, so they can be repeated freely. A
// key whose request had no certain outcome is unsettled: later requests restate its mode until one is
// answered.
//
// The lease's deadline is its TTL after the latest confirmed renewal was sent. The cluster counts from
// applying that renewal, so it grants none of the lease's locks to another client before the deadline.
package lock

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// Package client re-exports and documents these errors.
var (
	ErrLocked = errors.New("the lock is held")
	ErrLost   = errors.New("lock lost: this client was unreachable for longer than the cluster's --lock-ttl, " +
		"so another may have taken over, or the cluster was replaced")
)

const (
	unlocked = kvdv1.LockMode_LOCK_MODE_UNSPECIFIED

	// renewalsPerTTL leaves a renewal time to outlast a change of leaders.
	renewalsPerTTL = 6
	// parallelFences is the number of shards whose fences are raised at a time.
	parallelFences = 16
	// closeTimeout bounds how long an unreachable cluster delays Close.
	closeTimeout = 3 * time.Second
)

// State counts the events that a holder of locks must react to. Package client documents the fields.
type State struct {
	Handovers, Losses uint64
}

// A Table holds the locks of one client. It is safe for concurrent use.
type Table struct {
	cluster *session.Cluster
	secret  uint64 // proves that a lease is this client's

	// turn is full during an update. It guards sequence. Renewals need it, so its
	// holder must wait for no shard but the lock shard.
	turn     chan struct{}
	sequence uint64

	commonFence atomic.Uint64 // a fence that all shards have

	mu         sync.Mutex
	lease      uint64 // zero if there is none
	succession uint32 // of the lease; see session.Cluster.Succession
	confirmed  uint64 // a log index at which the lease existed
	ttl        time.Duration
	deadline   time.Time
	closed     bool
	handles    map[string]*Handle // of the keys that are locked through one, or about to be
	held       map[string]kvdv1.LockMode
	unsettled  map[string]bool // keys that the lease may hold in a higher mode than held has
	lost       bool            // the lease under which the keys in held were locked has ended
	state      State
	reserved   map[string]*Reservation
	unreserved map[string]bool // keys that the lease may have reserved although reserved lacks them
}

// A change is what an update does besides renewing the lease and settling keys. It sets the mode of
// one lock, or makes or confirms one reservation, or is empty.
type change struct {
	lock        *kvdv1.LockRequest_Lock
	handle      *Handle // receives the lock, if set
	reservation *Reservation
	confirm     bool // the reservation has been made before
}

// NewTable returns a Table without locks.
func NewTable(cluster *session.Cluster) *Table {
	return &Table{
		cluster:    cluster,
		turn:       make(chan struct{}, 1),
		held:       map[string]kvdv1.LockMode{},
		handles:    map[string]*Handle{},
		unsettled:  map[string]bool{},
		secret:     rand.Uint64(),
		reserved:   map[string]*Reservation{},
		unreserved: map[string]bool{},
	}
}

// State returns the current counts.
func (t *Table) State() State {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.state
}

// HoldsAny reports whether any key is locked, or was until the lease ended.
func (t *Table) HoldsAny() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.held) > 0
}

// Blocker returns the mode of another client's lock that conflicts with the given one, or zero.
func (t *Table) Blocker(ctx context.Context, key []byte, mode kvdv1.LockMode) (kvdv1.LockMode, error) {
	t.mu.Lock()
	lease := t.lease
	t.mu.Unlock()
	resp, err := t.call(ctx, t.shard(), func() *kvdv1.LockRequest {
		locks := []*kvdv1.LockRequest_Lock{{Key: key, Mode: mode}}
		return &kvdv1.LockRequest{Action: kvdv1.LockRequest_ACTION_TEST, Lease: lease, Locks: locks}
	})
	return resp.GetBlocker(), err
}

// Set changes the mode of a key. Lowering it takes effect even if Set fails: the cluster is told later.
func (t *Table) Set(ctx context.Context, key []byte, mode kvdv1.LockMode) error {
	t.mu.Lock()
	held := t.held[string(key)]
	lost := t.lost
	certain := t.remainingLocked() > 0
	t.mu.Unlock()
	want := &kvdv1.LockRequest_Lock{Key: key, Mode: mode}
	switch {
	case mode < held:
		return t.lower(ctx, want)
	case lost:
		return ErrLost
	case mode > held:
		return t.raise(ctx, change{lock: want})
	case mode == unlocked || certain:
		return nil
	}
	return t.update(ctx, change{})
}

// remainingLocked returns for how much longer the lease is certain to last, if that is positive.
func (t *Table) remainingLocked() time.Duration {
	if t.lease == 0 || t.closed || t.succession != t.cluster.Succession() {
		return 0
	}
	return time.Until(t.deadline)
}

func (t *Table) raise(ctx context.Context, c change) error {
	// Clients that wait for a lock ask repeatedly, which should not fill the log.
	blocker, err := t.Blocker(ctx, c.lock.Key, c.lock.Mode)
	if err != nil {
		return err
	}
	if blocker != unlocked {
		return ErrLocked
	}
	return t.update(ctx, c)
}

func (t *Table) lower(ctx context.Context, want *kvdv1.LockRequest_Lock) error {
	err := t.update(ctx, change{lock: want})
	if err == nil {
		return nil
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.setLocked(want)
	switch {
	case !t.lost:
		t.unsettled[string(want.Key)] = true
	case len(t.held) == 0:
		t.lost = false
		t.state.Losses++
	}
	return err
}

func (t *Table) setLocked(l *kvdv1.LockRequest_Lock) {
	if l.Mode == unlocked {
		delete(t.held, string(l.Key))
	} else {
		t.held[string(l.Key)] = l.Mode
	}
}

// Guard calls send with the value for a write's locked_at field, and again if the write was fenced
// because of another client's lease. losses, unless it is nil, is State.Losses from when the write began.
func (t *Table) Guard(
	ctx context.Context, losses *uint64, send func(lockedAt uint64) (*kvdv1.WriteResponse, error),
) (*kvdv1.WriteResponse, error) {
	return t.guard(ctx, losses, nil, send)
}

// guard implements Guard. Unless r is nil, the write also depends on that reservation.
func (t *Table) guard(
	ctx context.Context, losses *uint64, r *Reservation, send func(lockedAt uint64) (*kvdv1.WriteResponse, error),
) (*kvdv1.WriteResponse, error) {
	if losses == nil {
		losses = new(t.State().Losses)
	}
	var fence uint64
	for {
		lockedAt, err := t.lockedAt(*losses, r)
		if err != nil {
			return nil, err
		}
		if lockedAt != 0 && lockedAt < fence {
			return nil, fmt.Errorf("%w: a shard's fence, %d, is ahead of the log of the locks", conn.ErrCorrupt, fence)
		}
		resp, err := send(lockedAt)
		if resp.GetOutcome() != kvdv1.WriteOutcome_WRITE_OUTCOME_FENCED {
			return resp, err
		}
		fence = resp.GetVersion()
		if err := t.update(ctx, change{reservation: r, confirm: r != nil}); err != nil {
			return nil, err
		}
	}
}

func (t *Table) lockedAt(losses uint64, r *Reservation) (uint64, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	replaced := t.succession != t.cluster.Succession()
	switch {
	case t.lost, t.state.Losses != losses, replaced && len(t.held) > 0:
		return 0, ErrLost
	case r != nil && (replaced || !r.inForceLocked()):
		return 0, ErrReservationLost
	case r != nil:
		return r.confirmed, nil // the lease existed then too
	case len(t.held) == 0:
		return 0, nil
	}
	return t.confirmed, nil
}

// update renews the lease, settles all keys, and then makes a change.
func (t *Table) update(ctx context.Context, c change) error {
	ctx, cancel := t.cluster.WithDeadline(ctx)
	defer cancel()
	for {
		resp, err := t.tryUpdate(ctx, c)
		if resp == nil || err != nil {
			return err
		}
		switch resp.GetOutcome() {
		case kvdv1.LockResponse_OUTCOME_GRANTED:
			return nil
		case kvdv1.LockResponse_OUTCOME_REFUSED:
			if c.confirm {
				return ErrReservationLost
			}
			return ErrLocked
		case kvdv1.LockResponse_OUTCOME_NO_LEASE:
		case kvdv1.LockResponse_OUTCOME_UNFENCED:
			if err := t.raiseFences(ctx, resp.GetFence()); err != nil {
				return err
			}
		default:
			return fmt.Errorf("%w: unexpected outcome %v of a lock request", conn.ErrIncompatible, resp.GetOutcome())
		}
	}
}

// tryUpdate takes the turn and sends one update. The response is nil if there is nothing to send.
func (t *Table) tryUpdate(ctx context.Context, c change) (*kvdv1.LockResponse, error) {
	select {
	case t.turn <- struct{}{}:
		defer func() { <-t.turn }()
	case <-ctx.Done():
		return nil, t.cluster.AbortError(ctx, "lock", "waiting for an earlier request", nil)
	}
	t.mu.Lock()
	lease := t.lease
	lost := t.lost
	closed := t.closed
	var inForce *Reservation
	if c.reservation != nil {
		inForce = t.reserved[string(c.reservation.key)]
	}
	t.mu.Unlock()
	var err error
	switch {
	case closed:
		return nil, conn.ErrClosed
	case lost:
		return nil, ErrLost
	case c.confirm && inForce != c.reservation:
		return nil, ErrReservationLost
	case !c.confirm && inForce != nil:
		return nil, ErrLocked
	case lease == 0 && c == change{}:
		return nil, nil
	case lease == 0:
		lease, err = t.open(ctx)
	}
	if err != nil {
		return nil, err
	}
	return t.send(ctx, lease, c)
}

// open starts a lease. The caller must have the turn.
func (t *Table) open(ctx context.Context) (lease uint64, err error) {
	succession := t.cluster.Succession()
	resp, err := t.call(ctx, t.shard(), func() *kvdv1.LockRequest {
		return &kvdv1.LockRequest{Action: kvdv1.LockRequest_ACTION_OPEN, Secret: t.secret}
	})
	if err != nil {
		return 0, err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.closed {
		return 0, conn.ErrClosed
	}
	if t.succession != succession {
		t.commonFence.Store(0)
	}
	t.succession = succession
	t.lease = resp.GetApplied()
	t.ttl = time.Duration(resp.GetTtlMs()) * time.Millisecond
	interval := t.ttl / renewalsPerTTL
	t.cluster.Go(func() { t.renew(resp.GetApplied(), interval) })
	return t.lease, nil
}

// send makes one update and records its result. The caller must have the turn.
func (t *Table) send(ctx context.Context, lease uint64, c change) (*kvdv1.LockResponse, error) {
	var locks []*kvdv1.LockRequest_Lock
	t.mu.Lock()
	for key := range t.unsettled {
		locks = append(locks, &kvdv1.LockRequest_Lock{Key: []byte(key), Mode: t.held[key]})
	}
	clear(t.unsettled)
	var unreserve [][]byte
	for key := range t.unreserved {
		unreserve = append(unreserve, []byte(key))
	}
	clear(t.unreserved)
	t.mu.Unlock()
	if c.lock != nil {
		locks = append(locks, c.lock)
	}
	var reserve *kvdv1.LockRequest_Reservation
	if c.reservation != nil {
		reserve = &kvdv1.LockRequest_Reservation{Key: c.reservation.key, Confirm: c.confirm}
	}
	var sent time.Time
	resp, err := t.call(ctx, t.shard(), func() *kvdv1.LockRequest {
		sent = time.Now()
		t.sequence++
		return &kvdv1.LockRequest{
			Action:    kvdv1.LockRequest_ACTION_UPDATE,
			Lease:     lease,
			Sequence:  t.sequence,
			Locks:     locks,
			Fence:     t.commonFence.Load(),
			Secret:    t.secret,
			Unreserve: unreserve,
			Reserve:   reserve,
		}
	})

	t.mu.Lock()
	defer t.mu.Unlock()
	switch {
	case err != nil:
		for _, l := range locks {
			t.unsettled[string(l.Key)] = true
		}
		if reserve != nil && !c.confirm {
			unreserve = append(unreserve, reserve.Key)
		}
		for _, key := range unreserve {
			t.unreserved[string(key)] = true
		}
	case resp.GetOutcome() == kvdv1.LockResponse_OUTCOME_NO_LEASE:
		t.lease = 0
		t.lost = len(t.held) > 0
		clear(t.unsettled)
		clear(t.reserved)
		clear(t.unreserved)
		t.checkHandlesLocked()
	case resp.GetOutcome() != kvdv1.LockResponse_OUTCOME_SUPERSEDED:
		t.deadline = sent.Add(t.ttl)
		t.confirmed = resp.GetApplied()
		t.state.Handovers = resp.GetHandovers()
		if resp.GetOutcome() == kvdv1.LockResponse_OUTCOME_GRANTED {
			t.recordLocked(c, resp.GetFencingToken())
		}
	}
	return resp, err
}

// recordLocked records that the latest update has made a change.
func (t *Table) recordLocked(c change, token uint64) {
	if c.lock != nil {
		t.setLocked(c.lock)
	}
	if c.handle != nil {
		c.handle.grantLocked(token)
	}
	r := c.reservation
	if r == nil {
		return
	}
	r.confirmed = t.confirmed
	if !c.confirm {
		r.lease = t.lease
		t.reserved[string(r.key)] = r
	}
}

// raiseFences makes all shards reject the writes of revoked leases. The caller must not have the
// turn.
func (t *Table) raiseFences(ctx context.Context, fence uint64) error {
	var g errgroup.Group
	g.SetLimit(parallelFences)
	for i := range t.cluster.Namespace().Shards {
		shard := t.cluster.Namespace().Shard(i + 1)
		g.Go(func() error {
			_, err := t.call(ctx, shard, func() *kvdv1.LockRequest {
				return &kvdv1.LockRequest{Action: kvdv1.LockRequest_ACTION_FENCE, Shard: shard.ID, Fence: fence}
			})
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}
	t.commonFence.Store(fence) // if that lowers it, the next update raises it again
	return nil
}

// renew keeps a lease alive whenever it is needed, until it has ended or the client is closed.
func (t *Table) renew(lease uint64, interval time.Duration) {
	ctx := t.cluster.Context()
	for syncutil.Sleep(ctx, interval) {
		t.mu.Lock()
		needed := t.neededLocked()
		ended := t.lease != lease
		t.mu.Unlock()
		if ended {
			return
		}
		if needed {
			_ = t.update(ctx, change{}) // the next round tries again, and writes report a loss
		}
	}
}

// neededLocked reports whether the lease may hold locks or reservations.
func (t *Table) neededLocked() bool {
	return len(t.held)+len(t.unsettled)+len(t.reserved)+len(t.unreserved) > 0
}

// Close releases all locks and reservations. If the cluster does not answer, they expire.
func (t *Table) Close() {
	t.mu.Lock()
	lease := t.lease
	updating := len(t.turn) > 0
	needed := lease != 0 && !t.closed && (updating || t.neededLocked())
	t.closed = true
	t.checkHandlesLocked()
	t.mu.Unlock()
	if !needed {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	_, _ = t.call(ctx, t.shard(), func() *kvdv1.LockRequest {
		return &kvdv1.LockRequest{Action: kvdv1.LockRequest_ACTION_CLOSE, Lease: lease, Secret: t.secret}
	})
}

// shardKey returns a key of the namespace's lock shard.
func (t *Table) shardKey() []byte { return layout.WatermarkKey(t.cluster.Namespace().ID) }

// shard returns the namespace's lock shard.
func (t *Table) shard() *session.Shard {
	_, shard := t.cluster.Namespace().HashKey(t.shardKey())
	return shard
}

// leasedFrom reports whether r leads to the cluster that has granted the lease, and not to a successor.
func (t *Table) leasedFrom(r *conn.Remote) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.succession == r.Succession
}

// call sends a request to a shard's leader. It calls next for each attempt.
func (t *Table) call(
	ctx context.Context, shard *session.Shard, next func() *kvdv1.LockRequest,
) (resp *kvdv1.LockResponse, err error) {
	err = t.cluster.CallLeader(ctx, "lock", shard, func(ctx context.Context, r *conn.Remote) (err error) {
		req := next()
		req.NamespaceId = t.cluster.Namespace().ID
		if req.GetLease() != 0 && !t.leasedFrom(r) { // its number may belong to another client there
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
