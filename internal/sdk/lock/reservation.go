package lock

import (
	"bytes"
	"context"
	"errors"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// ErrReservationLost is re-exported and documented by package client.
var ErrReservationLost = errors.New("the reservation of the name was lost: this client was unreachable for longer " +
	"than the cluster's --lock-ttl, and another took over, or the cluster was replaced")

// A Reservation is a client's sole right to create a key. It is in force while its Table lists it.
type Reservation struct {
	table *Table
	key   []byte // as it is stored
	lease uint64

	confirmed uint64 // a log index at which the lease had the reservation; guarded by Table.mu
}

// Reserve reserves a stored key. It returns ErrLocked if any client has done so, including this one.
func (t *Table) Reserve(ctx context.Context, key []byte) (*Reservation, error) {
	r := &Reservation{table: t, key: key}
	if err := t.update(ctx, change{reservation: r}); err != nil {
		return nil, err
	}
	return r, nil
}

// Release ends the reservation, if it is in force. If the request fails, the cluster is told later.
func (r *Reservation) Release(ctx context.Context) {
	t := r.table
	t.mu.Lock()
	inForce := r.inForceLocked()
	if inForce {
		delete(t.reserved, string(r.key))
		t.unreserved[string(r.key)] = true
	}
	t.mu.Unlock()
	if inForce {
		_ = t.update(ctx, change{}) // the next renewal tries again
	}
}

func (r *Reservation) inForceLocked() bool { return r.table.reserved[string(r.key)] == r }

// IsFor reports whether r is t's reservation of a stored key.
func (r *Reservation) IsFor(t *Table, key []byte) bool {
	return r.table == t && bytes.Equal(r.key, key)
}

// Lease returns the value for the reserved_by field of the put that creates the key.
func (r *Reservation) Lease() uint64 { return r.lease }

// Guard is like Table.Guard for the put that creates the key. It ends the reservation if the put is
// applied.
func (r *Reservation) Guard(
	ctx context.Context, losses *uint64, send func(lockedAt uint64) (*kvdv1.WriteResponse, error),
) (*kvdv1.WriteResponse, error) {
	t := r.table
	resp, err := t.guard(ctx, losses, r, send)
	if resp.GetOutcome() != kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
		return resp, err
	}
	if _, shard := t.cluster.Namespace().HashKey(r.key); shard.ID != t.shard().ID {
		r.Release(ctx)
		return resp, err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if r.inForceLocked() {
		delete(t.reserved, string(r.key)) // the put's log entry has ended it
	}
	return resp, err
}
