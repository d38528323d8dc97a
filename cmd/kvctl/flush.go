package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/shellword"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// answerInterval is the longest time between two reports of a healthy cluster during a flush.
const answerInterval = time.Second

func newFlush(s *settings) *cobra.Command {
	var wait time.Duration
	cmd := s.onPrefix(&cobra.Command{
		Use:   "flush [URL | PREFIX]",
		Short: "Wait until the bucket has what was written",
		Long: `Wait until the bucket has every acknowledged write and delete under URL. The
nodes upload these changes whether or not this command runs, so interrupting the
command loses nothing. The command asks the cluster in --endpoints or
KVD_ENDPOINTS, and fails if neither is set.

The command waits through an outage of the bucket. It fails with these exit
codes:

  1  a write has lost its data, a rollback has discarded changes under URL, or
     a recovery or restore may have lost changes
  3  the cluster has never accepted a write under URL, and has no --state; the
     URL may be mistyped, or the cluster may have lost its disks
  4  the bucket has a conflicting change
  5  --wait or --timeout has expired
  6  the bucket denies access
  8  the bucket is full

After a loss or a conflict, the error names the files and the kvctl resolve
command to run.`,
		Example: `  kvctl flush s3://bucket/runs
  kvctl -n runs flush run-42/ --wait 10m`,
	}, func(ctx context.Context, cmd *cobra.Command, c *core.Client, prefix []byte) error {
		if wait < 0 {
			return usagef("--wait %v: must not be negative", wait)
		}
		if wait > 0 {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, wait)
			defer cancel()
		}
		return s.flush(ctx, cmd, c, prefix)
	})
	cmd.Flags().DurationVar(&wait, "wait", 0, "how long to wait (default: --timeout if given, or no limit)")
	return cmd
}

func (s *settings) flush(ctx context.Context, cmd *cobra.Command, c *core.Client, prefix []byte) error {
	url := c.Origin() + c.Prefix()
	start := time.Now()
	p := &flushProgress{bar: newProgress(cmd.ErrOrStderr(), "flush")}
	err := c.Flush(ctx, prefix, p.update)
	p.bar.finish()
	if err != nil && errors.Is(ctx.Err(), context.DeadlineExceeded) {
		if p.left.Err == nil && time.Since(p.updated) < answerInterval {
			// The request that the deadline cut short says nothing about its node.
			err = fmt.Errorf("%s is slow or does not answer", url)
		}
		err = fmt.Errorf("%w: timed out: %v", kvd.ErrUnavailable, err) // whatever the bucket's last error was
	}
	if err != nil {
		return withBacklog(err, p.left)
	}
	noteReplaced(cmd.ErrOrStderr(), p.left, c.Origin(), c.Prefix()+string(prefix))
	result := map[string]any{"origin": url, "changes": p.first.Changes, "bytes": p.first.Bytes}
	if p.first.Changes == 0 {
		return s.reportNothingToFlush(ctx, cmd, c, prefix, result)
	}
	return s.printResult(cmd, result, "flushed %s to %s in %v",
		backlogText(p.first), url, time.Since(start).Round(time.Millisecond))
}

// reportNothingToFlush ends a flush that has found no changes. The bucket is up to date only if the
// cluster is the one that took the writes, and if the URL is the one that was written.
func (s *settings) reportNothingToFlush(
	ctx context.Context, cmd *cobra.Command, c *core.Client, prefix []byte, result map[string]any,
) error {
	url := c.Origin() + c.Prefix()
	history, err := c.WriteHistory(ctx, prefix)
	switch {
	case err != nil:
		return err
	case history.Written:
		return s.printResult(cmd, result, "%s is up to date", url)
	case history.HasState:
		return s.printResult(cmd, result, "this cluster has accepted no write under %s%s", url, prefix)
	}
	return commandError{code: exitNotFound, error: fmt.Errorf("flush: this cluster has no record of a write under %s%s; "+
		"check the URL and the endpoints; if they are right and the cluster has lost its disks, "+
		"then the bucket lacks what awaited upload, so look for the last complete checkpoint there", url, prefix)}
}

// uploadHelp ends the help of the commands that call flushTargets.
const uploadHelp = `

The command returns when the bucket has the change. If the upload fails or times
out, a cluster keeps trying to upload the change. With -n and
KVD_WAIT_FOR_UPLOADS=0, the command returns as soon as the cluster has it.`

// flushTargets waits until the bucket has the changes of the keys and directories that the command's URL
// arguments name, whoever made them. Nothing else orders those changes with a script's next command.
func (s *settings) flushTargets(ctx context.Context, c *core.Client) error {
	timeout := core.DefaultFlushTimeout
	if s.command.Flags().Changed("timeout") {
		timeout = s.timeout
	}
	for _, target := range s.targets {
		p := &flushProgress{bar: newProgress(s.command.ErrOrStderr(), "upload")}
		err := c.FlushTarget(ctx, target, timeout, p.update)
		p.bar.finish()
		if exitCode(err) == exitUnavailable {
			// Do not wrap the cause, which would claim that the command had no effect.
			err = fmt.Errorf("%w (%v)", kvd.ErrOutcomeUnknown, err)
		}
		if err != nil {
			return withBacklog(err, p.left)
		}
	}
	return nil
}

// withBacklog adds to the error of a flush that the remaining changes are kept, if they are.
func withBacklog(err error, left kvd.Backlog) error {
	lost := errors.Is(err, kvd.ErrValueLost) || errors.Is(err, kvd.ErrFenced)
	if lost || left.Changes == 0 {
		return err
	}
	return fmt.Errorf("%w; the cluster keeps the %s that the bucket lacks", err, backlogText(left))
}

// noteReplaced mentions the last object of another program that was replaced, if it has the flushed prefix.
// The cluster counts such objects only for the whole origin.
func noteReplaced(out io.Writer, b kvd.Backlog, origin, prefix string) {
	if b.Replaced == 0 || !strings.HasPrefix(b.LastReplaced, prefix) {
		return
	}
	terminal.Fprintf(out, "note: in all of %s, kvd has so far replaced %s that other programs wrote, most recently %s\n",
		origin, plural(uint64(b.Replaced), "object"), printableKey([]byte(b.LastReplaced)))
}

// flushProgress shows the backlogs that a flush reports.
type flushProgress struct {
	bar         *progress
	first, left kvd.Backlog
	shown       int64 // bytes; an upload that starts again does not move the bar back
	warned      time.Time
	updated     time.Time
}

func (p *flushProgress) update(b kvd.Backlog) {
	if p.first.Changes == 0 && b.Changes > 0 {
		p.first = b
		p.bar.setTotal(uint64(b.Bytes))
	}
	p.left = b
	p.updated = time.Now()
	if core.Retryable(b.Err) && time.Since(p.warned) >= 6*progressInterval {
		p.warned = time.Now()
		p.bar.warn(fmt.Errorf("waiting: %w", b.Err))
	}
	p.bar.note("%s left", plural(uint64(b.Changes), "change"))
	done := max(p.first.Bytes-(b.Bytes-b.SentBytes), p.shown)
	p.bar.add(uint64(done - p.shown))
	p.shown = done
}

func backlogText(b kvd.Backlog) string {
	return fmt.Sprintf("%s (%s)", plural(uint64(b.Changes), "change"), sizeText(b.Bytes))
}

// warnOfBacklogs tells an operator who is about to stop nodes what only the cluster has.
func (s *settings) warnOfBacklogs(ctx context.Context, out io.Writer, a *admin.Client) {
	ctx, cancel := context.WithTimeout(ctx, s.timeout)
	defer cancel()
	backlogs, _ := a.Backlogs(ctx) // the warning is a courtesy
	for _, name := range slices.Sorted(maps.Keys(backlogs)) {
		if b := backlogs[name]; b.Changes > 0 {
			terminal.Fprintf(out, "warning: the bucket of %s lacks %s; "+
				"run kvctl -n %s flush before you stop the other nodes\n",
				objecturl.Describe(name), backlogText(kvd.Backlog(b)), shellword.Quote(name))
		}
	}
}
