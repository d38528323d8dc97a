// Package attachment sends the large field of a gRPC request beside the request, on the same connection.
//
// gRPC splits a message into frames of 16 KiB, and copies it twice on each side. An attachment is a single
// HTTP/2 extension frame (RFC 9113, 5.5), which the client writes straight from the caller's memory, and the
// server reads straight into one buffer. gRPC never sees the frame, and still carries the rest of the request,
// so authentication, TLS, deadlines and errors work as for any call.
//
//  1. On a new connection, the [Sender] writes an empty attachment, which any other server or proxy ignores.
//  2. It sends a request whole, with a header that offers attachments. A [Receiver] that has seen the empty
//     attachment accepts the offer in its response. The request has also authenticated the connection.
//  3. For each later request, the Sender writes the encoded field as an attachment, and then makes the call
//     without that field.
//  4. The server calls [Receiver.Claim] when the request's headers arrive, and merges the field into the request.
//
// For example, an older node ignores both the empty attachment and the offer, and keeps getting whole requests.
//
// # Invariants
//
//   - A Sender has one call at a time, and attaches only if its previous call has succeeded. gRPC then has no
//     message left to send, so an attachment neither lands within a frame nor is claimed by an earlier request.
//   - A Sender has only one connection, so a request cannot reach another process than its attachment.
//   - Nothing reads the caller's memory once the call has returned.
//   - A Receiver takes memory for an attachment only after admission control has granted it.
package attachment

import (
	"context"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/kvd-io/kvd/internal/base/protoalias"
)

// A frame's header has its length (3 bytes, big-endian), type (1), flags (1) and stream (4).
const (
	frameHeaderSize = 9
	frameTypeOffset = 3
	frameType       = 0xf6 // unassigned
	maxFrameBytes   = 4 << 20
)

// The header of a request says that it has an attachment, or offers attachments. A response repeats an offer
// to accept it.
const (
	header        = "kvd-attachment"
	valueOffer    = "offer"
	valueAttached = "attached"
)

// A Field is a call option with the value of a bytes field that the request itself leaves empty. The call must
// go through [Sender.Invoke] or [InvokeWhole].
type Field struct {
	grpc.EmptyCallOption
	Name protoreflect.Name
	// Parts are concatenated. They must not change during the call.
	Parts [][]byte
}

// fieldOf returns the Field among a call's options, or the zero value.
func fieldOf(opts []grpc.CallOption) Field {
	for _, opt := range opts {
		if f, ok := opt.(Field); ok {
			return f
		}
	}
	return Field{}
}

func (f Field) size() (n int) {
	for _, part := range f.Parts {
		n += len(part)
	}
	return n
}

func (f Field) descriptor(req any) protoreflect.FieldDescriptor {
	return req.(proto.Message).ProtoReflect().Descriptor().Fields().ByName(f.Name)
}

// InvokeWhole is like cc.Invoke, but sends any [Field] as a part of the request. It does not modify req.
func InvokeWhole(
	ctx context.Context, cc grpc.ClientConnInterface, method string, req, resp any, opts ...grpc.CallOption,
) error {
	f := fieldOf(opts)
	size := f.size()
	if size == 0 {
		return cc.Invoke(ctx, method, req, resp, opts...)
	}
	// The parts are copied, because gRPC may go on reading a message after its call has failed.
	pooled := protoalias.Buffers.Get(size)
	rest := *pooled
	for _, part := range f.Parts {
		rest = rest[copy(rest, part):]
	}
	data := mem.NewBuffer(pooled, protoalias.Buffers)
	defer data.Free()

	original := req.(proto.Message).ProtoReflect()
	whole := original.New()
	for fd, v := range original.Range {
		whole.Set(fd, v)
	}
	whole.Set(f.descriptor(req), protoreflect.ValueOfBytes(*pooled))
	opts = append(slices.Clip(opts), grpc.ForceCodecV2(protoalias.Lend(data)))
	return cc.Invoke(ctx, method, whole.Interface(), resp, opts...)
}
