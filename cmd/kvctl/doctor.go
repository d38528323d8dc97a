package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/base/buildinfo"
	"github.com/kvd-io/kvd/internal/ops/doctor"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma/verbs"
)

// errProblems indicates that the printed report contains problems.
var errProblems = errors.New("problems found")

type doctorFlags struct {
	local bool
	file  string
	reads int
	arena cliflags.Bytes
}

func newDoctor(s *settings) *cobra.Command {
	var f doctorFlags
	cmd := &cobra.Command{
		Use:   "doctor",
		Short: "Test a host's RDMA setup and its connections",
		Long: `Check this host's RDMA libraries, devices, kernel modules, memlock limit, huge
pages, NUMA layout, neighbor table and traffic class. Then test and time every
transport to every node. Each finding includes a remedy, and -o wide shows more
details.

The command connects exactly as a job does, so run it in a job's environment.
Like every client, it reads KVD_RDMA_DEVICES, KVD_RDMA_DENY_DEVICES,
KVD_RDMA_GID_INDEX and KVD_RDMA_GID_ADDRESS, and learns all other RDMA settings
from the nodes.

The command writes nothing to the cluster. To measure puts, gets and bandwidth,
use kvctl bench.

The report has the hosts' names and addresses, but no keys, values or
credentials. The exit code is 9 if there are problems. Notices do not affect the
exit code.`,
		Example: `  kvctl doctor
  kvctl doctor --local --arena-size 16GiB
  kvctl -o json doctor | jq '.findings[] | select(.level == "problem")'`,
		Args: exactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if f.reads < 1 || f.reads > 1_000_000 {
				return usagef("--reads %d: must be between 1 and 1000000", f.reads)
			}
			req := doctor.Requirements{RequireRDMA: s.rdma, ArenaBytes: uint64(f.arena)}
			return s.examineHost(cmd, f, req)
		},
	}
	fs := cmd.Flags()
	fs.SortFlags = false
	fs.BoolVar(&f.local, "local", false, "check this host only, without contacting the cluster")
	fs.StringVar(&f.file, "file", "", reportFileUsage)
	fs.IntVar(&f.reads, "reads", doctor.DefaultReads,
		"number of test reads used to measure the latency of each transport to each node")
	fs.Var(&f.arena, "arena-size", "check that this host can run a node with this arena size")
	return cmd
}

func (s *settings) examineHost(cmd *cobra.Command, f doctorFlags, req doctor.Requirements) error {
	devices, err := verbs.FromEnv()
	if err != nil {
		return usagef("%w", err)
	}
	report := doctor.Inspect(buildinfo.Build(), devices, req)
	if !f.local {
		s.probeCluster(cmd.Context(), &report, f.reads, req)
	}
	if err := s.printReport(cmd, &report, report.Print, f.file); err != nil || report.Healthy {
		return err
	}
	return fmt.Errorf("%w: %s", errProblems, report.Summary())
}

// reportConfig returns the configuration of the clients that contribute to a report.
func (s *settings) reportConfig() core.Config {
	cfg := s.config()
	if !s.verbose {
		cfg.Logger = nil // the report explains every transport fallback
	}
	return cfg
}

func (s *settings) probeCluster(ctx context.Context, report *doctor.Report, reads int, req doctor.Requirements) {
	ctx, cancel := context.WithTimeout(ctx, s.timeout)
	defer cancel()
	report.AddCluster(ctx, s.reportConfig(), reads, req)
}

const reportFileUsage = "also write the report to this file as JSON, to attach to an issue"

// printReport is like printPartialReport, but discards the report of an interrupted command, whose findings
// would only be consequences of the interruption.
func (s *settings) printReport(cmd *cobra.Command, report any, printText func(io.Writer), file string) error {
	if err := cmd.Context().Err(); err != nil {
		return err
	}
	return s.printPartialReport(cmd, report, printText, file)
}

// printPartialReport prints a report and writes it to file, unless that is empty. The file comes first, because
// Ctrl-C also ends the reader of a pipe, and printing then kills this process.
func (s *settings) printPartialReport(cmd *cobra.Command, report any, printText func(io.Writer), file string) error {
	var encoded bytes.Buffer
	if err := printJSON(&encoded, report); err != nil {
		return err
	}
	var fileErr error
	if file != "" {
		fileErr = reportFileError(os.WriteFile(file, encoded.Bytes(), 0o644))
	}
	if s.output != "json" {
		printText(s.textOut(cmd))
	} else if _, err := cmd.OutOrStdout().Write(encoded.Bytes()); err != nil {
		return err
	}
	return fileErr
}

// checkReportFile returns an error if a report could not be written to file. It leaves the file as it was.
func checkReportFile(file string) error {
	if file == "" {
		return nil
	}
	created, err := os.OpenFile(file, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o644)
	if err == nil {
		return reportFileError(errors.Join(created.Close(), os.Remove(file)))
	}
	if !errors.Is(err, os.ErrExist) {
		return reportFileError(err)
	}
	if info, err := os.Stat(file); err == nil && info.Mode()&os.ModeNamedPipe != 0 {
		return nil // opening and closing a pipe would end its reader's input
	}
	existing, err := os.OpenFile(file, os.O_WRONLY|os.O_CREATE, 0o644)
	if err != nil {
		return reportFileError(err)
	}
	return reportFileError(existing.Close())
}

func reportFileError(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("write the report: %w; choose another file with --file", err)
}
