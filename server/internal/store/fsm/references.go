package fsm

import (
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// A client writes a large value as an upload, a series of chunks. A reference states that one
// upload, the referrer, reuses the chunks of another, which must therefore be kept. It is stored in
// the shard of the upload that owns the chunks, so that one Raft log decides whether the reference
// or the deletion of the chunks comes first. The overview in uploads.go explains how references
// begin and end.
//
// Invariant: UploadRecord.References is the number of auxReference records of that upload. The
// count tells saveUpload, without a scan, whether the upload's record can be deleted.

func referenceKey(id, referrer []byte) []byte { return slices.Concat(id, referrer) }

// share lets upload op.Id use the chunks of the uploads in op.Shared. It adds a reference, which
// keeps those chunks from being deleted, to all of them or to none.
func (s *Shard) share(b *engine.Batch, op *kvdv1.UploadOp) (WriteResult, error) {
	for _, id := range op.GetShared() {
		rec, err := loadUpload(b, auxUpload, id)
		if rec == nil || rec.State == stateOpen || rec.NamespaceId != op.GetNamespaceId() {
			return uploadNotFound, err
		}
	}
	for _, id := range op.GetShared() {
		rec, err := loadUpload(b, auxUpload, id)
		if err != nil {
			return WriteResult{}, err
		}
		if err := s.addReference(b, id, rec, op.GetId()); err != nil {
			return WriteResult{}, err
		}
	}
	return uploadApplied, nil
}

// addReference records that the upload referrer uses the chunks of upload id, unless that is
// already recorded, and saves rec as the record of id.
func (s *Shard) addReference(b *engine.Batch, id []byte, rec *kvdv1.UploadRecord, referrer []byte) error {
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
	return s.saveUpload(b, id, rec)
}

// dropReference deletes the record, if any, that the upload referrer uses the chunks of upload id.
func (s *Shard) dropReference(b *engine.Batch, id, referrer []byte) error {
	key := referenceKey(id, referrer)
	if _, exists, err := b.GetAux(auxReference, key); !exists {
		return err
	}
	if err := b.DeleteAux(auxReference, key); err != nil {
		return err
	}
	rec, err := loadUpload(b, auxUpload, id)
	if rec == nil {
		return err
	}
	rec.References--
	return s.saveUpload(b, id, rec)
}

// hasLocalReferences reports whether the chunks that the uncommitted value m reuses from other
// uploads in this shard are still protected from deletion by a reference. Before m commits, it can
// lose a reference only when a part of a multipart upload is replaced. Parts are in the same shard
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

// restoreReferences adds a reference from upload op.Id to each of op.Shared after a recovery from
// quorum loss. If this shard has lost the record of a shared upload, it recreates the record.
func (s *Shard) restoreReferences(b *engine.Batch, op *kvdv1.UploadOp) error {
	for i, id := range op.GetShared() {
		rec, err := loadUpload(b, auxUpload, id)
		if err != nil {
			return err
		}
		// The value op.Id reuses chunks that a client sent in an earlier upload, id, so that upload
		// must once have committed. If its record is missing or still open, the commit was lost
		// when the shard was recovered from a loss of quorum. Recreate the record in stateRetired,
		// which keeps the chunks for as long as other values refer to them.
		if rec == nil || rec.State == stateOpen {
			rec = &kvdv1.UploadRecord{NamespaceId: op.GetNamespaceId(), State: stateRetired, OwnBytes: op.GetSharedBytes()[i]}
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
// upload in a shard's state. referrer is the upload that needs references to the chunks that the
// manifest shares. Records that cannot be read are skipped.
func SharingValues(store *engine.Group, f func(namespace uint32, referrer []byte, m layout.Manifest)) error {
	return store.ScanAux(auxUpload, nil, nil, func(id, value []byte) (bool, error) {
		rec, err := decodeUpload(value)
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
