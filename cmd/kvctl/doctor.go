package main

import (
	"context"
	"errors"
	"fmt"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/ops/doctor"
	"github.com/kvd-io/kvd/rdma/verbs"
)

// errProblems indicates that the printed doctor report contains problems.
var errProblems = errors.New("problems found")

func newDoctor(s *settings) *cobra.Command {
	var (
		req   doctor.Requirements
		arena string
		local bool
		reads int
	)
	cmd := &cobra.Command{
		Use:   "doctor",
		Short: "Diagnose RDMA setup and test the read transports",
		Long: `Check this host's RDMA libraries, devices, kernel modules, memlock limit, huge pages and NUMA
layout, then test and time every transport to every node. Each finding includes a remedy.

The connections are made exactly as in a job, so run this in the environment of one. Like every
client, it reads KVD_RDMA_DEVICES, KVD_RDMA_DENY_DEVICES, KVD_RDMA_GID_INDEX and
KVD_RDMA_GID_ADDRESS, and learns all other RDMA settings from the nodes.

The exit code is 9 if there are problems. Notices do not affect it.`,
		Example: `  kvctl doctor
  kvctl doctor --local --arena-size 16GiB
  KVD_RDMA_DEVICES=mlx5_0 kvctl doctor --require-rdma
  kvctl -o json doctor | jq '.findings[] | select(.level == "problem")'`,
		Args: exactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if reads < 1 || reads > 1_000_000 {
				return usagef("--reads %d: must be between 1 and 1000000", reads)
			}
			if arena != "" {
				n, err := humanize.ParseBytes(arena)
				if err != nil {
					return usagef("--arena-size %q: expected a size such as 16GiB", arena)
				}
				req.ArenaBytes = n
			}
			req.RequireRDMA = s.rdma
			devices, err := verbs.FromEnv()
			if err != nil {
				return usageError{err}
			}
			report := doctor.Inspect(version, devices, req)
			if !local {
				ctx, cancel := context.WithTimeout(cmd.Context(), s.timeout)
				defer cancel()
				cfg := s.config()
				if !s.verbose {
					cfg.Logger = nil // the report explains every transport fallback
				}
				report.AddCluster(ctx, cfg, reads, req)
			}
			if s.output == "json" {
				if err := printJSON(cmd.OutOrStdout(), report); err != nil {
					return err
				}
			} else {
				report.Print(cmd.OutOrStdout())
			}
			if !report.Healthy {
				return fmt.Errorf("%w: %s", errProblems, report.Summary())
			}
			return nil
		},
	}
	fs := cmd.Flags()
	fs.SortFlags = false
	fs.BoolVar(&local, "local", false, "check this host only, without contacting the cluster")
	fs.IntVar(&reads, "reads", doctor.DefaultReads,
		"number of test reads used to measure the latency of each transport to each node")
	fs.StringVar(&arena, "arena-size", "", "check that this host can run a node with this arena size")
	fs.BoolVar(&req.HugePages, "huge-pages", false, "check that huge pages are available")
	return cmd
}
