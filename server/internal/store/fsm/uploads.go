package fsm

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/chaos"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// Kinds of auxiliary records (metadata stored beside the shard's keys) for large values. The
// comments show each record as key -> value, where | means concatenation.
const (
	auxUpload    = 'u' // upload ID -> UploadRecord
	auxChunk     = 'c' // upload ID | namespace ID | chunk index -> size of the chunk's key and value
	auxHold      = 'h' // empty key -> UploadRecord whose deadline delays retirement during a backup
	auxReference = 'f' // upload ID | ID of an upload that uses its chunks -> empty
	auxMultipart = 'm' // namespace ID | ID of an open multipart upload -> empty
	auxPart      = 'p' // ID of an open multipart upload | part number -> Part

	idLen       = len(layout.ValueID{})
	chunkRefLen = idLen + 4 + 8
)

// uploadKeyLen is the length of the keys of each of those kinds.
var uploadKeyLen = map[byte]int{
	auxUpload: idLen, auxChunk: chunkRefLen, auxHold: 0,
	auxReference: 2 * idLen, auxMultipart: 4 + idLen, auxPart: idLen + 4,
}

const (
	stateOpen     = kvdv1.UploadRecord_STATE_OPEN
	stateStored   = kvdv1.UploadRecord_STATE_STORED
	stateReplaced = kvdv1.UploadRecord_STATE_REPLACED
	stateRetired  = kvdv1.UploadRecord_STATE_RETIRED
)

// UploadFormat is the Command.Format of entries that involve chunks or manifests.
const UploadFormat = 2

// WriteBackFormat is the Command.Format of entries that involve written keys.
const WriteBackFormat = 3

var (
	uploadApplied  = WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED}
	uploadClosed   = WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_UPLOAD_CLOSED}
	uploadNotFound = WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_FOUND}
)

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

// Upload returns the record of an upload, or nil if the shard has none. A deleted record never
// reappears.
func (s *Shard) Upload(id []byte) (*kvdv1.UploadRecord, error) {
	return loadUpload(s.Store, auxUpload, id)
}

func putRecord(b *engine.Batch, kind byte, key []byte, record proto.Message) error {
	value, err := proto.Marshal(record)
	if err != nil {
		return err
	}
	return b.PutAux(kind, key, value)
}

// saveUpload stores a record and updates its namespace's usage. It deletes a record that is retired
// and has no references, which is the only way in which chunks become garbage.
func (s *Shard) saveUpload(b *engine.Batch, id []byte, rec *kvdv1.UploadRecord) error {
	old, err := loadUpload(b, auxUpload, id)
	if err != nil {
		return err
	}
	if old != nil {
		s.usage.addUpload(old, -1)
	}
	if rec.State == stateRetired && rec.References <= 0 {
		return errors.Join(s.trimPieces(b, layout.ValueID(id), 0), b.DeleteAux(auxUpload, id))
	}
	s.usage.addUpload(rec, +1)
	return putRecord(b, auxUpload, id, rec)
}

// checkUploadItem validates a snapshot item of one of the kinds in uploadKeyLen.
func checkUploadItem(it engine.Item) (err error) {
	if len(it.Key) != uploadKeyLen[it.Aux] {
		return fmt.Errorf("%w: upload record of kind %q has a key of %d bytes", engine.ErrCorrupt, it.Aux, len(it.Key))
	}
	switch it.Aux {
	case auxUpload, auxHold:
		_, err = decodeUpload(it.Value)
	case auxPart:
		_, _, err = decodePart(it.Value)
	}
	return err
}

// uploadTarget identifies the key that an upload will be stored under and the ID of the token that
// acts on it.
type uploadTarget interface {
	GetNamespaceId() uint32
	GetKey() []byte
	GetOwner() string
}

// openUpload returns the state of an upload if it is still open and was started with t's key and,
// unless it is a multipart upload, with t's token. Otherwise it returns nil.
func openUpload(r stateReader, id []byte, t uploadTarget) (*kvdv1.UploadRecord, error) {
	rec, err := loadUpload(r, auxUpload, id)
	if rec == nil || rec.State != stateOpen || !hasKey(rec, t.GetNamespaceId(), t.GetKey()) {
		return nil, err
	}
	if rec.Multipart == nil && rec.Owner != t.GetOwner() {
		return nil, nil
	}
	return rec, nil
}

func hasKey(rec *kvdv1.UploadRecord, namespace uint32, key []byte) bool {
	return rec.NamespaceId == namespace && bytes.Equal(rec.Key, key)
}

func (s *Shard) applyUpload(b *engine.Batch, now int64, op *kvdv1.UploadOp) (WriteResult, error) {
	switch op.GetAction() {
	case kvdv1.UploadOp_ACTION_BEGIN:
		return s.beginUpload(b, now, op)
	case kvdv1.UploadOp_ACTION_RENEW:
		rec, err := openUpload(b, op.GetId(), op)
		if rec == nil {
			return uploadClosed, err
		}
		rec.DeadlineUnixMs = max(rec.DeadlineUnixMs, op.GetDeadlineUnixMs())
		rec.ReservedBytes = max(rec.ReservedBytes, op.GetReservedBytes())
		return uploadApplied, s.saveUpload(b, op.GetId(), rec)
	case kvdv1.UploadOp_ACTION_ABORT:
		rec, err := openUpload(b, op.GetId(), op)
		if rec == nil {
			return uploadClosed, err
		}
		return uploadApplied, s.retireUpload(b, op.GetId(), rec)
	case kvdv1.UploadOp_ACTION_HOLD:
		return uploadApplied, putRecord(b, auxHold, nil, &kvdv1.UploadRecord{DeadlineUnixMs: op.GetDeadlineUnixMs()})
	case kvdv1.UploadOp_ACTION_HOLD_VALUE:
		return s.holdValue(b, op)
	case kvdv1.UploadOp_ACTION_SHARE:
		return s.share(b, op)
	case kvdv1.UploadOp_ACTION_COMMIT_PART:
		return s.commitPart(b, op)
	case kvdv1.UploadOp_ACTION_RESTORE_REFERENCES:
		return uploadApplied, s.restoreReferences(b, op)
	}
	return WriteResult{}, fmt.Errorf("%w: unknown upload action %v; upgrade kvd on this node",
		engine.ErrCorrupt, op.GetAction())
}

func (s *Shard) beginUpload(b *engine.Batch, now int64, op *kvdv1.UploadOp) (WriteResult, error) {
	old, _, live, err := currentValue(b, op, now)
	if err != nil || conflicts(op.GetPrecondition(), old, live) {
		r := WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT}
		if live {
			r.Version = old.Version
		}
		return r, err
	}
	if len(op.GetPartOf()) > 0 {
		parent, err := openMultipart(b, op.GetPartOf(), op.GetNamespaceId(), op.GetKey())
		if parent == nil {
			return uploadNotFound, err
		}
	}
	if op.GetMultipart() != nil {
		if err := b.PutAux(auxMultipart, multipartKey(op.GetNamespaceId(), op.GetId()), nil); err != nil {
			return WriteResult{}, err
		}
	}
	return uploadApplied, s.saveUpload(b, op.GetId(), &kvdv1.UploadRecord{
		NamespaceId: op.GetNamespaceId(), Key: op.GetKey(), Owner: op.GetOwner(),
		DeadlineUnixMs: op.GetDeadlineUnixMs(), Multipart: op.GetMultipart(), ReservedBytes: op.GetReservedBytes(),
	})
}

// retireUpload ends an upload that is open or replaced.
func (s *Shard) retireUpload(b *engine.Batch, id []byte, rec *kvdv1.UploadRecord) error {
	if err := s.closeMultipart(b, id, rec, nil); err != nil {
		return err
	}
	rec.State = stateRetired
	if chaos.Broken(chaos.ReferenceIgnored) {
		rec.References = 0
	}
	return s.saveUpload(b, id, rec)
}

// Readable reports whether rec belongs to a value of the given key whose chunks are all still kept.
// rec may be nil.
func Readable(rec *kvdv1.UploadRecord, namespace uint32, key []byte) bool {
	return (rec.GetState() == stateStored || rec.GetState() == stateReplaced) && hasKey(rec, namespace, key)
}

// holdValue postpones the retirement of a replaced value. Its references last as long, so this also
// keeps the chunks that it shares.
func (s *Shard) holdValue(b *engine.Batch, op *kvdv1.UploadOp) (WriteResult, error) {
	rec, err := loadUpload(b, auxUpload, op.GetId())
	if !Readable(rec, op.GetNamespaceId(), op.GetKey()) {
		return uploadClosed, err
	}
	if rec.DeadlineUnixMs == 0 { // a whole grace period is still to come
		return uploadApplied, nil
	}
	rec.DeadlineUnixMs = max(rec.DeadlineUnixMs, op.GetDeadlineUnixMs())
	return uploadApplied, s.saveUpload(b, op.GetId(), rec)
}

// applyPut stores an inline value, a chunk or a manifest.
func (s *Shard) applyPut(b *engine.Batch, index uint64, now int64, op *kvdv1.PutOp) (WriteResult, error) {
	if id, i, ok := layout.ParseChunkKey(op.GetKey()); ok {
		r, err := s.put(b, index, now, op)
		if err != nil || r.Version != index {
			return r, err
		}
		ref := chunkRef(id, op.GetNamespaceId(), i)
		return r, b.PutAux(auxChunk, ref, binary.AppendUvarint(nil, uint64(len(op.GetKey())+len(op.GetValue()))))
	}
	if op.GetSource() != nil {
		return s.putFromSource(b, index, now, op)
	}
	if op.GetManifest() {
		return s.commitUpload(b, index, now, op)
	}
	return s.put(b, index, now, op)
}

// commitUpload stores a manifest and closes its upload in the same entry, so a commit and an abort
// cannot both succeed.
func (s *Shard) commitUpload(b *engine.Batch, index uint64, now int64, op *kvdv1.PutOp) (WriteResult, error) {
	m, err := decodeManifest(op.GetValue())
	if err != nil {
		return WriteResult{}, err
	}
	rec, err := openUpload(b, m.ID[:], op)
	if rec == nil {
		return uploadClosed, err
	}
	if ok, err := s.hasLocalReferences(b, m); err != nil || !ok {
		return WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_SHARED}, err
	}
	if c, err := coverage(b, m); err != nil || c != Covered {
		return uploadIncomplete, err
	}
	r, err := s.put(b, index, now, op)
	switch {
	case err != nil:
		return r, err
	case r.Outcome == kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT && rec.Multipart != nil:
		return r, nil // keep the parts, so that the client can try again
	case r.Version != index:
		// The precondition failed, or an immutable key already has these contents.
		return r, s.retireUpload(b, m.ID[:], rec)
	}
	if err := s.closeMultipart(b, m.ID[:], rec, m.Shared()); err != nil {
		return r, err
	}
	if err := s.trimPieces(b, m.ID, m.OwnBytes()); err != nil {
		return r, err
	}
	rec.State = stateStored
	rec.DeadlineUnixMs = 0
	rec.Size = m.Size
	rec.OwnBytes = m.OwnBytes()
	rec.Queued = layout.IsWrittenKey(op.GetKey())
	return r, s.saveUpload(b, m.ID[:], rec)
}

func decodeManifest(value []byte) (layout.Manifest, error) {
	m, err := layout.DecodeManifest(value)
	if err != nil {
		return m, fmt.Errorf("%w: decode the manifest of a chunked value: %w", engine.ErrCorrupt, err)
	}
	return m, nil
}

// releaseValue accounts for the end of a key's current value, if it has one. The caller then
// overwrites or deletes the key.
func (s *Shard) releaseValue(b *engine.Batch, namespace uint32, key []byte) error {
	v, size, ok, err := statWithManifest(b, namespace, key)
	if !ok {
		return err
	}
	s.usage.add(namespace, key, chargedSize(v, size), -1)
	id, rec, err := uploadOf(b, v)
	if rec.GetState() != stateStored {
		return err
	}
	rec.State = stateReplaced
	return s.saveUpload(b, id[:], rec)
}

// uploadOf returns the upload that committed v. The record is nil if v is inline.
func uploadOf(r stateReader, v engine.Value) (layout.ValueID, *kvdv1.UploadRecord, error) {
	if v.Flags&layout.FlagManifest == 0 {
		return layout.ValueID{}, nil, nil
	}
	m, err := decodeManifest(v.Data)
	if err != nil {
		return layout.ValueID{}, nil, err
	}
	rec, err := loadUpload(r, auxUpload, m.ID[:])
	return m.ID, rec, err
}

// chunkRef returns the key of a chunk's auxChunk record.
func chunkRef(id layout.ValueID, namespace uint32, index int64) []byte {
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint32(id[:], namespace), uint64(index))
}

// SameContents reports whether op writes the same contents as the stored value v. If either value
// is the manifest of a large value, SameContents compares lengths and digests instead of bytes. An
// unknown digest equals no other.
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
	x := describe(v.Data, isManifest)
	y := describe(op.GetValue(), op.GetManifest())
	return x.Size == y.Size && x.Digest == y.Digest && x.Digest != [16]byte{}
}

// ExportMeta returns a snapshot's metadata for a backup. The key and byte counts exclude
// chunks and written keys. hasUploads reports whether the snapshot may contain manifests of large values.
func ExportMeta(snap *engine.Snapshot) (m engine.Meta, hasUploads bool, err error) {
	m = snap.Meta()
	err = errors.Join(subtractWrittenKeys(snap, &m), snap.Aux(auxChunk, func(_, value []byte) (bool, error) {
		size, _ := binary.Uvarint(value)
		m.Keys, m.Bytes = m.Keys-1, m.Bytes-size
		return true, nil
	}), snap.Aux(auxUpload, func(_, _ []byte) (bool, error) {
		hasUploads = true
		return false, nil
	}))
	return m, hasUploads, err
}
