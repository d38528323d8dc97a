//go:build linux

package agent

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// An openReader is a file that a Python client has open for reading.
type openReader struct {
	*core.Reader
	cancel context.CancelFunc
}

func (r *openReader) close() {
	_ = r.Close() // never fails
	r.cancel()
}

// open opens a key for reading under the handle in the request, and responds with its metadata.
func (c *conn) open(ctx context.Context) error {
	var args struct {
		Handle uint64
		Again  bool // the request continues a get that has opened the key before
	}
	if err := c.req.decodeArgs(&args); err != nil {
		return err
	}
	opts := []core.ReadOption{core.WithConsistency(c.req.consistency)}
	if args.Again {
		opts = append(opts, core.Uncounted())
	}
	// The reader outlives this request, which may cancel only the lookup.
	lifetime, cancel := context.WithCancel(context.WithoutCancel(ctx))
	detach := context.AfterFunc(ctx, cancel)
	r, err := c.client.Open(lifetime, c.req.field(0), opts...)
	if !detach() {
		if err == nil {
			_ = r.Close() // never fails
		}
		err = fmt.Errorf("open: %w", ctx.Err())
	}
	if err != nil {
		cancel()
		c.resp.recordKey(0, err)
		return nil
	}
	c.handles.replace(args.Handle, &openReader{Reader: r, cancel: cancel})
	c.resp.appendInfo(c.req.field(0), r.Info())
	return nil
}

// read reads a byte range of an open value into a block of a shared buffer. If the handle is
// unknown, because the file was opened by another agent or before a fork, the result is "reopen".
func (c *conn) read(ctx context.Context) error {
	var args struct {
		block
		Handle uint64
		Offset int64
		Until  int64 // the offset up to which the following requests will read, or zero
	}
	err := c.req.decodeArgs(&args)
	mem, ok := c.buffers[c.req.slot].bytes(args.block)
	if err != nil || !ok {
		return errMalformed
	}
	r := c.handles.reader(args.Handle)
	if r == nil {
		c.resp.Result = "reopen"
		return nil
	}
	r.Expect(args.Until)
	_, err = r.ReadAtContext(ctx, mem, args.Offset)
	if errors.Is(err, kvd.ErrChanged) {
		return fmt.Errorf("%w; open the key again", err)
	}
	return err
}
