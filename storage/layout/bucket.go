package layout

import (
	"encoding/binary"
	"fmt"

	"github.com/kvd-io/kvd/internal/base/chaos"
)

// Slot is an index entry that points to an object. The zero Slot is empty.
type Slot uint64

// MakeSlot encodes an index entry. It panics unless at.Region is from 1 to MaxRegion, and at.Offset
// is a multiple of Unit below MaxRegionSize.
func MakeSlot(fp uint16, c Class, at Place) Slot {
	if at.Region == 0 || at.Region > MaxRegion || at.Offset >= MaxRegionSize || at.Offset%Unit != 0 {
		panic(fmt.Sprintf("layout: an index slot cannot address offset %d of region %d", at.Offset, at.Region))
	}
	return Slot(at.Offset/Unit | uint64(at.Region)<<24 | uint64(c)<<40 | uint64(fp)<<48)
}

func (s Slot) Fingerprint() uint16 { return uint16(s >> 48) }
func (s Slot) Class() Class        { return Class(s >> 40) }
func (s Slot) Place() Place {
	return Place{Region: uint32(s>>24) & MaxRegion, Offset: uint64(s&(1<<24-1)) * Unit}
}

// Bucket flags.
const (
	// BucketIncomplete means that a key in this chain may exist only in the engine. The flag is
	// never cleared.
	BucketIncomplete uint8 = 1 << 0
)

// MaxChain is the largest value of Bucket.Chain.
const MaxChain = 1<<24 - 1

// MaxOverflow is the largest number of overflow buckets of a table.
const MaxOverflow = MaxChain - 1

// Bucket is a decoded index bucket.
type Bucket struct {
	// Valid is set if the checksum matched. An invalid bucket can still locate an object but cannot
	// prove that a key is absent.
	Valid bool
	Flags uint8
	// Chain is the number of the next overflow bucket plus one; 0 ends the chain.
	Chain uint32
	Slots [SlotsPerBucket]Slot
}

// Complete reports whether the bucket can be used to prove that a key is absent.
func (b *Bucket) Complete() bool { return b.Valid && b.Flags&BucketIncomplete == 0 }

func bucketSum(tableID uint64, number uint32, flags uint8, chain uint32, slots *[SlotsPerBucket]Slot) uint32 {
	h := mix(tableID, uint64(number)|uint64(chain)<<32)
	h = mix(h, uint64(flags))
	for _, s := range slots {
		h = mix(h, uint64(s))
	}
	return uint32(h)
}

// BucketHeader encodes the first word of a bucket with the given slots. The number parameter is the
// bucket's position in the table, where overflow buckets follow home buckets. It panics if chain
// exceeds MaxChain.
func BucketHeader(tableID uint64, number uint32, flags uint8, chain uint32, slots *[SlotsPerBucket]Slot) uint64 {
	if chain > MaxChain {
		panic(fmt.Sprintf("layout: chain link %d exceeds %d", chain, MaxChain))
	}
	return uint64(bucketSum(tableID, number, flags, chain, slots)) | uint64(chain)<<32 | uint64(flags)<<56
}

// DecodeBucket decodes the first BucketSize bytes of b. If b is shorter, the result is empty and
// invalid.
func DecodeBucket(b []byte, tableID uint64, number uint32) Bucket {
	var k Bucket
	if len(b) < BucketSize {
		return k
	}
	w := binary.LittleEndian.Uint64(b)
	k.Chain = uint32(w>>32) & MaxChain
	k.Flags = uint8(w >> 56)
	for i := range k.Slots {
		k.Slots[i] = Slot(binary.LittleEndian.Uint64(b[8+8*i:]))
	}
	k.Valid = uint32(w) == bucketSum(tableID, number, k.Flags, k.Chain, &k.Slots) || chaos.Broken(chaos.BucketSumIgnored)
	return k
}

// Table describes the location and size of an index.
type Table struct {
	ID       uint64 // random identifier, or 0 if there is no table
	Place    Place
	Buckets  uint32 // number of home buckets, to which keys hash directly
	Overflow uint32 // overflow buckets, stored after the home buckets
}

// Size returns the table's size in bytes.
func (t Table) Size() uint64 { return (uint64(t.Buckets) + uint64(t.Overflow)) * BucketSize }

// Offset returns a bucket's byte offset in the table's region.
func (t Table) Offset(number uint32) uint64 { return t.Place.Offset + uint64(number)*BucketSize }

// Next returns the bucket number for a chain link. ok is false if the link ends the chain or is out
// of range.
func (t Table) Next(chain uint32) (number uint32, ok bool) {
	if chain == 0 || chain > t.Overflow {
		return 0, false
	}
	return t.Buckets + chain - 1, true
}
