package layout

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// testRegion is a region that holds a small table followed by objects.
type testRegion struct {
	table     Table
	mem       []byte
	next      uint64 // offset of the next object
	bytesRead uint64 // total bytes returned by testRegion.memory
}

func newTestRegion(buckets, overflow uint32) *testRegion {
	w := &testRegion{
		table: Table{ID: 42, Place: Place{Region: 1, Offset: 64}, Buckets: buckets, Overflow: overflow},
		mem:   aligned(1 << 16),
	}
	w.next = w.table.Offset(buckets + overflow)
	for i := range buckets + overflow {
		w.finish(i, 0, 0)
	}
	return w
}

func (w *testRegion) memory(region uint32, offset, length uint64) []byte {
	if region != 1 || offset > uint64(len(w.mem)) || length > uint64(len(w.mem))-offset {
		return nil
	}
	w.bytesRead += length
	return w.mem[offset : offset+length]
}

func (w *testRegion) finish(bucket uint32, flags uint8, chain uint32) {
	var slots [SlotsPerBucket]Slot
	for i := range slots {
		slots[i] = Slot(LoadWord(w.mem, w.table.Offset(bucket)+8+8*uint64(i)))
	}
	StoreWord(w.mem, w.table.Offset(bucket), BucketHeader(w.table.ID, bucket, flags, chain, &slots))
}

// put writes an object for key and indexes it under the fingerprint of fpKey.
func (w *testRegion) put(bucket uint32, slot int, key, fpKey, value string, st State) Place {
	at := Place{Region: 1, Offset: w.next}
	o := Object{Version: 7, Key: []byte(key), Value: []byte(value)}
	EncodeObject(w.mem[w.next:], testSeed, at, o)
	StoreState(w.mem[w.next:], st)
	size := ClassSize(ClassFor(ObjectSize(len(key), len(value))))
	w.next += uint64(size)
	s := MakeSlot(HashKey(testSeed, []byte(fpKey)).Fingerprint(), ClassFor(size), at)
	StoreWord(w.mem, w.table.Offset(bucket)+8+8*uint64(slot), uint64(s))
	return at
}

func (w *testRegion) query(key string) Answer {
	return DecodeAnswer(AnswerQuery(w.memory, AppendQuery(nil, w.table, testSeed, []byte(key)), nil))
}

func TestAnswerQuery(t *testing.T) {
	w := newTestRegion(1, 2)
	require.Equal(t, AnswerAbsent, w.query("key").Kind)

	at := w.put(0, 3, "key", "key", "value", StateLive)
	require.Equal(t, AnswerFound, w.query("key").Kind, "a hit does not need a valid bucket checksum")
	require.Equal(t, AnswerBusy, w.query("other").Kind, "a miss needs a valid bucket checksum")
	w.finish(0, 0, 0)
	require.Equal(t, AnswerAbsent, w.query("other").Kind)
	got := w.query("key")
	require.Equal(t, at, got.Place)
	o, verdict := DecodeObject(got.Object, testSeed, got.Place)
	require.Equal(t, Valid, verdict)
	require.Equal(t, "value", string(o.Value))

	for _, st := range []State{StateNone, StatePending, StateSuperseded, StateDeleted, StateEvicted, StateDropped, 99} {
		StoreState(w.mem[at.Offset:], st)
		require.Equal(t, AnswerBusy, w.query("key").Kind, "state %d", st)
	}

	w.finish(0, BucketIncomplete, 0)
	require.Equal(t, AnswerIncomplete, w.query("other").Kind)
}

func TestAnswerQueryFollowsTheChain(t *testing.T) {
	w := newTestRegion(1, 2)
	w.finish(0, 0, 2)
	w.finish(2, 0, 1)
	w.put(1, 6, "key", "key", "far away", StateLive)
	w.finish(1, 0, 0)
	require.Equal(t, AnswerFound, w.query("key").Kind)
	require.Equal(t, AnswerAbsent, w.query("other").Kind)
	w.finish(1, BucketIncomplete, 0)
	require.Equal(t, AnswerIncomplete, w.query("other").Kind)
	w.finish(1, 0, 3)
	require.Equal(t, AnswerBusy, w.query("other").Kind, "out-of-range chain link")
	w.finish(1, 0, 2)
	require.Equal(t, AnswerBusy, w.query("other").Kind, "cyclic chain")
}

// A matching fingerprint with a different key does not prove absence: the block may have been
// reused after the bucket was read.
func TestAnswerQueryForeignKeyProvesNothing(t *testing.T) {
	w := newTestRegion(1, 0)
	w.put(0, 0, "other key", "key", "value", StateLive)
	w.finish(0, 0, 0)
	require.Equal(t, AnswerIncomplete, w.query("key").Kind)
}

func TestAnswerQueryRefuses(t *testing.T) {
	w := newTestRegion(1, 0)
	good := AppendQuery(nil, w.table, testSeed, []byte("key"))
	for name, corrupt := range map[string]func(q []byte) []byte{
		"short":               func(q []byte) []byte { return q[:querySize-1] },
		"no key":              func(q []byte) []byte { return q[:querySize] },
		"key too short":       func(q []byte) []byte { return q[:len(q)-1] },
		"key too long":        func(q []byte) []byte { return append(q, 0) },
		"no buckets":          func(q []byte) []byte { copy(q[20:24], make([]byte, 4)); return q },
		"no such region":      func(q []byte) []byte { q[16]++; return q },
		"offset out of range": func(q []byte) []byte { q[15] = 0xff; return q },
		"unaligned offset":    func(q []byte) []byte { q[8] += 8; return q },
		"overflow":            func(q []byte) []byte { q[27] = 0xff; return q },
	} {
		q := corrupt(append([]byte(nil), good...))
		require.Equal(t, AnswerBad, DecodeAnswer(AnswerQuery(w.memory, q, nil)).Kind, name)
	}
}

// The cost of a server-side lookup is bounded even for a forged table.
func TestAnswerQueryIsBounded(t *testing.T) {
	w := newTestRegion(1, 1)
	value := make([]byte, 20000)
	for i := range SlotsPerBucket {
		for _, bucket := range []uint32{0, 1} {
			w.next = 1 << 12
			w.put(bucket, i, "key", "key", string(value), StatePending)
		}
	}
	w.finish(0, 0, 1)
	w.finish(1, 0, 1) // create a cycle
	w.bytesRead = 0
	require.Equal(t, AnswerBusy, w.query("key").Kind)
	require.Less(t, w.bytesRead, uint64(9*21000+maxChainWalk*BucketSize))
}

func TestDecodeAnswerRefuses(t *testing.T) {
	require.Equal(t, Answer{}, DecodeAnswer(nil))
	b := make([]byte, AnswerHeaderSize+4)
	b[0], b[16] = byte(AnswerFound), 5
	require.Equal(t, Answer{}, DecodeAnswer(b))
	b[16] = 4
	require.Len(t, DecodeAnswer(b).Object, 4)
}
