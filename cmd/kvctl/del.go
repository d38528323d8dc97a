package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

func newDel(s *settings) *cobra.Command {
	var (
		ifVersion uint64
		prefix    string
		all       bool
	)
	cmd := &cobra.Command{
		Use:   "del URL | KEY | --prefix (URL | PREFIX) | --all",
		Short: "Delete a key or all keys with a prefix",
		Long: `Delete a key. The exit code is 3 if it does not exist. With a cluster, print the version of the deletion.

With --prefix or --all, delete the matching keys in parallel and print their number. This is not
atomic, and keys written meanwhile may remain. In a writable cache namespace, they are deleted one
at a time from the newest, so that a marker leaves the bucket before its shards.` + uploadHelp,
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
			if len(args) == 0 {
				return s.runJob(cmd, "deleted", func(j *job) error { return deletePrefix(j, prefix) })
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
					err = cmp.Or(s.flushTargets(ctx, c), err)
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
				return s.printVersion(cmd.OutOrStdout(), args[0], v)
			})
		},
	}
	cmd.Flags().Uint64Var(&ifVersion, "if-version", 0, "delete only if the key has this version")
	cmd.Flags().StringVar(&prefix, "prefix", "", "delete all keys with this prefix, or in the directory at this URL")
	cmd.Flags().BoolVar(&all, "all", false, "delete all keys in the namespace")
	return cmd
}

// deleteNewestFirst deletes the items of core.Client.ListInWriteOrder, except those that have changed since.
func deleteNewestFirst(j *job, items []kvd.Item) error {
	for _, it := range slices.Backward(items) {
		_, err := j.client.Delete(j.ctx, it.Key, core.IfUnchanged(it.Version))
		switch {
		case errors.Is(err, kvd.ErrNotFound), errors.Is(err, kvd.ErrConflict):
			err = skipError("changed since it was listed")
		case err != nil:
			return fmt.Errorf("%q: %w", it.Key, err)
		}
		j.record(string(it.Key), it.Size, err)
		j.progress.add(uint64(it.Size))
	}
	return nil
}

func deletePrefix(j *job, prefix string) error {
	if j.client.WritesBack() {
		items, err := j.listInWriteOrder(prefix)
		if err != nil {
			return err
		}
		return deleteNewestFirst(j, items)
	}
	const batchSize = 4096
	var keys [][]byte
	var sizes []int64
	flush := func() error {
		for i, r := range j.client.DeleteMany(j.ctx, keys) {
			if errors.Is(r.Err, kvd.ErrNotFound) {
				r.Err = errUnchanged
			}
			j.record(string(keys[i]), sizes[i], r.Err)
			j.progress.add(uint64(sizes[i]))
		}
		keys, sizes = keys[:0], sizes[:0]
		return j.ctx.Err()
	}
	err := j.forEachKey(prefix, func(it kvd.Item) error {
		keys = append(keys, it.Key)
		sizes = append(sizes, it.Size)
		if len(keys) < batchSize {
			return nil
		}
		return flush()
	})
	if err != nil {
		return err
	}
	return flush()
}
