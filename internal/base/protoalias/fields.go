package protoalias

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io"

	"google.golang.org/protobuf/encoding/protowire"
)

// FieldFunc may be passed to Codec in place of a message. Codec calls it with a separate copy of
// each bytes or message field, in order. When decoding a batch, the function can thus retain one
// element without keeping the rest in memory, and can limit the number of elements before decoding
// them.
type FieldFunc func(number protowire.Number, value []byte) error

// split calls f for the fields of the message that consists of the given parts.
func (f FieldFunc) split(parts [][]byte) error {
	r := &partReader{parts}
	for {
		tag, err := binary.ReadUvarint(r)
		if errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		number, typ := protowire.DecodeTag(tag)
		if typ != protowire.BytesType && typ != protowire.VarintType {
			return errors.New("protoalias: split message: unsupported wire type")
		}
		n, err := binary.ReadUvarint(r)
		if err != nil {
			return io.ErrUnexpectedEOF
		}
		if typ == protowire.VarintType {
			continue
		}
		value, err := r.next(n)
		if err == nil {
			err = f(number, value)
		}
		if err != nil {
			return err
		}
	}
}

// partReader consumes the concatenation of its parts.
type partReader struct{ parts [][]byte }

func (r *partReader) ReadByte() (byte, error) {
	for ; len(r.parts) > 0; r.parts = r.parts[1:] {
		if p := r.parts[0]; len(p) > 0 {
			r.parts[0] = p[1:]
			return p[0], nil
		}
	}
	return 0, io.EOF
}

// next returns a copy of the next n bytes.
func (r *partReader) next(n uint64) ([]byte, error) {
	for i, p := range r.parts {
		if n <= uint64(len(p)) {
			r.parts[i] = p[:n]
			b := bytes.Join(r.parts[:i+1], nil)
			r.parts[i] = p[n:]
			r.parts = r.parts[i:]
			return b, nil
		}
		n -= uint64(len(p))
	}
	return nil, io.ErrUnexpectedEOF
}
