//go:build linux

package agent

import (
	"errors"
	"fmt"
	"io"

	"github.com/kvd-io/kvd/client"
)

// closeFile closes the connection's reader or aborts its writer. A connection has at most one.
func (c *conn) closeFile() {
	if c.reader != nil {
		_ = c.reader.Close()
	}
	if c.writer != nil {
		c.writer.Abort()
	}
	c.reader, c.writer, c.readEnd = nil, nil, -1
}

// open opens a key for reading and responds with the key's metadata.
func (c *conn) open() (err error) {
	c.closeFile()
	c.reader, err = c.backend.client.Open(c.ctx, c.req.field(0), client.WithConsistency(c.req.consistency))
	if err == nil {
		c.resp.appendInfo(c.req.field(0), c.reader.Info())
	}
	c.resp.recordKey(0, err)
	return nil
}

// read copies a byte range of the value that the client has opened to the start of a shared memory
// buffer.
func (c *conn) read() error {
	var args struct{ Offset, Size int64 }
	err := c.req.decodeArgs(&args)
	mem := c.buffers[c.req.slot].mem
	if err != nil || c.reader == nil || args.Size < 0 || args.Size > int64(len(mem)) {
		return errMalformed
	}
	// The reader's Read method prefetches and its ReadAt method does not, so use Read only for
	// sequential access.
	if args.Offset != c.readEnd {
		_, err = c.reader.ReadAt(mem[:args.Size], args.Offset)
	} else if _, err = c.reader.Seek(args.Offset, io.SeekStart); err == nil {
		_, err = io.ReadFull(c.reader, mem[:args.Size])
	}
	c.readEnd = args.Offset + args.Size
	if errors.Is(err, client.ErrChanged) {
		return fmt.Errorf("%w; open the key again", err)
	}
	return err
}

// create opens a key for writing.
func (c *conn) create() error {
	c.closeFile()
	opts, err := c.req.writeOptions()
	if err == nil {
		c.writer, err = c.backend.client.Create(c.ctx, c.req.field(0), opts...)
	}
	return err
}

// write appends the data in the request to the value being written.
func (c *conn) write() error {
	if c.writer == nil {
		return errMalformed
	}
	_, err := c.writer.Write(c.req.field(0))
	return err
}

// commit publishes the value being written and returns its version.
func (c *conn) commit() error {
	if c.writer == nil {
		return errMalformed
	}
	defer c.closeFile()
	err := c.writer.Close()
	c.resp.Result = c.writer.Info().Version
	return err
}
