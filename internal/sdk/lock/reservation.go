package lock

import (
	"bytes"
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// ErrReservationLost is the [kvd.ErrLockLost] of a put whose reservation has ended.
var ErrReservationLost = &conn.Error{
	Class: kvd.ErrLockLost,
	Message: "the reservation of the name was lost: this client was unreachable for longer " +
		"than the cluster's --lock-ttl, and another took over, or the cluster was replaced",
}

// Reservations holds the reservations of one client. Unlike the loss of a lock, that of a reservation fails only
// the put for which it was made. It is safe for concurrent use.
type Reservations struct {
	*lease
	locks *Table // fence the put of a reserved key, as they do any write

	reserved   map[string]*Reservation
	unreserved map[string]bool // keys that the lease may have reserved although reserved lacks them
}

// NewReservations returns an empty set that shares the lease of a new Table.
func NewReservations(locks *Table) *Reservations {
	s := &Reservations{
		lease:      locks.lease,
		locks:      locks,
		reserved:   map[string]*Reservation{},
		unreserved: map[string]bool{},
	}
	s.claims = append(s.claims, s)
	return s
}

func (s *Reservations) anyLocked() bool { return len(s.reserved)+len(s.unreserved) > 0 }

func (*Reservations) errLocked() error { return nil }

func (s *Reservations) settleLocked(req *kvdv1.LockRequest) {
	for key := range s.unreserved {
		req.Unreserve = append(req.Unreserve, []byte(key))
	}
	clear(s.unreserved)
}

func (s *Reservations) unsettleLocked(req *kvdv1.LockRequest) {
	for _, key := range req.Unreserve {
		s.unreserved[string(key)] = true
	}
	if r := req.Reserve; r != nil && !r.Confirm {
		s.unreserved[string(r.Key)] = true
	}
}

func (s *Reservations) expireLocked() {
	clear(s.reserved)
	clear(s.unreserved)
}

func (*Reservations) closeLocked() {}

// A Reservation is a client's sole right to create a key. It is in force while its set lists it.
type Reservation struct {
	set   *Reservations
	key   []byte // as it is stored
	lease uint64

	confirmed uint64 // a log index at which the lease had the reservation; guarded by lease.mu
}

// Reserve reserves a stored key. It returns kvd.ErrLocked if any client has done so, including this one.
func (s *Reservations) Reserve(ctx context.Context, key []byte) (*Reservation, error) {
	r := &Reservation{set: s, key: key}
	reserve := &change{
		check: func() error {
			if s.reserved[string(key)] != nil {
				return kvd.ErrLocked
			}
			return nil
		},
		reserve: &kvdv1.LockRequest_Reservation{Key: key},
		granted: func(*kvdv1.LockResponse) {
			r.confirmed = s.confirmed
			r.lease = s.id
			s.reserved[string(key)] = r
		},
		refused: kvd.ErrLocked,
	}
	if err := s.update(ctx, reserve); err != nil {
		return nil, err
	}
	return r, nil
}

// Release ends the reservation, if it is in force. If the request fails, the cluster is told later.
func (r *Reservation) Release(ctx context.Context) {
	s := r.set
	s.mu.Lock()
	inForce := r.inForceLocked()
	if inForce {
		delete(s.reserved, string(r.key))
		s.unreserved[string(r.key)] = true
	}
	s.mu.Unlock()
	if inForce {
		_ = s.update(ctx, nil) // the next renewal tries again
	}
}

func (r *Reservation) inForceLocked() bool { return r.set.reserved[string(r.key)] == r }

// IsFor reports whether r is the reservation of a stored key in s.
func (r *Reservation) IsFor(s *Reservations, key []byte) bool {
	return r.set == s && bytes.Equal(r.key, key)
}

// Lease returns the value for the reserved_by field of the put that creates the key.
func (r *Reservation) Lease() uint64 { return r.lease }

// Guard is like Table.Guard for the put that creates the key. It ends the reservation if the put is
// applied.
func (r *Reservation) Guard(ctx context.Context, losses *uint64, send SendFunc) (*kvdv1.WriteResponse, error) {
	s := r.set
	began := s.locks.lossesOr(losses)
	resp, err := s.guard(ctx, func() (uint64, error) { return r.confirmedLocked(began) }, r.confirmation(), send)
	if resp.GetOutcome() != kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
		return resp, err
	}
	if _, shard := s.cluster.Namespace().HashKey(r.key); shard.ID != s.shard().ID {
		r.Release(ctx)
		return resp, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if r.inForceLocked() {
		delete(s.reserved, string(r.key)) // the put's log entry has ended it
	}
	return resp, err
}

// confirmedLocked is like Table.confirmedLocked for the locks and the reservation together.
func (r *Reservation) confirmedLocked(losses uint64) (uint64, error) {
	s := r.set
	if _, err := s.locks.confirmedLocked(losses); err != nil {
		return 0, err
	}
	if s.epoch != s.cluster.Epoch() || !r.inForceLocked() {
		return 0, ErrReservationLost
	}
	return r.confirmed, nil // the lease existed then too
}

// confirmation returns the change that asks whether the lease still has the reservation.
func (r *Reservation) confirmation() *change {
	return &change{
		check: func() error {
			if !r.inForceLocked() {
				return ErrReservationLost
			}
			return nil
		},
		reserve: &kvdv1.LockRequest_Reservation{Key: r.key, Confirm: true},
		granted: func(*kvdv1.LockResponse) { r.confirmed = r.set.confirmed },
		refused: ErrReservationLost,
	}
}
