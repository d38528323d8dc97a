package index

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"math"
	"slices"
	"sort"
	"strings"

	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/internal/base/compat"
)

const (
	// A block ends with the record that takes it to blockSize.
	blockSize    = 4 << 10
	maxBlockSize = 64 << 10
	maxLevel     = 64
	// maxFieldSize limits keys and versions, so that any two records fit in a block.
	maxFieldSize = 8 << 10
	// restartInterval is the number of entries from one restart point to the next.
	restartInterval = 16

	// markersFlag is set in the level of a leaf that has markers or skipped names.
	markersFlag = 0x80

	restartSize  = 2
	trailerSize  = 2 // the number of restart offsets, and the level
	checksumSize = 8
	footerSize   = 32 + checksumSize

	// minEntrySize is the size of an entry whose key adds one byte to the previous one.
	minEntrySize = 6
	// maxRecordSize bounds a record: a key, a version and its integers.
	maxRecordSize = 2*maxFieldSize + 128
)

// These conversions do not compile unless every block that a Writer can produce fits the format.
const (
	_ = uint16(blockSize)                                 // the offset of a restart point
	_ = uint8(blockSize / minEntrySize / restartInterval) // their number
	_ = uint(maxBlockSize - 2*maxRecordSize - math.MaxUint8*restartSize - trailerSize)
)

// extent is the place of a block in its index, and the checksum of the bytes there.
type extent struct {
	offset   int64
	length   int
	checksum uint64
}

func (e extent) end() int64 { return e.offset + int64(e.length) }

// child is a record of an inner block.
type child struct {
	extent
	first   string
	summary Summary
}

// A footer ends an index.
type footer struct {
	base urlHash
	root extent
}

func encodeFooter(f footer) []byte {
	b := binary.LittleEndian.AppendUint64(nil, uint64(f.base))
	b = binary.LittleEndian.AppendUint64(b, uint64(f.root.offset))
	b = binary.LittleEndian.AppendUint64(b, f.root.checksum)
	b = binary.LittleEndian.AppendUint32(b, uint32(f.root.length))
	b = binary.LittleEndian.AppendUint32(b, compat.Index.Max)
	return binary.LittleEndian.AppendUint64(b, xxh3.Hash(b))
}

// decodeFooter verifies and returns the footer that is stored at an offset.
func decodeFooter(b []byte, offset int64) (footer, error) {
	const end = footerSize - checksumSize
	if binary.LittleEndian.Uint64(b[end:]) != xxh3.Hash(b[:end]) {
		return footer{}, fmt.Errorf("%w: wrong checksum in the footer", ErrDamaged)
	}
	if err := compat.Index.Check("the index", binary.LittleEndian.Uint32(b[28:])); err != nil {
		return footer{}, err
	}
	root := extent{
		offset:   int64(binary.LittleEndian.Uint64(b[8:])),
		checksum: binary.LittleEndian.Uint64(b[16:]),
		length:   int(binary.LittleEndian.Uint32(b[24:])),
	}
	if !root.precedes(offset) {
		return footer{}, malformed(offset)
	}
	return footer{base: urlHash(binary.LittleEndian.Uint64(b)), root: root}, nil
}

func malformed(offset int64) error {
	return fmt.Errorf("%w: the block at offset %d is malformed", ErrDamaged, offset)
}

// blockBuilder encodes the records of one block.
type blockBuilder struct {
	buf      []byte
	restarts []byte // encoded
	records  int
	first    string
	last     string
	lastTime int64
	summary  Summary
	flags    byte
}

func (b *blockBuilder) addKey(key string) {
	if b.records == 0 {
		b.first = key
	}
	shared := sharedLength(key, b.last)
	b.buf = binary.AppendUvarint(b.buf, uint64(shared))
	b.buf = binary.AppendUvarint(b.buf, uint64(len(key)-shared))
	b.buf = append(b.buf, key[shared:]...)
	b.last = key
	b.records++
}

func (b *blockBuilder) addEntry(e Entry, base urlHash) {
	if b.records > 0 && b.records%restartInterval == 0 {
		b.restarts = binary.LittleEndian.AppendUint16(b.restarts, uint16(len(b.buf)))
		b.last = ""
		b.lastTime = 0
	}
	b.addKey(e.Key)
	b.buf = binary.AppendUvarint(b.buf, uint64(e.Size))
	b.buf = binary.AppendVarint(b.buf, e.ModTime-b.lastTime)
	b.buf = appendVersion(b.buf, e.Version)
	b.lastTime = e.ModTime
	if e.IsMarker() || e.IsSkipped() {
		b.flags |= markersFlag
	}
	b.summary = b.summary.Add(e.summary(base))
}

func (b *blockBuilder) addChild(c child) {
	b.addKey(c.first)
	b.buf = binary.AppendUvarint(b.buf, uint64(c.offset))
	if c.summary.Skipped > 0 {
		b.buf = append(b.buf, 0) // no block has this length
		b.buf = binary.AppendUvarint(b.buf, uint64(c.summary.Skipped))
	}
	for _, n := range []int64{int64(c.length), c.summary.Objects, c.summary.Bytes} {
		b.buf = binary.AppendUvarint(b.buf, uint64(n))
	}
	for _, word := range c.summary.Hash {
		b.buf = binary.LittleEndian.AppendUint64(b.buf, word)
	}
	b.buf = binary.LittleEndian.AppendUint64(b.buf, c.checksum)
	b.summary = b.summary.Add(c.summary)
}

// finish returns the encoded block. The builder must be reset afterward.
func (b *blockBuilder) finish(level int) []byte {
	payload := append(b.buf, b.restarts...)
	return append(payload, byte(len(b.restarts)/restartSize), byte(level)|b.flags)
}

// full requires two records, so that each level is smaller than the one below.
func (b *blockBuilder) full() bool { return len(b.buf) >= blockSize && b.records >= 2 }

func appendVersion(b []byte, version string) []byte {
	digits := 0
	for digits < len(version) && isHex(version[digits]) {
		digits++
	}
	packed := digits / 2
	rest := version[2*packed:]
	header := uint64(packed) << 1
	if rest != "" {
		header |= 1
	}
	b = binary.AppendUvarint(b, header)
	b, _ = hex.AppendDecode(b, []byte(version[:2*packed])) // the digits were checked above
	if rest != "" {
		b = binary.AppendUvarint(b, uint64(len(rest)))
		b = append(b, rest...)
	}
	return b
}

func isHex(c byte) bool { return ('0' <= c && c <= '9') || ('a' <= c && c <= 'f') }

// decoder reads the fields of a block's records. After a malformed field it sets failed and returns
// zero values.
type decoder struct {
	rest   []byte
	key    []byte // of the current record
	failed bool
}

func (d *decoder) fail() {
	d.failed = true
	d.rest = nil
}

func (d *decoder) count() int64 {
	v, n := binary.Uvarint(d.rest)
	if n <= 0 || v > math.MaxInt64 {
		d.fail()
		return 0
	}
	d.rest = d.rest[n:]
	return int64(v)
}

func (d *decoder) delta() int64 {
	v, n := binary.Varint(d.rest)
	if n <= 0 {
		d.fail()
		return 0
	}
	d.rest = d.rest[n:]
	return v
}

func (d *decoder) bytes(n int64) []byte {
	if n > int64(len(d.rest)) {
		d.fail()
		return nil
	}
	b := d.rest[:n]
	d.rest = d.rest[n:]
	return b
}

func (d *decoder) word() uint64 {
	if b := d.bytes(8); b != nil {
		return binary.LittleEndian.Uint64(b)
	}
	return 0
}

// nextKey starts the next record. It returns false at the end of the block.
func (d *decoder) nextKey() bool {
	if len(d.rest) == 0 {
		return false
	}
	shared := d.count()
	suffix := d.bytes(d.count())
	if shared > int64(len(d.key)) {
		d.fail()
		return false
	}
	d.key = append(d.key[:shared], suffix...)
	return !d.failed
}

// leafCursor steps through the entries of a leaf without allocating them.
type leafCursor struct {
	decoder
	position               int64 // of the next entry in the leaf
	size, modTime          int64
	versionHex, versionEnd []byte
}

// seek moves the cursor to before the entry at a restart point of a leaf.
func (c *leafCursor) seek(leaf *block, restart int) {
	*c = leafCursor{decoder: decoder{rest: leaf.records, key: c.key[:0]}, position: int64(restart) * restartInterval}
	if restart > 0 {
		offset := binary.LittleEndian.Uint16(leaf.restarts[(restart-1)*restartSize:])
		c.bytes(int64(offset))
	}
}

// seekKey moves the cursor to the first entry whose key is at least key. It returns false if there
// is none.
func (c *leafCursor) seekKey(leaf *block, key string) bool {
	restart := sort.Search(leaf.lastRestart(), func(i int) bool {
		c.seek(leaf, i+1)
		return !c.nextKey() || string(c.key) > key
	})
	c.seek(leaf, restart)
	for c.next() {
		if string(c.key) >= key {
			return true
		}
	}
	return false
}

// seekPosition moves the cursor to the leaf's nth object. It returns false if there is none.
func (c *leafCursor) seekPosition(leaf *block, n int64) bool {
	if n < 0 || n/restartInterval > int64(leaf.lastRestart()) {
		return false
	}
	if leaf.hasMarkers {
		c.seek(leaf, 0) // the positions of the restart points are unknown
	} else {
		c.seek(leaf, int(n/restartInterval))
	}
	for c.next() {
		if leaf.hasMarkers && (bytes.HasSuffix(c.key, []byte("/")) || bytes.HasSuffix(c.key, []byte(skippedMark))) {
			n++
		}
		if c.position > n {
			return true
		}
	}
	return false
}

func (c *leafCursor) next() bool {
	if !c.nextKey() {
		return false
	}
	if c.position%restartInterval == 0 {
		c.modTime = 0
	}
	c.position++
	c.size = c.count()
	c.modTime += c.delta()
	header := c.count()
	c.versionHex = c.bytes(header >> 1)
	c.versionEnd = nil
	if header&1 != 0 {
		c.versionEnd = c.bytes(c.count())
	}
	return !c.failed
}

func (c *leafCursor) entry() Entry {
	version := hex.AppendEncode(make([]byte, 0, 64), c.versionHex)
	version = append(version, c.versionEnd...)
	return Entry{Key: string(c.key), Size: c.size, ModTime: c.modTime, Version: string(version)}
}

// block is a verified block. It is immutable.
type block struct {
	offset int64
	level  int
	// records holds the entries of a leaf. They stay encoded, because most lookups need only one.
	records []byte
	// restarts holds the offsets in records of the restart points after the first.
	restarts   []byte
	hasMarkers bool
	// children holds the records of an inner block, and before[i] summarizes children[:i].
	children []child
	before   []Summary
	// All first keys of the children start with prefix, and abbreviated[i] stands for the rest of
	// children[i].first. Searching these few cache lines is faster than following the keys.
	prefix      string
	abbreviated []uint64
	memory      int // approximate bytes in use
}

// childMemory is the size of an element each of block.children, block.before and block.abbreviated.
const childMemory = 128

// decodeBlock verifies and decodes the block at an extent. It does not retain payload.
func decodeBlock(payload []byte, at extent) (*block, error) {
	offset := at.offset
	if xxh3.Hash(payload) != at.checksum {
		return nil, fmt.Errorf("%w: wrong checksum in the block at offset %d", ErrDamaged, offset)
	}
	trailer := len(payload) - trailerSize
	if trailer < 0 || int(payload[trailer])*restartSize > trailer {
		return nil, malformed(offset)
	}
	end := trailer - int(payload[trailer])*restartSize
	b := &block{offset: offset, level: int(payload[trailer+1] &^ markersFlag)}
	if b.level == 0 {
		payload = bytes.Clone(payload)
		b.memory = len(payload)
		b.records = payload[:end]
		b.restarts = payload[end:trailer]
		b.hasMarkers = payload[trailer+1]&markersFlag != 0
		return b, nil
	}
	var total Summary
	d := decoder{rest: payload[:end]}
	for d.nextKey() {
		c := child{first: string(d.key)}
		c.offset = d.count()
		c.length = int(d.count())
		if c.length == 0 {
			c.summary.Skipped = d.count()
			c.length = int(d.count())
		}
		c.summary.Objects = d.count()
		c.summary.Bytes = d.count()
		c.summary.Hash = [2]uint64{d.word(), d.word()}
		c.checksum = d.word()
		b.children = append(b.children, c)
		b.before = append(b.before, total)
		b.memory += len(c.first)
		total = total.Add(c.summary)
	}
	if d.failed || len(b.children) == 0 || b.level > maxLevel {
		return nil, malformed(offset)
	}
	// A large index has gigabytes of inner blocks, so they keep no spare capacity.
	b.children = slices.Clone(b.children)
	b.before = slices.Clone(b.before)
	b.memory += childMemory * len(b.children)
	b.prefix = b.children[0].first
	for _, c := range b.children {
		b.prefix = b.prefix[:sharedLength(b.prefix, c.first)]
	}
	b.abbreviated = make([]uint64, len(b.children))
	for i, c := range b.children {
		b.abbreviated[i] = abbreviate(c.first[len(b.prefix):])
	}
	return b, nil
}

// sharedLength returns the length of the common prefix of a and b.
func sharedLength(a, b string) int {
	n := 0
	for n < min(len(a), len(b)) && a[n] == b[n] {
		n++
	}
	return n
}

// abbreviate maps keys to numbers so that a < b implies abbreviate(a) <= abbreviate(b), like Pebble's
// AbbreviatedKey.
func abbreviate(key string) uint64 {
	var head [8]byte
	copy(head[:], key)
	return binary.BigEndian.Uint64(head[:])
}

func (b *block) lastRestart() int { return len(b.restarts) / restartSize }

// childForKey returns the position of the only child that can hold key.
func (b *block) childForKey(key string) int {
	rest, hasPrefix := strings.CutPrefix(key, b.prefix)
	short := abbreviate(rest)
	after := sort.Search(len(b.children), func(i int) bool {
		if hasPrefix && b.abbreviated[i] != short {
			return b.abbreviated[i] > short
		}
		return b.children[i].first > key
	})
	return max(after-1, 0)
}

// childForPosition returns the position of the child that holds the block's nth entry.
func (b *block) childForPosition(n int64) int {
	after := sort.Search(len(b.children), func(i int) bool { return b.before[i].Objects > n })
	return max(after-1, 0)
}
