package attachment

import (
	"bufio"
	"context"
	"errors"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
)

const (
	// Copying a field of less than minFieldBytes costs less than another system call on each side.
	minFieldBytes = 32 << 10
	// maxFieldBytes leaves room for the field's tag and length.
	maxFieldBytes = maxFrameBytes - 16
	// tlsRecordBytes is the most that one TLS record holds.
	tlsRecordBytes = 16 << 10
)

var errReconnect = errors.New("a connection with attachments cannot be reopened")

// A Sender makes the calls of one grpc.ClientConn, of which it must be the transport credentials.
type Sender struct {
	credentials.TransportCredentials

	conn      atomic.Pointer[lockedConn]
	announced bool // the empty attachment has been written
	ready     bool // the server has accepted an offer, and no call has failed since
}

// ClientHandshake implements credentials.TransportCredentials.
func (s *Sender) ClientHandshake(
	ctx context.Context, authority string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	if s.conn.Load() != nil {
		return nil, nil, errReconnect
	}
	secured, info, err := s.TransportCredentials.ClientHandshake(ctx, authority, raw)
	if err != nil {
		return nil, nil, err
	}
	c := &lockedConn{Conn: secured, raw: raw, turn: make(chan struct{}, 1)}
	s.conn.Store(c)
	return c, info, nil
}

// Invoke is like cc.Invoke, but sends any [Field] as an attachment if it can, and otherwise as a part of the
// request. cc must be connected. Invoke must not be called concurrently, and other calls on cc must be as small
// as a health check.
func (s *Sender) Invoke(
	ctx context.Context, cc grpc.ClientConnInterface, method string, req, resp any, opts ...grpc.CallOption,
) (err error) {
	if !s.announced {
		if err := s.conn.Load().writeFrame(ctx, nil); err != nil {
			return err
		}
		s.announced = true
	}
	f := fieldOf(opts)
	switch size := f.size(); {
	case size < minFieldBytes || size > maxFieldBytes:
		err = InvokeWhole(ctx, cc, method, req, resp, opts...)
	case !s.ready:
		var answer metadata.MD
		ctx = metadata.AppendToOutgoingContext(ctx, header, valueOffer)
		err = InvokeWhole(ctx, cc, method, req, resp, append(slices.Clip(opts), grpc.Header(&answer))...)
		s.ready = len(answer[header]) > 0
	default:
		prefix := protowire.AppendTag(nil, f.descriptor(req).Number(), protowire.BytesType)
		prefix = protowire.AppendVarint(prefix, uint64(size))
		err = s.conn.Load().writeFrame(ctx, append([][]byte{prefix}, f.Parts...))
		if err == nil {
			err = cc.Invoke(metadata.AppendToOutgoingContext(ctx, header, valueAttached), method, req, resp, opts...)
		}
	}
	if err != nil {
		s.ready = false
	}
	return err
}

// A lockedConn keeps gRPC from writing, for example a ping, in the middle of an attachment.
type lockedConn struct {
	net.Conn
	raw  net.Conn      // below any TLS
	turn chan struct{} // a semaphore for writing
}

func (c *lockedConn) lock() { c.turn <- struct{}{} }

func (c *lockedConn) unlock() { <-c.turn }

func (c *lockedConn) Write(p []byte) (int, error) {
	c.lock()
	defer c.unlock()
	return c.Conn.Write(p)
}

// writeFrame writes an attachment. If it fails once it has begun, it closes the connection. Its errors are those of
// a gRPC call.
func (c *lockedConn) writeFrame(ctx context.Context, parts [][]byte) error {
	if err := ctx.Err(); err != nil {
		return status.FromContextError(err).Err()
	}
	size := Field{Parts: parts}.size()
	head := [frameHeaderSize]byte{byte(size >> 16), byte(size >> 8), byte(size), frameType}
	stop := context.AfterFunc(ctx, func() { _ = c.raw.SetWriteDeadline(time.Unix(0, 1)) })
	c.lock()
	defer c.unlock()
	err := writeAll(c.Conn, append(net.Buffers{head[:]}, parts...))
	switch {
	case !stop():
		err = status.FromContextError(ctx.Err()).Err()
	case err != nil:
		err = status.Errorf(codes.Unavailable, "send an attachment: %v", err)
	default:
		return nil
	}
	_ = c.raw.Close()
	return err
}

// writeAll writes to a plain socket with writev. Any other connection would make a system call for each small part.
func writeAll(c net.Conn, parts net.Buffers) error {
	if _, isSocket := c.(interface{ SetNoDelay(bool) error }); isSocket { // a net.TCPConn, or a type that embeds one
		_, err := parts.WriteTo(c)
		return err
	}
	w := bufio.NewWriterSize(c, tlsRecordBytes)
	if _, err := parts.WriteTo(w); err != nil {
		return err
	}
	return w.Flush()
}
