package engine

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/zeebo/xxh3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

// Every stored value starts with an 8-byte XXH3 checksum of the rest, seeded with the hash of its
// key, so it does not validate under any other key. Unlike Pebble's block checksums, these are
// end-to-end and travel with snapshots.
const (
	sumLen       = 8
	metaFixedLen = 5 * 8
)

// A value's header holds the checksum, the following fields and then the attributes. The data or a
// pointer to it comes last.
const (
	flagsOffset         = sumLen
	versionOffset       = flagsOffset + 1
	expiryOffset        = versionOffset + 8
	modTimeOffset       = expiryOffset + 8
	digestOffset        = modTimeOffset + 8
	attributesLenOffset = digestOffset + 16
	minHeaderLen        = attributesLenOffset + 2
)

var errChecksum = errors.New("checksum mismatch")

func checksum(key, b []byte) uint64 { return xxh3.HashSeed(b[sumLen:], xxh3.Hash(key)) }

// putChecksum writes the checksum of b[sumLen:] to the start of b.
func putChecksum(key, b []byte) {
	binary.LittleEndian.PutUint64(b, checksum(key, b))
}

// verifyChecksum verifies the checksum and returns the rest of b.
func verifyChecksum(key, b []byte) ([]byte, error) {
	if len(b) < sumLen {
		return nil, fmt.Errorf("value has %d bytes, less than its %d-byte checksum", len(b), sumLen)
	}
	if binary.LittleEndian.Uint64(b) != checksum(key, b) {
		return nil, errChecksum
	}
	return b[sumLen:], nil
}

func encodedHeaderLen(v Value) int { return minHeaderLen + len(v.Attributes) }

func encodedValueLen(v Value) int { return encodedHeaderLen(v) + len(v.Data) }

// encodeValue encodes v into dst, which must have encodedValueLen bytes.
func encodeValue(dst, key []byte, v Value) {
	encodeHeader(dst, v)
	copy(dst[encodedHeaderLen(v):], v.Data)
	putChecksum(key, dst)
}

func encodeHeader(dst []byte, v Value) {
	dst[flagsOffset] = v.Flags
	binary.LittleEndian.PutUint64(dst[versionOffset:], v.Version)
	binary.LittleEndian.PutUint64(dst[expiryOffset:], uint64(v.Expiry))
	binary.LittleEndian.PutUint64(dst[modTimeOffset:], uint64(v.ModTime))
	copy(dst[digestOffset:], v.Digest[:])
	binary.LittleEndian.PutUint16(dst[attributesLenOffset:], uint16(len(v.Attributes)))
	copy(dst[minHeaderLen:], v.Attributes)
}

// valueHeaderLen returns the length of the header of the encoded value b. The result exceeds len(b)
// if b is truncated.
func valueHeaderLen(b []byte) int {
	if len(b) < minHeaderLen {
		return minHeaderLen
	}
	return minHeaderLen + int(binary.LittleEndian.Uint16(b[attributesLenOffset:]))
}

// decodeHeader decodes the complete header at the start of b. The result's Attributes point into b.
func decodeHeader(b []byte) Value {
	v := Value{
		Flags:   b[flagsOffset],
		Version: binary.LittleEndian.Uint64(b[versionOffset:]),
		Expiry:  int64(binary.LittleEndian.Uint64(b[expiryOffset:])),
		ModTime: int64(binary.LittleEndian.Uint64(b[modTimeOffset:])),
		Digest:  [16]byte(b[digestOffset:]),
	}
	if end := valueHeaderLen(b); end > minHeaderLen {
		v.Attributes = b[minHeaderLen:end:end]
	}
	return v
}

// decodeValue verifies and decodes a value that is stored together with its data. The result's
// slices point into b.
func decodeValue(key, b []byte) (Value, error) {
	if _, err := verifyChecksum(key, b); err != nil {
		return Value{}, err
	}
	headerLen := valueHeaderLen(b)
	if len(b) < headerLen {
		return Value{}, fmt.Errorf("value has %d bytes, less than its %d-byte header", len(b), headerLen)
	}
	v := decodeHeader(b)
	v.Data = b[headerLen:]
	return v, nil
}

func encodeMeta(key []byte, m Meta) ([]byte, error) {
	b := make([]byte, sumLen, sumLen+metaFixedLen+64)
	for _, x := range []uint64{m.Applied, m.AppliedTerm, m.ConfigID, m.Keys, m.Bytes} {
		b = binary.LittleEndian.AppendUint64(b, x)
	}
	conf := m.Conf
	if conf == nil {
		conf = &raftpb.ConfState{}
	}
	b, err := proto.MarshalOptions{}.MarshalAppend(b, conf)
	if err != nil {
		return nil, fmt.Errorf("engine: encoding the Raft configuration: %w", err)
	}
	putChecksum(key, b)
	return b, nil
}

func decodeMeta(key, b []byte) (Meta, error) {
	p, err := verifyChecksum(key, b)
	if err != nil {
		return Meta{}, err
	}
	if len(p) < metaFixedLen {
		return Meta{}, fmt.Errorf("metadata record has %d bytes, want at least %d", len(p), metaFixedLen)
	}
	u := func(i int) uint64 { return binary.LittleEndian.Uint64(p[8*i:]) }
	m := Meta{Applied: u(0), AppliedTerm: u(1), ConfigID: u(2), Keys: u(3), Bytes: u(4), Conf: &raftpb.ConfState{}}
	if err := proto.Unmarshal(p[metaFixedLen:], m.Conf); err != nil {
		return Meta{}, fmt.Errorf("decode Raft configuration: %w", err)
	}
	return m, nil
}

// decodeEntry verifies b and checks that the entry's index matches its key. The result does not
// alias b.
func decodeEntry(key, b []byte) (*raftpb.Entry, error) {
	p, err := verifyChecksum(key, b)
	if err != nil {
		return nil, err
	}
	e := &raftpb.Entry{}
	if err := proto.Unmarshal(p, e); err != nil {
		return nil, err
	}
	if len(key) != entryKeyLen {
		return nil, fmt.Errorf("log entry key has %d bytes, want %d", len(key), entryKeyLen)
	}
	if want := binary.BigEndian.Uint64(key[groupLen+1:]); e.GetIndex() != want {
		return nil, fmt.Errorf("entry has index %d, want %d", e.GetIndex(), want)
	}
	return e, nil
}

// corrupt wraps a decoding error in ErrCorrupt.
func corrupt(what string, err error) error {
	return fmt.Errorf("%w: %s: %v", ErrCorrupt, what, err)
}
