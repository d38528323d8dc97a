package peer

import (
	"fmt"
	"slices"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/raft"
)

// This file encodes and decodes the common fields of a RaftBatch by hand, for speed. Every
// replicated write causes at least four Raft messages, and the generated protobuf code would
// allocate each of their optional integers separately and copy the entries at every level of
// nesting.

const (
	// These are the protobuf field numbers of the fields named on the right.
	messagesField  = 3 // RaftBatch.messages
	heartbeatField = 4 // RaftBatch.heartbeat
	stampField     = 5 // RaftBatch.stamp
	progressField  = 1 // Stamp.progress
	clockField     = 2 // Stamp.clock_unix_ms
	groupField     = 1 // GroupMessage.group
	messageField   = 2 // GroupMessage.message
	quiesceField   = 3 // GroupMessage.quiesce
	entriesField   = 7 // raftpb.Message.entries
	dataField      = 4 // raftpb.Entry.Data

	// envelopeBytes is an upper bound on the number of bytes that appendEnvelope appends.
	envelopeBytes = 40
	// minSharedBytes is the minimum size of entry data that an encoded batch references instead of
	// copying.
	minSharedBytes = 4 << 10
)

// encode encodes a prefix of msgs as a RaftBatch and returns the number of messages encoded, which
// is at least 1. It stops once the batch reaches the size limit in bytes. Two encoded batches can
// be merged by concatenating them. The data of large entries is immutable, so the result references
// it without copying.
func encode(msgs []raft.GroupMessage, limit int) (batch mem.BufferSlice, n int) {
	large := func(e *raftpb.Entry) bool { return len(e.GetData()) >= minSharedBytes }
	sizes, total := make([]int, 0, 64), 0
	for ; n < len(msgs) && total < max(limit, 1) && !slices.ContainsFunc(msgs[n].Message.GetEntries(), large); n++ {
		sizes = append(sizes, proto.Size(msgs[n].Message))
		total += envelopeBytes + sizes[n]
	}
	if n == 0 {
		message := must(protoalias.Marshal(msgs[0].Message))
		return append(mem.BufferSlice{mem.SliceBuffer(appendEnvelope(nil, msgs[0], message.Len()))}, message...), 1
	}
	buf := protoalias.Buffers.Get(total)
	*buf = (*buf)[:0]
	for i, m := range msgs[:n] {
		*buf = must(proto.MarshalOptions{UseCachedSize: true}.MarshalAppend(appendEnvelope(*buf, m, sizes[i]), m.Message))
	}
	return mem.BufferSlice{mem.NewBuffer(buf, protoalias.Buffers)}, n
}

// appendEnvelope appends the bytes of a RaftBatch that precede m.Message, which has the given size.
func appendEnvelope(b []byte, m raft.GroupMessage, size int) []byte {
	inner := appendHeader(make([]byte, 0, envelopeBytes), groupField, protowire.VarintType, uint64(m.Group))
	inner = appendHeader(inner, quiesceField, protowire.VarintType, m.Quiesce)
	inner = appendHeader(inner, messageField, protowire.BytesType, uint64(size))
	return append(appendHeader(b, messagesField, protowire.BytesType, uint64(len(inner)+size)), inner...)
}

// appendHeader appends a field's tag, followed by its value or length.
func appendHeader(b []byte, field protowire.Number, t protowire.Type, v uint64) []byte {
	return protowire.AppendVarint(protowire.AppendTag(b, field, t), v)
}

func must[T any](encoded T, err error) T {
	if err != nil {
		panic(fmt.Sprintf("peer: encode raft message: %v", err))
	}
	return encoded
}

// decode decodes a GroupMessage. The data of its entries aliases b.
func decode(b []byte) (raft.GroupMessage, error) {
	var ints [quiesceField + 1]uint64
	var message []byte
	_, err := scan(b, ints[:], messageField, func(b []byte) error { message = b; return nil })
	gm := raft.GroupMessage{Group: raft.GroupID(ints[groupField]), Quiesce: ints[quiesceField]}
	if err == nil {
		gm.Message, err = decodeMessage(message)
	}
	return gm, err
}

func decodeMessage(b []byte) (*raftpb.Message, error) {
	m := new(struct {
		raftpb.Message
		typ  raftpb.MessageType
		ints [9]uint64
	})
	other, err := scan(b, m.ints[:], entriesField, func(b []byte) error {
		e, err := decodeEntry(b)
		m.Entries = append(m.Entries, e)
		return err
	})
	if other {
		return &m.Message, proto.Unmarshal(b, &m.Message)
	}
	v := &m.ints
	m.typ = raftpb.MessageType(v[1])
	m.Type = &m.typ
	m.To = &v[2]
	m.From = &v[3]
	m.Term = &v[4]
	m.LogTerm = &v[5]
	m.Index = &v[6]
	m.Commit = &v[8]
	return &m.Message, err
}

func decodeEntry(b []byte) (*raftpb.Entry, error) {
	e := new(struct {
		raftpb.Entry
		typ  raftpb.EntryType
		ints [4]uint64
	})
	other, err := scan(b, e.ints[:], dataField, func(b []byte) error { e.Data = b; return nil })
	if other {
		return &e.Entry, proto.Unmarshal(b, &e.Entry)
	}
	e.typ = raftpb.EntryType(e.ints[1])
	e.Type = &e.typ
	e.Term = &e.ints[2]
	e.Index = &e.ints[3]
	return &e.Entry, err
}

// scan stores the integer fields of an encoded message in ints, by field number, and calls f for
// each value of bytesField. It reports whether the message has any other field.
func scan(b []byte, ints []uint64, bytesField protowire.Number, f func([]byte) error) (other bool, err error) {
	for len(b) > 0 && err == nil {
		number, typ, n := protowire.ConsumeTag(b)
		if n < 0 {
			return false, protowire.ParseError(n)
		}
		b = b[n:]
		switch {
		case typ == protowire.VarintType && int(number) < len(ints):
			ints[number], n = protowire.ConsumeVarint(b)
		case typ == protowire.BytesType && number == bytesField:
			var value []byte
			value, n = protowire.ConsumeBytes(b)
			err = f(slices.Clip(value))
		default:
			other = true
			n = protowire.ConsumeFieldValue(number, typ, b)
		}
		if n < 0 {
			return false, protowire.ParseError(n)
		}
		b = b[n:]
	}
	return other, err
}
