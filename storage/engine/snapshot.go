package engine

import (
	"context"
	"encoding/binary"
	"errors"

	"github.com/cockroachdb/pebble/v2"
	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/storage/vlog"
)

// OpenSnapshot takes a consistent view of the group.
func (g *Group) OpenSnapshot() (_ *Snapshot, err error) {
	if err := g.e.usable(); err != nil {
		return nil, err
	}
	if err := g.drain(); err != nil {
		return nil, err
	}
	hold := g.e.values.Hold()
	defer func() {
		if err != nil {
			hold.Release()
		}
	}()
	lower, upper := groupBounds(g.id)
	// Use an iterator rather than a Pebble snapshot. Incoming.Install deletes the group's data in a
	// way that affects open Pebble snapshots but not open iterators.
	it, err := asDB(g.e.state).NewIter(&pebble.IterOptions{LowerBound: lower, UpperBound: upper})
	if err != nil {
		return nil, storeError("state", err)
	}
	hold.Freeze()
	s := &Snapshot{e: g.e, hold: hold, it: it, group: g.id}
	key := appendGroup(nil, g.id, stateMeta)
	if it.SeekGE(key) && string(it.Key()) == string(key) {
		b, err := it.ValueAndErr()
		if err == nil {
			if s.meta, err = decodeMeta(key, b); err != nil {
				err = corrupt(describeKey(key), err)
			}
		}
		if err != nil {
			return nil, errors.Join(err, it.Close())
		}
	}
	if err := it.Error(); err != nil {
		return nil, errors.Join(storeError("state", err), it.Close())
	}
	return s, nil
}

// Snapshot is a consistent view of one group. It holds memory and disk space until Close and is not
// safe for concurrent use.
type Snapshot struct {
	e     *Engine
	hold  *vlog.Hold
	it    opaque // *pebble.Iterator
	group uint64
	meta  Meta
}

// Meta returns a copy of the group's metadata as of the snapshot.
func (s *Snapshot) Meta() Meta { return s.meta }

// Items calls f for every encoded key-value pair in order, with the group prefix removed from the
// key. Checksums are verified, and each value contains its data, never a value log pointer. The
// slices are valid only until f returns.
func (s *Snapshot) Items(f func(key, value []byte) error) error { return s.ItemsAfter(nil, f) }

// ItemsAfter is like Items but starts after the given key. A nil key starts at the beginning.
func (s *Snapshot) ItemsAfter(key []byte, f func(key, value []byte) error) error {
	if s.it == nil {
		return errors.New("engine: snapshot used after Close")
	}
	from, _ := groupBounds(s.group)
	if len(key) > 0 {
		// Appending a zero byte gives the smallest greater key.
		from = append(append(from[:groupLen], key...), 0)
	}
	var buf []byte
	return pairsFrom(asIter(s.it), from, func(raw, value []byte) (bool, error) {
		value, err := s.e.inline(&buf, raw, value)
		if err != nil {
			return false, err
		}
		return true, f(raw[groupLen:], value)
	})
}

// Hash returns a hash of all keys, values and auxiliary pairs. It does not depend on how they are
// stored, so it is equal for replicas that have applied the same entries.
func (s *Snapshot) Hash(ctx context.Context) (uint64, error) {
	h := xxh3.New()
	err := s.Items(func(key, value []byte) error {
		if key[0] != stateMeta {
			_, _ = h.Write(value[:sumLen]) // the checksum covers the key and the value
		}
		return ctx.Err()
	})
	return h.Sum64(), err
}

// Close releases the snapshot. It is idempotent.
func (s *Snapshot) Close() error {
	if s.it == nil {
		return nil
	}
	err := asIter(s.it).Close()
	s.it = nil
	s.hold.Release()
	return storeError("state", err)
}

// verifyPair verifies an encoded key-value pair from the state store.
func verifyPair(raw, value []byte) error {
	var err error
	switch kind := raw[groupLen]; {
	case kind == stateMeta && len(raw) == groupLen+1:
		_, err = decodeMeta(raw, value)
	case kind == stateKV && len(raw) >= kvPrefixLen:
		_, err = decodeValue(raw, value)
	case kind == stateAux && len(raw) >= auxPrefixLen:
		_, err = verifyChecksum(raw, value)
	default:
		err = errors.New("unknown key kind")
	}
	if err != nil {
		return corrupt(describeKey(raw), err)
	}
	return nil
}

// Item is the decoded form of a key and value from Snapshot.Items. Its slices alias the encoded
// bytes.
type Item struct {
	Namespace uint32 // set for key-value pairs
	Aux       byte   // kind of an auxiliary pair, or 0 for a key-value pair
	Key       []byte
	Value     []byte // set for auxiliary pairs
}

// DecodeItem decodes a pair from Snapshot.Items so that a receiver can validate it. ok is false for
// the metadata record and for malformed pairs. It does not verify the checksum; Incoming.Add does.
func DecodeItem(key, value []byte) (it Item, ok bool) {
	const kvLen, auxLen = kvPrefixLen - groupLen, auxPrefixLen - groupLen
	switch {
	case len(key) >= kvLen && key[0] == stateKV:
		return Item{Namespace: binary.BigEndian.Uint32(key[1:]), Key: key[kvLen:]}, true
	case len(key) >= auxLen && key[0] == stateAux && len(value) >= sumLen:
		return Item{Aux: key[1], Key: key[auxLen:], Value: value[sumLen:]}, true
	}
	return Item{}, false
}

// Position identifies a key in a scan ordered by namespace and key.
type Position struct {
	Namespace uint32
	Key       []byte
}

// KeyValues calls f for each key-value pair after the given position, or from the start if it is
// nil, until f returns false or an error. Checksums are verified. The slices are valid only until f
// returns.
func (s *Snapshot) KeyValues(after *Position, f func(namespace uint32, key []byte, v Value) (bool, error)) error {
	if s.it == nil {
		return errors.New("engine: snapshot used after Close")
	}
	from := appendGroup(nil, s.group, stateKV)
	if after != nil {
		// Appending a zero byte gives the smallest greater key.
		from = append(appendKVKey(nil, s.group, after.Namespace, after.Key), 0)
	}
	var buf []byte
	for ok := asIter(s.it).SeekGE(from); ok; ok = asIter(s.it).Next() {
		raw := asIter(s.it).Key()
		if raw[groupLen] != stateKV {
			return nil // past the last key-value pair
		}
		b, err := asIter(s.it).ValueAndErr()
		if err != nil {
			return storeError(describeKey(raw), err)
		}
		v, err := s.e.borrow(&buf, raw, b)
		if err != nil {
			return err
		}
		if more, err := f(binary.BigEndian.Uint32(raw[groupLen+1:]), raw[kvPrefixLen:], v); err != nil || !more {
			return err
		}
	}
	return storeError("state", asIter(s.it).Error())
}

// Aux calls f for each auxiliary key-value pair of the given kind, in key order, until f returns
// false or an error. The slices are valid only until f returns.
func (s *Snapshot) Aux(kind byte, f func(key, value []byte) (bool, error)) error {
	if s.it == nil {
		return errors.New("engine: snapshot used after Close")
	}
	for ok := asIter(s.it).SeekGE(appendAuxKey(nil, s.group, kind, nil)); ok; ok = asIter(s.it).Next() {
		raw := asIter(s.it).Key()
		if raw[groupLen] != stateAux || len(raw) < auxPrefixLen || raw[groupLen+1] != kind {
			return nil
		}
		b, err := asIter(s.it).ValueAndErr()
		if err != nil {
			return storeError(describeKey(raw), err)
		}
		p, err := verifyChecksum(raw, b)
		if err != nil {
			return corrupt(describeKey(raw), err)
		}
		if more, err := f(raw[auxPrefixLen:], p); err != nil || !more {
			return err
		}
	}
	return storeError("state", asIter(s.it).Error())
}
