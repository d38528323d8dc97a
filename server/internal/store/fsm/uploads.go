package fsm

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// Large values
//
// A value of gigabytes does not fit in a Raft entry. It is split into immutable chunks, and its key
// stores a small manifest. A put takes effect when the manifest is committed. The hard part is to
// delete chunks once nothing needs them, although they are spread over all shards and several
// values may share them.
//
// An upload is one writer's set of chunks. Its record is in the shard of the destination key, and
// its ID contains that shard's number, so anyone who has a chunk can find the record. A manifest is
// a list of extents, each a byte range of one upload. The record goes through these states:
//
//	open      The writer is sending chunks, and renews a deadline.
//	stored    The key has the upload's manifest.
//	replaced  The key has been overwritten or deleted, but the value may still have readers.
//	retired   Only other uploads need the chunks.
//
// # Steps
//
//  1. beginUpload creates the record, bound to a namespace, a key and the writing client.
//  2. The writer stores each chunk as a write-once key in a reserved range of the namespace
//     (applyPut), so that replication and snapshots need no special case. A namespace with an
//     origin stores its chunks outside the log instead (see pieces.go).
//  3. To copy, rename or append without moving bytes, the writer uses extents of committed uploads.
//     It first adds a reference to each of them (share), which keeps their chunks. The new upload
//     is the referrer.
//  4. commitUpload stores the manifest and marks the record as stored, in one entry.
//  5. The entry that overwrites or deletes the key marks the record as replaced (releaseValue).
//  6. advanceUpload, which package sweeper drives, gives a replaced upload a grace period and then
//     retires it. It also retires an open upload that has missed its deadline.
//  7. The sweeper drops the references whose referrers have retired (dropReference). saveUpload
//     deletes a retired record that has no references left.
//  8. The sweeper deletes the chunks that have no record (Shard.sweep).
//
// A hold postpones step 6. A slow reader holds one value by extending its deadline (holdValue). All
// readers share that deadline, so nothing is stored per reader. A backup holds the whole shard,
// because it may reach a manifest long after it took its snapshot. The upload queue keeps a value
// by setting its record's Queued flag.
//
// # Example
//
// A client renames tmp to final. It begins an upload for final, adds a reference to the upload of
// tmp, and crashes. The new upload misses its deadline and retires, and the sweeper drops its
// reference. Had the client committed final and deleted tmp, the upload of tmp would have retired
// instead, but the reference would keep its record and chunks for as long as final needs them.
//
// # Invariants
//
//   - A record exists before the upload's chunks and references do, its state only advances, and
//     once deleted it never returns. What the sweeper learns about an ended upload thus stays true,
//     however late it acts.
//   - A commit and an abort go through the same log, so only one of them succeeds.
//   - A reference is stored beside the record that it protects. One log orders it against the
//     record's deletion, so it either keeps the chunks or fails.
//   - A reference names the upload that owns the chunks, never an intermediate value. A retired
//     upload's own references can therefore end, and renames and appends leave no chain of
//     ancestors.
//   - Deadlines apply only to open and replaced uploads, so a wrong clock cannot harm a stored
//     value.
//
// Chunks are freed per upload, so a reference to one byte keeps them all.
//
// # Rejected alternatives
//
// Counting references with increments and decrements would need exactly-once messages between
// shards, and so would content-addressed chunks. Named references are idempotent, and the sweeper
// can verify each one. Having the manifest's shard delete the chunks would miss those that arrive
// after an abort. A transaction across shards would make a rename atomic, but every read would have
// to check its locks.

// Kinds of auxiliary records for large values. The comments show each record as key -> value, where
// | means concatenation.
const (
	auxUpload    = 'u' // upload ID -> UploadRecord
	auxChunk     = 'c' // upload ID | namespace ID | chunk index -> size of the chunk's key and value
	auxHold      = 'h' // empty key -> UploadRecord whose deadline delays garbage collection for a backup
	auxReference = 'f' // upload ID | ID of an upload that uses its chunks -> empty
	auxMultipart = 'm' // namespace ID | ID of an open multipart upload -> empty
	auxPart      = 'p' // ID of an open multipart upload | part number -> Part

	idLen       = len(layout.ValueID{})
	chunkRefLen = idLen + 4 + 8
)

// uploadKeyLen is the length of the record keys for each kind of auxiliary record of large values.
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

// UploadFormat is the Command.Format of Raft log entries that involve large values. A node that
// knows only older formats stops at such an entry instead of misapplying it.
const UploadFormat = 2

// WriteBackFormat is the Command.Format of Raft log entries for keys that are uploaded to an
// origin. A node that knows only older formats stops at such an entry instead of storing the key
// without queuing its upload.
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

// loadUpload reads the record of a client's upload of a large value. It returns nil if there is
// none.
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

// saveUpload stores the record of a client's upload of a large value, and updates the namespace's
// usage. If the uploaded value can no longer be read or committed and no other upload shares its
// chunks, saveUpload deletes the record instead. Chunks are garbage collected only once their
// upload has no record.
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

// uploadTarget identifies the key that an upload will be stored under and the client that
// acts on it.
type uploadTarget interface {
	GetNamespaceId() uint32
	GetKey() []byte
	GetOwner() string
}

// openUpload returns the record of upload id if the upload is still open and was started for t's
// key and, unless it is a multipart upload, by t's client. Otherwise it returns nil.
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

func (s *Shard) applyUpload(b *engine.Batch, index uint64, now int64, op *kvdv1.UploadOp) (WriteResult, error) {
	switch op.GetAction() {
	case kvdv1.UploadOp_ACTION_BEGIN:
		return s.beginUpload(b, index, now, op)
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
		engine.ErrFormat, op.GetAction())
}

// beginUpload creates the record of an open upload. It already checks the put's precondition, so
// that a client does not send chunks for a commit that would fail.
func (s *Shard) beginUpload(b *engine.Batch, index uint64, now int64, op *kvdv1.UploadOp) (WriteResult, error) {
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
		NamespaceId:    op.GetNamespaceId(),
		Key:            op.GetKey(),
		Owner:          op.GetOwner(),
		DeadlineUnixMs: op.GetDeadlineUnixMs(),
		Multipart:      op.GetMultipart(),
		ReservedBytes:  op.GetReservedBytes(),
		Directory:      op.GetDirectory(),
		Opened:         index,
	})
}

// retireUpload records that a client's upload is no longer a readable value and cannot become one.
// Its record is deleted at once unless other uploads use its chunks.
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

// holdValue delays the garbage collection of an overwritten or deleted large value, so that a
// reader can finish. Chunks that the value has taken over from other values stay readable too,
// because the references that protect them are dropped only after this value's deadline.
func (s *Shard) holdValue(b *engine.Batch, op *kvdv1.UploadOp) (WriteResult, error) {
	rec, err := loadUpload(b, auxUpload, op.GetId())
	if !Readable(rec, op.GetNamespaceId(), op.GetKey()) {
		return uploadClosed, err
	}
	// A large value gets a deadline for garbage collection only when it is overwritten or deleted.
	// This value is still current, so there is no deadline to extend. Its readers will get a whole
	// grace period once it is replaced.
	if rec.DeadlineUnixMs == 0 {
		return uploadApplied, nil
	}
	rec.DeadlineUnixMs = max(rec.DeadlineUnixMs, op.GetDeadlineUnixMs())
	rec.Held = true
	return uploadApplied, s.saveUpload(b, op.GetId(), rec)
}

// applyPut stores a small value, one chunk of a large value, or the manifest that lists a large
// value's chunks.
func (s *Shard) applyPut(b *engine.Batch, index uint64, now int64, op *kvdv1.PutOp) (WriteResult, error) {
	if id, i, ok := layout.ParseChunkKey(op.GetKey()); ok {
		r, err := s.put(b, index, now, op)
		if err != nil || r.Version != index {
			return r, err
		}
		ref := chunkRef(id, op.GetNamespaceId(), i)
		return r, b.PutAux(auxChunk, ref, binary.AppendUvarint(nil, uint64(len(op.GetKey())+len(op.GetValue()))))
	}
	if op.GetIncrement() != nil {
		return s.increment(b, index, now, op)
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
		// The put stored nothing, because its precondition failed or an immutable key already has
		// these contents. Close the upload, so that its chunks can be garbage collected.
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
	rec.Queued = layout.IsWriteBackKey(op.GetKey())
	return r, s.saveUpload(b, m.ID[:], rec)
}

func decodeManifest(value []byte) (layout.Manifest, error) {
	m, err := layout.DecodeManifest(value)
	if err != nil {
		return m, fmt.Errorf("%w: decode the manifest of a chunked value: %w", engine.ErrCorrupt, err)
	}
	return m, nil
}

// releaseValue prepares for a key to be overwritten or deleted. It subtracts the key's current
// value, if any, from the namespace's usage. If that is a large value, it marks the value's upload
// as replaced, so that its chunks are collected later.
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

// uploadOf returns the ID and record of the client's upload that committed v. The record is nil for
// a small value, which needs no upload.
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

// ExportMeta returns a snapshot's metadata for a backup. The key and byte counts exclude chunks and
// the keys that are uploaded to an origin. hasUploads reports whether the snapshot may contain
// large values.
func ExportMeta(snap *engine.Snapshot) (m engine.Meta, hasUploads bool, err error) {
	m = snap.Meta()
	err = errors.Join(subtractWriteBackKeys(snap, &m), snap.Aux(auxChunk, func(_, value []byte) (bool, error) {
		size, _ := binary.Uvarint(value)
		m.Keys--
		m.Bytes -= size
		return true, nil
	}), snap.Aux(auxUpload, func(_, _ []byte) (bool, error) {
		hasUploads = true
		return false, nil
	}))
	return m, hasUploads, err
}
