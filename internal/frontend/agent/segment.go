//go:build linux

package agent

import (
	"context"
	"encoding/binary"
	"fmt"
	"runtime"
	"sync"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma"
)

// A segment is shared memory that Python has created for tensors. To fill it is to read values straight
// into it. Python keeps its file descriptor, so any backend of any agent can map and register it:
//
//  1. Python sends opFill or opFillRanges with the segment's handle.
//  2. If the handle is new, the agent sends an empty part of the response. Python answers with one byte
//     that has the descriptor attached, and the agent maps and registers the memory.
//  3. The agent reads and verifies the values, and responds as for a get.
//
// The segment stays registered until Python closes the handle or the client. Several fills can write to
// different parts of it at once. An opWrite with a handle takes the same first two steps, and then appends
// a block of the segment to a file. It has finished reading the block when it responds.
//
// Suppose that the user interrupts a fill, and reuses the tensor. A READ that is still in flight would
// overwrite the new contents. So Python shuts down only its half of the connection, which cancels the
// request, and waits for the agent to shut down the other. That relies on an invariant: the agent writes
// to a segment only during a fill, and ends neither the response nor the connection before the last write.
type segment struct {
	inUse   sync.RWMutex // each request holds it for reading, so that close cannot unmap memory under one
	mapOnce sync.Mutex   // makes concurrent requests wait for the one that maps the segment
	buffer  buffer
}

func (s *segment) close() {
	s.inUse.Lock()
	defer s.inUse.Unlock()
	if s.buffer.mapping != nil {
		_ = unix.Close(s.buffer.fd)
	}
	s.buffer.free()
}

// fill is like get, but stores the values back to back in a block of a segment.
func (c *conn) fill(ctx context.Context) error {
	var args struct {
		block
		Handle uint64
	}
	if err := c.req.decodeArgs(&args); err != nil {
		return err
	}
	return c.withSegment(ctx, args.Handle, func(b *buffer) error {
		dst, ok := b.bytes(args.block)
		if !ok {
			return errMalformed
		}
		c.resp.appendReads(c.client.GetMany(ctx, core.Items(c.req.fields...), dst, core.WithConsistency(c.req.consistency)))
		return nil
	})
}

// fillRanges stores ranges in a segment, and responds only with their failures. The field after the
// ranges holds the offset of each in the segment, in 64 bits.
func (c *conn) fillRanges(ctx context.Context) error {
	var args struct{ Handle uint64 }
	if err := c.req.decodeArgs(&args); err != nil {
		return err
	}
	ranges, err := c.req.ranges(0)
	starts := c.req.field(2)
	if err != nil || len(ranges) > maxFields || len(starts) != 8*len(ranges) {
		return errMalformed
	}
	return c.withSegment(ctx, args.Handle, func(b *buffer) error {
		dsts := make([][]byte, len(ranges))
		for i, rg := range ranges {
			start := int(binary.NativeEndian.Uint64(starts[8*i:]))
			var ok bool
			if dsts[i], ok = b.bytes(block{Start: start, Size: int(rg.Length)}); !ok {
				return errMalformed
			}
		}
		for i, result := range c.client.GetRangesInto(ctx, ranges, dsts, core.WithConsistency(c.req.consistency)) {
			c.resp.recordKey(i, result.Err)
		}
		return nil
	})
}

// writeSegment appends a block of a segment to the value being written.
func (c *conn) writeSegment(ctx context.Context, handle uint64, r block) error {
	return c.withSegment(ctx, handle, func(b *buffer) error {
		data, ok := b.bytes(r)
		if !ok {
			return errMalformed
		}
		_, err := c.writer.WriteMapped(core.Mapped{Data: data, FD: b.fd, Offset: r.Start})
		return err
	})
}

// withSegment calls use with the memory of a segment.
func (c *conn) withSegment(ctx context.Context, handle uint64, use func(*buffer) error) error {
	c.filling.Lock()
	defer c.filling.Unlock()
	if err := ctx.Err(); err != nil {
		return err // the socket may have been shut down already
	}
	s := c.handles.segment(handle)
	if s == nil {
		return errMalformed
	}
	s.inUse.RLock()
	defer s.inUse.RUnlock()
	if err := c.mapSegment(ctx, s); err != nil {
		return err
	}
	return use(&s.buffer)
}

// mapSegment gets a segment's descriptor from Python and maps it, unless that has been done.
func (c *conn) mapSegment(ctx context.Context, s *segment) error {
	s.mapOnce.Lock()
	defer s.mapOnce.Unlock()
	if s.buffer.mapping != nil {
		return nil
	}
	if err := c.sendPart(); err != nil {
		return err
	}
	fd, err := c.sock.receiveFD()
	if err != nil {
		return fmt.Errorf("%w: receive the memory of a tensor: %w", kvd.ErrExhausted, err)
	}
	defer func() {
		if s.buffer.mapping == nil {
			_ = unix.Close(fd)
		}
	}()
	mapping, err := rdma.MapMemory("kvd-tensor", fd)
	if err != nil {
		return fmt.Errorf("%w: %w", kvd.ErrExhausted, err)
	}
	if err := populate(ctx, mapping); err != nil {
		_ = mapping.Free()
		return err
	}
	s.buffer = buffer{mapping: mapping, mem: mapping.Bytes(), fd: fd}
	c.backend.buffers.register(&s.buffer)
	return nil
}

// populate faults in m with huge pages, which costs less than small ones on any transport. It uses several
// cores, because one zeroes memory more slowly than a card fills it.
func populate(ctx context.Context, m *rdma.Memory) error {
	step := max(16<<20, rdma.TransparentPageSize()) // a step must cover a huge page to form it
	var g errgroup.Group
	g.SetLimit(runtime.NumCPU())
	for start := uint64(0); start < m.Size() && ctx.Err() == nil; start += step {
		g.Go(func() error {
			m.Populate(start, min(step, m.Size()-start))
			return nil
		})
	}
	_ = g.Wait() // populating is best effort
	return ctx.Err()
}
