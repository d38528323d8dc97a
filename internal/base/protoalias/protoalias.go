// Package protoalias encodes and decodes protocol buffers without copying large bytes fields.
package protoalias

import (
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// minBytes is the minimum size of a field that is aliased instead of copied. Aliasing uses
// reflection, which costs more than copying a smaller field.
const minBytes = 4 << 10

// maxDepth is the deepest message nesting that this package decodes itself. Deeper messages go to
// the standard decoder, which guards against unbounded recursion.
const maxDepth = 4

var merge = proto.UnmarshalOptions{Merge: true}

// Unmarshal merges b into m. Large bytes fields of m alias b, so neither may be modified
// afterwards.
func Unmarshal(b []byte, m proto.Message) error { return unmarshal(b, m, 0) }

func unmarshal(b []byte, m proto.Message, depth int) error {
	// b[:skipped] holds small fields, which are left to the standard decoder.
	for skipped := 0; len(b)-skipped >= minBytes && depth < maxDepth; {
		field := b[skipped:]
		number, typ, n := protowire.ConsumeField(field)
		if n < 0 {
			return protowire.ParseError(n)
		}
		fd := m.ProtoReflect().Descriptor().Fields().ByNumber(number)
		if n < minBytes || typ != protowire.BytesType || !canAlias(fd) {
			skipped += n
			continue
		}
		if err := merge.Unmarshal(b[:skipped], m); err != nil {
			return err
		}
		_, _, tagLen := protowire.ConsumeTag(field)
		value, _ := protowire.ConsumeBytes(field[tagLen:n:n])
		if err := setField(m.ProtoReflect(), fd, value, depth+1); err != nil {
			return err
		}
		b, skipped = field[n:], 0
	}
	return merge.Unmarshal(b, m)
}

func canAlias(fd protoreflect.FieldDescriptor) bool {
	return fd != nil &&
		((fd.Kind() == protoreflect.BytesKind && !fd.IsList()) || (fd.Kind() == protoreflect.MessageKind && !fd.IsMap()))
}

func setField(m protoreflect.Message, fd protoreflect.FieldDescriptor, value []byte, depth int) error {
	switch {
	case fd.Kind() == protoreflect.BytesKind:
		m.Set(fd, protoreflect.ValueOfBytes(value))
		return nil
	case fd.IsList():
		return unmarshal(value, m.Mutable(fd).List().AppendMutable().Message().Interface(), depth)
	}
	return unmarshal(value, m.Mutable(fd).Message().Interface(), depth)
}
