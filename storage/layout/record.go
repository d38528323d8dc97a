package layout

import "encoding/binary"

// Word numbers within a control record.
const (
	WordTerm = iota
	WordServedTerm
	WordConfigID
	WordApplied
	WordLayoutGen
	WordShard
	WordReplica
	WordBootID
	RecordWords
)

// Record is a decoded control record.
type Record struct {
	Term       uint64
	ServedTerm uint64
	ConfigID   uint64
	Applied    uint64
	LayoutGen  uint64
	Shard      uint64
	Replica    uint64
	BootID     uint64
}

// DecodeRecord decodes the first RecordSize bytes of b. ok is false if b is shorter.
func DecodeRecord(b []byte) (r Record, ok bool) {
	if ok = len(b) >= RecordSize; ok {
		r.Decode((*[RecordSize]byte)(b))
	}
	return r, ok
}

// Decode is like DecodeRecord but avoids copying the result.
func (r *Record) Decode(b *[RecordSize]byte) {
	r.Term = binary.LittleEndian.Uint64(b[8*WordTerm:])
	r.ServedTerm = binary.LittleEndian.Uint64(b[8*WordServedTerm:])
	r.ConfigID = binary.LittleEndian.Uint64(b[8*WordConfigID:])
	r.Applied = binary.LittleEndian.Uint64(b[8*WordApplied:])
	r.LayoutGen = binary.LittleEndian.Uint64(b[8*WordLayoutGen:])
	r.Shard = binary.LittleEndian.Uint64(b[8*WordShard:])
	r.Replica = binary.LittleEndian.Uint64(b[8*WordReplica:])
	r.BootID = binary.LittleEndian.Uint64(b[8*WordBootID:])
}

// AppendRecord appends the encoded record to dst.
func AppendRecord(dst []byte, r Record) []byte {
	for _, w := range [RecordWords]uint64{
		r.Term, r.ServedTerm, r.ConfigID, r.Applied, r.LayoutGen, r.Shard, r.Replica, r.BootID,
	} {
		dst = binary.LittleEndian.AppendUint64(dst, w)
	}
	return dst
}
