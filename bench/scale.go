package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/app/devcluster"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
)

// The dataset is small because the benchmark measures per-client overhead rather than data
// throughput.
const (
	scaleNamespace   = "dataset"
	scaleSamples     = 512
	scaleSampleBytes = 110 << 10
)

func scaleKey(i int) []byte { return fmt.Appendf(nil, "%04d", i) }

// scale measures what many client processes cost a cluster. docs/guides/sizing.md is based on it.
type scale struct {
	nodeFlags
	nodes, shards, clients, wave int
	reader                       scaleReader
}

func newScale() *cobra.Command {
	var o scale
	cmd := &cobra.Command{
		Use:   "scale",
		Short: "Measure the memory, connections and CPU that many client processes need",
		Long: `Starts a local cluster with a warm cache namespace and connects the client processes in
waves. Measures the nodes without clients, with idle clients, and while each client reads
110 KiB samples. The defaults need about 12 GiB of memory and more than two cores.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return o.run(cmd) },
	}
	fs := cmd.Flags()
	fs.IntVar(&o.nodes, "nodes", 16, "number of nodes")
	fs.IntVar(&o.shards, "shards", kvdShards, "number of shards")
	fs.IntVar(&o.clients, "clients", 1000, "number of client processes")
	fs.IntVar(&o.wave, "wave", 8, "number of clients that connect at the same moment")
	fs.StringVar(&o.reader.Transport, "transport", "tcp", "read transport: shm, verbs or tcp")
	fs.DurationVar(&o.reader.Interval, "interval", 2*time.Second, "time between a client's reads")
	fs.DurationVar(&o.reader.Duration, "duration", 10*time.Second, "duration of each measurement")
	o.define(cmd)
	return cmd
}

func (o *scale) run(cmd *cobra.Command) error {
	if min(o.nodes, o.shards, o.clients, o.wave) < 1 || min(o.reader.Interval, o.reader.Duration) <= 0 {
		return errors.New("--nodes, --shards, --clients, --wave, --interval and --duration must be positive")
	}
	settings := map[string]string{
		"nodes": fmt.Sprint(o.nodes), "shards": fmt.Sprint(o.shards), "clients": fmt.Sprint(o.clients),
		"wave": fmt.Sprint(o.wave), "transport": o.reader.Transport, "read interval": o.reader.Interval.String(),
	}
	return o.nodeFlags.run(cmd, settings, func(ctx context.Context, r *benchRun) (err error) {
		origin := filepath.Join(r.dir, "origin")
		if err := writeScaleDataset(origin); err != nil {
			return err
		}
		c, err := o.start(ctx, r.dir, o.nodes, o.shards, "--memory", "4GiB", "--store", "local=file://"+origin)
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, c.Kill()) }()
		o.reader.Endpoints = c.Endpoints()[:min(3, o.nodes)]
		if err := waitReady(ctx, "the cache", nil, o.warm); err != nil {
			return err
		}
		return o.measure(ctx, r, c)
	})
}

func writeScaleDataset(dir string) error {
	err := os.Mkdir(dir, 0o700)
	for i := 0; i < scaleSamples && err == nil; i++ {
		key := scaleKey(i)
		err = os.WriteFile(filepath.Join(dir, string(key)), bytes.Repeat(key, scaleSampleBytes/len(key)), 0o600)
	}
	return err
}

// warm creates the cache namespace and loads the dataset into memory.
func (o *scale) warm(ctx context.Context) error {
	cfg := client.Config{Endpoints: o.reader.Endpoints, Namespace: scaleNamespace}
	err := createNamespace(ctx, cfg.Endpoints, admin.NamespaceSpec{Name: scaleNamespace, Origin: "local"})
	if err != nil && !errors.Is(err, client.ErrAlreadyExists) {
		return err
	}
	c, err := client.Dial(ctx, cfg)
	if err != nil {
		return err
	}
	defer c.Close()
	_, err = c.Warm(ctx, nil, client.WarmOptions{})
	return err
}

func (o *scale) measure(ctx context.Context, r *benchRun, c *devcluster.Cluster) error {
	var readers clientGroup
	defer readers.stop()
	var dialed, connected, read stepResult
	wait := func() error { return sleepFor(ctx, o.reader.Duration) }
	for _, phase := range []struct {
		name string
		run  func() error
	}{
		{"starting processes", func() error { return o.reader.start(ctx, &readers, o.clients) }},
		{"no clients", wait},
		{"connecting", func() error { return connectInWaves(&readers, o.wave, &dialed, &connected) }},
		{"idle clients", wait},
		{"reading", func() error { return stepRead.run(readers, &read) }},
	} {
		r.logf("%s", phase.name)
		if err := r.report.scalePhase(ctx, phase.name, c, &readers, phase.run); err != nil {
			return fmt.Errorf("%s: %w", phase.name, err)
		}
		r.logf("%d clients, %d connected: %.4v", len(readers), len(connected.Millis), r.report.Rows[len(r.report.Rows)-1][1:])
	}
	r.target(atLeast("connected", float64(len(connected.Millis)), float64(o.clients), "clients"))
	r.report.scaleStep("dials", dialed)
	r.report.scaleStep("connections to all nodes", connected)
	r.report.scaleStep("reads", read)
	return r.report.timeStatusPage(c.Node(1))
}

// scalePhase runs f and adds a row with the mean usage of a node and of a client.
func (r *runReport) scalePhase(
	ctx context.Context, name string, c *devcluster.Cluster, readers *clientGroup, f func() error,
) error {
	before, err := readNodes(ctx, c)
	if err != nil {
		return err
	}
	clientBefore, _ := cpuTime(readers.pids())
	if err := f(); err != nil {
		return err
	}
	after, err := readNodes(ctx, c)
	if err != nil {
		return err
	}
	clientAfter, _ := cpuTime(readers.pids())
	var nodeCPU time.Duration
	var files, elections float64
	for i, a := range after {
		nodeCPU += a.cpu - before[i].cpu
		files += a.metrics["process_open_fds"]
		elections += a.metrics["kvd_leader_changes_total"] - before[i].metrics["kvd_leader_changes_total"]
	}
	elapsed := after[0].at.Sub(before[0].at).Seconds()
	nodes := float64(len(after))
	r.Columns = []string{
		"phase", "seconds", "node MiB", "node files", "node CPU %", "client MiB", "client CPU %", "leader changes",
	}
	r.row(name, elapsed, meanPrivateMiB(clusterPIDs(c)), files/nodes, 100*nodeCPU.Seconds()/elapsed/nodes,
		meanPrivateMiB(readers.pids()), 100*(clientAfter-clientBefore).Seconds()/elapsed/float64(len(*readers)), elections)
	return nil
}

func (r *runReport) scaleStep(name string, s stepResult) {
	r.Bounds = append(r.Bounds, atMost("failed "+name, float64(len(s.Errors)), 0, ""))
	r.Failures = append(r.Failures, s.Errors[:min(3, len(s.Errors))]...)
	r.Notes = append(r.Notes, fmt.Sprintf("%d %s: median %.1f ms, p99 %.1f ms, maximum %.1f ms",
		len(s.Millis), name, percentile(s.Millis, 50), percentile(s.Millis, 99), percentile(s.Millis, 100)))
}

func (r *runReport) timeStatusPage(n *devcluster.Node) error {
	start := time.Now()
	resp, err := http.Get(n.StatusPage() + "api/status")
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	size, err := io.Copy(io.Discard, resp.Body)
	r.Notes = append(r.Notes, fmt.Sprintf("status page: %s, %d bytes in %d ms",
		resp.Status, size, time.Since(start).Milliseconds()))
	return err
}

// meanPrivateMiB returns the mean anonymous memory of processes, which excludes the executable and
// the arena.
func meanPrivateMiB(pids []int) (mean float64) {
	for _, pid := range pids {
		kib, _ := procField(fmt.Sprintf("/proc/%d/status", pid), "RssAnon") // an exited process counts as zero; its exit is reported elsewhere
		mean += float64(kib) / 1024 / float64(len(pids))
	}
	return mean
}
