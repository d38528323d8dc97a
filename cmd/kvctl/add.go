package main

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/sdk/core"
)

func newAdd(s *settings) *cobra.Command {
	var ttl time.Duration
	cmd := &cobra.Command{
		Use:   "add KEY N",
		Short: "Add to a counter",
		Long: `Add N to the value of a key, and print the sum. The value is a signed 64-bit
integer in decimal, and a key that does not exist counts as 0. The addition is
atomic, and is applied at most once, even if kvctl retries it.`,
		Example: `  kvctl add job-7/arrived 1 --ttl 24h
  kvctl add free-slots -- -1`,
		Args: exactArgs("KEY", "N"),
		RunE: func(cmd *cobra.Command, args []string) error {
			delta, err := strconv.ParseInt(args[1], 10, 64)
			if err != nil {
				return usagef("add %q: N must be a signed 64-bit integer", args[1])
			}
			return s.withClient(cmd.Context(), func(ctx context.Context, c *core.Client) error {
				sum, err := c.Add(ctx, []byte(args[0]), delta, core.TTL(ttl))
				if err != nil {
					return fmt.Errorf("key %q: %w", args[0], err)
				}
				return s.printResult(cmd, map[string]any{"key": keyJSON(args[0]), "sum": sum}, "%v", sum)
			})
		},
	}
	cmd.Flags().DurationVar(&ttl, "ttl", 0, "time to live, if this creates the key (default: the namespace's default TTL)")
	return cmd
}
