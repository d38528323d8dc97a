package fsm

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

func (l *locker) ask(r *kvdv1.LockRequest_Reservation) kvdv1.LockResponse_Outcome {
	l.op.Request.Reserve = r
	defer func() { l.op.Request.Reserve = nil }()
	return l.update()
}

func (l *locker) reserve(key string) kvdv1.LockResponse_Outcome {
	return l.ask(&kvdv1.LockRequest_Reservation{Key: []byte(key)})
}

func (l *locker) confirm(key string) kvdv1.LockResponse_Outcome {
	return l.ask(&kvdv1.LockRequest_Reservation{Key: []byte(key), Confirm: true})
}

func (l *locker) unreserve(key string) {
	l.op.Request.Unreserve = [][]byte{[]byte(key)}
	require.Equal(l.t, granted, l.update())
	l.op.Request.Unreserve = nil
}

// create puts a key whose reservation was confirmed at the index lockedAt.
func (l *locker) create(key string, lockedAt uint64) kvdv1.WriteOutcome {
	op := put(1, key, "value")
	op.Precondition = &kvdv1.Precondition{IfAbsent: true}
	op.ReservedBy = l.op.Request.Lease
	op.LockedAt = lockedAt
	return l.applyOne(putCommand(1, op)).(WriteResult).Outcome
}

func TestReservationEndsWithItsPut(t *testing.T) {
	r := newLockFixture(t)
	a := r.newLocker()
	b := r.newLocker()
	require.Equal(t, granted, a.reserve("k"))
	require.Equal(t, granted, a.reserve("k"), "a retry")
	b.unreserve("k")
	require.Equal(t, refused, b.reserve("k"))
	require.Equal(t, granted, b.set("k", exclusive), "locks are independent")

	replica := newLockFixture(t)
	r.send(replica)
	require.Equal(t, refused, replica.newLocker().reserve("k"))

	require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, a.create("k", a.last.Applied))
	require.Equal(t, granted, b.reserve("k"))
	require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT, b.create("k", b.last.Applied))
	require.Equal(t, refused, a.reserve("k"))
	b.unreserve("k")
	require.Equal(t, granted, a.reserve("k"))
	a.unreserve("k")
	r.applyOne(a.expiry())
	require.Equal(t, noLease, a.update(), "a lease that holds nothing is deleted")
}

func TestLosingAReservationCostsNothingElse(t *testing.T) {
	r := newLockFixture(t)
	a := r.newLocker()
	b := r.newLocker()
	b.op.OneShard = false
	require.Equal(t, granted, a.set("lock", exclusive))
	require.Equal(t, granted, a.reserve("lost"))
	require.Equal(t, granted, a.reserve("kept"))
	reserved := a.last.Applied
	r.applyOne(a.expiry())

	require.Equal(t, unfenced, b.reserve("lost"))
	b.op.Request.Fence = b.last.Fence
	require.Equal(t, granted, b.reserve("lost"))
	require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_FENCED, a.create("lost", reserved))
	b.unreserve("lost")
	require.Equal(t, refused, a.confirm("lost"), "although it is free again")

	require.Equal(t, granted, a.confirm("kept"))
	require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, a.create("kept", a.last.Applied))
	require.Equal(t, refused, b.set("lock", shared))
}
