package fsm

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// Locks
//
// Jobs on several hosts guard shared files with flock, and elect leaders with Client.Lock. A lock
// must be released when its host dies, but a host that only seems dead may come back and go on
// writing. Locks therefore have leases, and writes are fenced, as in Chubby.
//
// A lock is advisory, belongs to a key, and is shared or exclusive. All locks of a namespace are in
// one shard, its lock shard. A client holds all its locks in the namespace under one lease. A fence
// is an index of the lock shard's log, and each shard stores one fence per namespace.
//
// # Steps
//
//  1. The client opens a lease (applyLock). The lease's ID is the index of that entry.
//  2. The client takes and releases locks with updates (lockEditor.update), each of which also
//     renews the lease. Updates are numbered, so that a delayed one cannot undo a later one. The
//     response has the index of the entry, at which the lease is known to have existed.
//  3. While the client holds locks, each of its puts and deletes carries such an index as LockedAt.
//     unlessFenced rejects the write if LockedAt is below the fence of the write's shard.
//  4. The leader marks a lease as expired if it is not renewed (kv.Service.ExpireLeases and
//     expireLeases). The leader counts only the time in which it had a quorum, and a new leader
//     starts over, so an outage of the cluster expires nothing.
//  5. An expired lease keeps its locks, and its client can still renew it. It is revoked only when
//     another lease asks for one of its locks, or after a day. A network failure that cuts off a
//     whole job thus costs nothing unless hosts compete while it heals.
//  6. Revoking a lease (lockEditor.revoke) deletes its locks and raises the lock shard's fence to
//     the index of that entry.
//  7. A namespace without an origin has keys in all shards, so the new fence must reach them all
//     before any lock is granted. The update is answered with UNFENCED. The client then sends the
//     fence to every shard and repeats its update, which records the fence as CommonFence. Each
//     shard's leader first checks the fence with the lock shard (kv.Service.checkFence). A
//     namespace with an origin skips this step, because all its writes go to the lock shard.
//  8. A client that is closed with locks revokes its own lease, because it may have writes in flight.
//
// # Example
//
// Host A holds a lock, sends a write with LockedAt 100, and is suspended while the write is delayed
// in the network. A's lease expires. Host B asks for the lock at index 120, which revokes A's lease
// and raises the fence to 120. A's write then arrives and is rejected, because 100 is below 120. A
// tries to renew its lease, learns that it is gone, and fails the write.
//
// Host C holds an unrelated lock, and its write with LockedAt 110 is rejected too. But C's lease
// still exists, so C renews it at index 125 and repeats the write successfully.
//
// # Invariants
//
//  1. A key that one lease holds exclusively is held by no other. One log orders all requests for a
//     namespace's locks, and conflicting expired leases are revoked in the entry that grants the
//     lock.
//  2. A lock is granted only while all shards that the namespace writes to have the latest fence.
//     No write under a revoked lease is therefore applied after one of its locks has a new lock
//     holder.
//  3. A lease expires no sooner than its TTL after a renewal was applied. Its client counts from
//     sending that renewal, so it learns of a possible loss before the lock is granted again.
//  4. The fencing token of a grant contains the index of its entry, and so exceeds those of all
//     earlier grants. Other systems can use it as kvd uses the fence.
//
// Namespaces with overlapping origins have separate locks for one object. Package ownership lets only
// one of them have any at a time.
//
// The fence covers all writes of a client, and not only those of the locked key. A lock file
// usually guards other files, and a mount cannot tell which processes work under the lock.
//
// # Rejected alternatives
//
// Registering each lease in every shard would let a shard reject exactly the revoked lease's
// writes. But it would slow down every lock, whereas fences cost something only after a revocation,
// which is rare. Their price is that all shards must be available at that time.
//
// Leases could expire by the clock, like blobs and writer IDs. They would then expire during an
// outage of the cluster, when no client can renew them.
//
// A replicated queue of waiters would survive elections, but each waiter would need a lease and two
// more entries. They queue in the leader's memory instead (see package kv), and a mount's waiters poll
// with reads that do not enter the log (Shard.LockBlocker). Deadlocks are not detected.

// Kinds of auxiliary records for locks. The comments show each record as key -> value, where |
// means concatenation.
const (
	auxLease     = 'L' // lease ID -> LeaseRecord
	auxLock      = 'K' // namespace ID | length of the key | key | lease ID -> mode
	auxLockState = 'S' // namespace ID -> LockStateRecord
)

const (
	unlocked  = kvdv1.LockMode_LOCK_MODE_UNSPECIFIED
	exclusive = kvdv1.LockMode_LOCK_MODE_EXCLUSIVE
)

func leaseKey(id uint64) []byte { return binary.BigEndian.AppendUint64(nil, id) }

func lockStateKey(namespace uint32) []byte { return binary.BigEndian.AppendUint32(nil, namespace) }

// lockPrefix returns the start of the keys of all auxLock records for a key.
func lockPrefix(namespace uint32, key []byte) []byte {
	return append(binary.BigEndian.AppendUint32(lockStateKey(namespace), uint32(len(key))), key...)
}

// leaseIDOf returns the lease ID in the key of an auxLock record.
func leaseIDOf(lockKey []byte) uint64 { return binary.BigEndian.Uint64(lockKey[len(lockKey)-8:]) }

// checkLockItem validates a snapshot item of kind auxLease, auxLock, auxLockState or auxReservation.
func checkLockItem(it engine.Item) error {
	var valid bool
	switch it.Aux {
	case auxLease:
		valid = len(it.Key) == 8 && proto.Unmarshal(it.Value, &kvdv1.LeaseRecord{}) == nil
	case auxLock:
		valid = len(it.Key) > 16 && len(it.Value) == 1
	case auxLockState:
		valid = len(it.Key) == 4 && proto.Unmarshal(it.Value, &kvdv1.LockStateRecord{}) == nil
	case auxReservation:
		valid = len(it.Key) > 4 && len(it.Value) == 8
	}
	if !valid {
		return fmt.Errorf("%w: malformed lock record of kind %q", engine.ErrCorrupt, it.Aux)
	}
	return nil
}

func decodeLockRecord(value []byte, record proto.Message) error {
	if err := proto.Unmarshal(value, record); err != nil {
		return fmt.Errorf("%w: decode lock record: %w", engine.ErrCorrupt, err)
	}
	return nil
}

// loadLease returns the record of a lease, under which a client holds its file locks, or nil if
// there is no such lease.
func loadLease(r stateReader, id uint64) (*kvdv1.LeaseRecord, error) {
	value, ok, err := r.GetAux(auxLease, leaseKey(id))
	if err != nil || !ok {
		return nil, err
	}
	lease := &kvdv1.LeaseRecord{}
	return lease, decodeLockRecord(value, lease)
}

func loadLockState(r stateReader, namespace uint32) (*kvdv1.LockStateRecord, error) {
	value, _, err := r.GetAux(auxLockState, lockStateKey(namespace))
	if err != nil {
		return nil, err
	}
	state := &kvdv1.LockStateRecord{}
	return state, decodeLockRecord(value, state)
}

// lockedWrite is a put or delete by a client that may hold locks.
type lockedWrite interface {
	GetNamespaceId() uint32
	GetLockedAt() uint64
}

// unlessFenced calls write and returns its result, unless op's sender may have lost its file locks
// since it sent op. In that case it returns the outcome FENCED, and as the version the fence: the
// Raft log index of the namespace's latest revocation of a lease.
func unlessFenced(b *engine.Batch, op lockedWrite, write func() (WriteResult, error)) (WriteResult, error) {
	if op.GetLockedAt() == 0 {
		return write()
	}
	state, err := loadLockState(b, op.GetNamespaceId())
	if err != nil {
		return WriteResult{}, err
	}
	if op.GetLockedAt() < state.Fence {
		return WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_FENCED, Version: state.Fence}, nil
	}
	return write()
}

// lockConflicts describes the existing file locks on a key that matter to a request to lock it.
// Each lock is held under a client's lease, and stops blocking others when that lease expires.
type lockConflicts struct {
	// held is the mode in which the requester has already locked the key, or zero.
	held kvdv1.LockMode
	// blocker is the mode of a conflicting lock that another client holds under an unexpired lease,
	// or zero if there is no such lock.
	blocker kvdv1.LockMode
	// expired lists the expired leases that still hold conflicting locks on the key. The search
	// stops at the first blocker, so the list is complete only if blocker is zero.
	expired []uint64
}

// lockReader reads lock records, either from disk (engine.Group) or from a batch that is being
// applied (engine.Batch).
type lockReader interface {
	stateReader
	auxScanner
}

// inspectLock finds the locks that affect whether req's lease can take the lock want. It looks for
// conflicts only if the lease asks for a stronger mode than it has.
func inspectLock(r lockReader, req *kvdv1.LockRequest, want *kvdv1.LockRequest_Lock) (c lockConflicts, err error) {
	prefix := lockPrefix(req.GetNamespaceId(), want.GetKey())
	own, ok, err := r.GetAux(auxLock, binary.BigEndian.AppendUint64(prefix, req.GetLease()))
	if ok {
		c.held = kvdv1.LockMode(own[0])
	}
	if err != nil || want.GetMode() <= c.held {
		return c, err
	}
	err = r.ScanAux(auxLock, prefix, nil, func(key, value []byte) (bool, error) {
		id := leaseIDOf(key)
		mode := kvdv1.LockMode(value[0])
		if mode != exclusive && want.GetMode() != exclusive {
			// The request is for a shared lock, and the key already has one. The key thus has no
			// exclusive lock, so nothing can conflict and the scan can stop.
			return false, nil
		}
		if id == req.GetLease() {
			return true, nil
		}
		lease, err := loadLease(r, id)
		if err != nil {
			return false, err
		}
		if lease != nil && !lease.Expired {
			c.blocker = mode
			return false, nil
		}
		c.expired = append(c.expired, id)
		return true, nil
	})
	return c, err
}

// LockBlocker tests the first lock in req without taking it. It returns the mode in which another
// lease holds the key if that would prevent the lock, and zero otherwise.
func (s *Shard) LockBlocker(req *kvdv1.LockRequest) (kvdv1.LockMode, error) {
	c, err := inspectLock(s.Store, req, req.GetLocks()[0])
	return c.blocker, err
}

// Locked reports whether a key has a lock, in any mode, whose lease has not expired.
func (s *Shard) Locked(namespace uint32, key []byte) (bool, error) {
	want := &kvdv1.LockRequest_Lock{Key: key, Mode: exclusive}
	c, err := inspectLock(s.Store, &kvdv1.LockRequest{NamespaceId: namespace}, want)
	return c.blocker != unlocked, err
}

// LockFence returns this shard's fence for a namespace.
func (s *Shard) LockFence(namespace uint32) (uint64, error) {
	state, err := loadLockState(s.Store, namespace)
	return state.GetFence(), err
}

// Leases calls f for each lease under which a client can hold file locks in this shard.
func (s *Shard) Leases(f func(id uint64, lease *kvdv1.LeaseRecord)) error {
	return s.Store.ScanAux(auxLease, nil, nil, func(key, value []byte) (bool, error) {
		lease := &kvdv1.LeaseRecord{}
		if err := decodeLockRecord(value, lease); err != nil {
			return false, err
		}
		f(binary.BigEndian.Uint64(key), lease)
		return true, nil
	})
}

// LeasesUnder returns the leases, by ID, that have locked or reserved a name with a prefix in a
// namespace that has an origin.
func (s *Shard) LeasesUnder(namespace uint32, prefix []byte) (map[uint64]*kvdv1.LeaseRecord, error) {
	leases := map[uint64]*kvdv1.LeaseRecord{}
	add := func(id uint64) error {
		lease, err := loadLease(s.Store, id)
		if lease != nil {
			leases[id] = lease
		}
		return err
	}
	nameOffset := len(lockPrefix(namespace, nil))
	err := s.Store.ScanAux(auxLock, lockStateKey(namespace), nil, func(key, _ []byte) (bool, error) {
		if name := key[nameOffset : len(key)-8]; !bytes.HasPrefix(name, prefix) {
			return true, nil
		}
		return true, add(leaseIDOf(key))
	})
	if err != nil {
		return nil, err
	}
	reserved := reservationKey(namespace, layout.WriteBackKey(namespace, prefix))
	err = s.Store.ScanAux(auxReservation, reserved, nil, func(_, value []byte) (bool, error) {
		return true, add(binary.BigEndian.Uint64(value))
	})
	return leases, err
}

// A lockEditor changes the locks of one namespace for one log entry.
type lockEditor struct {
	b         *engine.Batch
	index     uint64
	namespace uint32
	state     *kvdv1.LockStateRecord
}

// editLocks loads a namespace's LockStateRecord, lets edit change it and the namespace's locks, and
// saves the record.
func editLocks(b *engine.Batch, index uint64, namespace uint32, edit func(*lockEditor) error) error {
	state, err := loadLockState(b, namespace)
	if err != nil {
		return err
	}
	if err := edit(&lockEditor{b, index, namespace, state}); err != nil {
		return err
	}
	return putRecord(b, auxLockState, lockStateKey(namespace), state)
}

// applyLock applies a request that opens or closes a lease, updates a lease's locks, or raises
// this shard's fence, which rejects delayed writes from clients that have lost their locks.
func applyLock(b *engine.Batch, index uint64, op *kvdv1.LockOp) (*kvdv1.LockResponse, error) {
	req := op.GetRequest()
	resp := &kvdv1.LockResponse{Outcome: kvdv1.LockResponse_OUTCOME_GRANTED, Applied: index}
	return resp, editLocks(b, index, req.GetNamespaceId(), func(e *lockEditor) error {
		switch req.GetAction() {
		case kvdv1.LockRequest_ACTION_OPEN:
			lease := &kvdv1.LeaseRecord{NamespaceId: e.namespace, Changed: index, Secret: req.GetSecret()}
			lease.TtlMs = op.GetTtlMs()
			resp.TtlMs = op.GetTtlMs()
			return putRecord(b, auxLease, leaseKey(index), lease)
		case kvdv1.LockRequest_ACTION_UPDATE:
			return e.update(op, resp)
		case kvdv1.LockRequest_ACTION_CLOSE:
			lease, err := e.ownLease(req)
			if lease == nil {
				return err
			}
			return e.revoke(req.GetLease())
		case kvdv1.LockRequest_ACTION_FENCE:
			e.state.Fence = max(e.state.Fence, req.GetFence())
			return nil
		}
		return fmt.Errorf("%w: unknown lock action %v; upgrade kvd on this node", engine.ErrFormat, req.GetAction())
	})
}

// ownLease returns the lease that req names, or nil if it has ended or is not the sender's.
func (e *lockEditor) ownLease(req *kvdv1.LockRequest) (*kvdv1.LeaseRecord, error) {
	lease, err := loadLease(e.b, req.GetLease())
	if err != nil || lease.GetNamespaceId() != e.namespace || lease.GetSecret() != req.GetSecret() {
		return nil, err
	}
	return lease, nil
}

// update renews the lease that op names, ends the given reservations, takes or releases the
// requested locks in order, and makes the requested reservation. It stops at the first that cannot
// be granted, keeps the changes before it, and records the outcome in resp.
func (e *lockEditor) update(op *kvdv1.LockOp, resp *kvdv1.LockResponse) error {
	req := op.GetRequest()
	lease, err := e.ownLease(req)
	switch {
	case err != nil:
		return err
	case lease == nil:
		resp.Outcome = kvdv1.LockResponse_OUTCOME_NO_LEASE
		return nil
	case req.GetSequence() <= lease.Sequence:
		resp.Outcome = kvdv1.LockResponse_OUTCOME_SUPERSEDED
		return nil
	}
	lease.Sequence = req.GetSequence()
	lease.Changed = e.index
	lease.Expired = false
	e.state.CommonFence = max(e.state.CommonFence, min(req.GetFence(), e.state.Fence))

	for _, key := range req.GetUnreserve() {
		if err := e.unreserve(lease, req.GetLease(), key); err != nil {
			return err
		}
	}
	for _, want := range req.GetLocks() {
		c, err := inspectLock(e.b, req, want)
		if err != nil {
			return err
		}
		if c.blocker != unlocked {
			resp.Outcome = kvdv1.LockResponse_OUTCOME_REFUSED
			resp.Blocker = c.blocker
			break
		}
		for _, id := range c.expired {
			if err := e.revoke(id); err != nil {
				return err
			}
		}
		if want.GetMode() > c.held && !e.checkFenced(op, resp) {
			break
		}
		key := binary.BigEndian.AppendUint64(lockPrefix(e.namespace, want.GetKey()), req.GetLease())
		if err := e.setMode(lease, key, c.held, want.GetMode()); err != nil {
			return err
		}
		resp.LocksSet++
	}
	if req.GetReserve() != nil && resp.Outcome == kvdv1.LockResponse_OUTCOME_GRANTED {
		if err := e.reserve(op, lease, resp); err != nil {
			return err
		}
	}
	resp.Handovers = e.state.Releases - lease.Releases
	return putRecord(e.b, auxLease, leaseKey(req.GetLease()), lease)
}

// checkFenced reports whether all shards that the namespace writes to have the latest fence. If not,
// it makes resp ask the client to raise their fences.
func (e *lockEditor) checkFenced(op *kvdv1.LockOp, resp *kvdv1.LockResponse) bool {
	if op.GetOneShard() || e.state.CommonFence >= e.state.Fence {
		return true
	}
	resp.Outcome = kvdv1.LockResponse_OUTCOME_UNFENCED
	resp.Fence = e.state.Fence
	return false
}

// setMode changes the mode of the lock whose auxLock record has the given key, and updates the
// counts of held locks.
func (e *lockEditor) setMode(lease *kvdv1.LeaseRecord, key []byte, from, to kvdv1.LockMode) error {
	if from == to {
		return nil
	}
	switch from {
	case unlocked:
		lease.Locks++
	case exclusive:
		lease.Releases++
		e.state.Releases++
	}
	if to != unlocked {
		return e.b.PutAux(auxLock, key, []byte{byte(to)})
	}
	lease.Locks--
	return e.b.DeleteAux(auxLock, key)
}

// revoke deletes a client's lease with all its file locks and reservations. It also raises the
// namespace's fence to the current Raft log index, so that delayed writes that the client sent under
// those are rejected. It scans all locks of the namespace, because revocation is too rare to justify
// an index by lease.
func (e *lockEditor) revoke(id uint64) error {
	e.state.Fence = e.index
	err := e.b.ScanAux(auxLock, lockStateKey(e.namespace), nil, func(key, value []byte) (bool, error) {
		if leaseIDOf(key) != id {
			return true, nil
		}
		if kvdv1.LockMode(value[0]) == exclusive {
			e.state.Releases++
		}
		return true, e.b.DeleteAux(auxLock, key)
	})
	return errors.Join(err, e.deleteReservations(id), e.b.DeleteAux(auxLease, leaseKey(id)))
}

// expireLeases handles the leases for file locks that the leader has found not to be renewed. A
// lease without locks is deleted. A lease with locks is marked as expired, which lets other clients
// take them, and is revoked if the leader reports it again. A lease that has changed since the
// leader looked at it is skipped, because its client may have renewed it.
func expireLeases(b *engine.Batch, index uint64, op *kvdv1.ExpireLeasesOp) error {
	for _, idle := range op.GetLeases() {
		id := idle.GetId()
		lease, err := loadLease(b, id)
		switch {
		case err != nil:
		case lease == nil || lease.Changed != idle.GetChanged():
		case lease.Locks == 0:
			err = b.DeleteAux(auxLease, leaseKey(id))
		case lease.Expired:
			err = editLocks(b, index, lease.NamespaceId, func(e *lockEditor) error { return e.revoke(id) })
		default:
			lease.Expired = true
			lease.Changed = index
			err = putRecord(b, auxLease, leaseKey(id), lease)
		}
		if err != nil {
			return err
		}
	}
	return nil
}
