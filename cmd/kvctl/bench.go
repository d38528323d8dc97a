package main

import (
	"bytes"
	"fmt"
	"os"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/app/bench"
)

func newBench(s *settings) *cobra.Command {
	var (
		nodes    []uint
		duration time.Duration
		file     string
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

The report file describes this host and holds the nodes' addresses, but no keys, values or
credentials. The exit code is 9 if there are problems.`,
		Example: `  kvctl bench
  kvctl bench --nodes 1,2 --duration 5s
  kvctl bench --transport tcp --report tcp.json`,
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
			return s.publishBench(cmd, report, file)
		},
	}
	fs := cmd.Flags()
	fs.SortFlags = false
	fs.UintSliceVar(&nodes, "nodes", nil, "IDs of the nodes to measure, as ID,...; all if empty")
	fs.DurationVar(&duration, "duration", 500*time.Millisecond, "length of each bandwidth measurement")
	fs.StringVar(&file, "report", "kvd-bench.json", `file for the full report, or "" for none`)
	return cmd
}

// publishBench prints a report and writes it to file, unless that is empty.
func (s *settings) publishBench(cmd *cobra.Command, report *bench.Report, file string) error {
	var encoded bytes.Buffer
	if err := printJSON(&encoded, report); err != nil {
		return err
	}
	if s.output == "json" {
		fmt.Fprint(cmd.OutOrStdout(), encoded.String())
	} else {
		report.Print(cmd.OutOrStdout())
	}
	if file != "" {
		if err := os.WriteFile(file, encoded.Bytes(), 0o644); err != nil {
			return fmt.Errorf("write the report: %w; choose another file with --report", err)
		}
		fmt.Fprintf(cmd.ErrOrStderr(), "Saved the full report to %s; attach it when you open an issue.\n", file)
	}
	if n := report.Problems(); n > 0 {
		return fmt.Errorf("%w: %d", errProblems, n)
	}
	return nil
}
