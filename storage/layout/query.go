package layout

import "encoding/binary"

// A query is a lookup that the server runs in its own memory for a client (see rdma.Querier). It
// replaces a chain of dependent READs with one round trip. The client validates the answer just as
// it would validate READs.

// AnswerKind is the outcome of a server-side lookup.
type AnswerKind uint8

const (
	// AnswerBad means that the lookup request was malformed or out of bounds.
	AnswerBad AnswerKind = iota
	// AnswerFound means that the answer contains the key's live object.
	AnswerFound
	// AnswerAbsent means that the key does not exist: it is not in its bucket chain, and no bucket
	// in the chain is marked incomplete.
	AnswerAbsent
	// AnswerIncomplete means that the key was not found but may exist: a bucket is incomplete, or a
	// slot with the key's fingerprint points to another key.
	AnswerIncomplete
	// AnswerBusy means that the lookup raced with a write and should be retried.
	AnswerBusy
)

const (
	querySize = 40
	// AnswerHeaderSize is the number of bytes before the object in an answer.
	AnswerHeaderSize = 24

	// maxChainWalk and maxObjectReads limit the cost of a server-side lookup. The client supplies
	// the table's address, so it could otherwise store a forged table inside a value and make the
	// server copy gigabytes.
	maxChainWalk   = 64
	maxObjectReads = 8
)

// AppendQuery appends to dst a request to look up the key in index table t. seed is the cluster's
// hash seed.
func AppendQuery(dst []byte, t Table, seed uint64, key []byte) []byte {
	dst = binary.LittleEndian.AppendUint64(dst, t.ID)
	dst = binary.LittleEndian.AppendUint64(dst, t.Place.Offset)
	dst = binary.LittleEndian.AppendUint32(dst, t.Place.Region)
	dst = binary.LittleEndian.AppendUint32(dst, t.Buckets)
	dst = binary.LittleEndian.AppendUint32(dst, t.Overflow)
	dst = binary.LittleEndian.AppendUint32(dst, uint32(len(key)))
	dst = binary.LittleEndian.AppendUint64(dst, seed)
	return append(dst, key...)
}

// Answer is the response to a server-side lookup.
type Answer struct {
	Kind   AnswerKind
	Place  Place
	Object []byte // the encoded object, if Kind is AnswerFound
}

// DecodeAnswer decodes b, which the result aliases. Truncated input yields AnswerBad.
func DecodeAnswer(b []byte) Answer {
	if len(b) < AnswerHeaderSize {
		return Answer{}
	}
	a := Answer{
		Kind:  AnswerKind(b[0]),
		Place: Place{Region: binary.LittleEndian.Uint32(b[4:]), Offset: binary.LittleEndian.Uint64(b[8:])},
	}
	n := uint64(binary.LittleEndian.Uint32(b[16:]))
	if a.Kind == AnswerFound {
		if n > uint64(len(b)-AnswerHeaderSize) {
			return Answer{}
		}
		a.Object = b[AnswerHeaderSize:][:n:n]
	}
	return a
}

// Memory returns the bytes at [offset, offset+length) of a region, or nil if they are out of
// bounds. They may be modified concurrently.
type Memory func(region uint32, offset, length uint64) []byte

// AnswerQuery executes an encoded lookup request and appends the response to dst.
func AnswerQuery(mem Memory, query, dst []byte) []byte {
	start := len(dst)
	var header [AnswerHeaderSize]byte
	l := lookup{mem: mem, dst: append(dst, header[:]...), complete: true}
	kind := AnswerBad
	if l.parse(query) {
		kind = l.walk()
	}
	head := l.dst[start:]
	head[0] = byte(kind)
	if kind == AnswerFound {
		binary.LittleEndian.PutUint32(head[4:], l.found.Region)
		binary.LittleEndian.PutUint64(head[8:], l.found.Offset)
		binary.LittleEndian.PutUint32(head[16:], uint32(len(head)-AnswerHeaderSize))
	}
	return l.dst
}

// lookup holds the state of a server-side lookup in progress.
type lookup struct {
	mem   Memory
	table Table
	seed  uint64
	key   []byte
	dst   []byte // answer so far

	found    Place
	objects  int  // number of objects examined
	complete bool // the buckets read so far can prove that a key is absent
	busy     bool // a concurrent write was detected
}

func (l *lookup) parse(query []byte) bool {
	if len(query) < querySize {
		return false
	}
	l.table = Table{
		ID:       binary.LittleEndian.Uint64(query),
		Place:    Place{Offset: binary.LittleEndian.Uint64(query[8:]), Region: binary.LittleEndian.Uint32(query[16:])},
		Buckets:  binary.LittleEndian.Uint32(query[20:]),
		Overflow: binary.LittleEndian.Uint32(query[24:]),
	}
	keyLen := binary.LittleEndian.Uint32(query[28:])
	l.seed = binary.LittleEndian.Uint64(query[32:])
	l.key = query[querySize:]
	t := l.table
	return t.Buckets > 0 && t.Overflow <= MaxOverflow && t.Place.Offset%BucketSize == 0 &&
		keyLen > 0 && keyLen <= MaxKeySize && uint64(keyLen) == uint64(len(l.key))
}

// walk searches the key's chain of index buckets.
func (l *lookup) walk() AnswerKind {
	h := HashKey(l.seed, l.key)
	number := h.HomeBucket(l.table.Buckets)
	var line [BucketSize]byte
	for range maxChainWalk {
		raw := l.mem(l.table.Place.Region, l.table.Offset(number), BucketSize)
		if len(raw) < BucketSize {
			return AnswerBad
		}
		CopyWords(line[:], raw)
		b := DecodeBucket(line[:], l.table.ID, number)
		l.complete = l.complete && b.Complete()
		l.busy = l.busy || !b.Valid
		if l.scan(&b, h.Fingerprint()) {
			return AnswerFound
		}
		next, ok := l.table.Next(b.Chain)
		if !ok {
			// An out-of-range link indicates a concurrent write.
			return l.verdict(l.busy || b.Chain != 0)
		}
		number = next
	}
	return AnswerBusy
}

func (l *lookup) verdict(busy bool) AnswerKind {
	switch {
	case busy:
		return AnswerBusy
	case l.complete:
		return AnswerAbsent
	default:
		return AnswerIncomplete
	}
}

// scan checks the slots with fingerprint fp and reports whether it found the key.
func (l *lookup) scan(b *Bucket, fp uint16) bool {
	for _, s := range b.Slots {
		if s == 0 || s.Fingerprint() != fp {
			continue
		}
		l.objects++
		if l.objects > maxObjectReads {
			l.busy = true
			return false
		}
		from := len(l.dst)
		switch l.appendObject(s) {
		case AnswerFound:
			l.found = s.Place()
			return true
		case AnswerIncomplete:
			l.complete = false
		default:
			l.busy = true
		}
		l.dst = l.dst[:from]
	}
	return false
}

// appendObject copies the object in slot s to the answer and returns AnswerFound if it is the key's
// live object. Another key's object yields AnswerIncomplete, because a fingerprint collision is
// indistinguishable from a reused block. Anything else yields AnswerBusy.
func (l *lookup) appendObject(s Slot) AnswerKind {
	at := s.Place()
	head := l.mem(at.Region, at.Offset, HeaderSize)
	if len(head) < HeaderSize {
		return AnswerBusy
	}
	var h [HeaderSize]byte
	CopyWords(h[:], head)
	info, _ := PeekHeader(h[:])
	if !info.plausible() || info.Size() > ClassSize(s.Class()) {
		return AnswerBusy
	}
	size := info.Size()
	raw := l.mem(at.Region, at.Offset, uint64(size))
	if len(raw) < size {
		return AnswerBusy
	}
	// Compare the key first to avoid copying another key's value.
	from, keyEnd := len(l.dst), HeaderSize+info.KeyLen
	l.dst = append(append(l.dst, h[:]...), raw[HeaderSize:keyEnd]...)
	if string(l.dst[from+HeaderSize:]) != string(l.key) {
		return AnswerIncomplete
	}
	l.dst = append(l.dst, raw[keyEnd:size]...)
	o, verdict := DecodeObject(l.dst[from:], l.seed, at)
	if verdict != Valid || o.State != StateLive {
		return AnswerBusy
	}
	return AnswerFound
}
