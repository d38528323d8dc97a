package fsm

import (
	"bytes"
	"encoding/binary"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// stepsPerSeek is the number of records that can be stepped over for about the cost of one seek.
const stepsPerSeek = 8

// sweep applies the findings of the garbage collector of large values. It advances the blobs in
// op.Due toward deletion (see advanceBlob). It drops the references in op.Ended, with which
// values that are now gone kept other values' chunks alive. Finally it deletes this shard's chunks
// of the blobs in op.Released, whose records have been deleted.
func (s *Shard) sweep(b *engine.Batch, index uint64, now int64, op *kvdv1.SweepOp) error {
	for _, id := range op.GetDue() {
		if err := s.advanceBlob(b, id, now, op.GetGraceMs()); err != nil {
			return err
		}
	}
	for _, ref := range op.GetEnded() {
		if err := s.dropReference(b, ref.GetId(), ref.GetReferrer()); err != nil {
			return err
		}
	}
	for _, id := range op.GetReleased() {
		err := b.ScanAux(auxChunk, id, nil, func(ref, _ []byte) (bool, error) {
			key := layout.ChunkKey(layout.ValueID(ref), int64(binary.BigEndian.Uint64(ref[idLen+4:])))
			if err := s.remove(b, index, binary.BigEndian.Uint32(ref[idLen:]), key, 0, layout.StateDeleted); err != nil {
				return false, err
			}
			return true, b.DeleteAux(auxChunk, ref)
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// blobDue reports whether a blob is ready for its next step toward garbage collection. An open blob
// is due at its deadline. A blob whose value was overwritten or deleted is due twice: at once, to
// start a grace period for readers, and again when that period has ended and no running backup
// needs the shard's old values. A blob is never due while its key has its value or the value has
// yet to reach the origin, so a wrong clock cannot cause a live value to be deleted.
func blobDue(r stateReader, rec *kvdv1.BlobRecord, now int64) (bool, error) {
	switch {
	case rec.State == stateStored || rec.State == stateRetired || rec.Queued || rec.DeadlineUnixMs > now:
		return false, nil
	case rec.State == stateOpen || rec.DeadlineUnixMs == 0:
		return true, nil
	}
	backup, err := loadBlob(r, auxHold, nil)
	return backup.GetDeadlineUnixMs() <= now, err
}

// advanceBlob starts the grace period of a blob whose value was overwritten or deleted, or
// gives a blob up for garbage collection if its deadline has passed. It does nothing if the
// blob is no longer due.
func (s *Shard) advanceBlob(b *engine.Batch, id []byte, now, graceMs int64) error {
	rec, err := loadBlob(b, auxBlob, id)
	if rec == nil {
		return err
	}
	if due, err := blobDue(b, rec, now); err != nil || !due {
		return err
	}
	if rec.DeadlineUnixMs != 0 {
		return s.retireBlob(b, id, rec)
	}
	rec.DeadlineUnixMs = now + graceMs
	return s.saveBlob(b, id, rec)
}

// DueBlobs returns the IDs of blobs that are ready for their next garbage collection step (see
// blobDue). It examines one page of blobs: the start parameter is the page's first ID, and
// limit is its maximum length. It also returns the ID at which the next page begins, or nil after
// the last page.
func (s *Shard) DueBlobs(now int64, start []byte, limit int) (ids [][]byte, next []byte, err error) {
	err = s.Store.ScanAux(auxBlob, nil, start, func(id, value []byte) (bool, error) {
		if limit == 0 {
			next = bytes.Clone(id)
			return false, nil
		}
		limit--
		rec, err := decodeBlob(value)
		if err != nil {
			return false, err
		}
		due, err := blobDue(s.Store, rec, now)
		if due {
			ids = append(ids, bytes.Clone(id))
		}
		return true, err
	})
	return ids, next, err
}

// References returns one page of the references to this shard's blobs, each of which says that
// another blob uses their chunks. Pagination works as in DueBlobs.
func (s *Shard) References(start []byte, limit int) (refs []*kvdv1.Reference, next []byte, err error) {
	err = s.Store.ScanAux(auxReference, nil, start, func(key, _ []byte) (bool, error) {
		key = bytes.Clone(key)
		if len(refs) == limit {
			next = key
			return false, nil
		}
		refs = append(refs, &kvdv1.Reference{Id: key[:idLen], Referrer: key[idLen:]})
		return true, nil
	})
	return refs, next, err
}

// ChunkBlobs returns one page of the IDs of blobs that have chunks in this shard. Pagination
// works as in DueBlobs.
func (s *Shard) ChunkBlobs(start []byte, limit int) (ids [][]byte, next []byte, err error) {
	return chunkBlobs(s.Store, start, limit)
}

// auxScanner is implemented by engine.Group and engine.Batch.
type auxScanner interface {
	ScanAux(kind byte, prefix, start []byte, f func(key, value []byte) (bool, error)) error
}

// chunkBlobs returns up to limit IDs of blobs that have chunks in store, from start on, and the
// ID at which the next page begins. It seeks past the chunks of a large blob, so that its cost
// depends on the number of blobs and not on their size.
func chunkBlobs(store auxScanner, start []byte, limit int) (ids [][]byte, next []byte, err error) {
	for seek := true; seek && err == nil; {
		seek = false
		steps := 0
		err = store.ScanAux(auxChunk, nil, start, func(ref, _ []byte) (bool, error) {
			switch id := ref[:idLen]; {
			case len(ids) > 0 && bytes.Equal(ids[len(ids)-1], id):
				steps++
				seek = steps == stepsPerSeek
			case len(ids) == limit:
				next = bytes.Clone(id)
			default:
				ids = append(ids, bytes.Clone(id))
				steps = 0
			}
			return next == nil && !seek, nil
		})
		if seek {
			start = append(bytes.Clone(ids[len(ids)-1]), bytes.Repeat([]byte{0xff}, chunkRefLen)...)
		}
	}
	return ids, next, err
}
