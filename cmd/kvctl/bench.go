package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/base/buildinfo"
	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/ops/doctor"
	"github.com/kvd-io/kvd/rdma/verbs"
)

// benchProbeReads is enough to learn which transports work, and quick even if round trips are slow.
const benchProbeReads = 10

type benchFlags struct {
	duration time.Duration
	nodes    []uint
	hosts    []string
	launcher string
	file     string
}

func newBench(s *settings) *cobra.Command {
	var f benchFlags
	cmd := &cobra.Command{
		Use:   "bench",
		Short: "Measure a cluster's puts and gets, and its network",
		Long: `Measure the rate and latency of puts, gets, batches and large values from this
host, and the CPU time that these calls cost the nodes. Gets are linearizable.
They are measured over each usable transport, or only over the one in
--transport. Every value is checked, also while it is being overwritten. The
benchmark takes under a minute, and competes with running jobs during that time.
-o wide adds the 99th percentile of the latency.

The benchmark then saturates the path to each node, and each RDMA port. It
compares the bandwidth with the link speed, and names the likely cause of a
shortfall.

The benchmark needs to read and write --namespace, where it keeps 7 MiB under
the prefix .kvctl-bench/. It deletes those keys at the end. If kvctl is killed,
the keys expire within a minute, or later with a longer --duration or --timeout.
Overwritten values take up to 70 MiB more for about a minute. If the namespace
has an origin, evicts, is immutable or is nearly full, the benchmark writes
nothing to it and reports a problem.

With --hosts, no cluster is needed. The command tests what kvd assumes of the
hosts' RDMA cards, starts a temporary node on each host, and measures from one
host at a time. With three or more nodes, it then checks gets while it moves
leaders and kills a node. Finally it removes the temporary nodes, which hold
only test data and have no authentication. It leaves a running cluster alone,
and stops if one of a node's three ports (by default 7450 to 7452) is in use.
The nodes listen on every interface. Each host needs kvd and kvctl in its PATH,
or in the same directory as on this host.

The JSON report includes the report of kvctl doctor. It has no values or
credentials, and none of your keys. The exit code is 9 if a call fails, a value
is wrong, a card violates an assumption or there is another problem.`,
		Example: `  kvctl bench
  kvctl bench -n scratch --token-file team.token
  KVD_RDMA_DEVICES=mlx5_0 kvctl bench --transport verbs --nodes 1,2
  kvctl bench --hosts gpu1,gpu2,gpu3 --require-rdma --file kvd-report.json
  kvctl bench --hosts gpu1,gpu2 --launcher "srun --overlap -N1 -w"
  kvctl -o json bench | jq '.bench.measurements[]'`,
		Args: exactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := f.check(); err != nil {
				return err
			}
			if err := checkReportFile(f.file); err != nil {
				return err
			}
			progress := func(step string) { terminal.Fprintln(cmd.ErrOrStderr(), "bench:", step) }
			if len(f.hosts) > 0 {
				return s.benchHosts(cmd, f, progress)
			}
			return s.benchCluster(cmd, f, progress)
		},
	}
	fs := cmd.Flags()
	fs.SortFlags = false
	fs.DurationVar(&f.duration, "duration", time.Second, "length of each measurement")
	fs.UintSliceVar(&f.nodes, "nodes", nil,
		"IDs of the nodes whose paths are measured, as ID,...; by default, as many as fit in 10s")
	// A StringSlice would take an empty list for no flag.
	fs.StringArrayVar(&f.hosts, "hosts", nil, "`hosts` to measure with a temporary cluster, as [USER@]HOST[:PORT],...")
	fs.StringVar(&f.launcher, "launcher", "ssh -o BatchMode=yes", "command that runs a program on the host named after it")
	fs.StringVar(&f.file, "file", "", reportFileUsage)
	return cmd
}

func (f benchFlags) check() error {
	switch {
	case f.duration < time.Millisecond || f.duration > time.Hour:
		return usagef("--duration %v: must be between 1ms and 1h", f.duration)
	case strings.TrimSpace(f.launcher) == "":
		return usagef("--launcher must name a program, such as ssh")
	case len(f.nodes) > 0 && len(f.hosts) > 0:
		return usagef("--nodes cannot be used with --hosts")
	}
	return nil
}

// siteHosts parses --hosts.
func (f benchFlags) siteHosts() ([]doctor.SiteHost, error) {
	list := strings.Join(f.hosts, ",")
	invalid := func(err error) error {
		return usagef("--hosts %s: %w; list the hosts as [USER@]HOST[:PORT],...", parse.Quote(list), err)
	}
	entries, err := parse.Words(list)
	if err != nil {
		return nil, invalid(err)
	}
	if len(entries) == 0 {
		return nil, invalid(errors.New("the list is empty"))
	}
	var hosts []doctor.SiteHost
	for _, entry := range entries {
		host, err := doctor.ParseSiteHost(entry)
		if err != nil {
			return nil, invalid(err)
		}
		hosts = append(hosts, host)
	}
	return hosts, nil
}

func (s *settings) benchCluster(cmd *cobra.Command, f benchFlags, progress func(string)) error {
	devices, err := verbs.FromEnv()
	if err != nil {
		return usagef("%w", err)
	}
	cfg := doctor.BenchConfig{Client: s.reportConfig(), Devices: devices, Duration: f.duration, Progress: progress}
	for _, id := range f.nodes {
		cfg.Nodes = append(cfg.Nodes, uint64(id))
	}
	if err := cfg.Client.Validate(); err != nil {
		return err
	}
	req := doctor.Requirements{RequireRDMA: s.rdma}
	report := doctor.Inspect(buildinfo.Build(), devices, req)
	s.probeCluster(cmd.Context(), &report, benchProbeReads, req)
	if err := report.AddBench(cmd.Context(), cfg, req); err != nil {
		return err
	}
	if err := s.printReport(cmd, &report, report.PrintBench, f.file); err != nil || report.Healthy {
		return err
	}
	return fmt.Errorf("%w: %s", errProblems, report.Summary())
}

func (s *settings) benchHosts(cmd *cobra.Command, f benchFlags, progress func(string)) error {
	hosts, err := f.siteHosts()
	if err != nil {
		return err
	}
	self, _ := os.Executable() // without it, the hosts use their PATH
	// Nodes that have just started may still be registering memory.
	timeout := max(s.timeout, time.Minute)
	site := doctor.Site{
		Hosts:    hosts,
		Launcher: strings.Fields(f.launcher),
		BinDir:   filepath.Dir(self),
		Flags: []string{
			"--duration", f.duration.String(), "--timeout", timeout.String(), "--transport", s.transport,
			"--connect-timeout", s.connectTimeout.String(), fmt.Sprint("--require-rdma=", s.rdma),
		},
		Progress: progress,
	}
	report := site.Examine(cmd.Context())
	if err := s.printPartialReport(cmd, report, report.Print, f.file); err != nil || report.Healthy() {
		return err
	}
	if report.Violated() {
		return fmt.Errorf("%w: a card has violated an assumption", errProblems)
	}
	if err := cmd.Context().Err(); err != nil {
		return err
	}
	return errProblems
}
