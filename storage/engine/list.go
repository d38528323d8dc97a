package engine

import (
	"bytes"
	"cmp"

	"github.com/cockroachdb/pebble/v2"

	"github.com/kvd-io/kvd/storage/vlog"
)

// An Iterator reads a range of a namespace's keys in order, from a consistent view of the group. It
// keeps memtables and files from being freed, so it should not outlive a request. It is not safe for
// concurrent use.
type Iterator struct {
	e         *Engine
	iter      opaque
	hold      *vlog.Hold
	keyPrefix []byte // precedes each of the namespace's keys in Pebble
	keysRead  uint64

	// These point into Pebble's memory. raw is nil unless the iterator is at a key.
	raw    []byte
	stored storedValue
}

// NewIterator returns an iterator over the keys that have a prefix and are less than before, which may
// be nil. Call SeekAfter to position it. The caller must close it.
func (g *Group) NewIterator(namespace uint32, prefix, before []byte) (*Iterator, error) {
	if err := g.e.usable(); err != nil {
		return nil, err
	}
	lower := appendKVKey(nil, g.id, namespace, prefix)
	upper := prefixEnd(lower)
	if end := appendKVKey(nil, g.id, namespace, before); before != nil && bytes.Compare(end, upper) < 0 {
		upper = end
	}
	if bytes.Compare(lower, upper) > 0 {
		upper = lower
	}
	if err := g.drain(); err != nil {
		return nil, err
	}
	hold := g.e.values.Hold()
	iter, err := asDB(g.e.state).NewIter(&pebble.IterOptions{LowerBound: lower, UpperBound: upper})
	if err != nil {
		hold.Release()
		return nil, storeError("state", err)
	}
	return &Iterator{e: g.e, iter: iter, hold: hold, keyPrefix: lower[:kvPrefixLen:kvPrefixLen]}, nil
}

// SeekAfter moves to the first key that is greater than key or, if key is nil, to the first of all.
func (it *Iterator) SeekAfter(key []byte) error {
	iter := asIter(it.iter)
	switch {
	case key == nil:
		return it.decode(iter.First())
	case it.Valid() && bytes.Equal(key, it.Key()):
		return it.decode(iter.Next())
	}
	// Appending a zero byte gives the smallest greater key.
	return it.decode(iter.SeekGE(append(append(it.keyPrefix, key...), 0)))
}

// decode verifies the pair to which Pebble's iterator has moved, if it has found one.
func (it *Iterator) decode(found bool) error {
	iter := asIter(it.iter)
	it.raw = nil
	if !found {
		return storeError("scan", iter.Error())
	}
	it.keysRead++
	b, err := iter.ValueAndErr()
	if err != nil {
		return storeError(describeKey(iter.Key()), err)
	}
	if it.stored, err = decodeStored(iter.Key(), b); err != nil {
		return err
	}
	it.raw = iter.Key()
	return nil
}

// Valid reports whether the iterator is at a key.
func (it *Iterator) Valid() bool { return it.raw != nil }

// Key returns the current key, which is borrowed until the iterator moves.
func (it *Iterator) Key() []byte { return it.raw[kvPrefixLen:] }

// Stat returns the current value without its data, and the size of the data. The value's Attributes
// are borrowed until the iterator moves.
func (it *Iterator) Stat() (v Value, size int) {
	v = it.stored.Value
	v.Data = nil
	return v, it.stored.size
}

// AppendData appends the current value's data to dst.
func (it *Iterator) AppendData(dst []byte) ([]byte, error) {
	v, err := it.e.load(dst, it.raw, it.stored)
	return v.Data, err
}

// Close releases the iterator's view.
func (it *Iterator) Close() error {
	defer it.hold.Release()
	it.e.keysRead.Add(it.keysRead)
	return storeError("state", asIter(it.iter).Close())
}

// ListOptions selects the page that Group.List returns.
type ListOptions struct {
	Prefix     []byte
	StartAfter []byte // exclusive lower bound
	Limit      int    // maximum number of items, or 0 for no limit
	MaxBytes   int    // limit on key and value bytes, or 0; the first item may exceed it
	KeysOnly   bool
	Before     []byte // exclusive upper bound, or nil
	KeepFlags  uint8  // values with any of these flags are returned even if KeysOnly is set
}

// ListItem is one result of Group.List. The caller owns its slices.
type ListItem struct {
	Key   []byte
	Value Value // Data is nil if KeysOnly is set
	Size  int   // value size in bytes
}

// List returns a page of items in key order and reports whether more follow.
func (g *Group) List(namespace uint32, o ListOptions) (items []ListItem, more bool, err error) {
	it, err := g.NewIterator(namespace, o.Prefix, o.Before)
	if err != nil {
		return nil, false, err
	}
	defer func() { err = cmp.Or(err, it.Close()) }()
	total := 0
	for after := o.StartAfter; ; after = it.Key() {
		if err := it.SeekAfter(after); err != nil {
			return nil, false, err
		}
		if !it.Valid() {
			return items, false, nil
		}
		v, size := it.Stat()
		total += len(it.Key()) + len(v.Attributes)
		withData := !o.KeysOnly || v.Flags&o.KeepFlags != 0
		if withData {
			total += size
		}
		if (o.Limit > 0 && len(items) == o.Limit) || (o.MaxBytes > 0 && len(items) > 0 && total > o.MaxBytes) {
			return items, true, nil
		}
		if withData {
			if v.Data, err = it.AppendData([]byte{}); err != nil {
				return nil, false, err
			}
		}
		v.Attributes = bytes.Clone(v.Attributes)
		items = append(items, ListItem{Key: bytes.Clone(it.Key()), Value: v, Size: size})
	}
}
