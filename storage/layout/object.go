package layout

import (
	"encoding/binary"
	"fmt"
	"math"
	"sync/atomic"

	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/internal/base/chaos"
)

// State is the lifecycle state of an object.
type State uint8

const (
	// StateNone is the state of zeroed memory.
	StateNone State = iota
	// StatePending means that the object is not published yet. Readers retry.
	StatePending
	// StateLive marks the key's current value. Storing it is the write's linearization point.
	StateLive
	// The remaining states record why an object was removed from the index. A reader that used a
	// cached address must look up the key again.
	StateSuperseded
	StateDeleted
	StateExpired
	StateEvicted // still the key's value, but no longer in memory
	StateMoved
	StateDropped // the namespace or replica was removed, or its contents replaced
)

// Object flags.
const (
	// FlagImmutable means that the namespace never overwrites a key, so a hit needs no leadership
	// confirmation.
	FlagImmutable uint8 = 1 << 0
	// FlagManifest means that the value is an encoded Manifest.
	FlagManifest uint8 = 1 << 1
	// FlagLocal marks a cached chunk. It is indexed in LocalShard.
	FlagLocal uint8 = 1 << 2
	// FlagEvictable marks a record of a namespace that evicts.
	FlagEvictable uint8 = 1 << 3
)

// Place is an address in registered memory. Offset is in bytes and is a multiple of Unit.
type Place struct {
	Region uint32
	Offset uint64
}

// Object is a decoded object. Its slices alias the buffer given to DecodeObject.
type Object struct {
	State   State
	Flags   uint8
	Version uint64
	Expiry  int64 // Unix milliseconds, or 0 for no expiry
	ModTime int64 // Unix milliseconds, of magnitude at most MaxModTime
	Key     []byte
	Value   []byte
	// Attributes follow the value, so that the value's offset depends only on the key. A reader can
	// thus align the value in its own memory before it knows anything about the object.
	Attributes []byte
}

// Size returns the object's ObjectSize.
func (o *Object) Size() int { return ObjectSize(len(o.Key), len(o.Value)+len(o.Attributes)) }

// ObjectSize returns the size in bytes of an object's header, key and body, which is what a reader
// of the whole value fetches. It is also the offset of the object's block checksums.
func ObjectSize(keyLen, bodyLen int) int { return HeaderSize + keyLen + bodyLen }

// StoredSize returns the bytes of memory that an object occupies, including its block checksums.
func StoredSize(keyLen, bodyLen int) int {
	return ObjectSize(keyLen, bodyLen) + BlockSumsSize(bodyLen)
}

// StateWord encodes an object's first word from its state and the low 56 bits of its checksum.
// Sharing a word ties the state to one object even if the block is reused during a read.
func StateWord(s State, sum uint64) uint64 { return uint64(s) | sum<<8 }

// WithState returns an object's first word with the state replaced by s.
func WithState(word uint64, s State) uint64 { return word&^0xff | uint64(s) }

// FitsHeader reports whether an object's header can represent the given lengths in bytes and
// modification time.
func FitsHeader(keyLen, valueLen, attributesLen int, modTime int64) bool {
	return keyLen <= MaxKeySize && valueLen <= MaxObjectSize && attributesLen <= math.MaxUint16 &&
		modTime >= -MaxModTime-1 && modTime <= MaxModTime
}

func sizeWord(flags uint8, keyLen, valueLen int) uint64 {
	return uint64(flags) | uint64(uint16(keyLen))<<16 | uint64(uint32(valueLen))<<32
}

func timeWord(modTime int64, attributesLen int) uint64 {
	return uint64(uint16(attributesLen)) | uint64(modTime)<<16
}

// HeaderInfo is a decoded but unverified object header.
type HeaderInfo struct {
	State    State
	Flags    uint8
	KeyLen   int
	ValueLen int
	Version  uint64
	Expiry   int64
	ModTime  int64

	AttributesLen int
}

// Size returns the object's encoded size in bytes.
func (h *HeaderInfo) Size() int { return HeaderSize + h.KeyLen + h.ValueLen + h.AttributesLen }

// plausible reports whether the key and value lengths are within their limits.
func (h *HeaderInfo) plausible() bool {
	return h.KeyLen > 0 && h.KeyLen <= MaxKeySize &&
		h.ValueLen >= 0 && h.ValueLen <= MaxObjectSize && StoredSize(h.KeyLen, h.ValueLen+h.AttributesLen) <= MaxObjectSize
}

// PeekHeader decodes the header without verifying it, so readers should use it only to decide how
// much to read. ok is false if b is too short.
func PeekHeader(b []byte) (h HeaderInfo, ok bool) {
	if len(b) < HeaderSize {
		return HeaderInfo{}, false
	}
	h.decode(b)
	return h, true
}

func (h *HeaderInfo) decode(b []byte) {
	w := binary.LittleEndian.Uint64(b[24:])
	h.State, h.Flags = State(b[0]), uint8(w)
	h.KeyLen = int(uint16(w >> 16))
	h.ValueLen = int(uint32(w >> 32))
	h.Version = binary.LittleEndian.Uint64(b[8:])
	h.Expiry = int64(binary.LittleEndian.Uint64(b[16:]))
	w = binary.LittleEndian.Uint64(b[32:])
	h.AttributesLen = int(uint16(w))
	h.ModTime = int64(w) >> 16
}

// objectSum computes the checksum of an object's address and all its fields except the state.
// The key and the body are hashed separately so that they can be read into different buffers.
func objectSum(seed uint64, at Place, sizes, version, expiry, times uint64, key []byte, valueSum uint64) uint64 {
	h := mix(seed, uint64(at.Region))
	h = mix(h, at.Offset)
	h = mix(h, sizes)
	h = mix(h, version)
	h = mix(h, expiry)
	h = mix(h, times)
	h = mix(h, xxh3.Hash(key))
	return mix(h, valueSum)
}

// EncodeObject writes o to dst in StatePending and returns its ObjectSize. dst must be 8-byte
// aligned and at least StoredSize long. Publish the object with StoreState. It panics unless o
// satisfies FitsHeader.
//
// Readers may access dst concurrently, but it must not hold a live object. The checksum is cleared
// atomically before any other byte changes and stored last, so a partial object never validates.
func EncodeObject(dst []byte, seed uint64, at Place, o Object) int {
	if !FitsHeader(len(o.Key), len(o.Value), len(o.Attributes), o.ModTime) {
		panic(fmt.Sprintf("layout: a header cannot hold key length %d, value length %d, attributes length %d and time %d",
			len(o.Key), len(o.Value), len(o.Attributes), o.ModTime))
	}
	size := o.Size()
	split := HeaderSize + len(o.Key)
	key, body := dst[HeaderSize:split], dst[split:size]
	word := stateWord(dst)
	atomic.StoreUint64(word, hostOrder(StateWord(StatePending, 0)))
	copy(key, o.Key)
	copy(body, o.Value)
	copy(body[len(o.Value):], o.Attributes)
	times := timeWord(o.ModTime, len(o.Attributes))
	sizes := sizeWord(o.Flags, len(o.Key), len(o.Value))
	binary.LittleEndian.PutUint64(dst[8:], o.Version)
	binary.LittleEndian.PutUint64(dst[16:], uint64(o.Expiry))
	binary.LittleEndian.PutUint64(dst[24:], sizes)
	binary.LittleEndian.PutUint64(dst[32:], times)
	valueSum := PutBlockSums(dst[size:StoredSize(len(key), len(body))], body)
	sum := objectSum(seed, at, sizes, o.Version, uint64(o.Expiry), times, key, valueSum)
	atomic.StoreUint64(word, hostOrder(StateWord(StatePending, sum)))
	return size
}

// StoreState atomically stores the state of the object at the start of b, which must be 8-byte
// aligned. Calls for the same object must not run concurrently.
func StoreState(b []byte, s State) {
	word := stateWord(b)
	atomic.StoreUint64(word, hostOrder(WithState(hostOrder(atomic.LoadUint64(word)), s)))
}

// LoadState atomically loads the state of the object at the start of b, which must be 8-byte
// aligned.
func LoadState(b []byte) State { return State(hostOrder(atomic.LoadUint64(stateWord(b)))) }

// Verdict is the result of validating an object.
type Verdict uint8

const (
	// Valid means that the object is intact and was written at this address. The caller must still
	// check its state and key.
	Valid Verdict = iota
	// Short means that the object is longer than the bytes read.
	Short
	// Torn means that the bytes were read during a write or are not an object.
	Torn
)

// DecodeObject decodes and validates the object at the start of b, which was read from the given
// address. The result aliases b and is set only if the verdict is Valid.
func DecodeObject(b []byte, seed uint64, at Place) (o Object, v Verdict) {
	v = o.Decode(b, seed, at)
	return o, v
}

// Decode is like DecodeObject but avoids copying the result. It changes o only if the verdict is
// Valid.
func (o *Object) Decode(b []byte, seed uint64, at Place) Verdict {
	if len(b) < HeaderSize {
		return Short
	}
	var h HeaderInfo
	h.decode(b)
	if !h.plausible() {
		return Torn
	}
	split := HeaderSize + h.KeyLen
	size := h.Size()
	if size > len(b) {
		return Short
	}
	head, body := b[:split:split], b[split:size:size]
	if !VerifyObject(head, body, seed, at) {
		return Torn
	}
	o.State = h.State
	o.Flags = h.Flags
	o.Version = h.Version
	o.Expiry = h.Expiry
	o.ModTime = h.ModTime
	o.Key = head[HeaderSize:]
	o.Value = body[:h.ValueLen:h.ValueLen]
	o.Attributes = nil
	if h.AttributesLen > 0 {
		o.Attributes = body[h.ValueLen:]
	}
	return Valid
}

// VerifyObject reports whether two slices form an intact object that was written at the given
// address. The first holds the header and key, and the second the body. They may come from
// separate READs.
func VerifyObject(head, body []byte, seed uint64, at Place) bool {
	return verifyHead(head, ValueSum(body), seed, at)
}

// VerifyBlockSums is like VerifyObject, for a reader that fetched the object's block checksums
// instead of its value. If it returns true, VerifyBlocks can verify any part of the value.
func VerifyBlockSums(head, sums []byte, seed uint64, at Place) bool {
	return verifyHead(head, SumOfBlockSums(sums), seed, at)
}

func verifyHead(head []byte, valueSum, seed uint64, at Place) bool {
	le := binary.LittleEndian
	sum := objectSum(seed, at, le.Uint64(head[24:]), le.Uint64(head[8:]), le.Uint64(head[16:]), le.Uint64(head[32:]),
		head[HeaderSize:], valueSum)
	return StateWord(0, sum) == WithState(le.Uint64(head), 0) || chaos.Broken(chaos.ChecksumIgnored)
}

// Object returns the object that consists of h, key and value, and has no attributes.
func (h *HeaderInfo) Object(key, value []byte) Object {
	return Object{
		State:   h.State,
		Flags:   h.Flags,
		Version: h.Version,
		Expiry:  h.Expiry,
		ModTime: h.ModTime,
		Key:     key,
		Value:   value,
	}
}
