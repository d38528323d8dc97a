//go:build linux

package agent

import (
	"context"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// flush waits for the origin to have the prefix in the request's first field. The result of each part
// of the response but the last has the fields of the Python class kvd.Backlog.
//
// With the argument Through, it is instead the wait of a Python client that ends.
func (c *conn) flush(ctx context.Context) error {
	var args struct {
		Wait    time.Duration // zero for no limit
		Through uint64        // from response.Unflushed
	}
	if err := c.req.decodeArgs(&args); err != nil {
		return err
	}
	if args.Through != 0 {
		return c.client.AwaitUploads(ctx, args.Through, core.DefaultFlushTimeout, c.sendBacklog)
	}
	ctx, cancel := withWait(ctx, args.Wait)
	defer cancel()
	err := c.client.Flush(ctx, c.req.field(0), c.sendBacklog)
	if err != nil && ctx.Err() != nil {
		return fmt.Errorf("%w (%v); the upload continues", ctx.Err(), err) // always TimedOutError
	}
	return err
}

func (c *conn) sendBacklog(b kvd.Backlog) {
	fields := map[string]any{
		"changes": b.Changes, "bytes": b.Bytes, "sent_bytes": b.SentBytes, "age_seconds": b.Age.Seconds(), "error": nil,
	}
	if b.Err != nil {
		fields["error"] = b.Err.Error()
	}
	c.resp.Result = fields
	_ = c.sendPart() // if the client has disconnected, the request's context ends
}

// noteChange tells Python what to wait for after a change with the given version, which is zero if the change has
// failed. Python has to remember that itself, because it shares the backend with other clients and can outlive it.
func (c *conn) noteChange(version uint64) {
	if version != 0 {
		c.resp.Unflushed = c.backend.client.Unflushed()
	}
}
