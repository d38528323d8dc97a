package protoalias

import (
	"bytes"

	"google.golang.org/grpc/encoding"
	grpcproto "google.golang.org/grpc/encoding/proto"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
)

// Codec is a wire-compatible replacement for gRPC's protobuf codec. It copies a large message once
// in each direction and avoids gRPC's buffer pool, which zeroes up to 1 MiB per message. The large
// fields of a received message share one buffer. A mem.BufferSlice is sent as it is.
var Codec encoding.CodecV2 = codec{encoding.GetCodecV2(grpcproto.Name)}

// minCodecBytes is the message size above which Codec stops delegating to gRPC's codec, whose pool
// uses 1 MiB buffers for larger messages.
const minCodecBytes = 32 << 10

type codec struct{ encoding.CodecV2 }

func (c codec) Marshal(v any) (mem.BufferSlice, error) {
	if encoded, ok := v.(mem.BufferSlice); ok {
		return encoded, nil
	}
	m, ok := v.(proto.Message)
	if !ok || proto.Size(m) <= minCodecBytes {
		return c.CodecV2.Marshal(v)
	}
	encoded, err := marshalSized(m)
	if len(encoded) == 1 { // an aliased field would follow a buffer with its tag
		return encoded, err
	}
	// Copy the encoded message, because gRPC may still be sending after the caller has reused its
	// buffers.
	return mem.BufferSlice{mem.SliceBuffer(join(encoded))}, err
}

func (c codec) Unmarshal(data mem.BufferSlice, v any) error {
	if f, ok := v.(FieldFunc); ok {
		return f.split(Parts(data))
	}
	if p, ok := v.(*Pooled); ok {
		return p.unmarshal(data)
	}
	m, ok := v.(proto.Message)
	if !ok || data.Len() <= minCodecBytes {
		return c.CodecV2.Unmarshal(data, v)
	}
	proto.Reset(m)
	return Unmarshal(join(data), m)
}

// join is like mem.BufferSlice.Materialize but does not zero the new buffer first.
func join(s mem.BufferSlice) []byte { return bytes.Join(Parts(s), nil) }

// Parts returns the contents of the buffers without copying them.
func Parts(s mem.BufferSlice) [][]byte {
	parts := make([][]byte, len(s))
	for i, b := range s {
		parts[i] = b.ReadOnlyData()
	}
	return parts
}

// Lend returns a Codec that does not copy a field whose value is the contents of b. It gives gRPC a
// reference to b instead, because gRPC may still be sending after a call has returned. The caller
// must hold its own reference during the call, and must never modify b or the message's other large
// fields.
func Lend(b mem.Buffer) encoding.CodecV2 { return lender{Codec, b} }

type lender struct {
	encoding.CodecV2
	lent mem.Buffer
}

func (l lender) Marshal(v any) (mem.BufferSlice, error) {
	encoded, err := Marshal(v.(proto.Message))
	if err != nil {
		return nil, err
	}
	lent := l.lent.ReadOnlyData()
	for i, part := range Parts(encoded) {
		if len(part) == len(lent) && &part[0] == &lent[0] {
			l.lent.Ref()
			encoded[i] = l.lent
		}
	}
	return encoded, nil
}
