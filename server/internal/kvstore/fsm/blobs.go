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
// A blob is one writer's set of chunks. Its record is in the shard of the destination key, and
// its ID contains that shard's number, so anyone who has a chunk can find the record. A manifest is
// a list of extents, each a byte range of one blob. The record goes through these states:
//
//	open      The writer is sending chunks, and renews a deadline.
//	stored    The key has the blob's manifest.
//	replaced  The key has been overwritten or deleted, but the value may still have readers.
//	retired   Only other blobs need the chunks.
//
// # Steps
//
//  1. beginBlob creates the record, bound to a namespace, a key and the writing client.
//  2. The writer stores each chunk as a write-once key in a reserved range of the namespace
//     (applyPut), so that replication and snapshots need no special case. A namespace with an
//     origin stores its chunks outside the log instead (see pieces.go).
//  3. To copy, rename or append without moving bytes, the writer uses extents of committed blobs.
//     It first adds a reference to each of them (share), which keeps their chunks. The new blob
//     is the referrer.
//  4. commitBlob stores the manifest and marks the record as stored, in one entry.
//  5. The entry that overwrites or deletes the key marks the record as replaced (releaseValue).
//  6. advanceBlob, which package sweeper drives, gives a replaced blob a grace period and then
//     retires it. It also retires an open blob that has missed its deadline.
//  7. The sweeper drops the references whose referrers have retired (dropReference). saveBlob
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
// A client renames tmp to final. It begins a blob for final, adds a reference to the blob of
// tmp, and crashes. The new blob misses its deadline and retires, and the sweeper drops its
// reference. Had the client committed final and deleted tmp, the blob of tmp would have retired
// instead, but the reference would keep its record and chunks for as long as final needs them.
//
// # Invariants
//
//   - A record exists before the blob's chunks and references do, its state only advances, and
//     once deleted it never returns. What the sweeper learns about an ended blob thus stays true,
//     however late it acts.
//   - A commit and an abort go through the same log, so only one of them succeeds.
//   - A reference is stored beside the record that it protects. One log orders it against the
//     record's deletion, so it either keeps the chunks or fails.
//   - A reference names the blob that owns the chunks, never an intermediate value. A retired
//     blob's own references can therefore end, and renames and appends leave no chain of
//     ancestors.
//   - Deadlines apply only to open and replaced blobs, so a wrong clock cannot harm a stored
//     value.
//
// Chunks are freed per blob, so a reference to one byte keeps them all.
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
	auxBlob      = 'u' // blob ID -> BlobRecord
	auxChunk     = 'c' // blob ID | namespace ID | chunk index -> size of the chunk's key and value
	auxHold      = 'h' // empty key -> BlobRecord whose deadline delays garbage collection for a backup
	auxReference = 'f' // blob ID | ID of a blob that uses its chunks -> empty
	auxMultipart = 'm' // namespace ID | ID of an open multipart blob -> empty
	auxPart      = 'p' // ID of an open multipart blob | part number -> Part

	idLen       = len(layout.ValueID{})
	chunkRefLen = idLen + 4 + 8
)

// blobKeyLen is the length of the record keys for each kind of auxiliary record of large values.
var blobKeyLen = map[byte]int{
	auxBlob: idLen, auxChunk: chunkRefLen, auxHold: 0,
	auxReference: 2 * idLen, auxMultipart: 4 + idLen, auxPart: idLen + 4,
}

const (
	stateOpen     = kvdv1.BlobRecord_STATE_OPEN
	stateStored   = kvdv1.BlobRecord_STATE_STORED
	stateReplaced = kvdv1.BlobRecord_STATE_REPLACED
	stateRetired  = kvdv1.BlobRecord_STATE_RETIRED
)

var (
	blobApplied  = WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED}
	blobClosed   = WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_BLOB_CLOSED}
	blobNotFound = WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_FOUND}
)

// stateReader is implemented by engine.Group and engine.Batch.
type stateReader interface {
	Stat(namespace uint32, key []byte) (engine.Value, int, bool, error)
	Get(namespace uint32, key []byte) (engine.Value, bool, error)
	GetAux(kind byte, key []byte) ([]byte, bool, error)
}

func decodeBlob(value []byte) (*kvdv1.BlobRecord, error) {
	rec := &kvdv1.BlobRecord{}
	if err := proto.Unmarshal(value, rec); err != nil {
		return nil, fmt.Errorf("%w: decode blob record: %w", engine.ErrCorrupt, err)
	}
	return rec, nil
}

// loadBlob reads the record of a blob. It returns nil if there is none.
func loadBlob(r stateReader, kind byte, id []byte) (*kvdv1.BlobRecord, error) {
	value, ok, err := r.GetAux(kind, id)
	if err != nil || !ok {
		return nil, err
	}
	return decodeBlob(value)
}

// Blob returns the record of a blob, or nil if the shard has none. A deleted record never
// reappears.
func (s *Shard) Blob(id []byte) (*kvdv1.BlobRecord, error) {
	return loadBlob(s.Store, auxBlob, id)
}

func putRecord(b *engine.Batch, kind byte, key []byte, record proto.Message) error {
	value, err := proto.Marshal(record)
	if err != nil {
		return err
	}
	return b.PutAux(kind, key, value)
}

// saveBlob stores the record of a blob, and updates the namespace's usage. If its value can no
// longer be read or committed and no other blob shares its chunks, saveBlob deletes the record
// instead. Chunks are garbage collected only once their blob has no record.
func (s *Shard) saveBlob(b *engine.Batch, id []byte, rec *kvdv1.BlobRecord) error {
	old, err := loadBlob(b, auxBlob, id)
	if err != nil {
		return err
	}
	if old != nil {
		s.usage.addBlob(old, -1)
	}
	if rec.State == stateRetired && rec.References <= 0 {
		return errors.Join(s.trimPieces(b, layout.ValueID(id), 0), b.DeleteAux(auxBlob, id))
	}
	s.usage.addBlob(rec, +1)
	return putRecord(b, auxBlob, id, rec)
}

// checkBlobItem validates a snapshot item of one of the kinds in blobKeyLen.
func checkBlobItem(it engine.Item) (err error) {
	if len(it.Key) != blobKeyLen[it.Aux] {
		return fmt.Errorf("%w: blob record of kind %q has a key of %d bytes", engine.ErrCorrupt, it.Aux, len(it.Key))
	}
	switch it.Aux {
	case auxBlob, auxHold:
		_, err = decodeBlob(it.Value)
	case auxPart:
		_, _, err = decodePart(it.Value)
	}
	return err
}

// blobTarget identifies the key that a blob will be stored under and the client that
// acts on it.
type blobTarget interface {
	GetNamespaceId() uint32
	GetKey() []byte
	GetOwner() string
}

// openBlob returns the record of blob id if the blob is still open and was started for t's
// key and, unless it is a multipart blob, by t's client. Otherwise it returns nil.
func openBlob(r stateReader, id []byte, t blobTarget) (*kvdv1.BlobRecord, error) {
	rec, err := loadBlob(r, auxBlob, id)
	if rec == nil || rec.State != stateOpen || !hasKey(rec, t.GetNamespaceId(), t.GetKey()) {
		return nil, err
	}
	if rec.Multipart == nil && rec.Owner != t.GetOwner() {
		return nil, nil
	}
	return rec, nil
}

func hasKey(rec *kvdv1.BlobRecord, namespace uint32, key []byte) bool {
	return rec.NamespaceId == namespace && bytes.Equal(rec.Key, key)
}

func (s *Shard) applyBlob(b *engine.Batch, index uint64, now int64, op *kvdv1.BlobOp) (WriteResult, error) {
	switch op.GetAction() {
	case kvdv1.BlobOp_ACTION_BEGIN:
		return s.beginBlob(b, index, now, op)
	case kvdv1.BlobOp_ACTION_RENEW:
		rec, err := openBlob(b, op.GetId(), op)
		if rec == nil {
			return blobClosed, err
		}
		rec.DeadlineUnixMs = max(rec.DeadlineUnixMs, op.GetDeadlineUnixMs())
		rec.ReservedBytes = max(rec.ReservedBytes, op.GetReservedBytes())
		return blobApplied, s.saveBlob(b, op.GetId(), rec)
	case kvdv1.BlobOp_ACTION_ABORT:
		rec, err := openBlob(b, op.GetId(), op)
		if rec == nil {
			return blobClosed, err
		}
		return blobApplied, s.retireBlob(b, op.GetId(), rec)
	case kvdv1.BlobOp_ACTION_HOLD:
		return blobApplied, putRecord(b, auxHold, nil, &kvdv1.BlobRecord{DeadlineUnixMs: op.GetDeadlineUnixMs()})
	case kvdv1.BlobOp_ACTION_HOLD_VALUE:
		return s.holdValue(b, op)
	case kvdv1.BlobOp_ACTION_SHARE:
		return s.share(b, op)
	case kvdv1.BlobOp_ACTION_COMMIT_PART:
		return s.commitPart(b, op)
	case kvdv1.BlobOp_ACTION_RESTORE_REFERENCES:
		return blobApplied, s.restoreReferences(b, op)
	}
	return WriteResult{}, fmt.Errorf("%w: unknown blob action %v; upgrade kvd on this node",
		engine.ErrFormat, op.GetAction())
}

// beginBlob creates the record of an open blob. It already checks the put's precondition, so
// that a client does not send chunks for a commit that would fail.
func (s *Shard) beginBlob(b *engine.Batch, index uint64, now int64, op *kvdv1.BlobOp) (WriteResult, error) {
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
			return blobNotFound, err
		}
	}
	if op.GetMultipart() != nil {
		if err := b.PutAux(auxMultipart, multipartKey(op.GetNamespaceId(), op.GetId()), nil); err != nil {
			return WriteResult{}, err
		}
	}
	return blobApplied, s.saveBlob(b, op.GetId(), &kvdv1.BlobRecord{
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

// retireBlob records that a blob is no longer a readable value and cannot become one.
// Its record is deleted at once unless other blobs use its chunks.
func (s *Shard) retireBlob(b *engine.Batch, id []byte, rec *kvdv1.BlobRecord) error {
	if err := s.closeMultipart(b, id, rec, nil); err != nil {
		return err
	}
	rec.State = stateRetired
	if chaos.Broken(chaos.ReferenceIgnored) {
		rec.References = 0
	}
	return s.saveBlob(b, id, rec)
}

// Readable reports whether rec belongs to a value of the given key whose chunks are all still kept.
// rec may be nil.
func Readable(rec *kvdv1.BlobRecord, namespace uint32, key []byte) bool {
	return (rec.GetState() == stateStored || rec.GetState() == stateReplaced) && hasKey(rec, namespace, key)
}

// holdValue delays the garbage collection of an overwritten or deleted large value, so that a
// reader can finish. Chunks that the value has taken over from other values stay readable too,
// because the references that protect them are dropped only after this value's deadline.
func (s *Shard) holdValue(b *engine.Batch, op *kvdv1.BlobOp) (WriteResult, error) {
	rec, err := loadBlob(b, auxBlob, op.GetId())
	if !Readable(rec, op.GetNamespaceId(), op.GetKey()) {
		return blobClosed, err
	}
	// A large value gets a deadline for garbage collection only when it is overwritten or deleted.
	// This value is still current, so there is no deadline to extend. Its readers will get a whole
	// grace period once it is replaced.
	if rec.DeadlineUnixMs == 0 {
		return blobApplied, nil
	}
	rec.DeadlineUnixMs = max(rec.DeadlineUnixMs, op.GetDeadlineUnixMs())
	rec.Held = true
	return blobApplied, s.saveBlob(b, op.GetId(), rec)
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
	if op.GetManifest() && op.GetEvictable() {
		return s.putEvictable(b, index, now, op)
	}
	if op.GetManifest() {
		return s.commitBlob(b, index, now, op)
	}
	return s.put(b, index, now, op)
}

// commitBlob stores a manifest and closes its blob in the same entry, so a commit and an abort
// cannot both succeed.
func (s *Shard) commitBlob(b *engine.Batch, index uint64, now int64, op *kvdv1.PutOp) (WriteResult, error) {
	m, err := decodeManifest(op.GetValue())
	if err != nil {
		return WriteResult{}, err
	}
	rec, err := openBlob(b, m.ID[:], op)
	if rec == nil {
		return blobClosed, err
	}
	if ok, err := s.hasLocalReferences(b, m); err != nil || !ok {
		return WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_SHARED}, err
	}
	if c, err := coverage(b, m); err != nil || c != Covered {
		return blobIncomplete, err
	}
	r, err := s.put(b, index, now, op)
	switch {
	case err != nil:
		return r, err
	case r.Outcome == kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT && rec.Multipart != nil:
		return r, nil // keep the parts, so that the client can try again
	case r.Version != index:
		// The put stored nothing, because its precondition failed or an immutable key already has
		// these contents. Close the blob, so that its chunks can be garbage collected.
		return r, s.retireBlob(b, m.ID[:], rec)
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
	return r, s.saveBlob(b, m.ID[:], rec)
}

func decodeManifest(value []byte) (layout.Manifest, error) {
	m, err := layout.DecodeManifest(value)
	if err != nil {
		return m, fmt.Errorf("%w: decode the manifest of a chunked value: %w", engine.ErrCorrupt, err)
	}
	return m, nil
}

// releaseValue prepares for a key to be overwritten or deleted. It subtracts the key's current
// value, if any, from the namespace's usage. If that is a large value, it marks the value's blob
// as replaced, so that its chunks are collected later.
func (s *Shard) releaseValue(b *engine.Batch, namespace uint32, key []byte) error {
	v, size, ok, err := statWithManifest(b, namespace, key)
	if !ok {
		return err
	}
	s.usage.add(namespace, key, chargedSize(v, size), -1)
	if v.Flags&layout.FlagEvictable != 0 {
		return s.removeEvictable(b, namespace, key, v)
	}
	id, rec, err := blobOf(b, v)
	if rec.GetState() != stateStored {
		return err
	}
	rec.State = stateReplaced
	return s.saveBlob(b, id[:], rec)
}

// blobOf returns the ID and record of the blob that committed v. The record is nil for
// a small value, which needs no blob.
func blobOf(r stateReader, v engine.Value) (layout.ValueID, *kvdv1.BlobRecord, error) {
	if v.Flags&layout.FlagManifest == 0 {
		return layout.ValueID{}, nil, nil
	}
	m, err := decodeManifest(v.Data)
	if err != nil {
		return layout.ValueID{}, nil, err
	}
	rec, err := loadBlob(r, auxBlob, m.ID[:])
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

// ExportMeta returns a snapshot's metadata for a backup. The key and byte counts exclude chunks,
// evictable values and the keys that are uploaded to an origin. hasBlobs reports whether the snapshot
// may contain large values.
func ExportMeta(snap *engine.Snapshot) (m engine.Meta, hasBlobs bool, err error) {
	m = snap.Meta()
	if err := subtractEvictables(snap, &m); err != nil {
		return m, false, err
	}
	err = errors.Join(subtractWriteBackKeys(snap, &m), snap.Aux(auxChunk, func(_, value []byte) (bool, error) {
		size, _ := binary.Uvarint(value)
		m.Keys--
		m.Bytes -= size
		return true, nil
	}), snap.Aux(auxBlob, func(_, _ []byte) (bool, error) {
		hasBlobs = true
		return false, nil
	}))
	return m, hasBlobs, err
}
