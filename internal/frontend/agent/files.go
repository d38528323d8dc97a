//go:build linux

package agent

import (
	"context"

	"github.com/kvd-io/kvd/internal/sdk/core"
)

// closeFile aborts the connection's writer, if it has one.
func (c *conn) closeFile() {
	if c.writer != nil {
		c.writer.Abort()
		c.writer = nil
	}
}

// create opens a key for writing.
func (c *conn) create(ctx context.Context) error {
	c.closeFile()
	var args struct{ Size int64 } // zero if unknown
	if err := c.req.decodeArgs(&args); err != nil {
		return err
	}
	opts, err := c.writeOptions()
	if err == nil {
		c.writer, err = c.backend.client.Create(ctx, c.req.field(0), append(opts, core.ExpectedSize(args.Size))...)
	}
	return err
}

// write appends a block to the value being written. The block is in the segment with the given handle,
// or in the request's shared buffer if there is no handle.
func (c *conn) write(ctx context.Context) error {
	var args struct {
		block
		Handle uint64
	}
	if err := c.req.decodeArgs(&args); err != nil || c.writer == nil {
		return errMalformed
	}
	if args.Handle != 0 {
		return c.writeSegment(ctx, args.Handle, args.block)
	}
	mem, ok := c.buffers[c.req.slot].bytes(args.block)
	if !ok {
		return errMalformed
	}
	_, err := c.writer.Write(mem)
	return err
}

// commit publishes the value being written and returns its version.
func (c *conn) commit(context.Context) error {
	if c.writer == nil {
		return errMalformed
	}
	defer c.closeFile()
	err := c.writer.Close()
	c.resp.Result = c.writer.Info().Version
	c.noteChange(c.writer.Info().Version)
	return err
}
