package client

import (
	"context"
	"fmt"
	"log/slog"
	"sync/atomic"
	"unsafe"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

// Buffer is off-heap memory that one-sided reads write to directly. The object is validated in
// place, and the caller receives a page-aligned slice of the Buffer that holds the value.
//
// With the verbs transport, the NIC writes the value and the CPU never copies it. With shm, tcp and
// gRPC it is copied once. By comparison, [Client.GetInto] adds one copy with shm and tcp and two
// with verbs.
//
// A Buffer belongs to one Client and serves one get at a time. A concurrent get fails with
// [ErrInvalid].
type Buffer struct {
	c          *Client
	mem        []byte
	size       int
	registered string // transport that the memory is registered with, if any
	unmap      func() error
	state      atomic.Uint32
}

// States of a Buffer.
const (
	bufferIdle    uint32 = iota
	bufferBusy           // in use by a get
	bufferLent           // an abandoned READ may still write to it
	bufferDropped        // freed in state bufferLent; unmapped when the READ completes
	bufferFreed
)

// valueOffset is the page-aligned offset of the value within a Buffer. It leaves space for the
// header of a server-side lookup response, an object header and the longest key.
const valueOffset = 8192

var _ [valueOffset - layout.AnswerHeaderSize - layout.HeaderSize - layout.MaxKeySize]struct{}

// maxQueryResponse limits the response to a server-side lookup to a size that arrives within
// AttemptTimeout even at minBandwidth.
const maxQueryResponse = 1 << 20

// AllocBuffer allocates a Buffer for values of up to n bytes. The memory is registered with the
// first configured transport that uses an RDMA device, if any. The caller must call [Buffer.Free];
// closing the Client does not free it.
//
// It returns [ErrInvalid] if n is out of range and [ErrExhausted] if the memory cannot be allocated
// or registered.
func (c *Client) AllocBuffer(n int) (*Buffer, error) {
	if limit := layout.MaxObjectSize - layout.HeaderSize - 1; n < 1 || n > limit {
		return nil, fmt.Errorf("%w: buffer size %d must be between 1 and %d bytes", ErrInvalid, n, limit)
	}
	if c.cluster.Context().Err() != nil {
		return nil, ErrClosed
	}
	b := &Buffer{c: c, size: n}
	largest := layout.MaxObjectSize
	if k := layout.ClassFor(min(layout.ObjectSize(layout.MaxKeySize, n+layout.MaxAttributesSize), layout.MaxObjectSize)); k != 0 {
		largest = layout.ClassSize(k)
	}
	need := valueOffset + largest
	if a, name := c.cluster.Allocator(); a != nil {
		sink, err := a.AllocSink(need)
		if err != nil {
			return nil, fmt.Errorf("%w: allocate %d-byte buffer for %s: %w", ErrExhausted, need, name, err)
		}
		b.mem, b.unmap, b.registered = sink.Bytes()[:need:need], sink.Free, name
		return b, nil
	}
	m, err := rdma.AllocMemory("kvd-buffer", uint64(need), rdma.MemoryOptions{})
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrExhausted, err)
	}
	b.mem, b.unmap = m.Bytes()[:need:need], m.Free
	return b, nil
}

// RegisterMemory lets an RDMA device write directly to mem, which saves [Client.GetManyPacked] a
// copy. It does nothing if the Client uses no device. mem must be outside the Go heap and stay
// mapped until deregister is called. Do not call deregister while a read into mem is in progress.
//
// It returns [ErrExhausted] if the memory cannot be pinned. Reads into mem still work in that case.
func (c *Client) RegisterMemory(mem []byte) (deregister func() error, err error) {
	a, name := c.cluster.Allocator()
	if a == nil || len(mem) == 0 {
		return func() error { return nil }, nil
	}
	sink, err := a.RegisterSink(mem)
	if err != nil {
		return nil, fmt.Errorf("%w: register %d bytes for %s: %w", ErrExhausted, len(mem), name, err)
	}
	return sink.Free, nil
}

// Cap returns the size in bytes of the largest value that fits.
func (b *Buffer) Cap() int { return b.size }

// Registered returns the name of the transport that the memory is registered with, or "".
func (b *Buffer) Registered() string { return b.registered }

// GetInto reads a key into the buffer. Value.Data aliases the buffer and is valid until the next
// get or Free. The call does not allocate if the key's location is cached. While a READ abandoned
// by an earlier get is still in flight, the value is returned in newly allocated memory instead.
//
// It returns a [*TooSmallError] if the value does not fit and [ErrInvalid] if the buffer is in use
// or has been freed. After an error, the buffer's contents are undefined.
func (b *Buffer) GetInto(ctx context.Context, key []byte, opts ...ReadOption) (Value, error) {
	usable, err := b.begin()
	if err != nil {
		return Value{}, err
	}
	return b.c.getInto(ctx, key, nil, b, usable, opts)
}

// Free releases the memory and invalidates any Value.Data that aliases it. If an abandoned READ is
// in flight, the memory is released when it completes. Free is idempotent. It returns [ErrInvalid]
// while a get is using the buffer.
func (b *Buffer) Free() error {
	for {
		switch s := b.state.Load(); s {
		case bufferIdle:
			if b.state.CompareAndSwap(s, bufferFreed) {
				return b.unmap()
			}
		case bufferBusy:
			return fmt.Errorf("free buffer: %w: buffer is in use by a get", ErrInvalid)
		case bufferLent:
			if b.state.CompareAndSwap(s, bufferDropped) {
				return nil
			}
		default:
			return nil
		}
	}
}

var (
	errBufferInUse = fmt.Errorf("%w: buffer is in use by another get", ErrInvalid)
	errBufferFreed = fmt.Errorf("%w: buffer has been freed", ErrInvalid)
)

// begin reserves the buffer for a get. If usable is true, the caller must later call b.end or
// b.lend. Otherwise the get must use other memory.
func (b *Buffer) begin() (usable bool, err error) {
	for {
		switch s := b.state.Load(); s {
		case bufferIdle:
			if b.state.CompareAndSwap(s, bufferBusy) {
				return true, nil
			}
		case bufferBusy:
			return false, errBufferInUse
		case bufferLent:
			return false, nil
		default:
			return false, errBufferFreed
		}
	}
}

func (b *Buffer) end() { b.state.Store(bufferIdle) }

// lend marks the buffer as unusable until reclaim is called, because an abandoned READ may still
// write to it.
func (b *Buffer) lend() { b.state.Store(bufferLent) }

// reclaim is called once an abandoned READ into the buffer has completed. It makes the buffer
// usable again, or unmaps it if Free was called in the meantime.
func (b *Buffer) reclaim() {
	if b.state.CompareAndSwap(bufferLent, bufferIdle) {
		return
	}
	b.state.Store(bufferFreed)
	if err := b.unmap(); err != nil {
		b.c.cfg.Logger.Warn("failed to free buffer", slog.Any("err", err))
	}
}

// object returns the part of the buffer to read an n-byte object into, chosen so that the object's
// value starts at valueOffset. It returns nil if the object does not fit.
func (b *Buffer) object(keyLen, n int) []byte {
	from := valueOffset - layout.HeaderSize - keyLen
	if n > len(b.mem)-from {
		return nil
	}
	return b.mem[from:][:n:n]
}

// queryResponse returns the part of the buffer that receives the response to a server-side lookup,
// chosen so that the value starts at valueOffset.
func (b *Buffer) queryResponse(keyLen int) []byte {
	from := valueOffset - layout.AnswerHeaderSize - layout.HeaderSize - keyLen
	n := min(len(b.mem)-from, maxQueryResponse)
	return b.mem[from:][:n:n]
}

// contains reports whether p points into the buffer. b may be nil.
func (b *Buffer) contains(p []byte) bool {
	if b == nil || cap(p) == 0 {
		return false
	}
	first, at := uintptr(unsafe.Pointer(unsafe.SliceData(b.mem))), uintptr(unsafe.Pointer(unsafe.SliceData(p)))
	return at >= first && at < first+uintptr(len(b.mem))
}

// TooSmallError reports that a value does not fit in a [Buffer], or in the memory passed to
// [Client.GetManyPacked]. It matches [ErrTooSmall].
type TooSmallError struct {
	Size int // size of the value in bytes
	Cap  int // available space in bytes
}

// Error implements the error interface.
func (e *TooSmallError) Error() string {
	return fmt.Sprintf("value of %d bytes does not fit in a buffer of %d bytes", e.Size, e.Cap)
}

// Is reports whether target is [ErrTooSmall].
func (e *TooSmallError) Is(target error) bool { return target == ErrTooSmall }

// store places data in the buffer, or in new memory if usable is false, and returns the resulting
// slice.
func (b *Buffer) store(data []byte, usable bool) (dst []byte, err error) {
	switch {
	case len(data) > b.size:
		return nil, &TooSmallError{Size: len(data), Cap: b.size}
	case !usable:
		dst = make([]byte, len(data))
	case b.contains(data):
		b.c.count.bufferDirect.Add(1)
		return data[:len(data):len(data)], nil
	default:
		dst = b.mem[valueOffset:][:len(data):len(data)]
	}
	copy(dst, data)
	b.c.count.bufferCopied.Add(1)
	return dst, nil
}

// GetManyInto is like [Client.GetMany] but reads keys[i] into bufs[i], as [Buffer.GetInto] does. A
// nil buffer causes that value to be allocated. If a buffer appears more than once, its later uses
// fail with [ErrInvalid].
func (c *Client) GetManyInto(ctx context.Context, keys [][]byte, bufs []*Buffer, opts ...ReadOption) []Result {
	if len(bufs) != len(keys) {
		err := fmt.Errorf("%w: got %d buffers for %d keys", ErrInvalid, len(bufs), len(keys))
		results := make([]Result, len(keys))
		for i := range results {
			results[i].Err = err
		}
		return results
	}
	return c.getMany(ctx, keys, bufs, nil, opts)
}

// duplicateBuffers returns the indexes of buffers that also appear earlier in bufs.
func duplicateBuffers(bufs []*Buffer) map[int]bool {
	seen, dups := make(map[*Buffer]bool, len(bufs)), map[int]bool(nil)
	for i, b := range bufs {
		if b != nil && seen[b] {
			if dups == nil {
				dups = map[int]bool{}
			}
			dups[i] = true
		}
		seen[b] = true
	}
	return dups
}
