package fsm

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
)

// Reservations
//
// A program that creates a file with O_EXCL acts as its only creator as soon as open returns, but
// the file's key is written only at close. A reservation bridges that time. It belongs to a key, is
// held by one lease, and is stored in the lock shard like a lock (see locks.go). It excludes other
// reservations of the key, and neither locks nor writes.
//
//  1. The client reserves the key with an update of its lease, and then checks that the key is
//     absent. In the other order, another client could reserve and create the key in between.
//  2. The client puts the key on the condition that it is still absent. The put's LockedAt is an
//     index at which the lease had the reservation.
//  3. If the key is in the lock shard, as all keys of a namespace with an origin are, the entry
//     that applies the put also ends the reservation. Otherwise, and if the put fails or is never
//     sent, the client ends it with an update.
//
// An expired lease keeps a reservation until another lease asks for it. That revokes only the one
// reservation, so its client keeps its locks and can commit its other files. It does raise the
// fence, which rejects the put of step 2. The client then asks whether its lease still has the
// reservation, and repeats the put only if so.

// auxReservation is the kind of auxiliary record that maps namespace ID | key to a lease ID.
const auxReservation = 'R'

func reservationKey(namespace uint32, key []byte) []byte {
	return append(lockStateKey(namespace), key...)
}

// reservedBy returns the ID of the lease that has the reservation with the given record key, or zero.
func reservedBy(b *engine.Batch, recordKey []byte) (uint64, error) {
	value, ok, err := b.GetAux(auxReservation, recordKey)
	if err != nil || !ok {
		return 0, err
	}
	if len(value) != 8 {
		return 0, fmt.Errorf("%w: malformed reservation", engine.ErrCorrupt)
	}
	return binary.BigEndian.Uint64(value), nil
}

// endReservation ends the reservation of a key if the lease with the given ID has it.
func endReservation(b *engine.Batch, namespace uint32, key []byte, id uint64) error {
	if id == 0 {
		return nil
	}
	recordKey := reservationKey(namespace, key)
	owner, err := reservedBy(b, recordKey)
	if err != nil || owner != id {
		return err
	}
	lease, err := loadLease(b, id)
	if err != nil {
		return err
	}
	if lease != nil {
		lease.Locks--
		err = putRecord(b, auxLease, leaseKey(id), lease)
	}
	return errors.Join(err, b.DeleteAux(auxReservation, recordKey))
}

// unreserve is like endReservation for a lease whose record the caller has loaded, and must save.
func (e *lockEditor) unreserve(lease *kvdv1.LeaseRecord, id uint64, key []byte) error {
	recordKey := reservationKey(e.namespace, key)
	owner, err := reservedBy(e.b, recordKey)
	if err != nil || owner != id {
		return err
	}
	lease.Locks--
	return e.b.DeleteAux(auxReservation, recordKey)
}

// reserve makes or confirms the reservation that op asks for, and records a refusal in resp. lease is
// the record of op's lease, which the caller must save.
func (e *lockEditor) reserve(op *kvdv1.LockOp, lease *kvdv1.LeaseRecord, resp *kvdv1.LockResponse) error {
	id := op.GetRequest().GetLease()
	want := op.GetRequest().GetReserve()
	recordKey := reservationKey(e.namespace, want.GetKey())
	ownerID, err := reservedBy(e.b, recordKey)
	if err != nil || ownerID == id {
		return err
	}
	owner, err := loadLease(e.b, ownerID)
	if err != nil {
		return err
	}
	if want.GetConfirm() || (owner != nil && !owner.Expired) {
		resp.Outcome = kvdv1.LockResponse_OUTCOME_REFUSED
		return nil
	}
	if ownerID != 0 {
		e.state.Fence = e.index
		if err := endReservation(e.b, e.namespace, want.GetKey(), ownerID); err != nil {
			return err
		}
	}
	if !e.checkFenced(op, resp) {
		return nil
	}
	lease.Locks++
	return e.b.PutAux(auxReservation, recordKey, leaseKey(id))
}

// deleteReservations deletes all reservations of a lease that is being revoked.
func (e *lockEditor) deleteReservations(id uint64) error {
	return e.b.ScanAux(auxReservation, lockStateKey(e.namespace), nil, func(key, value []byte) (bool, error) {
		if !bytes.Equal(value, leaseKey(id)) {
			return true, nil
		}
		return true, e.b.DeleteAux(auxReservation, key)
	})
}
