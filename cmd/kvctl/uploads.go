package main

import (
	"context"
	"fmt"
	"os"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// awaitUploads ends a command that has changed keys, because a script's next command may read the bucket.
func (s *settings) awaitUploads(ctx context.Context, c *core.Client) error {
	if len(s.targets) > 0 {
		return s.flushTargets(ctx, c)
	}
	if waits, err := core.WaitsForUploads(os.Getenv); !waits {
		return err
	}
	timeout := core.DefaultFlushTimeout
	if s.command.Flags().Changed("timeout") {
		timeout = s.timeout
	}
	p := &flushProgress{bar: newProgress(s.command.ErrOrStderr(), "upload")}
	err := c.AwaitUploads(ctx, c.Unflushed(), timeout, p.update)
	p.bar.finish()
	if exitCode(err) == exitUnavailable {
		// Do not wrap the cause, which would claim that the command had no effect.
		return fmt.Errorf("%w (%v)", kvd.ErrOutcomeUnknown, err)
	}
	return err
}
