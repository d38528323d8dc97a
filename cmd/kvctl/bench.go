package main

import (
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/ops/bench"
)

func newBench(s *settings) *cobra.Command {
	var (
		nodes    []uint
		duration time.Duration
	)
	cmd := &cobra.Command{
		Use:   "bench",
		Short: "Measure latency and bandwidth to each node and rail",
		Long: `Measure one-sided reads from this host to each node: first on the path that a job uses, then on
each RDMA port separately. Compare the bandwidth with the link speed, show this host's
retransmission and congestion counters, and name the likely cause of a shortfall. Without RDMA, it
measures TCP or shared memory and says so.

The command saturates one link at a time. It reads memory of the namespace. If a node has none, it
writes a few MiB under .kvctl-bench/ and deletes them afterwards.

The exit code is 9 if there are problems.`,
		Example: `  kvctl bench
  kvctl bench --nodes 1,2 --duration 5s
  kvctl bench --transport tcp`,
		Args: exactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if duration <= 0 {
				return usagef("--duration %v: must be positive", duration)
			}
			cfg := bench.Config{Version: version, Client: s.config(), Duration: duration, Progress: func(int, int) {}}
			for _, id := range nodes {
				cfg.Nodes = append(cfg.Nodes, uint64(id))
			}
			if !s.verbose {
				cfg.Client.Logger = nil // the report explains every transport fallback
			}
			if stderr := cmd.ErrOrStderr(); isTerminal(stderr) {
				cfg.Progress = func(done, total int) { fmt.Fprintf(stderr, "measuring path %d of %d\r", done+1, total) }
			}
			report, err := bench.Run(cmd.Context(), cfg)
			if err != nil {
				return err
			}
			if s.output == "json" {
				if err := printJSON(cmd.OutOrStdout(), report); err != nil {
					return err
				}
			} else {
				report.Print(cmd.OutOrStdout())
			}
			if n := report.Problems(); n > 0 {
				return fmt.Errorf("%w: %d", errProblems, n)
			}
			return nil
		},
	}
	fs := cmd.Flags()
	fs.SortFlags = false
	fs.UintSliceVar(&nodes, "nodes", nil, "IDs of the nodes to measure, as ID,...; all if empty")
	fs.DurationVar(&duration, "duration", 500*time.Millisecond, "length of each bandwidth measurement")
	return cmd
}
