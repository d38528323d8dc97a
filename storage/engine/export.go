package engine

import (
	"encoding/binary"
	"errors"
)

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
		// Appending a zero byte gives the key's immediate successor.
		from = append(appendKVKey(nil, s.group, after.Namespace, after.Key), 0)
	}
	for ok := s.it.SeekGE(from); ok; ok = s.it.Next() {
		raw := s.it.Key()
		if raw[groupLen] != stateKV {
			return nil // past the last key-value pair
		}
		b, err := s.it.ValueAndErr()
		if err != nil {
			return storeError(describeKey(raw), err)
		}
		v, err := decodeValue(raw, b)
		if err == nil && len(raw) < kvPrefixLen {
			err = errors.New("key too short")
		}
		if err != nil {
			return corrupt(describeKey(raw), err)
		}
		if more, err := f(binary.BigEndian.Uint32(raw[groupLen+1:]), raw[kvPrefixLen:], v); err != nil || !more {
			return err
		}
	}
	return storeError("state", s.it.Error())
}

// Aux is like KeyValues for the auxiliary pairs of one kind.
func (s *Snapshot) Aux(kind byte, f func(key, value []byte) (bool, error)) error {
	if s.it == nil {
		return errors.New("engine: snapshot used after Close")
	}
	for ok := s.it.SeekGE(appendAuxKey(nil, s.group, kind, nil)); ok; ok = s.it.Next() {
		raw := s.it.Key()
		if raw[groupLen] != stateAux || len(raw) < auxPrefixLen || raw[groupLen+1] != kind {
			return nil
		}
		b, err := s.it.ValueAndErr()
		if err != nil {
			return storeError(describeKey(raw), err)
		}
		p, err := unseal(raw, b)
		if err != nil {
			return corrupt(describeKey(raw), err)
		}
		if more, err := f(raw[auxPrefixLen:], p); err != nil || !more {
			return err
		}
	}
	return storeError("state", s.it.Error())
}
