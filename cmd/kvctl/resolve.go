package main

import (
	"cmp"
	"context"
	"errors"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/shellword"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

func newResolve(s *settings) *cobra.Command {
	var overwrite, discard, proceed, rollback, acknowledge, yes bool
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
version that you give up.

If changes of other keys wait for the key, --discard names them and exits with
status 4, because they may include a checkpoint's completion marker and the
deletes of older checkpoints. Add --rollback to discard them too, as described
below, or --proceed to upload them without the key. Only --rollback stops a job
that is still running from writing its marker later.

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

  kvctl resolve s3://bucket/runs/run-42/step-200/model.pt --discard --rollback
  kvctl resolve s3://bucket/runs/run-42 --rollback
  kvctl resolve s3://bucket/runs/run-42 --acknowledge`,
		Args: func(cmd *cobra.Command, args []string) error {
			switch {
			case proceed && (!discard || rollback):
				return usagef("--proceed requires --discard, and cannot be used with --rollback")
			case !rollback && !acknowledge, discard && !overwrite && !acknowledge:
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
				switch {
				case acknowledge:
					return s.acknowledgeLoss(ctx, cmd, c)
				case rollback && discard:
					plan, err := c.PlanRollbackOf(ctx, []byte(args[0]))
					if err != nil {
						return err
					}
					return s.rollBack(cmd, c, plan, yes)
				case rollback:
					plan, err := c.PlanRollback(ctx)
					if err != nil {
						return err
					}
					return s.rollBack(cmd, c, plan, yes)
				case overwrite:
					return s.overwriteKey(ctx, cmd, c, args[0])
				case proceed:
					return s.discardKey(ctx, cmd, c, args[0], core.Discard)
				}
				return s.discardKey(ctx, cmd, c, args[0], core.DiscardUnlessAwaited)
			})
		},
	}
	cmd.Flags().BoolVar(&overwrite, "overwrite", false, "keep the cluster's version, and replace the bucket's")
	cmd.Flags().BoolVar(&discard, "discard", false,
		"drop the key's queued changes, or only those that have lost their data")
	cmd.Flags().BoolVar(&proceed, "proceed", false, "with --discard, upload the changes that wait for the key")
	cmd.Flags().BoolVar(&rollback, "rollback", false,
		"discard the lost writes, or the key of --discard, and the changes that wait for them")
	cmd.Flags().BoolVar(&acknowledge, "acknowledge", false, "stop reporting that writes were lost")
	cmd.Flags().BoolVarP(&yes, "yes", "y", false, "skip the confirmation prompt of --rollback")
	return cmd
}

// resolveTarget translates the argument of resolve. With --discard, it is a key even for a rollback.
func (s *settings) resolveTarget(cmd *cobra.Command, args []string) ([]string, error) {
	if discard, _ := cmd.Flags().GetBool("discard"); discard {
		return s.oneKey(cmd, args)
	}
	return s.keyOrDataset(cmd, args)
}

func (s *settings) acknowledgeLoss(ctx context.Context, cmd *cobra.Command, c *core.Client) error {
	if err := c.AcknowledgeLoss(ctx); err != nil {
		return err
	}
	url := c.Origin() + c.Prefix()
	return s.printResult(cmd, map[string]any{"url": url}, "acknowledged the losses under %s", url)
}

// rollBack asks for confirmation of a plan, and carries it out. The command's default timeout does not apply,
// because the operator and the bucket take their time.
func (s *settings) rollBack(cmd *cobra.Command, c *core.Client, plan core.Rollback, yes bool) error {
	url := cmp.Or(plan.URL, c.Origin()+c.Prefix())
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

func (s *settings) printResolved(cmd *cobra.Command, key string, r resolved) error {
	return s.printResult(cmd, map[string]any{"key": keyJSON(key), "kept": r.kept}, r.format, printableKey([]byte(key)))
}

func (s *settings) overwriteKey(ctx context.Context, cmd *cobra.Command, c *core.Client, key string) error {
	if err := c.Resolve(ctx, []byte(key), core.Overwrite); err != nil {
		return err
	}
	return s.printResolved(cmd, key, resolved{"cluster", "kept the cluster's version of %s"})
}

func (s *settings) discardKey(
	ctx context.Context, cmd *cobra.Command, c *core.Client, key string, how core.Resolution,
) error {
	before := peek(ctx, c, []byte(key))
	if err := c.Resolve(ctx, []byte(key), how); err != nil {
		return err
	}
	return s.printResolved(cmd, key, describeDiscard(before, peek(ctx, c, []byte(key))))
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
