package fsm

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

const (
	shared = kvdv1.LockMode_LOCK_MODE_SHARED

	granted    = kvdv1.LockResponse_OUTCOME_GRANTED
	refused    = kvdv1.LockResponse_OUTCOME_REFUSED
	noLease    = kvdv1.LockResponse_OUTCOME_NO_LEASE
	unfenced   = kvdv1.LockResponse_OUTCOME_UNFENCED
	superseded = kvdv1.LockResponse_OUTCOME_SUPERSEDED
)

// A locker plays a client with a lease in namespace 1.
type locker struct {
	*fixture
	op   *kvdv1.LockOp // the template of its updates
	last *kvdv1.LockResponse
}

func (r *fixture) applyLock(op *kvdv1.LockOp) *kvdv1.LockResponse {
	return r.applyOne(&kvdv1.Command{Op: &kvdv1.Command_Lock{Lock: op}}).(*kvdv1.LockResponse)
}

func (r *fixture) newLocker() *locker {
	req := &kvdv1.LockRequest{NamespaceId: 1, Action: kvdv1.LockRequest_ACTION_OPEN}
	l := &locker{fixture: r, op: &kvdv1.LockOp{Request: req, OneShard: true}}
	l.last = r.applyLock(l.op)
	req.Action = kvdv1.LockRequest_ACTION_UPDATE
	req.Lease = l.last.Applied
	return l
}

func (l *locker) update(locks ...*kvdv1.LockRequest_Lock) kvdv1.LockResponse_Outcome {
	l.op.Request.Sequence++
	l.op.Request.Locks = locks
	l.last = l.applyLock(l.op)
	return l.last.Outcome
}

func (l *locker) set(key string, mode kvdv1.LockMode) kvdv1.LockResponse_Outcome {
	return l.update(&kvdv1.LockRequest_Lock{Key: []byte(key), Mode: mode})
}

// expiry returns the entry with which a leader reports that the lease has not been renewed.
func (l *locker) expiry() *kvdv1.Command {
	lease, err := loadLease(l.shard.Store, l.op.Request.Lease)
	require.NoError(l.t, err)
	op := &kvdv1.ExpireLeasesOp{Leases: []*kvdv1.ExpireLeasesOp_Lease{{Id: l.op.Request.Lease, Changed: lease.Changed}}}
	return &kvdv1.Command{Op: &kvdv1.Command_ExpireLeases{ExpireLeases: op}}
}

// writes reports whether a shard accepts a put and a delete that are sent after the last update.
func (l *locker) writes(shard *fixture) bool {
	op := put(1, "data", "value")
	op.LockedAt = l.last.Applied
	wrote := shard.applyOne(putCommand(1, op)).(WriteResult)
	del := &kvdv1.DeleteOp{NamespaceId: 1, Key: op.Key, LockedAt: op.LockedAt}
	require.Equal(l.t, wrote.Outcome, shard.applyOne(deleteCommand(1, del)).(WriteResult).Outcome)
	return wrote.Outcome != kvdv1.WriteOutcome_WRITE_OUTCOME_FENCED
}

func newLockFixture(t *testing.T) *fixture { return newFixture(t, defaultWriterLimits, 32<<20) }

func TestLockModes(t *testing.T) {
	r := newLockFixture(t)
	a := r.newLocker()
	b := r.newLocker()
	require.Equal(t, granted, a.set("k", shared))
	require.Equal(t, granted, b.set("k", shared))
	require.Equal(t, refused, a.set("k", exclusive))
	require.Equal(t, refused, b.set("k", exclusive), "a refusal keeps the previous mode")
	require.Equal(t, shared, b.last.Blocker)
	require.Equal(t, granted, b.set("k2", exclusive))
	require.Equal(t, granted, b.set("k", unlocked))
	require.Equal(t, granted, a.set("k", exclusive))
	require.Zero(t, a.last.Handovers)
	require.Equal(t, refused, b.set("k", shared))
	require.Equal(t, granted, a.set("k", shared))
	require.Zero(t, a.last.Handovers, "its own release")
	require.Equal(t, granted, b.set("k", shared))
	require.EqualValues(t, 1, b.last.Handovers)

	replica := newLockFixture(t)
	r.send(replica)
	require.Equal(t, refused, replica.newLocker().set("k2", shared))
}

func TestLockUpdateIsIgnoredIfDelayedOrForeign(t *testing.T) {
	r := newLockFixture(t)
	a := r.newLocker()
	a.op.Request.Sequence = 1
	require.Equal(t, granted, a.set("k", exclusive))
	a.op.Request.Sequence = 0
	require.Equal(t, superseded, a.set("k", unlocked))
	a.op.Request.Sequence = 2
	a.op.Request.NamespaceId = 2
	require.Equal(t, noLease, a.set("k", unlocked))
	a.op.Request.NamespaceId = 1
	a.op.Request.Secret++
	require.Equal(t, noLease, a.set("k", unlocked))
	require.Equal(t, refused, r.newLocker().set("k", shared))
}

func TestExpiredLeaseLastsUntilItsLockIsWanted(t *testing.T) {
	r := newLockFixture(t)
	a := r.newLocker()
	b := r.newLocker()
	bystander := r.newLocker()
	require.Equal(t, granted, a.set("k", exclusive))
	require.Equal(t, granted, a.set("k2", shared))
	require.Equal(t, granted, bystander.set("other", exclusive))

	overtaken := a.expiry()
	require.Equal(t, granted, a.update())
	r.applyOne(overtaken)
	require.Equal(t, refused, b.set("k", shared))

	r.applyOne(a.expiry())
	require.True(t, a.writes(r))
	require.Equal(t, granted, a.update())
	require.Equal(t, refused, b.set("k", shared))

	r.applyOne(a.expiry())
	require.Equal(t, granted, b.set("k", shared))
	require.EqualValues(t, 1, b.last.Handovers)
	require.True(t, b.writes(r))
	require.False(t, a.writes(r))
	require.Equal(t, noLease, a.update())
	require.Equal(t, granted, b.set("k2", exclusive))

	require.False(t, bystander.writes(r))
	require.Equal(t, granted, bystander.update())
	require.True(t, bystander.writes(r))
}

func TestLockWaitsForTheFencesOfOtherShards(t *testing.T) {
	r := newLockFixture(t)
	other := newLockFixture(t)
	a := r.newLocker()
	b := r.newLocker()
	c := r.newLocker()
	b.op.OneShard = false
	c.op.OneShard = false
	require.Equal(t, granted, a.set("k", exclusive))
	require.Equal(t, granted, c.set("own", exclusive))
	r.applyOne(a.expiry())

	require.Equal(t, unfenced, b.set("k", exclusive))
	require.Equal(t, unfenced, c.set("k", exclusive), "although the revoked lease is gone")
	require.Equal(t, granted, c.set("own", unlocked))
	require.True(t, a.writes(other))

	raise := &kvdv1.LockRequest{NamespaceId: 1, Action: kvdv1.LockRequest_ACTION_FENCE, Fence: b.last.Fence}
	other.applyLock(&kvdv1.LockOp{Request: raise})
	b.op.Request.Fence = b.last.Fence
	require.Equal(t, granted, b.set("k", exclusive))
	require.False(t, a.writes(other))
	require.True(t, b.writes(other))
	require.Equal(t, granted, c.set("own", exclusive))
}

func TestAbandonedLeasesAreDeleted(t *testing.T) {
	r := newLockFixture(t)
	idle := r.newLocker()
	lockHolder := r.newLocker()
	require.Equal(t, granted, idle.set("k", exclusive))
	require.Equal(t, granted, idle.set("k", unlocked))
	require.Equal(t, granted, lockHolder.set("k", exclusive))
	require.Equal(t, granted, lockHolder.reserve("k"))
	r.applyOne(idle.expiry())
	require.True(t, lockHolder.writes(r), "a lease without locks needs no fence")
	r.applyOne(lockHolder.expiry())
	r.applyOne(lockHolder.expiry())
	require.False(t, lockHolder.writes(r))
	for _, kind := range []byte{auxLease, auxLock, auxReservation} {
		require.NoError(t, r.shard.Store.ScanAux(kind, nil, nil, func(key, _ []byte) (bool, error) {
			t.Errorf("record %q of kind %q remains", key, kind)
			return true, nil
		}))
	}
}

func TestClosedLeaseIsFenced(t *testing.T) {
	r := newLockFixture(t)
	a := r.newLocker()
	b := r.newLocker()
	require.Equal(t, granted, a.set("k", exclusive))
	req := &kvdv1.LockRequest{NamespaceId: 1, Action: kvdv1.LockRequest_ACTION_CLOSE, Lease: a.op.Request.Lease}
	req.Secret = 1
	r.applyLock(&kvdv1.LockOp{Request: req})
	require.Equal(t, refused, b.set("k", exclusive), "only its client can close a lease")
	req.Secret = 0
	r.applyLock(&kvdv1.LockOp{Request: req})
	require.Equal(t, granted, b.set("k", exclusive))
	require.False(t, a.writes(r))
	require.Equal(t, noLease, a.update())
}
