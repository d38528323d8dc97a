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

// Kinds of auxiliary records (metadata stored beside the shard's keys) for large values. The
// comments show each record as key -> value, where | means concatenation.
const (
	auxUpload = 'u' // upload ID -> UploadRecord
	auxChunk  = 'c' // upload ID | namespace ID | chunk index -> size of the chunk's key and value
	auxHold   = 'h' // empty key -> UploadRecord whose deadline delays chunk deletion during a backup

	idLen       = len(layout.ValueID{})
	chunkRefLen = idLen + 4 + 8
)

// UploadFormat is the Command.Format of entries that involve chunks or manifests.
const UploadFormat = 1

var uploadClosed = WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_UPLOAD_CLOSED}

// stateReader is implemented by engine.Group and engine.Batch.
type stateReader interface {
	Stat(namespace uint32, key []byte) (engine.Value, int, bool, error)
	Get(namespace uint32, key []byte) (engine.Value, bool, error)
	GetAux(kind byte, key []byte) ([]byte, bool, error)
}

func decodeUpload(value []byte) (*kvdv1.UploadRecord, error) {
	rec := &kvdv1.UploadRecord{}
	if err := proto.Unmarshal(value, rec); err != nil {
		return nil, fmt.Errorf("%w: decode upload record: %w", engine.ErrCorrupt, err)
	}
	return rec, nil
}

// loadUpload reads the stored state of an upload. It returns nil if there is none.
func loadUpload(r stateReader, kind byte, id []byte) (*kvdv1.UploadRecord, error) {
	value, ok, err := r.GetAux(kind, id)
	if err != nil || !ok {
		return nil, err
	}
	return decodeUpload(value)
}

func saveUpload(b *engine.Batch, kind byte, id []byte, rec *kvdv1.UploadRecord) error {
	value, err := proto.Marshal(rec)
	if err != nil {
		return err
	}
	return b.PutAux(kind, id, value)
}

// checkUploadItem validates a snapshot item of kind auxUpload, auxHold or auxChunk.
func checkUploadItem(it engine.Item) error {
	if it.Aux == auxUpload && len(it.Key) != idLen || it.Aux == auxChunk && len(it.Key) != chunkRefLen {
		return fmt.Errorf("%w: upload record of kind %q has a key of %d bytes", engine.ErrCorrupt, it.Aux, len(it.Key))
	}
	if it.Aux == auxChunk {
		return nil
	}
	_, err := decodeUpload(it.Value)
	return err
}

// uploadTarget identifies the key that an upload will be stored under and the ID of the token that
// may commit it.
type uploadTarget interface {
	GetNamespaceId() uint32
	GetKey() []byte
	GetOwner() string
}

// openUpload returns the state of an upload if it is still open and was started with t's key and
// token. Otherwise it returns nil.
func openUpload(b *engine.Batch, id []byte, t uploadTarget) (*kvdv1.UploadRecord, error) {
	rec, err := loadUpload(b, auxUpload, id)
	if rec == nil || rec.Version != 0 ||
		rec.NamespaceId != t.GetNamespaceId() || !bytes.Equal(rec.Key, t.GetKey()) || rec.Owner != t.GetOwner() {
		return nil, err
	}
	return rec, nil
}

func applyUpload(b *engine.Batch, now int64, op *kvdv1.UploadOp) (WriteResult, error) {
	applied := WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED}
	switch op.GetAction() {
	case kvdv1.UploadOp_ACTION_BEGIN:
		old, _, live, err := currentValue(b, op.GetNamespaceId(), op.GetKey(), now)
		if err != nil || conflicts(op.GetPrecondition(), old, live) {
			r := WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT}
			if live {
				r.Version = old.Version
			}
			return r, err
		}
		return applied, saveUpload(b, auxUpload, op.GetId(), &kvdv1.UploadRecord{
			NamespaceId: op.GetNamespaceId(), Key: op.GetKey(), Owner: op.GetOwner(),
			DeadlineUnixMs: op.GetDeadlineUnixMs(),
		})
	case kvdv1.UploadOp_ACTION_HOLD:
		return applied, saveUpload(b, auxHold, nil, &kvdv1.UploadRecord{DeadlineUnixMs: op.GetDeadlineUnixMs()})
	}
	rec, err := openUpload(b, op.GetId(), op)
	if rec == nil {
		return uploadClosed, err
	}
	if op.GetAction() == kvdv1.UploadOp_ACTION_ABORT {
		return applied, b.DeleteAux(auxUpload, op.GetId())
	}
	rec.DeadlineUnixMs = max(rec.DeadlineUnixMs, op.GetDeadlineUnixMs())
	return applied, saveUpload(b, auxUpload, op.GetId(), rec)
}

// applyPut stores an inline value, a chunk or a manifest. Storing the manifest of an upload closes
// the upload in the same entry, so a commit and an abort cannot both succeed.
func (s *Shard) applyPut(b *engine.Batch, index uint64, now int64, op *kvdv1.PutOp) (WriteResult, error) {
	if id, i, ok := layout.ParseChunkKey(op.GetKey()); ok {
		r, err := s.put(b, index, now, op)
		if err != nil || r.Version != index {
			return r, err
		}
		ref := chunkRef(id, op.GetNamespaceId(), i)
		return r, b.PutAux(auxChunk, ref, binary.AppendUvarint(nil, uint64(len(op.GetKey())+len(op.GetValue()))))
	}
	if !op.GetManifest() {
		return s.put(b, index, now, op)
	}
	m, err := layout.DecodeManifest(op.GetValue())
	if err != nil {
		return WriteResult{}, fmt.Errorf("%w: decode the manifest of a chunked value: %w", engine.ErrCorrupt, err)
	}
	rec, err := openUpload(b, m.ID[:], op)
	if rec == nil {
		return uploadClosed, err
	}
	r, err := s.put(b, index, now, op)
	if err != nil {
		return r, err
	}
	// The manifest was not stored if the put's precondition failed, or if an immutable key already
	// has these contents. Discard the upload in that case.
	if r.Version != index {
		return r, b.DeleteAux(auxUpload, m.ID[:])
	}
	rec.Version, rec.DeadlineUnixMs = index, 0
	return r, saveUpload(b, auxUpload, m.ID[:], rec)
}

// chunkRef returns the key of a chunk's auxChunk record.
func chunkRef(id layout.ValueID, namespace uint32, index int64) []byte {
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint32(id[:], namespace), uint64(index))
}

// SameContents reports whether op writes the same contents as the stored value v. If either value
// is the manifest of a large value, SameContents compares lengths and digests instead of bytes.
func SameContents(v engine.Value, op *kvdv1.PutOp) bool {
	isManifest := v.Flags&layout.FlagManifest != 0
	if !isManifest && !op.GetManifest() {
		return bytes.Equal(v.Data, op.GetValue())
	}
	describe := func(data []byte, isManifest bool) layout.Manifest {
		if !isManifest {
			return layout.Manifest{Size: int64(len(data)), Digest: layout.Digest(data)}
		}
		m, _ := layout.DecodeManifest(data) // validated before it was stored
		return m
	}
	x, y := describe(v.Data, isManifest), describe(op.GetValue(), op.GetManifest())
	return x.Size == y.Size && x.Digest == y.Digest
}

// uploadDue reports whether advanceUpload should act on an upload's record.
//
// A record without a deadline belongs to a stored value. It is due, and its grace period starts,
// once that value has been overwritten, deleted or removed on expiry. A record with a deadline is
// due for deletion after that time. A running backup postpones the deletion of committed uploads.
func uploadDue(r stateReader, rec *kvdv1.UploadRecord, now int64) (bool, error) {
	switch {
	case rec.DeadlineUnixMs == 0:
		v, _, _, err := r.Stat(rec.NamespaceId, rec.Key)
		return v.Version != rec.Version, err
	case rec.DeadlineUnixMs > now:
		return false, nil
	case rec.Version == 0:
		return true, nil
	}
	hold, err := loadUpload(r, auxHold, nil)
	return hold.GetDeadlineUnixMs() <= now, err
}

func (s *Shard) sweep(b *engine.Batch, index uint64, now int64, op *kvdv1.SweepOp) error {
	for _, id := range op.GetDue() {
		if err := advanceUpload(b, id, now, op.GetGraceMs()); err != nil {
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

// advanceUpload takes the next step in garbage collecting an upload: it starts the grace period or,
// once that has passed, deletes the upload record. An expired open upload gets no grace period. It
// does nothing unless uploadDue still reports true.
func advanceUpload(b *engine.Batch, id []byte, now, graceMs int64) error {
	rec, err := loadUpload(b, auxUpload, id)
	if rec == nil {
		return err
	}
	if due, err := uploadDue(b, rec, now); err != nil || !due {
		return err
	}
	if rec.DeadlineUnixMs != 0 {
		return b.DeleteAux(auxUpload, id)
	}
	rec.DeadlineUnixMs = now + graceMs
	return saveUpload(b, auxUpload, id, rec)
}

// HasUpload reports whether the shard still tracks the upload. Once the shard has deleted an
// upload, that upload never reappears.
func (s *Shard) HasUpload(id []byte) (bool, error) {
	_, ok, err := s.Store.GetAux(auxUpload, id)
	return ok, err
}

// DueUploads returns the IDs of uploads that are ready for their next garbage collection step (see
// uploadDue). It examines one page of uploads: the start parameter is the page's first ID, and
// limit is its maximum length. It also returns the ID at which the next page begins, or nil after
// the last page.
func (s *Shard) DueUploads(now int64, start []byte, limit int) (ids [][]byte, next []byte, err error) {
	err = s.Store.ScanAux(auxUpload, nil, start, func(id, value []byte) (bool, error) {
		if limit--; limit < 0 {
			next = bytes.Clone(id)
			return false, nil
		}
		rec, err := decodeUpload(value)
		if err != nil {
			return false, err
		}
		due, err := uploadDue(s.Store, rec, now)
		if due {
			ids = append(ids, bytes.Clone(id))
		}
		return true, err
	})
	return ids, next, err
}

// ChunkUploads returns one page of the IDs of uploads that have chunks in this shard. Pagination
// works as in DueUploads.
func (s *Shard) ChunkUploads(start []byte, limit int) (ids [][]byte, next []byte, err error) {
	err = s.Store.ScanAux(auxChunk, nil, start, func(ref, _ []byte) (bool, error) {
		switch id := ref[:idLen]; {
		case len(ids) > 0 && bytes.Equal(ids[len(ids)-1], id):
		case len(ids) == limit:
			next = bytes.Clone(id)
		default:
			ids = append(ids, bytes.Clone(id))
		}
		return next == nil, nil
	})
	return ids, next, err
}

// ExportMeta returns a snapshot's metadata for a backup. The key and byte counts exclude chunks and
// cache namespaces. hasUploads reports whether the snapshot may contain manifests of large values.
func ExportMeta(snap *engine.Snapshot) (m engine.Meta, hasUploads bool, err error) {
	m = snap.Meta()
	err = errors.Join(uncountCached(snap, &m), snap.Aux(auxChunk, func(_, value []byte) (bool, error) {
		size, _ := binary.Uvarint(value)
		m.Keys, m.Bytes = m.Keys-1, m.Bytes-size
		return true, nil
	}), snap.Aux(auxUpload, func(_, _ []byte) (bool, error) {
		hasUploads = true
		return false, nil
	}))
	return m, hasUploads, err
}
