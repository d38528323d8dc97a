package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
)

// All locks of a namespace are in one shard, its lock shard. A client holds its locks under one lease.
//
// A lease that is not renewed expires, but keeps its locks until another lease asks for one of them.
// That revokes it, and sets the namespace's fence to the index of the entry. A write by a client with
// locks names an index at which its lease existed, and is rejected if that is below the fence of the
// write's shard. A client that still has its lease renews it and repeats the write.
//
// Invariants:
//
//  1. A key that one lease holds exclusively is held by no other.
//  2. A lock is granted only while all shards that the namespace writes to have the latest fence. No
//     write under a revoked lease is therefore applied after one of its locks has a new holder.

// Kinds of auxiliary records for locks. The comments show each record as key -> value, where | means
// concatenation.
const (
	auxLease     = 'L' // lease ID -> LeaseRecord
	auxLock      = 'K' // namespace ID | length of the key | key | lease ID -> mode
	auxLockState = 'S' // namespace ID -> LockStateRecord
)

// LockFormat is the Command.Format of entries that involve locks.
const LockFormat = 4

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

// holderOf returns the lease ID in the key of an auxLock record.
func leaseIDOf(lockKey []byte) uint64 { return binary.BigEndian.Uint64(lockKey[len(lockKey)-8:]) }

// checkLockItem validates a snapshot item of one of the kinds above.
func checkLockItem(it engine.Item) error {
	var valid bool
	switch it.Aux {
	case auxLease:
		valid = len(it.Key) == 8 && proto.Unmarshal(it.Value, &kvdv1.LeaseRecord{}) == nil
	case auxLock:
		valid = len(it.Key) > 16 && len(it.Value) == 1
	case auxLockState:
		valid = len(it.Key) == 4 && proto.Unmarshal(it.Value, &kvdv1.LockStateRecord{}) == nil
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

// loadLease returns nil if there is no such lease.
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

// unlessFenced calls write unless the lease that op was sent under may have been revoked.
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

// A claim is what stands between a lease and a lock that it asks for.
type lockConflicts struct {
	held    kvdv1.LockMode // by the lease itself
	blocker kvdv1.LockMode // the mode of a conflicting lease that has not expired, if there is one
	expired []uint64       // conflicting leases; complete only if there is no blocker
}

// lockReader is implemented by engine.Group and engine.Batch.
type lockReader interface {
	stateReader
	auxScanner
}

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
			return false, nil // all other holders share the key too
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

// LockBlocker returns the mode of a lock because of which the first one in req would be refused. It
// returns zero if there is none.
func (s *Shard) LockBlocker(req *kvdv1.LockRequest) (kvdv1.LockMode, error) {
	c, err := inspectLock(s.Store, req, req.GetLocks()[0])
	return c.blocker, err
}

// Leases calls f for each of the shard's leases.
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

// A lockEditor changes the locks of one namespace for one log entry.
type lockEditor struct {
	b         *engine.Batch
	index     uint64
	namespace uint32
	state     *kvdv1.LockStateRecord
}

// editLocks calls edit and saves the namespace's state.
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

func applyLock(b *engine.Batch, index uint64, op *kvdv1.LockOp) (*kvdv1.LockResponse, error) {
	req := op.GetRequest()
	resp := &kvdv1.LockResponse{Outcome: kvdv1.LockResponse_OUTCOME_GRANTED, Applied: index}
	return resp, editLocks(b, index, req.GetNamespaceId(), func(e *lockEditor) error {
		switch req.GetAction() {
		case kvdv1.LockRequest_ACTION_OPEN:
			lease := &kvdv1.LeaseRecord{NamespaceId: e.namespace, Changed: index}
			return putRecord(b, auxLease, leaseKey(index), lease)
		case kvdv1.LockRequest_ACTION_UPDATE:
			return e.update(op, resp)
		case kvdv1.LockRequest_ACTION_FENCE:
			e.state.Fence = max(e.state.Fence, req.GetFence())
			return nil
		}
		return fmt.Errorf("%w: unknown lock action %v; upgrade kvd on this node", engine.ErrCorrupt, req.GetAction())
	})
}

// update renews a lease and changes its locks. It records the result in resp.
func (e *lockEditor) update(op *kvdv1.LockOp, resp *kvdv1.LockResponse) error {
	req := op.GetRequest()
	lease, err := loadLease(e.b, req.GetLease())
	switch {
	case err != nil:
		return err
	case lease == nil || lease.NamespaceId != e.namespace:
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
		if want.GetMode() > c.held && !op.GetOneShard() && e.state.CommonFence < e.state.Fence {
			resp.Outcome = kvdv1.LockResponse_OUTCOME_UNFENCED
			resp.Fence = e.state.Fence
			break
		}
		key := binary.BigEndian.AppendUint64(lockPrefix(e.namespace, want.GetKey()), req.GetLease())
		if err := e.setMode(lease, key, c.held, want.GetMode()); err != nil {
			return err
		}
	}
	resp.Handovers = e.state.Releases - lease.Releases
	return putRecord(e.b, auxLease, leaseKey(req.GetLease()), lease)
}

// setMode changes the auxLock record with the given key, and the counts that depend on it.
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

// revoke ends a lease that holds locks. That is rare, so the locks have no index by lease.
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
	return errors.Join(err, e.b.DeleteAux(auxLease, leaseKey(id)))
}

// expireLeases deletes the silent leases that have no locks. It expires the others, or revokes them if
// they have already expired.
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
