package protoalias

import (
	"slices"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// Marshal encodes m as a sequence of buffers. They alias m's large bytes fields, which must not be
// modified while the buffers are in use.
func Marshal(m proto.Message) (mem.BufferSlice, error) {
	proto.Size(m)
	return marshalSized(m)
}

// sized reuses the sizes that proto.Size has stored in a message and in all messages inside it. For a
// message with thousands of small elements, computing them takes about as long as encoding.
var sized = proto.MarshalOptions{UseCachedSize: true}

// marshalSized is like Marshal for a message that has not changed since a call to proto.Size.
func marshalSized(m proto.Message) (out mem.BufferSlice, err error) {
	if sized.Size(m) >= minBytes {
		rest := m.ProtoReflect().New()
		rest.SetUnknown(m.ProtoReflect().GetUnknown())
		for fd, v := range m.ProtoReflect().Range {
			if !canAlias(fd) || !isLarge(fd, v) {
				rest.Set(fd, v)
			} else if out, err = appendValue(out, fd, v); err != nil {
				return nil, err
			}
		}
		m = rest.Interface()
	}
	b, err := sized.Marshal(m)
	if len(b) > 0 {
		out = append(out, mem.SliceBuffer(b))
	}
	return out, err
}

// isLarge reports whether v, or any element of it, is large enough to reference instead of copy.
func isLarge(fd protoreflect.FieldDescriptor, v protoreflect.Value) bool {
	if fd.Kind() == protoreflect.BytesKind {
		return len(v.Bytes()) >= minBytes
	}
	return slices.ContainsFunc(messages(fd, v), func(m proto.Message) bool { return sized.Size(m) >= minBytes })
}

func messages(fd protoreflect.FieldDescriptor, v protoreflect.Value) []proto.Message {
	if !fd.IsList() {
		return []proto.Message{v.Message().Interface()}
	}
	all := make([]proto.Message, v.List().Len())
	for i := range all {
		all[i] = v.List().Get(i).Message().Interface()
	}
	return all
}

func appendValue(out mem.BufferSlice, fd protoreflect.FieldDescriptor, v protoreflect.Value) (mem.BufferSlice, error) {
	if fd.Kind() == protoreflect.BytesKind {
		return AppendField(out, fd.Number(), mem.BufferSlice{mem.SliceBuffer(v.Bytes())}), nil
	}
	for _, m := range messages(fd, v) {
		encoded, err := marshalSized(m)
		if err != nil {
			return nil, err
		}
		out = AppendField(out, fd.Number(), encoded)
	}
	return out, nil
}

// AppendField appends a bytes or message field to an encoded message without copying the value.
func AppendField(out mem.BufferSlice, number protowire.Number, value mem.BufferSlice) mem.BufferSlice {
	header := protowire.AppendVarint(protowire.AppendTag(nil, number, protowire.BytesType), uint64(value.Len()))
	return append(append(out, mem.SliceBuffer(header)), value...)
}

// AppendMessage appends a copy of m to b as the given field.
func AppendMessage(b []byte, number protowire.Number, m proto.Message) ([]byte, error) {
	b = protowire.AppendVarint(protowire.AppendTag(b, number, protowire.BytesType), uint64(proto.Size(m)))
	return sized.MarshalAppend(b, m)
}
