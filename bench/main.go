// Command bench runs the same workloads against kvd and other systems on one machine. Each subcommand
// answers one question, and has a package under internal. See README.md for the method and its limits.
//
// This package is not public: it may change in any release.
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/bench/internal/calls"
	"github.com/kvd-io/kvd/bench/internal/checkpoint"
	"github.com/kvd-io/kvd/bench/internal/compare"
	"github.com/kvd-io/kvd/bench/internal/epoch"
	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/bench/internal/hosts"
	"github.com/kvd-io/kvd/bench/internal/mount"
	"github.com/kvd-io/kvd/bench/internal/s3"
	"github.com/kvd-io/kvd/bench/internal/scale"
	"github.com/kvd-io/kvd/bench/internal/store"
)

func main() {
	harness.ServeIfWorker()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	cmd := &cobra.Command{
		Use:           "bench",
		Short:         "Compare kvd with other systems",
		SilenceErrors: true,
	}
	cmd.CompletionOptions.DisableDefaultCmd = true
	cmd.AddCommand(hosts.Command(), epoch.Command(), checkpoint.Command(), mount.Command(), s3.Command(),
		store.Command(), store.ScanCommand(), calls.Command(), scale.Command(), compare.Command())
	if err := cmd.ExecuteContext(ctx); err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
}
