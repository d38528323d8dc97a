package main

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/internal/cliflags"
)

// onPrefix sets up cmd as a command that operates on a PREFIX argument in a cache namespace. The
// run callback receives a client for that namespace and the prefix.
func (s *settings) onPrefix(
	cmd *cobra.Command, run func(context.Context, *cobra.Command, *client.Client, []byte) error,
) *cobra.Command {
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) > 1 {
			return usagef("unexpected argument %q", args[1])
		}
		return s.withStreamingClient(cmd.Context(), func(ctx context.Context, c *client.Client) error {
			if c.Origin() == "" {
				return usagef("%s: namespace %s has no origin; select a cache namespace with -n, "+
					"or create one with kvctl namespace create NAME --origin ORIGIN", cmd.Name(), s.namespace)
			}
			return run(ctx, cmd, c, []byte(cmd.Flags().Arg(0)))
		})
	}
	return cmd
}

// printResult prints v as JSON if -o json is set. Otherwise it prints a line built from format and
// args.
func (s *settings) printResult(cmd *cobra.Command, v any, format string, args ...any) error {
	if s.output == "json" {
		return printJSON(cmd.OutOrStdout(), v)
	}
	_, err := fmt.Fprintf(cmd.OutOrStdout(), format+"\n", args...)
	return err
}

func newWarm(s *settings) *cobra.Command {
	var rate uint64
	cmd := s.onPrefix(&cobra.Command{
		Use:   "warm [PREFIX]",
		Short: "Fetch objects from the origin into the cache",
		Long: `Make all nodes fetch their share of the objects under PREFIX. Afterwards, they can be listed and
read without the origin. Cached objects are skipped, so run the command again to resume it.

The origin is listed only once; run kvctl refresh first to include later changes. The command
exits with code 8 if the objects do not all fit in the cache.`,
		Example: `  kvctl -n imagenet warm train/
  kvctl -n imagenet warm --rate 200MiB`,
	}, func(ctx context.Context, cmd *cobra.Command, c *client.Client, prefix []byte) error {
		return s.warm(ctx, cmd, c, prefix, int64(min(rate, math.MaxInt64)))
	})
	cmd.Flags().Var((*cliflags.Bytes)(&rate), "rate", "maximum bytes per second that the whole cluster reads from the origin (default: unlimited)")
	return cmd
}

func (s *settings) warm(ctx context.Context, cmd *cobra.Command, c *client.Client, prefix []byte, rate int64) error {
	bar := newProgress(cmd.ErrOrStderr(), "warm")
	start := time.Now()
	var last client.WarmProgress
	p, err := c.Warm(ctx, prefix, client.WarmOptions{BytesPerSecond: rate, Progress: func(p client.WarmProgress) {
		switch {
		case p.TotalBytes == 0:
			bar.note("listed %s", plural(uint64(p.TotalObjects), "object"))
		case last.TotalBytes == 0:
			bar.setTotal(uint64(p.TotalBytes))
		default:
			bar.add(uint64(p.Bytes - last.Bytes))
		}
		last = p
	}})
	bar.finish()
	size := func(n int64) string { return humanize.IBytes(uint64(n)) }
	switch {
	case errors.Is(err, client.ErrChanged):
		return fmt.Errorf("warm: %w; run kvctl refresh and then warm again", err)
	case err != nil && p.Bytes > 0:
		return fmt.Errorf("warming the cache stopped at %s of %s (run it again to resume): %w", size(p.Bytes), size(p.TotalBytes), err)
	case err != nil:
		return fmt.Errorf("warm the cache: %w", err)
	case p.TotalObjects == 0:
		return fmt.Errorf("warm: %w: origin %s has no objects with prefix %q; %s", client.ErrNotFound, c.Origin(), prefix, refreshHint)
	case p.MissingBytes > 0:
		return fmt.Errorf("warm: %w: %s of %s did not stay cached and will be read from the origin; raise --disk-cache "+
			"or the storage quota, or warm again if a node failed", client.ErrExhausted, size(p.MissingBytes), size(p.TotalBytes))
	}
	return s.printResult(cmd, p, "warmed %s (%s) in %v; fetched %s from the origin",
		plural(uint64(p.Objects), "object"), size(p.Bytes), time.Since(start).Round(time.Millisecond), size(p.FetchedBytes))
}

const refreshHint = "if the origin has changed since it was listed, run kvctl refresh"

func newRefresh(s *settings) *cobra.Command {
	return s.onPrefix(&cobra.Command{
		Use:   "refresh [PREFIX]",
		Short: "Update the cache to reflect changes in the origin",
		Long: `List the origin under PREFIX again, so that readers see added, replaced and deleted objects.
Unchanged objects stay cached, and no data is fetched. Requires write permission.`,
		Example: `  kvctl -n imagenet refresh train/`,
	}, func(ctx context.Context, cmd *cobra.Command, c *client.Client, prefix []byte) error {
		r, err := c.Refresh(ctx, prefix)
		if err != nil {
			return err
		}
		return s.printResult(cmd, r, "listed %s: %d added, %d changed, %d removed",
			plural(uint64(r.Listed), "object"), r.Added, r.Changed, r.Removed)
	})
}

func newEvict(s *settings) *cobra.Command {
	return s.onPrefix(&cobra.Command{
		Use:   "evict PREFIX",
		Short: "Remove objects from the cache",
		Long: `Remove the objects under PREFIX from memory and disk, and forget their listing. The origin is not
changed, and the next read fetches from it again. Requires write permission.`,
		Example: `  kvctl -n imagenet evict train/
  kvctl -n imagenet evict ""   # everything`,
		Args: exactArgs("PREFIX"),
	}, func(ctx context.Context, cmd *cobra.Command, c *client.Client, prefix []byte) error {
		r, err := c.Evict(ctx, prefix)
		if err != nil {
			return err
		}
		return s.printResult(cmd, r, "evicted %s", plural(uint64(r.Removed), "object"))
	})
}
