package main

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/sdk/core"
)

func newWait(s *settings) *cobra.Command {
	var old uint64
	cmd := &cobra.Command{
		Use:   "wait (URL | KEY)",
		Short: "Wait for a key to exist or to change",
		Long: `Wait until a key exists. With --version, wait until the key has a different
version. Print the new version, which is 0 if the key was deleted. The wait
continues through outages, and has no limit unless you give --timeout.`,
		Example: `  kvctl wait job-7/ready --timeout 10m
  kvctl wait s3://bucket/runs/latest --version 41`,
		Args: exactArgs("KEY"),
		RunE: func(cmd *cobra.Command, args []string) error {
			ctx, cancel := s.waitContext(cmd)
			defer cancel()
			return s.withStreamingClient(ctx, func(ctx context.Context, c *core.Client) error {
				current, err := c.Wait(ctx, []byte(args[0]), old)
				if err != nil {
					return err
				}
				return s.printVersion(cmd, args[0], current)
			})
		},
	}
	cmd.Flags().Uint64Var(&old, "version", 0, "wait while the key has this version (0 means absent)")
	return cmd
}
