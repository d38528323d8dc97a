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

func newResolve(s *settings) *cobra.Command {
	var overwrite, discard, rollback, acknowledge, yes bool
	cmd := &cobra.Command{
		Use:   "resolve [URL | KEY] (--overwrite | --discard | --rollback |\n      --acknowledge)",
		Short: "Decide a conflict with the bucket, or give up lost writes",
		Long: `Decide what happens to changes that cannot be uploaded. Requires write
permission.

Conflicts: --overwrite and --discard

A write or delete normally replaces whatever the bucket has. Its upload stops at
another program's change only if the write or delete has a condition, appends to
the object, or has waited for more than ten minutes. For example, a put with
--if-absent stops if another program has created the object in the meantime. An
upload also stops at an object that kvd has written without this cluster, unless
kvd knows that the object is older.

Later changes then wait too, and kvctl flush and kvctl cluster health name the
key. This command ends the conflict, even while the bucket is down. --overwrite
keeps the cluster's version of the key, and --discard keeps the bucket's
version. --discard also drops a write that the bucket rejects for another
reason.

--discard drops ALL queued changes of the key, including the changes that were
made after the conflict. The exception is a change that has lost its data, such
as a rename whose source has vanished from the bucket. --discard then drops only
that change, and later writes of the key are uploaded. --overwrite cannot
resolve a change that has lost its data.

Either way, one of the two versions is lost. To keep both, first copy the
version that you give up. The changes of other keys then go ahead. For example,
if you discard a shard of a checkpoint, the checkpoint's completion marker is
still uploaded, and older checkpoints are still deleted.

Lost writes: --rollback and --acknowledge

--rollback is for writes that were lost with their nodes before they were
uploaded. If the nodes can come back, start them instead, and the uploads
continue by themselves. --rollback shows the lost writes under URL and ALL
changes that wait for those writes, asks for confirmation, and discards both.
The affected keys then have what the bucket has. An open client or mount whose
URL contains an affected key can no longer write, so restart it and its job.

--rollback also discards the changes that kvd recover has brought back after
another cluster used the bucket. Each such change waits until you run --rollback
or --overwrite.

--acknowledge ends the reports of lost writes under URL, and recovers nothing.
Until you acknowledge the loss, or until the discarded files have been replaced,
kvctl flush fails under URL and kvd-s3 refuses changes. Before you acknowledge,
stop the jobs that were writing through kvd-s3 at the time of the loss.`,
		Example: `  kvctl resolve s3://bucket/runs/run-42/latest --overwrite

  kvctl -n runs get run-42/latest --file latest.ours
  kvctl -n runs resolve run-42/latest --discard

  kvctl resolve s3://bucket/runs/run-42 --rollback
  kvctl resolve s3://bucket/runs/run-42 --acknowledge`,
		Args: func(cmd *cobra.Command, args []string) error {
			switch {
			case !rollback && !acknowledge:
				return exactArgs("KEY")(cmd, args)
			case overwrite, discard, rollback && acknowledge:
				return usagef("choose one of --overwrite, --discard, --rollback and --acknowledge")
			case len(args) > 1, len(args) == 1 && (!core.IsURL(args[0]) || s.selectsNamespace(cmd)):
				return usagef("--rollback and --acknowledge apply to a directory; name it either by its URL or with -n")
			}
			return nil
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			if overwrite == discard && !rollback && !acknowledge {
				return usagef("choose --overwrite to keep the cluster's version, or --discard to keep the bucket's")
			}
			return s.withClient(cmd.Context(), func(ctx context.Context, c *core.Client) error {
				if c.Origin() == "" {
					return usagef("resolve: %s uploads nothing; name a writable URL", objecturl.Describe(s.namespace))
				}
				if rollback {
					return s.rollBack(ctx, cmd, c, yes)
				}
				if acknowledge {
					return s.acknowledgeLoss(ctx, cmd, c)
				}
				key := []byte(args[0])
				resolve := overwriteKey
				if discard {
					resolve = discardKey
				}
				r, err := resolve(ctx, c, key)
				if err != nil {
					return err
				}
				return s.printResult(cmd, map[string]any{"key": keyJSON(args[0]), "kept": r.kept}, r.format, printableKey(key))
			})
		},
	}
	cmd.Flags().BoolVar(&overwrite, "overwrite", false, "keep the cluster's version, and replace the bucket's")
	cmd.Flags().BoolVar(&discard, "discard", false,
		"drop the key's queued changes, or only those that have lost their data")
	cmd.Flags().BoolVar(&rollback, "rollback", false, "discard the lost writes and the changes that wait for them")
	cmd.Flags().BoolVar(&acknowledge, "acknowledge", false, "stop reporting that writes were lost")
	cmd.Flags().BoolVarP(&yes, "yes", "y", false, "skip the confirmation prompt of --rollback")
	return cmd
}

func (s *settings) acknowledgeLoss(ctx context.Context, cmd *cobra.Command, c *core.Client) error {
	if err := c.AcknowledgeLoss(ctx); err != nil {
		return err
	}
	url := c.Origin() + c.Prefix()
	return s.printResult(cmd, map[string]any{"url": url}, "acknowledged the losses under %s", url)
}

// rollBack is kvctl resolve --rollback. ctx limits only the plan, because the operator and the bucket take
// their time.
func (s *settings) rollBack(ctx context.Context, cmd *cobra.Command, c *core.Client, yes bool) error {
	plan, err := c.PlanRollback(ctx)
	if err != nil {
		return err
	}
	url := c.Origin() + c.Prefix()
	if plan.Changes == 0 {
		return s.printResult(cmd, plan, "%s has no lost write, so there is nothing to roll back", url)
	}
	out := cmd.ErrOrStderr()
	printRollback(out, plan)
	amount := backlogText(kvd.Backlog{Changes: plan.Changes, Bytes: plan.Bytes})
	if err := confirm(cmd, yes, "discard "+amount); err != nil {
		return err
	}
	if plan.Earlier > 0 {
		terminal.Fprintf(out, "waiting until %s has %s\n", url, plural(uint64(plan.Earlier), "earlier change"))
	}
	waiting, cancel := s.waitContext(cmd)
	defer cancel()
	if err := c.RollBack(waiting, plan); err != nil {
		return err
	}
	terminal.Fprintf(out, "note: restart the job and its mounts, which are now fenced, "+
		"and then run kvctl resolve %s --acknowledge\n", shellword.Quote(url))
	return s.printResult(cmd, plan, "discarded %s; those files are now as %s has them", amount, url)
}

func printRollback(out io.Writer, plan core.Rollback) {
	for _, c := range plan.Listed {
		key := printableKey([]byte(c.Key))
		switch {
		case c.Delete:
			terminal.Fprintf(out, "delete  %s\n", key)
		case c.Lost:
			terminal.Fprintf(out, "write   %s (%s, lost)\n", key, sizeText(c.Size))
		default:
			terminal.Fprintf(out, "write   %s (%s)\n", key, sizeText(c.Size))
		}
	}
	if more := plan.Changes - int64(len(plan.Listed)); more > 0 {
		terminal.Fprintf(out, "and %d more\n", more)
	}
}

// A resolved says what a key has after kvctl resolve.
type resolved struct {
	kept   string // whose version
	format string // of the message, with a verb for the key
}

func overwriteKey(ctx context.Context, c *core.Client, key []byte) (resolved, error) {
	return resolved{"cluster", "kept the cluster's version of %s"}, c.Resolve(ctx, key, core.Overwrite)
}

func discardKey(ctx context.Context, c *core.Client, key []byte) (resolved, error) {
	before := peek(ctx, c, key)
	if err := c.Resolve(ctx, key, core.Discard); err != nil {
		return resolved{}, err
	}
	return describeDiscard(before, peek(ctx, c, key)), nil
}

// A keyState is the result of peek.
type keyState struct {
	known   bool
	version uint64 // zero if the key does not exist
}

// peek looks a key up without waiting for an origin that is down.
func peek(ctx context.Context, c *core.Client, key []byte) keyState {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	info, err := c.Stat(ctx, key, core.WithConsistency(kvd.Linearizable))
	return keyState{known: err == nil || errors.Is(err, kvd.ErrNotFound), version: info.Version}
}

// describeDiscard relies on a key getting a new version when its last change is discarded.
func describeDiscard(before, after keyState) resolved {
	switch {
	case after.known && after.version == 0:
		return resolved{"none", "discarded changes of %s, which now does not exist"}
	case !before.known || !after.known:
		return resolved{"unknown", "discarded changes of %s; run kvctl stat to see what it has now"}
	case before.version == after.version:
		return resolved{"cluster", "discarded only the changes of %s that had lost their data, and kept its latest write"}
	}
	return resolved{"origin", "discarded all queued changes of %s, and kept the bucket's version"}
}
