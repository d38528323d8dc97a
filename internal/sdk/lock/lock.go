// Package lock holds a client's advisory locks and reservations under one lease, and fences its writes
// with that lease. A [Table] has the locks (lock.go), and [Reservations] the keys that a mount is creating
// (reservation.go). The lease (lease.go) sends the requests of both, and knows them only as its claims.
//
// Requests state the mode that a key should have, and are numbered, so they can be repeated freely. A
// key whose request had no certain outcome is unsettled: later requests restate its mode until one is
// answered.
//
// One update is in flight at a time. Unless the namespace has an origin, it also carries the changes of locks
// that are waiting to be sent, so callers that lock many keys at once share a log entry, and a renewal waits
// for few others.
//
// The lease's deadline is its TTL after the latest confirmed renewal was sent. The cluster counts from
// applying that renewal, so it grants none of the lease's locks to another client before the deadline.
//
// A client without a cluster has a [BucketTable] instead, whose leases are objects in the bucket (bucket.go).
package lock

import (
	"context"
	"maps"
	"math/rand/v2"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/session"
)

const unlocked = kvdv1.LockMode_LOCK_MODE_UNSPECIFIED

// State counts the events that a holder of locks must react to. Both fields only grow.
type State struct {
	// Handovers has changed after a call to [Table.Set] if another client has held an exclusive lock since the
	// previous one. What was read before may then be out of date.
	Handovers uint64
	// Losses changes when the client unlocks the last of the keys that it has lost. What was buffered
	// before must then not be written. Check it after creating the Writer.
	Losses uint64
}

// A Table holds the locks of one client. It is safe for concurrent use.
type Table struct {
	*lease

	handles   map[string]*Handle // of the keys that are locked through one, or about to be
	held      map[string]kvdv1.LockMode
	unsettled map[string]bool // keys that the lease may hold in a higher mode than held has
	lost      bool            // the lease under which the keys in held were locked has ended
	losses    uint64          // see State
}

// NewTable returns a Table without locks.
func NewTable(cluster *session.Cluster) *Table {
	t := &Table{
		lease:     &lease{cluster: cluster, turn: make(chan struct{}, 1), secret: rand.Uint64()},
		held:      map[string]kvdv1.LockMode{},
		handles:   map[string]*Handle{},
		unsettled: map[string]bool{},
	}
	t.claims = append(t.claims, t)
	return t
}

// State returns the current counts.
func (t *Table) State() State {
	t.mu.Lock()
	defer t.mu.Unlock()
	return State{Handovers: t.handovers, Losses: t.losses}
}

// Blocker returns the mode of another client's lock that conflicts with the given one, or zero.
func (t *Table) Blocker(ctx context.Context, key []byte, mode kvdv1.LockMode) (kvdv1.LockMode, error) {
	t.mu.Lock()
	lease := t.id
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
		return kvd.ErrLockLost
	case mode > held:
		return t.raise(ctx, want, nil)
	case mode == unlocked || certain:
		return nil
	}
	return t.update(ctx, nil)
}

// setMode changes the mode of a key with an update, which may be that of another caller. Unless h is nil,
// it receives the lock.
func (t *Table) setMode(ctx context.Context, want *kvdv1.LockRequest_Lock, h *Handle) error {
	c := &change{
		lock: want,
		granted: func(resp *kvdv1.LockResponse) {
			t.setLocked(want)
			if h != nil {
				h.grantLocked(resp.GetFencingToken())
			}
		},
		refused: kvd.ErrLocked,
	}
	t.mu.Lock()
	t.pending = append(t.pending, c)
	t.mu.Unlock()

	err := t.update(ctx, c)

	t.mu.Lock()
	defer t.mu.Unlock()
	if c.done {
		return nil
	}
	t.removePendingLocked(c)
	if c.batched {
		t.unsettled[string(want.Key)] = true
	}
	return err
}

func (t *Table) raise(ctx context.Context, want *kvdv1.LockRequest_Lock, h *Handle) error {
	// Mounts that wait for a lock ask repeatedly, which should not fill the log.
	blocker, err := t.Blocker(ctx, want.Key, want.Mode)
	if err != nil {
		return err
	}
	if blocker != unlocked {
		return kvd.ErrLocked
	}
	return t.setMode(ctx, want, h)
}

func (t *Table) lower(ctx context.Context, want *kvdv1.LockRequest_Lock) error {
	err := t.setMode(ctx, want, nil)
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
		t.losses++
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
func (t *Table) Guard(ctx context.Context, losses *uint64, send SendFunc) (*kvdv1.WriteResponse, error) {
	began := t.lossesOr(losses)
	return t.guard(ctx, func() (uint64, error) { return t.confirmedLocked(began) }, nil, send)
}

// lossesOr returns *losses, or the current count if that is nil.
func (t *Table) lossesOr(losses *uint64) uint64 {
	if losses != nil {
		return *losses
	}
	return t.State().Losses
}

// confirmedLocked returns a log index at which the client had its locks, or zero if it has none. It fails if
// any were lost since State.Losses had the given value.
func (t *Table) confirmedLocked(losses uint64) (uint64, error) {
	replaced := t.epoch != t.cluster.Epoch()
	switch {
	case t.lost, t.losses != losses, replaced && len(t.held) > 0:
		return 0, kvd.ErrLockLost
	case len(t.held) == 0:
		return 0, nil
	}
	return t.confirmed, nil
}

func (t *Table) anyLocked() bool { return len(t.held)+len(t.unsettled) > 0 }

func (t *Table) errLocked() error {
	if t.lost {
		return kvd.ErrLockLost
	}
	return nil
}

func (t *Table) settleLocked(req *kvdv1.LockRequest) {
	for _, key := range slices.Sorted(maps.Keys(t.unsettled)) {
		req.Locks = append(req.Locks, &kvdv1.LockRequest_Lock{Key: []byte(key), Mode: t.held[key]})
	}
	clear(t.unsettled)
}

func (t *Table) unsettleLocked(req *kvdv1.LockRequest) {
	for _, l := range req.Locks {
		t.unsettled[string(l.Key)] = true
	}
}

func (t *Table) expireLocked() {
	t.lost = len(t.held) > 0
	clear(t.unsettled)
	t.checkHandlesLocked()
}

func (t *Table) closeLocked() { t.checkHandlesLocked() }
