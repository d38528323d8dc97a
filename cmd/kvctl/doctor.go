package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/doctor"
	"github.com/kvd-io/kvd/rdma/verbs"
)

// errProblems indicates that the printed doctor report contains problems.
var errProblems = errors.New("problems found")

type doctorFlags struct {
	local    bool
	loadTest bool
	hosts    []string
	launcher string
	file     string
	nodes    []uint
	duration time.Duration
	reads    int
	arena    string
}

func newDoctor(s *settings) *cobra.Command {
	var f doctorFlags
	cmd := &cobra.Command{
		Use:   "doctor",
		Short: "Test a host's RDMA setup, its connections and its network",
		Long: `Check this host's RDMA libraries, devices, kernel modules, memlock limit, huge pages, NUMA layout,
neighbor table and traffic class, then test and time every transport to every node. Each finding
includes a remedy.

The connections are made exactly as in a job, so run this in the environment of one. Like every
client, it reads KVD_RDMA_DEVICES, KVD_RDMA_DENY_DEVICES, KVD_RDMA_GID_INDEX and
KVD_RDMA_GID_ADDRESS, and learns all other RDMA settings from the nodes.

--load-test also saturates the path to each node, and then each RDMA port. It compares the bandwidth
with the link speed, and names the likely cause of a shortfall. If it may write to --namespace, and
that has no origin, it then verifies reads of values that are being overwritten. It writes about
20 MiB under .kvctl-doctor/, and deletes them.

--hosts needs no cluster. It starts a temporary node on each host, runs the load test on one host at a
time, and removes the nodes. They hold only test data, and have no authentication. The hosts need kvd
and kvctl in their PATH, or in the same directory as here.

The report has the hosts' names and addresses, but no keys, values or credentials. The exit code is 9
if there are problems. Notices do not affect it.`,
		Example: `  kvctl doctor
  kvctl doctor --local --arena-size 16GiB
  KVD_RDMA_DEVICES=mlx5_0 kvctl doctor --load-test --nodes 1,2
  kvctl doctor --hosts gpu1,gpu2,gpu3 --require-rdma --file kvd-report.json
  kvctl doctor --hosts gpu1,gpu2 --launcher "srun --overlap -N1 -w"
  kvctl -o json doctor | jq '.findings[] | select(.level == "problem")'`,
		Args: exactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := f.check(s.transport); err != nil {
				return err
			}
			arenaBytes, err := humanize.ParseBytes(cmp.Or(f.arena, "0"))
			if err != nil {
				return usagef("--arena-size %q: expected a size such as 16GiB", f.arena)
			}
			if len(f.hosts) > 0 {
				return s.examineSite(cmd, f)
			}
			req := doctor.Requirements{RequireRDMA: s.rdma, ArenaBytes: arenaBytes}
			return s.examineHost(cmd, f, req)
		},
	}
	fs := cmd.Flags()
	fs.SortFlags = false
	fs.BoolVar(&f.local, "local", false, "check this host only, without contacting the cluster")
	fs.BoolVar(&f.loadTest, "load-test", false, "also measure bandwidth, and verify reads during writes")
	fs.StringSliceVar(&f.hosts, "hosts", nil, "hosts to test with a temporary cluster, as HOST[:PORT],...")
	fs.StringVar(&f.launcher, "launcher", "ssh -o BatchMode=yes", "command that runs a program on the host named after it")
	fs.StringVar(&f.file, "file", "", "also write the report to this file as JSON, to attach to an issue")
	fs.UintSliceVar(&f.nodes, "nodes", nil, "IDs of the nodes whose bandwidth is measured, as ID,...; all if empty")
	fs.DurationVar(&f.duration, "duration", 5*time.Second,
		"how long the load test verifies reads; each bandwidth measurement takes a tenth of it")
	fs.IntVar(&f.reads, "reads", doctor.DefaultReads,
		"number of test reads used to measure the latency of each transport to each node")
	fs.StringVar(&f.arena, "arena-size", "", "check that this host can run a node with this arena size")
	return cmd
}

func (f doctorFlags) check(transport string) error {
	switch {
	case f.reads < 1 || f.reads > 1_000_000:
		return usagef("--reads %d: must be between 1 and 1000000", f.reads)
	case f.duration <= 0:
		return usagef("--duration %v: must be positive", f.duration)
	case strings.TrimSpace(f.launcher) == "":
		return usagef("--launcher must name a program, such as ssh")
	case f.local && (f.loadTest || len(f.hosts) > 0):
		return usagef("--local cannot be used with --load-test or --hosts")
	case transport == kvd.TransportGRPC && (f.loadTest || len(f.hosts) > 0):
		return usagef("the load test measures one-sided reads, which --transport grpc turns off; omit that flag")
	case len(f.nodes) > 0 && (!f.loadTest || len(f.hosts) > 0):
		return usagef("--nodes needs --load-test, and cannot be used with --hosts")
	}
	return nil
}

func (s *settings) examineHost(cmd *cobra.Command, f doctorFlags, req doctor.Requirements) error {
	devices, err := verbs.FromEnv()
	if err != nil {
		return usagef("%w", err)
	}
	report := doctor.Inspect(version, devices, req)
	cfg := s.config()
	if !s.verbose {
		cfg.Logger = nil // the report explains every transport fallback
	}
	if !f.local {
		ctx, cancel := context.WithTimeout(cmd.Context(), s.timeout)
		defer cancel()
		report.AddCluster(ctx, cfg, f.reads, req)
	}
	if f.loadTest {
		test := doctor.LoadTest{Client: cfg, Duration: f.duration, Progress: func(int, int) {}}
		for _, id := range f.nodes {
			test.Nodes = append(test.Nodes, uint64(id))
		}
		if stderr := cmd.ErrOrStderr(); isTerminal(stderr) {
			test.Progress = func(done, total int) { fmt.Fprintf(stderr, "measuring path %d of %d\n", done+1, total) }
		}
		if err := report.AddLoadTest(cmd.Context(), test, devices, req); err != nil {
			return err
		}
	}
	if err := s.printReport(cmd, &report, f.file); err != nil || report.Healthy {
		return err
	}
	return fmt.Errorf("%w: %s", errProblems, report.Summary())
}

func (s *settings) examineSite(cmd *cobra.Command, f doctorFlags) error {
	self, _ := os.Executable() // without it, the hosts use their PATH
	// Nodes that have just started may still be registering memory.
	timeout := max(s.timeout, time.Minute)
	site := doctor.Site{
		Hosts:    f.hosts,
		Launcher: strings.Fields(f.launcher),
		BinDir:   filepath.Dir(self),
		Flags: []string{
			"--duration", f.duration.String(), "--timeout", timeout.String(), "--transport", s.transport,
			"--reads", fmt.Sprint(f.reads), "--arena-size", f.arena,
			fmt.Sprint("--require-rdma=", s.rdma),
		},
		Progress: func(step string) { fmt.Fprintln(cmd.ErrOrStderr(), step) },
	}
	report := site.Examine(cmd.Context())
	if err := s.printReport(cmd, report, f.file); err != nil || report.Healthy() {
		return err
	}
	return errProblems
}

// printReport prints a report and writes it to file, unless that is empty.
func (s *settings) printReport(cmd *cobra.Command, report interface{ Print(io.Writer) }, file string) error {
	if err := cmd.Context().Err(); err != nil {
		return err
	}
	var encoded bytes.Buffer
	if err := printJSON(&encoded, report); err != nil {
		return err
	}
	if s.output != "json" {
		report.Print(cmd.OutOrStdout())
	} else if _, err := cmd.OutOrStdout().Write(encoded.Bytes()); err != nil {
		return err
	}
	if file == "" {
		return nil
	}
	if err := os.WriteFile(file, encoded.Bytes(), 0o644); err != nil {
		return fmt.Errorf("write the report: %w; choose another file with --file", err)
	}
	return nil
}
