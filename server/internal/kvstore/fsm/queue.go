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

// Kinds of auxiliary records for the upload queue; see writeback.go. The comments show each record
// as key -> value, where | means concatenation.
const (
	auxChange       = 'q' // namespace ID | log index -> Change
	auxSuperseded   = 's' // namespace ID | version -> data of a queued value that its key no longer has
	auxClean        = 'k' // namespace ID | version -> Change whose value the key and the origin both have
	auxKeyChanges   = 'e' // key that has queued changes -> KeyChanges, the indexes of the first and last
	auxOrigin       = 'o' // key -> OriginState, what the origin is known to have under the key
	auxReplacements = 'n' // layout.WatermarkKey -> Replacements (see Queue.Replacements)

	changeKeyLen = 4 + 8
)

func changeKey(namespace uint32, index uint64) []byte {
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint32(nil, namespace), index)
}

func decodeRecord(value []byte, record proto.Message) error {
	if err := proto.Unmarshal(value, record); err != nil {
		return fmt.Errorf("%w: decode %s record: %w", engine.ErrCorrupt, proto.MessageName(record).Name(), err)
	}
	return nil
}

// loadChange returns a record of kind auxChange or auxClean, or nil if there is none.
func loadChange(r stateReader, kind byte, namespace uint32, index uint64) (*kvdv1.Change, error) {
	value, ok, err := r.GetAux(kind, changeKey(namespace, index))
	if !ok {
		return nil, err
	}
	c := &kvdv1.Change{}
	if err := decodeRecord(value, c); err != nil {
		return nil, err
	}
	return c, nil
}

// loadOriginState returns what the origin is known to have under a write-back key, or nil if the
// cluster has not learned that yet.
func loadOriginState(r stateReader, key []byte) (*kvdv1.OriginState, error) {
	value, ok, err := r.GetAux(auxOrigin, key)
	if !ok {
		return nil, err
	}
	state := &kvdv1.OriginState{}
	if err := decodeRecord(value, state); err != nil {
		return nil, err
	}
	return state, nil
}

// loadRecord decodes the auxiliary record with the given kind and key into record. If there is no
// such record, it leaves the message empty.
func loadRecord(r stateReader, kind byte, key []byte, record proto.Message) error {
	value, _, err := r.GetAux(kind, key)
	if err != nil {
		return err
	}
	return decodeRecord(value, record)
}

func loadKeyChanges(r stateReader, key []byte) (*kvdv1.KeyChanges, error) {
	ends := &kvdv1.KeyChanges{}
	return ends, loadRecord(r, auxKeyChanges, key, ends)
}

func updateKeyChanges(b *engine.Batch, key []byte, update func(*kvdv1.KeyChanges)) error {
	ends, err := loadKeyChanges(b, key)
	if err != nil {
		return err
	}
	update(ends)
	return putRecord(b, auxKeyChanges, key, ends)
}

func loadReplacements(r stateReader, namespace uint32) (*kvdv1.Replacements, error) {
	replacements := &kvdv1.Replacements{}
	return replacements, loadRecord(r, auxReplacements, layout.WatermarkKey(namespace), replacements)
}

// scanChanges calls f for a namespace's records of kind auxChange or auxClean, from the given index
// on, until it returns false.
func scanChanges(r auxScanner, kind byte, namespace uint32, from uint64, f func(*kvdv1.Change) bool) error {
	start := changeKey(namespace, from)
	return r.ScanAux(kind, start[:4], start, func(_, value []byte) (bool, error) {
		c := &kvdv1.Change{}
		if err := decodeRecord(value, c); err != nil {
			return false, err
		}
		return f(c), nil
	})
}

func loadWatermark(r stateReader, namespace uint32) (uint64, error) {
	v, _, err := r.Get(namespace, layout.WatermarkKey(namespace))
	return layout.DecodeWatermark(v.Data), err
}

// checkQueueItem validates a snapshot item of kind auxChange or auxClean.
func checkQueueItem(it engine.Item) error {
	if len(it.Key) != changeKeyLen {
		return fmt.Errorf("%w: queue record of kind %q has a key of %d bytes", engine.ErrCorrupt, it.Aux, len(it.Key))
	}
	return decodeRecord(it.Value, &kvdv1.Change{})
}

// IsTombstone reports whether v marks a key as deleted, which hides the object that the origin may
// still have. If v is a manifest, it must include its data.
func IsTombstone(v engine.Value) bool {
	m, ok := manifestOf(v)
	return ok && m.IsTombstone()
}

// IsPlaceholder reports whether v is a stub or a tombstone, for which the cluster stores no bytes.
// If v is a manifest, it must include its data.
func IsPlaceholder(v engine.Value) bool {
	m, ok := manifestOf(v)
	return ok && m.Cached()
}

// IsForeign reports whether v is the stub of an object that was not written through the cluster. That of
// a written value has at least its ETag as an attribute.
func IsForeign(v engine.Value) bool {
	return IsPlaceholder(v) && !IsTombstone(v) && len(v.Attributes) == 0
}

func manifestOf(v engine.Value) (m layout.Manifest, ok bool) {
	if v.Flags&layout.FlagManifest == 0 {
		return m, false
	}
	m, err := layout.DecodeManifest(v.Data)
	return m, err == nil
}

// A Queue reads one namespace's upload queue from a replica's disk. Reads are independent of each
// other, and may be stale.
type Queue struct {
	shard     *Shard
	namespace uint32
}

// Queue returns the queue of a namespace's uploads to its origin. This must be the shard that
// stores the namespace's writes.
func (s *Shard) Queue(namespace uint32) Queue { return Queue{s, namespace} }

// Watermark returns a Raft log index at or below which no write still awaits upload to the origin.
func (q Queue) Watermark() (uint64, error) { return loadWatermark(q.shard.Store, q.namespace) }

// Scan calls f, in order, for each change with a log index of at least from. It stops when f
// returns false.
func (q Queue) Scan(from uint64, f func(*kvdv1.Change) bool) error {
	// Start no lower than the watermark. The storage engine would otherwise have to step over the
	// deleted records of all the writes that have already been uploaded.
	watermark, err := q.Watermark()
	if err != nil {
		return err
	}
	return scanChanges(q.shard.Store, auxChange, q.namespace, max(from, watermark), f)
}

// Watermarks is like Watermark, but also has the watermark of each directory.
func (q Queue) Watermarks() (layout.Watermarks, error) {
	v, _, err := q.shard.Store.Get(q.namespace, layout.WatermarkKey(q.namespace))
	return v.Data, err
}

// ScanClean calls f for each value that can be evicted because the origin has it too, in the order
// of their versions, until f returns false. Each Change has only its Index (the value's version),
// Key and Size set.
func (q Queue) ScanClean(f func(*kvdv1.Change) bool) error {
	return scanChanges(q.shard.Store, auxClean, q.namespace, 0, f)
}

// CleanPieces returns the pieces of an evictable value that ScanClean has found. It returns none
// for a small value, or if the key no longer has the value.
func (q Queue) CleanPieces(c *kvdv1.Change) ([]*kvdv1.Piece, error) {
	v, _, _, err := statWithManifest(q.shard.Store, q.namespace, c.Key)
	m, ok := manifestOf(v)
	if !ok || m.Cached() || v.Version != c.Index {
		return nil, err
	}
	return ignoreValueLost(q.shard.PiecesOf(m))
}

// PiecesToSend returns the pieces that must be read to upload c to the origin. It returns none for
// a value that is not stored in chunks, a delete, or a change that is no longer in the upload
// queue.
func (q Queue) PiecesToSend(c *kvdv1.Change) ([]*kvdv1.Piece, error) { return q.PiecesFrom(c, 0) }

// PiecesFrom is like PiecesToSend, but only for the bytes from the given offset on.
func (q Queue) PiecesFrom(c *kvdv1.Change, offset int64) ([]*kvdv1.Piece, error) {
	if len(c.ValueId) == 0 {
		return nil, nil
	}
	data, err := q.Data(c)
	if err != nil {
		return ignoreValueLost(nil, err)
	}
	m, err := decodeManifest(data)
	if err != nil || offset >= m.Size {
		return nil, err
	}
	rest := layout.Compose(layout.ValueID{}, m.Slice(offset, m.Size-offset))
	return ignoreValueLost(q.shard.PiecesOf(rest))
}

// OriginCanCopy reports whether c is a copy of another key whose value is already in the origin, so
// that the origin can copy the object instead of receiving an upload.
func (q Queue) OriginCanCopy(c *kvdv1.Change) (bool, error) {
	source, err := q.UploadedSource(c)
	return source != nil, err
}

// UploadedSource returns the origin's object of the key that c was copied from, or nil unless that object has the
// value of c.
func (q Queue) UploadedSource(c *kvdv1.Change) (*kvdv1.OriginState, error) {
	key := c.SourceKey
	version := c.SourceIndex
	if IsDetached(key) && len(c.ValueId) > 0 {
		key = layout.WriteBackKey(q.namespace, layout.WriteBackName(key))
		var err error
		if version, err = q.versionIfEqual(key, c); err != nil {
			return nil, err
		}
	}
	if version == 0 {
		return nil, nil
	}
	source, err := q.OriginState(key)
	if len(source.GetVersion()) == 0 || source.GetIndex() != version {
		return nil, err
	}
	return source, nil
}

// versionIfEqual returns the version of a key if it has the same large value as c, and otherwise zero.
func (q Queue) versionIfEqual(key []byte, c *kvdv1.Change) (uint64, error) {
	v, _, _, err := statWithManifest(q.shard.Store, q.namespace, key)
	theirs, ok := manifestOf(v)
	if !ok {
		return 0, err
	}
	data, err := q.Data(c)
	if errors.Is(err, ErrValueLost) {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	ours, err := decodeManifest(data)
	if err != nil || ours.ETag() != theirs.ETag() {
		return 0, err
	}
	return v.Version, nil
}

// ignoreValueLost returns its arguments, but turns ErrValueLost into an empty result. A scan of the
// queue runs concurrently with the state machine, which may finish a change and delete the records
// of its pieces at any time.
func ignoreValueLost(pieces []*kvdv1.Piece, err error) ([]*kvdv1.Piece, error) {
	if errors.Is(err, ErrValueLost) {
		return nil, nil
	}
	return pieces, err
}

// Needs reports whether a change uses chunks of the given blob.
func (q Queue) Needs(blobID []byte) bool { return q.shard.usage.isQueued(blobID) }

// Change returns the change with the given log index, or nil.
func (q Queue) Change(index uint64) (*kvdv1.Change, error) {
	return loadChange(q.shard.Store, auxChange, q.namespace, index)
}

// ChangesOf returns a key's changes, oldest first. It scans the whole queue instead of following
// the links between the key's changes, because a recovery from quorum loss may have broken those
// links, and an operator must still find every change.
func (q Queue) ChangesOf(key []byte) (changes []*kvdv1.Change, err error) {
	err = q.Scan(0, func(c *kvdv1.Change) bool {
		if bytes.Equal(c.Key, key) {
			changes = append(changes, c)
		}
		return true
	})
	return changes, err
}

// LastChange returns the newest change of a key, or nil.
func (q Queue) LastChange(key []byte) (*kvdv1.Change, error) { return q.lastChange(q.shard.Store, key) }

// changesOf returns a key's changes, oldest first. It follows the key's list, which starts in its
// auxKeyChanges record and continues through Change.Next.
func changesOf(r stateReader, namespace uint32, key []byte) (changes []*kvdv1.Change, err error) {
	ends, err := loadKeyChanges(r, key)
	if err != nil {
		return nil, err
	}
	for index := ends.First; ; {
		c, err := loadChange(r, auxChange, namespace, index)
		if c == nil {
			return changes, err
		}
		changes = append(changes, c)
		index = c.Next
	}
}

// Replacements returns how often this namespace's uploads have replaced an object that another
// program had written to the origin, and the latest such key.
func (q Queue) Replacements() (*kvdv1.Replacements, error) {
	return loadReplacements(q.shard.Store, q.namespace)
}

// OriginState returns what the cluster last knew about the origin's object for a key of a writable
// namespace, or nil if it knows nothing yet.
func (q Queue) OriginState(key []byte) (*kvdv1.OriginState, error) {
	return loadOriginState(q.shard.Store, key)
}

// A Record says how the value of a write-back key relates to the origin.
type Record struct {
	Version uint64 // zero if the key has no record
	Dirty   bool   // the key has a queued change
	// OriginVersion is that of the object that a clean record stands for. It is empty for a tombstone.
	OriginVersion string
}

// Record describes a write-back key. If the key is being written, the other fields can be newer
// than Version.
func (q Queue) Record(key []byte) (Record, error) {
	return loadKeyRecord(q.shard.Store, q.namespace, key)
}

func loadKeyRecord(r stateReader, namespace uint32, key []byte) (Record, error) {
	v, _, stored, err := statWithManifest(r, namespace, key)
	if err != nil || !stored {
		return Record{}, err
	}
	ends, err := loadKeyChanges(r, key)
	if err != nil {
		return Record{}, err
	}
	record := Record{Version: v.Version, Dirty: ends.First != 0}
	if record.Dirty || IsTombstone(v) {
		return record, nil
	}
	state, err := loadOriginState(r, key)
	record.OriginVersion = string(state.GetVersion())
	return record, err
}

// ErrValueLost means that the data of a change is missing. Either the change has just left the
// queue, or a recovery from quorum loss could not read the data.
var ErrValueLost = errors.New("the value was lost")

// Data returns the inline value or the manifest that the queued put c is to upload. Unless c.Frozen
// is set, a later put of the key can replace that value at any time.
//
// If a file was appended to while c was queued, c may have no stored bytes of its own (IsPrefix),
// because a later value of the key begins with them. Data then finds the next change of the key
// that has stored bytes, and returns the first c.Size of them.
func (q Queue) Data(c *kvdv1.Change) ([]byte, error) {
	for container := c; ; {
		index := container.Next
		if !container.IsPrefix {
			data, ok, err := q.storedData(container)
			switch {
			case err != nil:
				return nil, err
			case ok && isInline(c) && int64(len(data)) < c.Size:
				return nil, ErrValueLost
			case ok && isInline(c):
				return data[:c.Size], nil
			case ok:
				return data, nil
			}
			// The change's bytes are no longer stored. A concurrent append to the file may have
			// replaced them with a longer value that begins with them. The change's record would
			// then point to that value (IsPrefix and Next), so read the record again.
			index = container.Index
		}
		current, err := q.Change(index)
		if err != nil {
			return nil, err
		}
		if current == nil || proto.Equal(current, container) {
			return nil, ErrValueLost
		}
		container = current
	}
}

// storedData returns the data that c is to upload. It reads the data from the key or, if the key
// has been overwritten, from an auxSuperseded record. It returns false if neither has the data.
func (q Queue) storedData(c *kvdv1.Change) (data []byte, ok bool, err error) {
	// An overwrite moves the data from the key to an auxSuperseded record. Read the key first and
	// that record second. In the opposite order, an overwrite between the reads would make both
	// miss the data.
	v, _, err := q.shard.Store.Get(q.namespace, c.Key)
	if err != nil || v.Version == c.Version {
		return v.Data, err == nil, err
	}
	return q.shard.Store.GetAux(auxSuperseded, changeKey(q.namespace, c.Version))
}
