//go:build linux

package agent

import "context"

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
	opts, err := c.req.writeOptions()
	if err == nil {
		c.writer, err = c.backend.client.Create(ctx, c.req.field(0), opts...)
	}
	return err
}

// write appends the data in the request to the value being written.
func (c *conn) write(context.Context) error {
	if c.writer == nil {
		return errMalformed
	}
	_, err := c.writer.Write(c.req.field(0))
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
	return err
}
