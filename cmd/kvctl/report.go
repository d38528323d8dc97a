package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/ops/report"
)

type reportFlags struct {
	hosts    []string
	launcher string
	duration time.Duration
	file     string
}

func newReport(s *settings) *cobra.Command {
	var f reportFlags
	cmd := &cobra.Command{
		Use:   "report",
		Short: "Test hosts and their network, and write a report to attach to an issue",
		Long: `Run the checks of kvctl doctor and the measurements of kvctl bench, and then verify reads of values
that are being overwritten.

With --hosts, no cluster is needed. The command starts a temporary node on each host, tests one host
at a time, and removes the nodes. They hold only test data, and have no authentication. The hosts need
kvd and kvctl in their PATH, or in the same directory as here. Without --hosts, it tests this host
against the cluster in --endpoints, where it writes about 10 MiB and deletes them. That takes read and
write permission on --namespace, which must have no origin.

The file describes the hosts and holds their names and addresses, but no keys, values or credentials.
The exit code is 9 if there are problems.`,
		Example: `  kvctl report --hosts gpu1,gpu2,gpu3 --require-rdma
  kvctl report --hosts gpu1,gpu2 --launcher "srun --overlap -N1 -w"
  kvctl report`,
		Args: exactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if f.duration <= 0 {
				return usagef("--duration %v: must be positive", f.duration)
			}
			if strings.TrimSpace(f.launcher) == "" {
				return usagef("--launcher must name a program, such as ssh")
			}
			return s.publishReport(cmd, s.examine(cmd.Context(), f, cmd.ErrOrStderr()), f.file)
		},
	}
	fs := cmd.Flags()
	fs.SortFlags = false
	fs.StringSliceVar(&f.hosts, "hosts", nil, "hosts to test with a temporary cluster, as HOST[:PORT],...")
	fs.StringVar(&f.launcher, "launcher", "ssh -o BatchMode=yes", "command that runs a program on the host named after it")
	fs.DurationVar(&f.duration, "duration", 5*time.Second, "how long each host verifies reads")
	fs.StringVar(&f.file, "file", "kvd-report.json", `file for the full report, or "" for none`)
	return cmd
}

func (s *settings) examine(ctx context.Context, f reportFlags, progress io.Writer) *report.Report {
	if len(f.hosts) == 0 {
		cfg := report.Config{Version: version, Client: s.config(), Duration: f.duration}
		if !s.verbose {
			cfg.Client.Logger = nil // the report explains every transport fallback
		}
		return &report.Report{Hosts: []report.Host{report.Examine(ctx, cfg)}}
	}
	self, _ := os.Executable() // without it, the hosts use their PATH
	site := report.Site{
		Hosts:    f.hosts,
		Launcher: strings.Fields(f.launcher),
		BinDir:   filepath.Dir(self),
		Flags: []string{
			"--duration", f.duration.String(), "--timeout", s.timeout.String(), "--transport", s.transport,
			fmt.Sprint("--require-rdma=", s.rdma),
		},
		Progress: func(step string) { fmt.Fprintln(progress, step) },
	}
	return site.Examine(ctx)
}

// publishReport prints a report and writes it to file, unless that is empty.
func (s *settings) publishReport(cmd *cobra.Command, r *report.Report, file string) error {
	if err := cmd.Context().Err(); err != nil {
		return err
	}
	var encoded bytes.Buffer
	if err := printJSON(&encoded, r); err != nil {
		return err
	}
	if s.output == "json" {
		fmt.Fprint(cmd.OutOrStdout(), encoded.String())
	} else {
		r.Print(cmd.OutOrStdout())
	}
	if file != "" {
		if err := os.WriteFile(file, encoded.Bytes(), 0o644); err != nil {
			return fmt.Errorf("write the report: %w; choose another file with --file", err)
		}
		fmt.Fprintf(cmd.ErrOrStderr(), "Saved the full report to %s; attach it when you open an issue.\n", file)
	}
	if !r.Healthy() {
		return errProblems
	}
	return nil
}
