package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

func newDel(s *settings) *cobra.Command {
	var (
		ifVersion uint64
		prefix    string
		all       bool
		literal   literalFlag
	)
	cmd := &cobra.Command{
		Use:        "del URL | KEY | --prefix (URL | PREFIX) | --all",
		SuggestFor: []string{"delete", "rm"},
		Short:      "Delete a key or all keys with a prefix",
		Long: `Delete a key. The exit code is 3 if the key does not exist. With a cluster,
print the version of the deletion.

With --prefix or --all, delete the matching keys in parallel and print their
number. The deletion is not atomic, and keys that are written in the meantime
may remain. Finding the keys requires read permission in addition to write
permission.

In a writable cache namespace, the newest keys are deleted first. A checkpoint's
completion marker thus leaves the bucket before the checkpoint's shards do. Only
keys that were written concurrently are deleted in parallel. The command stops
with exit code 4 at a key that was rewritten in the meantime, because that key
may be a completion marker.` +
			literalHelp + uploadHelp,
		Example: `  kvctl del greeting
  kvctl del counter --if-version 41
  kvctl del --prefix s3://bucket/runs/step-100`,
		Args: func(cmd *cobra.Command, args []string) error {
			switch {
			case cmd.Flags().Changed("prefix") && prefix == "": // often an unset shell variable
				return usagef("--prefix is empty; use --all to delete every key in the namespace")
			case prefix == "" && !all:
				return exactArgs("KEY")(cmd, args)
			case len(args) > 0 || cmd.Flags().Changed("if-version") || (prefix != "" && all):
				return usagef("--prefix and --all cannot be combined with KEY, --if-version or each other")
			}
			return nil
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := literal.check(s); err != nil {
				return err
			}
			if len(args) == 0 {
				return s.runJob(cmd, "deleted", func(j *job) error { return deletePrefix(j, prefix, literal) })
			}
			var opts []core.WriteOption
			if cmd.Flags().Changed("if-version") {
				if ifVersion == 0 {
					return usagef("--if-version 0: version 0 means that the key is absent, so there is nothing to delete")
				}
				opts = append(opts, core.IfVersion(ifVersion))
			}
			return s.withStreamingClient(cmd.Context(), func(ctx context.Context, c *core.Client) error {
				v, err := c.Delete(ctx, []byte(args[0]), opts...)
				if err == nil || errors.Is(err, kvd.ErrNotFound) { // an earlier deletion may still be dirty
					err = cmp.Or(s.awaitUploads(ctx, c), err)
				}
				if err != nil {
					return fmt.Errorf("del %q: %w", args[0], err)
				}
				if s.isLocal() && s.output == "json" {
					return printJSON(cmd.OutOrStdout(), map[string]any{"key": keyJSON(args[0])})
				}
				if s.isLocal() {
					return nil // a bucket gives a deletion no version
				}
				return s.printVersion(cmd, args[0], v)
			})
		},
	}
	cmd.Flags().Uint64Var(&ifVersion, "if-version", 0, "delete only if the key has this version")
	cmd.Flags().StringVar(&prefix, "prefix", "", "delete all keys with this prefix, or in the directory at this URL")
	cmd.Flags().BoolVar(&all, "all", false, "delete all keys in the namespace")
	literal.register(cmd)
	return cmd
}

func deletePrefix(j *job, prefix string, literal literalFlag) error {
	j.progress.setTotal(0)
	skipped, err := j.client.DeleteTree(j.ctx, []byte(prefix), literal.mode(), j.recordDeleted)
	j.warnSkipped(skipped)
	if errors.Is(err, kvd.ErrOutcomeUnknown) {
		j.recordUnknownOutcome()
	}
	return withLiteralRemedy(err)
}

const literalHelp = `

In a bucket, a prefix that ends in a letter or digit is refused if it stands for
keys outside the directory of that name, as step-100 does for step-1000/model.
End the prefix with a slash to name the directory, or pass --literal.`

// A literalFlag is the flag --literal of the commands that change all keys with a prefix.
type literalFlag bool

func (l *literalFlag) register(cmd *cobra.Command) {
	cmd.Flags().BoolVar((*bool)(l), "literal", false, "let a prefix match keys outside the directory of its name")
}

// check refuses the flag if the command was given URLs, for which it would do nothing.
func (l literalFlag) check(s *settings) error {
	if bool(l) && len(s.targets) > 0 {
		return usagef("--literal: a URL always names a directory; pass the parent's URL with -n, and the rest as the prefix")
	}
	return nil
}

func (l literalFlag) mode() core.PrefixMode {
	if l {
		return core.LiteralPrefix
	}
	return core.UnambiguousPrefix
}

func withLiteralRemedy(err error) error {
	if errors.Is(err, core.ErrAmbiguousPrefix) {
		return fmt.Errorf("%w, or pass --literal", err)
	}
	return err
}
