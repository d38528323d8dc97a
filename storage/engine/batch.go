package engine

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"unsafe"

	"github.com/kvd-io/kvd/storage/vlog"
)

// Batch is an atomic set of changes to one group. Its read methods see its own writes. It is not
// safe for concurrent use.
type Batch struct {
	g    *Group
	meta Meta
	err  error // error from NewBatch, returned by later calls

	*batchMemory // nil unless the batch holds the group's write lock
	reader       batchReader

	changed bool
	done    bool

	entry    appliedEntry
	added    vlog.Refs // value log references of new values; released unless committed
	dropped  vlog.Refs // value log references of replaced values; released on commit
	needSync bool      // the batch appended to the value log
	deleted  bool      // the batch deleted a value stored in Pebble, not the value log
}

// batchMemory holds a Batch's scratch buffers. It is pooled, so that successive batches of
// different groups find it in the CPU cache.
type batchMemory struct {
	// known caches the raw keys that the batch read or wrote, which saves a second lookup in a
	// read-modify-write.
	known   knownKeys
	records []byte // backing array of the knownValue.raw slices
	scratch []byte
}

// batchRecordBytes is the size in which batchMemory.records is first allocated. Most batches fit.
const batchRecordBytes = 32 << 10

var batchMemories = sync.Pool{New: func() any { return new(batchMemory) }}

// allocate returns n uninitialized bytes that are valid until the batch is committed or discarded.
func (m *batchMemory) allocate(n int) []byte {
	if len(m.records)+n > cap(m.records) {
		m.records = make([]byte, 0, max(n, batchRecordBytes, min(2*cap(m.records), maxPooledBytes)))
	}
	m.records = m.records[:len(m.records)+n]
	return slices.Clip(m.records[len(m.records)-n:])
}

// appliedEntry is the log entry being applied.
type appliedEntry struct {
	index, term uint64
	rest        []byte // the remainder of the entry's data, where sharePayload searches next
}

// knownValue is the state of one key that the batch has read or written.
type knownValue struct {
	exists bool
	// raw is the encoded value, or nil if the batch did not write one.
	raw     []byte
	written bool
	isNew   bool        // the key did not exist before the batch; see CreateAux
	value   storedValue // the value's metadata (Data is nil); unused for auxiliary keys
}

// NewBatch starts a batch, which blocks other changes to the group until Commit or Discard.
func (g *Group) NewBatch() *Batch {
	b := &Batch{g: g}
	b.err = g.e.writable()
	if b.err != nil {
		return b
	}
	g.state.writeMu.Lock()
	b.meta, b.err = g.Meta()
	if b.err != nil {
		g.state.writeMu.Unlock()
		return b
	}
	b.reader = batchReader{g: g, keys: b.meta.Keys}
	b.batchMemory = batchMemories.Get().(*batchMemory)
	return b
}

func (b *Batch) usable() error {
	if b.err != nil {
		return b.err
	}
	if b.done {
		return errors.New("engine: batch used after Commit or Discard")
	}
	return nil
}

func (b *Batch) kvKey(namespace uint32, key []byte) []byte {
	b.scratch = appendKVKey(b.scratch[:0], b.g.id, namespace, key)
	return b.scratch
}

// Get is like Group.Get but sees the batch's own writes.
func (b *Batch) Get(namespace uint32, key []byte) (Value, bool, error) {
	if err := b.usable(); err != nil {
		return Value{}, false, err
	}
	raw := b.kvKey(namespace, key)
	k, ok := b.known.get(raw)
	switch {
	case ok && !k.exists:
		return Value{}, false, nil
	case ok && k.written:
		s, err := decodeStored(raw, k.raw)
		if err == nil {
			err = b.syncAppends()
		}
		if err != nil {
			return Value{}, false, err
		}
		v, err := b.g.e.load([]byte{}, raw, s)
		v.Attributes = bytes.Clone(v.Attributes)
		return v, err == nil, err
	}
	// This read needs no vlog.Hold. The batch has the group's write lock, so the value cannot be
	// replaced and its segment cannot be deleted.
	s, found, err := b.g.e.readValue(&b.reader, raw, true)
	if err != nil {
		return Value{}, false, err
	}
	v := s.Value
	s.Data = nil
	b.known.set(raw, knownValue{exists: found, value: s})
	return v, found, nil
}

// Stat is like Group.Stat but sees the batch's own writes. The result's Attributes are valid until
// the batch is committed or discarded.
func (b *Batch) Stat(namespace uint32, key []byte) (v Value, size int, ok bool, err error) {
	if err := b.usable(); err != nil {
		return Value{}, 0, false, err
	}
	raw := b.kvKey(namespace, key)
	k, err := b.lookup(raw)
	return k.value.Value, k.value.size, k.exists, err
}

// Assume tells the batch what Stat should return for an existing key, which saves the lookup. v needs
// only the fields that the caller will use.
func (b *Batch) Assume(namespace uint32, key []byte, v Value, size int) {
	if b.usable() != nil || size >= b.g.e.cfg.MinPayloadBytes { // Put must look up a large value's pointer
		return
	}
	raw := b.kvKey(namespace, key)
	if _, ok := b.known.get(raw); !ok {
		b.known.set(raw, knownValue{exists: true, value: storedValue{Value: v, size: size}})
	}
}

// AssumeAbsent is like Assume for a key that does not exist.
func (b *Batch) AssumeAbsent(namespace uint32, key []byte) {
	if b.usable() != nil {
		return
	}
	raw := b.kvKey(namespace, key)
	if _, ok := b.known.get(raw); !ok {
		b.known.set(raw, knownValue{})
	}
}

// lookup returns the metadata of the value stored under an encoded key, without reading the value's
// data.
func (b *Batch) lookup(raw []byte) (knownValue, error) {
	if k, ok := b.known.get(raw); ok {
		return k, nil
	}
	s, found, err := b.g.e.readValue(&b.reader, raw, false)
	k := knownValue{exists: found, value: s}
	if err == nil {
		b.known.set(raw, k)
	}
	return k, err
}

// SetEntry names the log entry that the following writes come from. data must be a suffix of the
// entry's data. If Put finds a large value within data, it stores a pointer to the entry's bytes in
// the value log instead of writing them again. This works only if values are put in the order in
// which they occur in data.
func (b *Batch) SetEntry(index, term uint64, data []byte) { b.entry = appliedEntry{index, term, data} }

// sharePayload looks for the given bytes in the log entry set by SetEntry. If that entry's data is
// in the value log, it returns a pointer to the bytes there and takes a reference on them.
// Otherwise it returns a zero pointer.
func (b *Batch) sharePayload(data []byte) (vlog.Pointer, error) {
	src := &b.entry
	at := locate(src.rest, data)
	if at < 0 {
		return vlog.Pointer{}, nil
	}
	entry, err := b.retainEntry(len(data))
	if err != nil || entry.IsZero() {
		return vlog.Pointer{}, err
	}
	p := entry.Slice(int(entry.Length)-len(src.rest)+at, data)
	src.rest = src.rest[at+len(data):]
	return p, nil
}

// retainEntry takes a reference on n bytes of the entry set by SetEntry, and returns the pointer to
// the entry's data. That is zero unless the data is in the value log.
func (b *Batch) retainEntry(n int) (vlog.Pointer, error) {
	g := b.g.e.logGroup(b.g.id)
	g.mu.RLock() // keeps a log truncation from releasing the entry's payload
	defer g.mu.RUnlock()
	i, ok := g.mu.payloads.search(b.entry.index)
	if !ok || g.mu.payloads[i].term != b.entry.term {
		return vlog.Pointer{}, nil
	}
	p := g.mu.payloads[i].ptr
	return p, b.g.e.values.Retain(vlog.Refs{p.Segment: int64(n)})
}

// locate returns an offset at which whole contains part, or -1. A decoded value usually aliases its
// entry, which saves a search that can take several passes over both.
func locate(whole, part []byte) int {
	at := uintptr(unsafe.Pointer(unsafe.SliceData(part))) - uintptr(unsafe.Pointer(unsafe.SliceData(whole)))
	if len(part) <= len(whole) && at <= uintptr(len(whole)-len(part)) {
		return int(at)
	}
	return bytes.Index(whole, part)
}

// encode returns the bytes that Pebble stores for v. If v's data is in the value log, encode also
// returns the pointer to it.
func (b *Batch) encode(raw []byte, v Value) (record []byte, p vlog.Pointer, err error) {
	e := b.g.e
	if len(v.Data) < e.cfg.MinPayloadBytes {
		record = b.allocate(encodedValueLen(v))
		encodeValue(record, raw, v)
		return record, p, nil
	}
	if p, err = b.sharePayload(v.Data); err == nil && p.IsZero() {
		p, err = e.appender.Append(v.Data)
		b.needSync = true
	}
	if err != nil {
		return nil, p, e.checkAppend(err)
	}
	b.added.Add(p)
	return valueRecord(raw, v, p), p, nil
}

// Put stores a copy of key and v and updates Meta.Keys and Meta.Bytes. It looks up the old value
// unless the batch has already accessed the key.
func (b *Batch) Put(namespace uint32, key []byte, v Value) error {
	if err := b.usable(); err != nil {
		return err
	}
	if len(v.Attributes) > math.MaxUint16 {
		return fmt.Errorf("engine: put: the attributes have %d bytes, but the limit is %d", len(v.Attributes), math.MaxUint16)
	}
	raw := b.kvKey(namespace, key)
	old, err := b.lookup(raw)
	if err != nil {
		return err
	}
	record, p, err := b.encode(raw, v)
	if err != nil {
		return err
	}
	b.uncount(key, old)
	b.changed = true
	b.meta.Keys++
	b.meta.Bytes += uint64(len(key) + len(v.Data))
	s := storedValue{decodeHeader(record), len(v.Data), p}
	b.known.set(raw, knownValue{exists: true, written: true, raw: record, value: s})
	return nil
}

// Delete removes a key, if it exists, and updates Meta.Keys and Meta.Bytes.
func (b *Batch) Delete(namespace uint32, key []byte) error {
	if err := b.usable(); err != nil {
		return err
	}
	raw := b.kvKey(namespace, key)
	old, err := b.lookup(raw)
	if err != nil {
		return err
	}
	if old.exists {
		b.deleted = b.deleted || old.value.ptr.IsZero()
		b.uncount(key, old)
		b.known.set(raw, knownValue{written: true})
		b.changed = true
	}
	return nil
}

func (b *Batch) uncount(key []byte, old knownValue) {
	if old.exists {
		b.meta.Keys--
		b.meta.Bytes -= uint64(len(key) + old.value.size)
		b.dropped.Add(old.value.ptr)
	}
}

// GetAux is like Group.GetAux but sees the batch's own writes.
func (b *Batch) GetAux(kind byte, key []byte) ([]byte, bool, error) {
	if err := b.usable(); err != nil {
		return nil, false, err
	}
	b.scratch = appendAuxKey(b.scratch[:0], b.g.id, kind, key)
	if k, ok := b.known.get(b.scratch); ok {
		if !k.exists {
			return nil, false, nil
		}
		return append([]byte{}, k.raw[sumLen:]...), true, nil
	}
	return b.g.getAux(b.scratch)
}

// PutAux stores a copy of an auxiliary key and value.
func (b *Batch) PutAux(kind byte, key, value []byte) error {
	return b.writeAux(kind, key, value, knownValue{exists: true})
}

// CreateAux is like PutAux for a key that must not exist. If the key is deleted soon afterwards,
// neither write reaches Pebble.
func (b *Batch) CreateAux(kind byte, key, value []byte) error {
	return b.writeAux(kind, key, value, knownValue{exists: true, isNew: true})
}

// DeleteAux removes an auxiliary key, if it exists.
func (b *Batch) DeleteAux(kind byte, key []byte) error {
	return b.writeAux(kind, key, nil, knownValue{})
}

func (b *Batch) writeAux(kind byte, key, value []byte, k knownValue) error {
	if err := b.usable(); err != nil {
		return err
	}
	b.scratch = appendAuxKey(b.scratch[:0], b.g.id, kind, key)
	if k.exists {
		k.raw = b.allocate(sumLen + len(value))
		copy(k.raw[sumLen:], value)
		putChecksum(b.scratch, k.raw)
	}
	if old, ok := b.known.get(b.scratch); ok {
		k.isNew = old.isNew
	}
	k.written, b.changed = true, true
	b.known.set(b.scratch, k)
	return nil
}

// ScanAux is like Group.ScanAux but sees the batch's own writes. f may write to the batch; the scan
// does not see those writes.
func (b *Batch) ScanAux(kind byte, prefix, start []byte, f func(key, value []byte) (bool, error)) error {
	if err := b.usable(); err != nil {
		return err
	}
	if !b.changed {
		return b.g.ScanAux(kind, prefix, start, f)
	}
	lower, upper := b.g.auxBounds(kind, prefix, start)
	own := b.ownPairs(lower, upper)
	stopped := false
	// ownBefore passes to f the pairs written by this batch whose keys sort before the given key,
	// or all remaining pairs if that key is nil.
	ownBefore := func(raw []byte) (bool, error) {
		for len(own) > 0 && (raw == nil || own[0].key < string(raw)) {
			p := own[0]
			own = own[1:]
			if !p.exists {
				continue
			}
			if more, err := f([]byte(p.key[auxPrefixLen:]), p.raw[sumLen:]); err != nil || !more {
				stopped = true
				return false, err
			}
		}
		return true, nil
	}
	err := b.g.iterate(lower, upper, func(raw, value []byte) (bool, error) {
		if more, err := ownBefore(raw); err != nil || !more {
			return false, err
		}
		if len(own) > 0 && own[0].key == string(raw) {
			return ownBefore(append(bytes.Clone(raw), 0))
		}
		p, err := verifyChecksum(raw, value)
		if err != nil {
			return false, corrupt(describeKey(raw), err)
		}
		more, err := f(raw[auxPrefixLen:], p)
		stopped = !more
		return more, err
	})
	if err != nil || stopped {
		return err
	}
	_, err = ownBefore(nil)
	return err
}

// ownPairs returns the batch's own writes to keys in [lower, upper), sorted by key.
func (b *Batch) ownPairs(lower, upper []byte) []knownPair {
	var own []knownPair
	for i := range b.known.pairs {
		if p := &b.known.pairs[i]; p.written && p.key >= string(lower) && p.key < string(upper) {
			own = append(own, *p)
		}
	}
	slices.SortFunc(own, func(x, y knownPair) int {
		if x.key < y.key {
			return -1
		}
		return 1
	})
	return own
}

// SetMeta sets the metadata to commit with the data. It ignores m.Keys and m.Bytes, which the batch
// maintains.
func (b *Batch) SetMeta(m Meta) error {
	if err := b.usable(); err != nil {
		return err
	}
	m.Keys, m.Bytes = b.meta.Keys, b.meta.Bytes
	b.meta, b.changed = m, true
	return nil
}

// Commit applies the batch atomically. It becomes durable with the next flush.
func (b *Batch) Commit() error {
	if err := b.usable(); err != nil {
		return err
	}
	defer b.Discard()
	if err := b.g.e.writable(); err != nil {
		return err
	}
	if !b.changed {
		return nil
	}
	e := b.g.e
	if err := b.syncAppends(); err != nil {
		return err
	}
	if full := b.g.buffer(b); full || b.added != nil || b.dropped != nil {
		if err := b.g.drain(); err != nil {
			return err
		}
	}
	if b.added != nil {
		// Evict the applied entries from the log cache. Large entries are rarely read again, and
		// they would take cache space that other groups need for their unapplied entries.
		e.logGroup(b.g.id).uncacheThrough(b.meta.Applied)
	}
	for _, n := range b.added {
		e.gc.unflushed.Add(n)
	}
	if b.deleted {
		e.gc.deleted.Store(true)
	}
	b.added = nil
	e.values.Release(b.dropped)
	return nil
}

// syncAppends makes what the batch has appended to the value log durable and readable.
func (b *Batch) syncAppends() error {
	if !b.needSync {
		return nil
	}
	b.needSync = false
	return b.g.e.checkAppend(b.g.e.appender.Sync())
}

// Discard drops an uncommitted batch.
func (b *Batch) Discard() {
	b.done = true
	b.reader.close()
	if m := b.batchMemory; m != nil {
		b.batchMemory = nil
		if len(m.known.pairs) <= maxPooledKeys {
			m.known.reset()
			m.records = m.records[:0]
			batchMemories.Put(m)
		}
		b.g.e.values.Release(b.added)
		b.g.state.writeMu.Unlock()
	}
}
