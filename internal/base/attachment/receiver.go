package attachment

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/base/protoalias"
)

// prefaceSize is the length of the bytes that precede a client's first frame (RFC 9113, 3.4).
const prefaceSize = 24

var (
	errUnexpected = errors.New("an attachment is too large, or was not agreed on")
	errMissing    = status.Error(codes.Unavailable, "the request's attachment has not arrived; send the request whole")
)

// An Admit function reserves memory for an attachment, or returns the status error with which its request fails.
type Admit func(size int) (release func(), err error)

// A Receiver is a server's connection, above any TLS. It takes the attachments out of what gRPC reads. gRPC must
// not read ahead, so the server needs grpc.ReadBufferSize(0).
type Receiver struct {
	net.Conn

	// These fields belong to the goroutine that reads.
	head      [frameHeaderSize]byte
	unread    []byte // of head
	remaining int    // bytes of the current frame's payload
	announced bool
	admit     Admit // nil before the first Claim

	mu      sync.Mutex
	pending *arrival // the latest attachment, unless it has been claimed
	closed  bool
}

// An arrival is an attachment that waits for its request.
type arrival struct {
	// Either refusal is set, or the other fields are.
	refusal error
	data    *[]byte // from protoalias.Buffers
	release func()
}

// NewReceiver wraps a connection from which nothing has been read yet.
func NewReceiver(c net.Conn) *Receiver { return &Receiver{Conn: c, remaining: prefaceSize} }

// Read returns the bytes of all frames other than attachments.
func (r *Receiver) Read(p []byte) (int, error) {
	for len(r.unread) == 0 && r.remaining == 0 {
		if err := r.nextFrame(); err != nil {
			return 0, err
		}
	}
	if len(r.unread) > 0 {
		n := copy(p, r.unread)
		r.unread = r.unread[n:]
		return n, nil
	}
	n, err := r.Conn.Read(p[:min(len(p), r.remaining)])
	r.remaining -= n
	return n, err
}

func (r *Receiver) nextFrame() error {
	if _, err := io.ReadFull(r.Conn, r.head[:]); err != nil {
		return err
	}
	size := int(r.head[0])<<16 | int(r.head[1])<<8 | int(r.head[2])
	switch {
	case r.head[frameTypeOffset] != frameType:
		r.unread = r.head[:]
		r.remaining = size
	case size == 0 && !r.announced:
		r.announced = true
	case size == 0 || size > maxFrameBytes || r.admit == nil:
		return errUnexpected
	default:
		return r.receive(size)
	}
	return nil
}

// receive reads an attachment, or skips it if there is no memory for it.
func (r *Receiver) receive(size int) error {
	r.take()
	release, err := r.admit(size)
	if err != nil {
		r.hold(&arrival{refusal: err})
		_, err := io.CopyN(io.Discard, r.Conn, int64(size))
		return err
	}
	a := &arrival{data: protoalias.Buffers.Get(size), release: release}
	_, err = io.ReadFull(r.Conn, *a.data)
	r.hold(a)
	return err
}

func (r *Receiver) hold(a *arrival) {
	r.mu.Lock()
	r.pending = a
	closed := r.closed
	r.mu.Unlock()
	if closed {
		r.take()
	}
}

// take removes the pending attachment, ends its reservation and returns it. It returns nil if there is none.
func (r *Receiver) take() *arrival {
	r.mu.Lock()
	a := r.pending
	r.pending = nil
	r.mu.Unlock()
	if a != nil && a.refusal == nil {
		a.release()
	}
	return a
}

// Close closes the connection, and ends the reservation of an attachment that has not been claimed.
func (r *Receiver) Close() error {
	r.mu.Lock()
	r.closed = true
	r.mu.Unlock()
	r.take()
	return r.Conn.Close()
}

// claimKey is the context key of a request's Claimed.
type claimKey struct{}

// Claim must be called from the server's tap handle, which runs on the goroutine that reads, for the authenticated
// requests that may have an attachment. It returns the request's context for [FromContext], or a status error. The
// memory of the attachment is then the request's to account for. Later attachments are admitted by admit.
func (r *Receiver) Claim(ctx context.Context, admit Admit) (context.Context, error) {
	values := metadata.ValueFromIncomingContext(ctx, header)
	if len(values) == 0 {
		return ctx, nil
	}
	r.admit = admit
	switch a := r.take(); {
	case values[0] != valueAttached:
		return context.WithValue(ctx, claimKey{}, Claimed{acceptsOffer: r.announced}), nil
	case a == nil:
		return ctx, errMissing
	case a.refusal != nil:
		return ctx, a.refusal
	default:
		return context.WithValue(ctx, claimKey{}, Claimed{data: a.data}), nil
	}
}

// Claimed is what [Receiver.Claim] has found for a request. The zero value stands for nothing.
type Claimed struct {
	data         *[]byte
	acceptsOffer bool
}

// FromContext returns what has been claimed for a request. Its handler must call Merge, and then Free.
func FromContext(ctx context.Context) Claimed {
	c, _ := ctx.Value(claimKey{}).(Claimed)
	return c
}

// Merge adds the attachment to the decoded request, or answers the request's offer. It returns a status error.
func (c Claimed) Merge(ctx context.Context, req proto.Message) error {
	if c.acceptsOffer {
		return grpc.SetHeader(ctx, metadata.Pairs(header, valueOffer))
	}
	if c.data == nil {
		return nil
	}
	if err := protoalias.Unmarshal(*c.data, req); err != nil {
		return status.Errorf(codes.InvalidArgument, "decode the request's attachment: %v", err)
	}
	return nil
}

// Free returns the attachment's buffer. Nothing may use the request's bytes fields afterwards.
func (c Claimed) Free() {
	if c.data != nil {
		protoalias.Buffers.Put(c.data)
	}
}
