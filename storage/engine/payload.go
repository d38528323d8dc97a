package engine

import (
	"cmp"
	"encoding/binary"
	"errors"
	"slices"

	"github.com/kvd-io/kvd/storage/vlog"
)

// A pointer record replaces an entry or value whose data is in the value log. It consists of a
// header and a vlog.Pointer, and its checksum is inverted. The inversion distinguishes it from an
// inline record and makes it invalid in a snapshot, so a pointer cannot be received from a peer.
//
// entryHeaderLen is the size of an entry's header: the checksum and the term.
const entryHeaderLen = sumLen + 8

// pointerRecord encodes what Pebble stores for data that is in the value log: the given header,
// followed by the pointer p.
func pointerRecord(key, header []byte, p vlog.Pointer) []byte {
	b := make([]byte, len(header)+vlog.PointerLen)
	p.Encode(b[copy(b, header):])
	binary.LittleEndian.PutUint64(b, ^checksum(key, b))
	return b
}

// recordPointer returns the value log pointer in the stored bytes b, or zero if b does not hold a
// valid one.
func recordPointer(key, b []byte, headerLen int) vlog.Pointer {
	if len(b) != headerLen+vlog.PointerLen || binary.LittleEndian.Uint64(b) != ^checksum(key, b) {
		return vlog.Pointer{}
	}
	return vlog.DecodePointer(b[headerLen:])
}

// valuePointer returns the value log pointer stored in a key-value pair of the state database, or
// the zero Pointer if there is none.
func valuePointer(raw, b []byte) vlog.Pointer { return recordPointer(raw, b, valueHeaderLen(b)) }

// valueRecord encodes what Pebble stores for a value whose data is in the value log at p.
func valueRecord(raw []byte, v Value, p vlog.Pointer) []byte {
	header := make([]byte, encodedHeaderLen(v))
	encodeHeader(header, v)
	return pointerRecord(raw, header, p)
}

// storedValue is a decoded value record.
type storedValue struct {
	Value
	size int          // length of the data, even if Data is nil
	ptr  vlog.Pointer // location in the value log; zero if the data is stored in Pebble
}

// decodeStored verifies and decodes a value as stored in Pebble. The result's slices point into
// b. Data is nil if the data is in the value log.
func decodeStored(raw, b []byte) (storedValue, error) {
	if len(raw) < kvPrefixLen {
		return storedValue{}, corrupt(describeKey(raw), errors.New("key too short"))
	}
	if p := valuePointer(raw, b); !p.IsZero() {
		return storedValue{decodeHeader(b), int(p.Length), p}, nil
	}
	v, err := decodeValue(raw, b)
	if err != nil {
		return storedValue{}, corrupt(describeKey(raw), err)
	}
	return storedValue{Value: v, size: len(v.Data)}, nil
}

// load returns the value with its data appended to dst.
func (e *Engine) load(dst, raw []byte, s storedValue) (v Value, err error) {
	v = s.Value
	if s.ptr.IsZero() {
		v.Data = append(dst, s.Data...)
	} else if v.Data, err = e.values.Read(dst, s.ptr); err != nil {
		return Value{}, e.payloadError(describeKey(raw), err)
	}
	return v, nil
}

// ReadUnverified reads a key's data straight into dst, and returns the XXH3 hash that it should have.
// It returns false unless the data is in the value log, is readable and has the length of dst. In that
// case, or if the hash turns out to differ, call Get, which reports errors and damage.
func (g *Group) ReadUnverified(namespace uint32, key, dst []byte) (hash uint64, ok bool) {
	if g.e.usable() != nil {
		return 0, false
	}
	defer g.e.values.Hold().Release()
	s, ok, _ := g.getValue(appendKVKey(nil, g.id, namespace, key), false)
	if !ok || s.ptr.IsZero() || s.size != len(dst) {
		return 0, false
	}
	return s.ptr.Sum, g.e.values.ReadUnverified(dst, s.ptr) == nil
}

// borrow decodes a stored value without making a private copy. The result's Data aliases b or *buf,
// which is reused between calls.
func (e *Engine) borrow(buf *[]byte, raw, b []byte) (Value, error) {
	s, err := decodeStored(raw, b)
	if err != nil || s.ptr.IsZero() {
		return s.Value, e.report(err)
	}
	v, err := e.load((*buf)[:0], raw, s)
	*buf = v.Data
	return v, err
}

// inline verifies a key and value from the state database. It returns the value encoded together
// with its data, reading that from the value log if necessary. The result aliases b or *buf, which
// is reused between calls.
func (e *Engine) inline(buf *[]byte, raw, b []byte) (_ []byte, err error) {
	p := valuePointer(raw, b)
	if p.IsZero() {
		return b, e.report(verifyPair(raw, b))
	}
	if *buf, err = e.values.Read(append((*buf)[:0], b[:valueHeaderLen(b)]...), p); err != nil {
		return nil, e.payloadError(describeKey(raw), err)
	}
	putChecksum(raw, *buf)
	return *buf, nil
}

// payloadError translates a value log error into this package's errors.
func (e *Engine) payloadError(what string, err error) error {
	if errors.Is(err, vlog.ErrCorrupt) {
		return e.report(corrupt(what, err))
	}
	return pathError(what, err)
}

// checkAppend puts the engine in the failed state if err is not nil. err is the result of a write
// to the value log through e.appender.
func (e *Engine) checkAppend(err error) error {
	if err != nil {
		e.fail(pathError(e.valuesPath(), err))
	}
	return e.failure()
}

func (e *Engine) valuesPath() string { return e.fs.PathJoin(e.cfg.Dir, valuesDir) }

// entryPayload describes a log entry whose data is in the value log.
type entryPayload struct {
	index, term uint64
	ptr         vlog.Pointer
}

// decodeEntryPayload decodes a stored log entry whose data is in the value log. It returns false
// for any other key and value.
func decodeEntryPayload(key, b []byte) (entryPayload, bool) {
	p := recordPointer(key, b, entryHeaderLen)
	if p.IsZero() {
		return entryPayload{}, false
	}
	return entryPayload{binary.BigEndian.Uint64(key[groupLen+1:]), binary.LittleEndian.Uint64(b[sumLen:]), p}, true
}

// entryPayloads lists the log entries whose data is in the value log, sorted by index.
type entryPayloads []entryPayload

func (ps entryPayloads) search(index uint64) (int, bool) {
	return slices.BinarySearchFunc(ps, index, func(p entryPayload, i uint64) int { return cmp.Compare(p.index, i) })
}

// keep returns the elements whose log indexes are in the range (after, through]. It adds the value
// log references of the others to *dropped.
func (ps entryPayloads) keep(after, through uint64, dropped *vlog.Refs) entryPayloads {
	for ; len(ps) > 0 && ps[0].index <= after; ps = ps[1:] {
		dropped.Add(ps[0].ptr)
	}
	for ; len(ps) > 0 && ps[len(ps)-1].index > through; ps = ps[:len(ps)-1] {
		dropped.Add(ps[len(ps)-1].ptr)
	}
	return ps
}

// without returns the elements other than the one with the given log index, if there is one. It adds
// that element's value log reference to *dropped.
func (ps entryPayloads) without(index uint64, dropped *vlog.Refs) entryPayloads {
	i, found := ps.search(index)
	if !found {
		return ps
	}
	dropped.Add(ps[i].ptr)
	return slices.Delete(ps, i, i+1)
}

// groupRefs returns the value log references held by a group's state, which is about to be deleted.
// The caller must hold the group's write lock. Damaged state must remain replaceable, so unreadable
// pointers are omitted; their space is reclaimed after a restart.
func (e *Engine) groupRefs(group uint64) (refs vlog.Refs) {
	if len(e.values.Segments()) == 0 {
		return nil
	}
	lower, upper := groupBounds(group)
	err := e.iterate(e.state, lower, upper, func(raw, b []byte) (bool, error) {
		refs.Add(valuePointer(raw, b))
		return true, nil
	})
	if err != nil {
		e.cfg.Logger.Warn("engine: failed to scan state before deleting it", "group", group, "err", err)
	}
	return refs
}
