package engine

import (
	"encoding/binary"
	"fmt"
)

// Keys in both the log and the state database start with the big-endian group ID and a kind byte,
// so each group occupies one range. Every kind is less than groupEnd, the range's upper bound.
const (
	groupLen = 8
	groupEnd = 0xff

	// Key kinds in the log store, with their key suffixes and values.
	logHard  = 0x01 // no suffix; the value is a raftpb.HardState
	logTrunc = 0x02 // no suffix; the value is the truncated index and its term
	logEntry = 0x03 // suffix: big-endian index; the value is a raftpb.Entry
	logNote  = 0x04 // no suffix, and only in group 0; the value is opaque

	// Key kinds in the state store.
	stateMeta = 0x01 // no suffix; the value is a Meta
	stateKV   = 0x02 // suffix: big-endian namespace, then key; the value is a Value
	stateAux  = 0x03 // suffix: auxiliary kind, then key; the value is opaque

	kvPrefixLen  = groupLen + 1 + 4
	auxPrefixLen = groupLen + 1 + 1
	entryKeyLen  = groupLen + 1 + 8
)

func appendGroup(b []byte, group uint64, kind byte) []byte {
	b = binary.BigEndian.AppendUint64(b, group)
	return append(b, kind)
}

func appendEntryKey(b []byte, group, index uint64) []byte {
	return binary.BigEndian.AppendUint64(appendGroup(b, group, logEntry), index)
}

func appendKVKey(b []byte, group uint64, namespace uint32, key []byte) []byte {
	b = binary.BigEndian.AppendUint32(appendGroup(b, group, stateKV), namespace)
	return append(b, key...)
}

func appendAuxKey(b []byte, group uint64, kind byte, key []byte) []byte {
	b = append(appendGroup(b, group, stateAux), kind)
	return append(b, key...)
}

// groupBounds returns the half-open range of a group's keys.
func groupBounds(group uint64) (lower, upper []byte) {
	return appendGroup(nil, group, 0), appendGroup(nil, group, groupEnd)
}

// prefixEnd returns the smallest key greater than all keys with the prefix. One exists because
// every prefix contains a kind byte below 0xff.
func prefixEnd(prefix []byte) []byte {
	end := append([]byte(nil), prefix...)
	for i := len(end) - 1; i >= 0; i-- {
		if end[i] != 0xff {
			end[i]++
			return end[:i+1]
		}
	}
	panic("engine: key prefix has no upper bound")
}

// describeKey formats a raw state store key for error messages.
func describeKey(key []byte) string {
	if len(key) < groupLen+1 {
		return fmt.Sprintf("malformed key %x", key)
	}
	group := binary.BigEndian.Uint64(key)
	rest := key[groupLen+1:]
	switch kind := key[groupLen]; {
	case kind == stateMeta && len(rest) == 0:
		return fmt.Sprintf("metadata of group %d", group)
	case kind == stateKV && len(rest) >= 4:
		return fmt.Sprintf("group %d namespace %d key %q", group, binary.BigEndian.Uint32(rest), rest[4:])
	case kind == stateAux && len(rest) >= 1:
		return fmt.Sprintf("group %d aux kind %d key %q", group, rest[0], rest[1:])
	}
	return fmt.Sprintf("group %d malformed key %x", group, key[groupLen:])
}
