package fsm

import (
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// A client writes a large value as a blob, a series of chunks. A reference states that one
// blob, the referrer, reuses the chunks of another, which must therefore be kept. It is stored in
// the shard of the blob that owns the chunks, so that one Raft log decides whether the reference
// or the deletion of the chunks comes first. The overview in blobs.go explains how references
// begin and end.
//
// Invariant: BlobRecord.References is the number of auxReference records of that blob. The
// count tells saveBlob, without a scan, whether the blob's record can be deleted.

func referenceKey(id, referrer []byte) []byte { return slices.Concat(id, referrer) }

// share lets blob op.Id use the chunks of the blobs in op.Shared. It adds a reference, which
// keeps those chunks from being deleted, to all of them or to none.
func (s *Shard) share(b *engine.Batch, op *kvdv1.BlobOp) (WriteResult, error) {
	for _, id := range op.GetShared() {
		rec, err := loadBlob(b, auxBlob, id)
		if rec == nil || rec.State == stateOpen || rec.NamespaceId != op.GetNamespaceId() {
			return blobNotFound, err
		}
	}
	for _, id := range op.GetShared() {
		rec, err := loadBlob(b, auxBlob, id)
		if err != nil {
			return WriteResult{}, err
		}
		if err := s.addReference(b, id, rec, op.GetId()); err != nil {
			return WriteResult{}, err
		}
	}
	return blobApplied, nil
}

// addReference records that the blob referrer uses the chunks of blob id, unless that is
// already recorded, and saves rec as the record of id.
func (s *Shard) addReference(b *engine.Batch, id []byte, rec *kvdv1.BlobRecord, referrer []byte) error {
	key := referenceKey(id, referrer)
	_, exists, err := b.GetAux(auxReference, key)
	if err != nil {
		return err
	}
	if !exists {
		rec.References++
		if err := b.PutAux(auxReference, key, nil); err != nil {
			return err
		}
	}
	return s.saveBlob(b, id, rec)
}

// dropReference deletes the record, if any, that the blob referrer uses the chunks of blob id.
func (s *Shard) dropReference(b *engine.Batch, id, referrer []byte) error {
	key := referenceKey(id, referrer)
	if _, exists, err := b.GetAux(auxReference, key); !exists {
		return err
	}
	if err := b.DeleteAux(auxReference, key); err != nil {
		return err
	}
	rec, err := loadBlob(b, auxBlob, id)
	if rec == nil {
		return err
	}
	rec.References--
	return s.saveBlob(b, id, rec)
}

// hasLocalReferences reports whether the chunks that the uncommitted value m reuses from other
// blobs in this shard are still protected from deletion by a reference. Before m commits, it can
// lose a reference only when a part of a multipart blob is replaced. Parts are in the same shard
// as m, so other shards need no check.
func (s *Shard) hasLocalReferences(b *engine.Batch, m layout.Manifest) (bool, error) {
	for _, id := range m.Shared() {
		if id.Shard() != s.Number {
			continue
		}
		if _, exists, err := b.GetAux(auxReference, referenceKey(id[:], m.ID[:])); !exists {
			return false, err
		}
	}
	return true, nil
}

// restoreReferences adds a reference from blob op.Id to each of op.Shared after a recovery from
// quorum loss. If this shard has lost the record of a shared blob, it recreates the record.
func (s *Shard) restoreReferences(b *engine.Batch, op *kvdv1.BlobOp) error {
	for i, id := range op.GetShared() {
		rec, err := loadBlob(b, auxBlob, id)
		if err != nil {
			return err
		}
		// The value op.Id reuses chunks that a client sent in an earlier blob, id, so that blob
		// must once have committed. If its record is missing or still open, the commit was lost
		// when the shard was recovered from a loss of quorum. Recreate the record in stateRetired,
		// which keeps the chunks for as long as other values refer to them.
		if rec == nil || rec.State == stateOpen {
			rec = &kvdv1.BlobRecord{NamespaceId: op.GetNamespaceId(), State: stateRetired, OwnBytes: op.GetSharedBytes()[i]}
			err := b.ScanAux(auxReference, id, nil, func(_, _ []byte) (bool, error) {
				rec.References++
				return true, nil
			})
			if err != nil {
				return err
			}
		}
		if err := s.addReference(b, id, rec, op.GetId()); err != nil {
			return err
		}
	}
	return nil
}

// SharingValues calls f for the manifest of each stored large value and of each part of a multipart
// blob in a shard's state. referrer is the blob that needs references to the chunks that the
// manifest shares. Records that cannot be read are skipped.
func SharingValues(store *engine.Group, f func(namespace uint32, referrer []byte, m layout.Manifest)) error {
	return store.ScanAux(auxBlob, nil, nil, func(id, value []byte) (bool, error) {
		rec, err := decodeBlob(value)
		if err != nil {
			return true, nil
		}
		if rec.State == stateStored {
			v, _, _ := store.Get(rec.NamespaceId, rec.Key)
			if m, err := layout.DecodeManifest(v.Data); err == nil {
				f(rec.NamespaceId, id, m)
			}
		}
		if rec.Multipart == nil {
			return true, nil
		}
		return true, store.ScanAux(auxPart, id, nil, func(_, value []byte) (bool, error) {
			if _, m, err := decodePart(value); err == nil {
				f(rec.NamespaceId, id, m)
			}
			return true, nil
		})
	})
}
