//go:build linux

package agent

import (
	"context"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

// flush waits for the origin to have the prefix in the request's first field. The result of each part
// of the response but the last has the fields of the Python class kvd.Backlog.
func (c *conn) flush(ctx context.Context) error {
	var args struct {
		Wait time.Duration // zero for no limit
	}
	if err := c.req.decodeArgs(&args); err != nil {
		return err
	}
	ctx, cancel := withWait(ctx, args.Wait)
	defer cancel()
	err := c.client.Flush(ctx, c.req.field(0), func(b kvd.Backlog) {
		fields := map[string]any{
			"changes": b.Changes, "bytes": b.Bytes, "sent_bytes": b.SentBytes, "age_seconds": b.Age.Seconds(), "error": nil,
		}
		if b.Err != nil {
			fields["error"] = b.Err.Error()
		}
		c.resp.Result = fields
		_ = c.sendPart() // if the client has disconnected, ctx ends
	})
	if err != nil && ctx.Err() != nil {
		return fmt.Errorf("%w (%v); the upload continues", ctx.Err(), err) // always TimedOutError
	}
	return err
}
