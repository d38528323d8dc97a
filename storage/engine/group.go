package engine

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"io"
	"sync"

	"github.com/cockroachdb/pebble/v2"
	"go.etcd.io/raft/v3/raftpb"
)

// Meta is a group's metadata. It is committed atomically with the data.
type Meta struct {
	Applied     uint64
	AppliedTerm uint64
	ConfigID    uint64
	Conf        *raftpb.ConfState // shared and immutable; never nil once written
	Keys        uint64            // number of keys; maintained by Batch
	Bytes       uint64            // total size of keys and values; maintained by Batch
}

// Value is a stored value with its metadata.
type Value struct {
	Data    []byte
	Version uint64
	Expiry  int64 // Unix milliseconds, or 0 for no expiry
	Flags   uint8

	// The engine does not interpret the following fields. It stores them apart from the value log,
	// so that Stat and List return them without reading Data.
	ModTime    int64
	Digest     [16]byte
	Attributes []byte // less than 64 KiB
}

// groupState holds a group's committed Meta and its write buffer.
type groupState struct {
	// writeMu is held by an open Batch and by everything else that changes the group's state.
	writeMu sync.Mutex

	// drainMu is held, in addition to mu, to change the buffer. A drain that waits for Pebble holds
	// only drainMu, so it does not block point reads.
	drainMu sync.Mutex

	mu struct {
		sync.Mutex
		meta   *Meta        // nil until loaded
		buffer *writeBuffer // nil if all buffered writes have been passed to Pebble
	}
}

func (e *Engine) groupState(id uint64) *groupState {
	e.mu.Lock()
	defer e.mu.Unlock()
	s := e.mu.groups[id]
	if s == nil {
		s = &groupState{}
		e.mu.groups[id] = s
	}
	return s
}

func (s *groupState) set(m Meta) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.meta = &m
}

// Group returns a handle to a group's state. It performs no I/O.
func (e *Engine) Group(id uint64) *Group {
	return &Group{e: e, id: id, state: e.groupState(id)}
}

// Group is the state of one Raft group. Reads are safe for concurrent use, but only one batch may
// be open at a time.
type Group struct {
	e     *Engine
	id    uint64
	state *groupState
}

// Meta returns the group's metadata, which is zero if the group was never written.
func (g *Group) Meta() (Meta, error) {
	if err := g.e.usable(); err != nil {
		return Meta{}, err
	}
	g.state.mu.Lock()
	if known := g.state.mu.meta; known != nil {
		defer g.state.mu.Unlock()
		return *known, nil
	}
	g.state.mu.Unlock()
	m, err := readMeta(asDB(g.e.state), g.id)
	if err != nil {
		return Meta{}, err
	}
	g.state.mu.Lock()
	defer g.state.mu.Unlock()
	// A concurrent commit may have cached a newer value.
	if g.state.mu.meta == nil {
		g.state.mu.meta = &m
	}
	return *g.state.mu.meta, nil
}

func readMeta(r pebble.Reader, group uint64) (m Meta, err error) {
	key := appendGroup(nil, group, stateMeta)
	b, closer, err := r.Get(key)
	if errors.Is(err, pebble.ErrNotFound) {
		return Meta{}, nil
	}
	if err != nil {
		return Meta{}, storeError(describeKey(key), err)
	}
	m, err = decodeMeta(key, b)
	if err != nil {
		err = corrupt(describeKey(key), err)
	}
	return m, errors.Join(err, closer.Close())
}

// DurableApplied returns the applied index that is guaranteed to survive a crash.
func (g *Group) DurableApplied() (uint64, error) {
	if err := g.e.usable(); err != nil {
		return 0, err
	}
	key := appendGroup(nil, g.id, stateMeta)
	it, err := asDB(g.e.state).NewIter(&pebble.IterOptions{
		LowerBound:                key,
		UpperBound:                appendGroup(nil, g.id, stateMeta+1),
		OnlyReadGuaranteedDurable: true,
	})
	if err != nil {
		return 0, storeError(describeKey(key), err)
	}
	var m Meta
	var derr error
	if it.First() {
		var b []byte
		b, derr = it.ValueAndErr()
		if derr == nil {
			m, derr = decodeMeta(key, b)
			if derr != nil {
				derr = corrupt(describeKey(key), derr)
			}
		}
	}
	if err := cmp.Or(it.Error(), it.Close()); err != nil {
		return 0, storeError(describeKey(key), err)
	}
	return m.Applied, derr
}

// Get returns a copy of a key's committed value, or ErrCorrupt if its checksum does not match.
func (g *Group) Get(namespace uint32, key []byte) (v Value, ok bool, err error) {
	if err := g.e.usable(); err != nil {
		return Value{}, false, err
	}
	defer g.e.values.Hold().Release()
	s, ok, err := g.getValue(appendKVKey(make([]byte, 0, kvPrefixLen+64), g.id, namespace, key), true)
	return s.Value, ok, err
}

// Stat is like Get but returns the size of the data instead of reading it.
func (g *Group) Stat(namespace uint32, key []byte) (v Value, size int, ok bool, err error) {
	if err := g.e.usable(); err != nil {
		return Value{}, 0, false, err
	}
	s, ok, err := g.getValue(appendKVKey(nil, g.id, namespace, key), false)
	return s.Value, s.size, ok, err
}

// get is like pebble.DB.Get but sees the write buffer.
func (g *Group) get(raw []byte) ([]byte, io.Closer, error) {
	g.e.keysRead.Add(1)
	switch b, ok := g.buffered(raw); {
	case !ok:
		return asDB(g.e.state).Get(raw)
	case b == nil:
		return nil, nil, pebble.ErrNotFound
	default:
		return b, io.NopCloser(nil), nil
	}
}

// getValue returns the value stored under an encoded key. The result's Data holds a copy of the
// data if withData is set, and nil otherwise.
func (g *Group) getValue(raw []byte, withData bool) (s storedValue, ok bool, err error) {
	return g.e.readValue(g, raw, withData)
}

// readValue implements Group.getValue with any reader.
func (e *Engine) readValue(r keyReader, raw []byte, withData bool) (s storedValue, ok bool, err error) {
	b, closer, err := r.get(raw)
	if errors.Is(err, pebble.ErrNotFound) {
		return storedValue{}, false, nil
	}
	if err != nil {
		return storedValue{}, false, storeError(describeKey(raw), err)
	}
	if s, err = decodeStored(raw, b); err == nil && withData {
		s.Value, err = e.load([]byte{}, raw, s)
	} else {
		s.Data, err = nil, e.report(err)
	}
	s.Attributes = bytes.Clone(s.Attributes)
	err = errors.Join(err, closer.Close())
	return s, err == nil, err
}

// GetAux returns a copy of an auxiliary value. Auxiliary keys hold replicated bookkeeping, such as
// the expiry index, in a separate ordered key space for each kind.
func (g *Group) GetAux(kind byte, key []byte) (value []byte, ok bool, err error) {
	if err := g.e.usable(); err != nil {
		return nil, false, err
	}
	return g.getAux(appendAuxKey(nil, g.id, kind, key))
}

func (g *Group) getAux(raw []byte) (value []byte, ok bool, err error) {
	b, closer, err := g.get(raw)
	if errors.Is(err, pebble.ErrNotFound) {
		return nil, false, nil
	}
	if err != nil {
		return nil, false, storeError(describeKey(raw), err)
	}
	p, err := verifyChecksum(raw, b)
	if err != nil {
		return nil, false, errors.Join(corrupt(describeKey(raw), err), closer.Close())
	}
	return append([]byte{}, p...), true, closer.Close()
}

// Scan calls f for every key-value pair in a consistent view of the group, ordered by namespace and
// key, until f returns an error. The slices are valid only until f returns.
func (g *Group) Scan(f func(namespace uint32, key []byte, v Value) error) error {
	return g.ScanExcept(func(uint32, []byte, Value, int) bool { return false }, f)
}

// ScanExcept is like Scan, but can omit large values without reading them. Before it reads a value
// from the value log, it calls skip with the value's metadata and size, and omits the pair if that
// returns true.
func (g *Group) ScanExcept(
	skip func(namespace uint32, key []byte, v Value, size int) bool,
	f func(namespace uint32, key []byte, v Value) error,
) error {
	if err := g.e.usable(); err != nil {
		return err
	}
	defer g.e.values.Hold().Release()
	var buf []byte
	lower := appendGroup(nil, g.id, stateKV)
	upper := appendGroup(nil, g.id, stateKV+1)
	return g.iterate(lower, upper, func(raw, b []byte) (bool, error) {
		p := valuePointer(raw, b)
		if !p.IsZero() && skip(binary.BigEndian.Uint32(raw[groupLen+1:]), raw[kvPrefixLen:], decodeHeader(b), int(p.Length)) {
			return true, nil
		}
		v, err := g.e.borrow(&buf, raw, b)
		if err != nil {
			return false, err
		}
		return true, f(binary.BigEndian.Uint32(raw[groupLen+1:]), raw[kvPrefixLen:], v)
	})
}

// ScanAux calls f, in key order, for the auxiliary keys that have the given prefix, beginning at
// the start key, until f returns false or an error. The slices are valid only until f returns.
func (g *Group) ScanAux(kind byte, prefix, start []byte, f func(key, value []byte) (bool, error)) error {
	if err := g.e.usable(); err != nil {
		return err
	}
	lower, upper := g.auxBounds(kind, prefix, start)
	return g.iterate(lower, upper, func(raw, b []byte) (bool, error) {
		p, err := verifyChecksum(raw, b)
		if err != nil {
			return false, corrupt(describeKey(raw), err)
		}
		return f(raw[auxPrefixLen:], p)
	})
}

func (g *Group) auxBounds(kind byte, prefix, start []byte) (lower, upper []byte) {
	lower = appendAuxKey(nil, g.id, kind, prefix)
	upper = prefixEnd(lower)
	if from := appendAuxKey(nil, g.id, kind, start); bytes.Compare(from, lower) > 0 {
		lower = from
	}
	return lower, upper
}

// iterate calls f for each encoded key-value pair in [lower, upper), using a consistent view of r,
// until f returns false or an error. The slices are valid only until f returns.
func (e *Engine) iterate(db opaque, lower, upper []byte, f func(key, value []byte) (bool, error)) error {
	if bytes.Compare(lower, upper) >= 0 {
		return nil
	}
	it, err := asDB(db).NewIter(&pebble.IterOptions{LowerBound: lower, UpperBound: upper})
	if err != nil {
		return storeError("state", err)
	}
	err = eachPair(it, f)
	return cmp.Or(err, storeError("state", it.Close()))
}

func eachPair(it *pebble.Iterator, f func(key, value []byte) (bool, error)) error {
	return pairsFrom(it, nil, f)
}

// pairsFrom calls f for each pair at or after the given key.
func pairsFrom(it *pebble.Iterator, from []byte, f func(key, value []byte) (bool, error)) error {
	for ok := it.SeekGE(from); ok; ok = it.Next() {
		b, err := it.ValueAndErr()
		if err != nil {
			return storeError(describeKey(it.Key()), err)
		}
		if more, err := f(it.Key(), b); err != nil || !more {
			return err
		}
	}
	return storeError("scan", it.Error())
}
