//go:build linux

package agent

import (
	"context"

	"github.com/kvd-io/kvd/internal/sdk/core"
)

// copy copies or renames the key in the request's first field to the key in the second, and
// responds with the new version.
func (c *conn) copy(ctx context.Context) error {
	var args struct {
		Rename          bool
		IfSourceVersion uint64 `json:"if_source_version"`
	}
	if err := c.req.decodeArgs(&args); err != nil {
		return err
	}
	opts, err := c.writeOptions()
	if err != nil {
		return err
	}
	opts = append(opts, core.IfSourceVersion(args.IfSourceVersion))
	call := c.backend.client.Copy
	if args.Rename {
		call = c.backend.client.Rename
	}
	info, err := call(ctx, c.req.field(0), c.req.field(1), opts...)
	c.resp.Result = info.Version
	c.resp.recordKey(0, err)
	c.noteChange(info.Version)
	return nil
}

// openAppend is like create, but the value starts with the key's current contents. It responds with
// their length.
func (c *conn) openAppend(ctx context.Context) error {
	c.closeFile()
	opts, err := c.writeOptions()
	if err != nil {
		return err
	}
	c.writer, err = c.backend.client.OpenAppend(ctx, c.req.field(0), opts...)
	if err != nil {
		return err
	}
	c.resp.Result = c.writer.Size()
	return nil
}
