package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/app/devcluster"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/syncutil"
)

// The dataset is small because the benchmark measures per-client overhead rather than data
// throughput.
const (
	scaleNamespace   = "dataset"
	scaleSamples     = 512
	scaleSampleBytes = 110 << 10
	// connectAllTimeout is how long the clients may take to connect to every node.
	connectAllTimeout = 5 * time.Minute
)

// scale measures what many client processes cost a cluster. docs/guides/sizing.md is based on it.
type scale struct {
	nodeFlags
	nodes, shards, clients, wave int
	interval, duration           time.Duration
	reader                       readerConfig

	*benchRun
	cluster *devcluster.Cluster
	workers workers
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
	fs.StringVar(&o.reader.Source, "transport", "tcp", "read transport: shm, verbs or tcp")
	fs.DurationVar(&o.interval, "interval", 2*time.Second, "time between a client's reads")
	fs.DurationVar(&o.duration, "duration", 10*time.Second, "duration of each measurement")
	o.define(cmd)
	return cmd
}

func (o *scale) run(cmd *cobra.Command) error {
	if min(o.nodes, o.shards, o.clients, o.wave) < 1 || min(o.interval, o.duration) <= 0 {
		return errors.New("--nodes, --shards, --clients, --wave, --interval and --duration must be positive")
	}
	settings := map[string]string{
		"nodes": fmt.Sprint(o.nodes), "shards": fmt.Sprint(o.shards), "clients": fmt.Sprint(o.clients),
		"wave": fmt.Sprint(o.wave), "transport": o.reader.Source, "read interval": o.interval.String(),
	}
	return o.nodeFlags.run(cmd, settings, func(ctx context.Context, r *benchRun) (err error) {
		origin := filepath.Join(r.dir, "origin")
		o.benchRun = r
		o.reader.Namespace = scaleNamespace
		o.reader.Batch = 1
		o.reader.Data = &dataset{Name: "samples", Files: scaleSamples, MinSize: scaleSampleBytes, MaxSize: scaleSampleBytes}
		if err := o.reader.Data.init().write(origin); err != nil {
			return err
		}
		c, err := o.start(ctx, r.dir, o.nodes, o.shards, "--memory", "4GiB", "--store", "file://"+origin)
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, c.Kill()) }()
		o.reader.Addresses = c.Endpoints()[:min(3, o.nodes)]
		if err := waitReady(ctx, "the cache", nil, o.warm); err != nil {
			return err
		}
		o.cluster = c
		return o.measure(ctx)
	})
}

// warm creates the cache namespace and loads the dataset into memory.
func (o *scale) warm(ctx context.Context) error {
	cfg := client.Config{Endpoints: o.reader.Addresses, Namespace: scaleNamespace}
	url := "file://" + filepath.Join(o.benchRun.dir, "origin")
	err := createNamespace(ctx, cfg.Endpoints, admin.NamespaceSpec{Name: scaleNamespace, Origin: url})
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

func (o *scale) measure(ctx context.Context) error {
	defer o.workers.stop()
	o.report.Columns = []string{
		"phase", "seconds", "node MiB", "node files", "node CPU %", "client MiB", "client CPU %", "leader changes",
	}
	wait := func(ctx context.Context) error {
		syncutil.Sleep(ctx, o.duration)
		return ctx.Err()
	}
	for _, phase := range []struct {
		name string
		run  func(context.Context) error
	}{
		{"starting processes", o.startClients},
		{"no clients", wait},
		{"connecting", o.connect},
		{"idle clients", wait},
		{"reading", o.read},
	} {
		o.logf("%s", phase.name)
		if err := o.measurePhase(ctx, phase.name, phase.run); err != nil {
			return fmt.Errorf("%s: %w", phase.name, err)
		}
	}
	return nil
}

// startClients runs the clients at low priority, because in production they would not compete with
// the nodes for CPU.
func (o *scale) startClients(ctx context.Context) error {
	nice, err := exec.LookPath("nice")
	if err != nil {
		return err
	}
	return o.workers.spawn(ctx, o.clients, func(cmd *exec.Cmd) error {
		cmd.Path = nice
		cmd.Args = append([]string{nice, "-n", "19"}, cmd.Args...)
		return cmd.Start()
	})
}

// connect connects the clients in waves. If that takes too long or memory runs low, it stops the
// remaining clients, so that the connected ones can still be measured.
func (o *scale) connect(context.Context) error {
	var connections timings
	start := time.Now()
	done := 0
	for wave := range slices.Chunk(o.workers, o.wave) {
		if time.Since(start) > connectAllTimeout || lowOnMemory() {
			break
		}
		var g sync.WaitGroup
		for _, w := range wave {
			g.Go(func() { connections.time(w, o.reader, awaitNodes{}) })
		}
		g.Wait()
		done += len(wave)
	}
	rest := o.workers[done:]
	rest.stop()
	o.workers = o.workers[:done]
	connections.report(o.benchRun, "connections to all nodes")
	return nil
}

func lowOnMemory() bool {
	const reserveKiB = 3 << 20
	kib, err := procField("/proc/meminfo", "MemAvailable")
	return err == nil && kib < reserveKiB
}

// read makes each client read a random sample once per interval.
func (o *scale) read(ctx context.Context) error {
	var reads timings
	var g sync.WaitGroup
	start := time.Now()
	for _, w := range o.workers {
		g.Go(func() {
			for at := rand.N(o.interval); max(at, time.Since(start)) < o.duration; at += o.interval {
				syncutil.Sleep(ctx, at-time.Since(start))
				reads.time(w, readSamples{[]int{rand.N(scaleSamples)}})
			}
		})
	}
	g.Wait()
	reads.report(o.benchRun, "reads")
	return ctx.Err()
}

// timings collects the latencies of operations that succeeded and the errors of the others.
type timings struct {
	mu     sync.Mutex
	millis []float64
	errs   []error
}

// time measures an operation that consists of the given tasks.
func (t *timings) time(w worker, tasks ...task) {
	start := time.Now()
	var err error
	for i := 0; i < len(tasks) && err == nil; i++ {
		_, err = w.call(tasks[i])
	}
	took := time.Since(start)
	t.mu.Lock()
	defer t.mu.Unlock()
	if err != nil {
		t.errs = append(t.errs, err)
	} else {
		t.millis = append(t.millis, 1000*took.Seconds())
	}
}

func (t *timings) report(r *benchRun, name string) {
	if len(t.errs) > 0 {
		r.recordFailure(name, fmt.Errorf("%d failed, the first with: %w", len(t.errs), t.errs[0]))
	}
	r.add(measured(name, float64(len(t.millis)), "succeeded"),
		cost(name+": median", median(t.millis), "ms"),
		cost(name+": 99th percentile", percentile(t.millis, 99), "ms"))
}

// scaleUsage holds the totals of all nodes and clients.
type scaleUsage struct {
	at                   time.Time
	nodeCPU, clientCPU   time.Duration
	files, leaderChanges float64
}

func (o *scale) usage(ctx context.Context) (u scaleUsage, err error) {
	for _, n := range o.cluster.Nodes() {
		metrics, err := readMetrics(ctx, n.Metrics)
		if err != nil {
			return u, fmt.Errorf("read the metrics of node %d: %w", n.ID, err)
		}
		u.files += metrics["process_open_fds"]
		u.leaderChanges += metrics[leaderChanges]
	}
	u.at = time.Now()
	u.nodeCPU, _ = cpuTime(clusterPIDs(o.cluster))
	u.clientCPU, _ = cpuTime(o.workers.pids())
	return u, nil
}

// measurePhase runs f and adds a row with the mean usage of a node and of a client.
func (o *scale) measurePhase(ctx context.Context, name string, f func(context.Context) error) error {
	before, err := o.usage(ctx)
	if err != nil {
		return err
	}
	if err := f(ctx); err != nil {
		return err
	}
	after, err := o.usage(ctx)
	if err != nil {
		return err
	}
	elapsed := after.at.Sub(before.at).Seconds()
	meanPercent := func(cpu time.Duration, processes int) float64 {
		return 100 * cpu.Seconds() / elapsed / float64(processes)
	}
	o.report.row(name, elapsed,
		meanPrivateMiB(clusterPIDs(o.cluster)), after.files/float64(o.nodes),
		meanPercent(after.nodeCPU-before.nodeCPU, o.nodes),
		meanPrivateMiB(o.workers.pids()), meanPercent(after.clientCPU-before.clientCPU, len(o.workers)),
		after.leaderChanges-before.leaderChanges)
	return nil
}

// meanPrivateMiB returns the mean anonymous memory of processes, which excludes the executable and
// the arena.
func meanPrivateMiB(pids []int) (mean float64) {
	for _, pid := range pids {
		// an exited process counts as zero; its exit is reported elsewhere
		kib, _ := procField(fmt.Sprintf("/proc/%d/status", pid), "RssAnon")
		mean += float64(kib) / 1024 / float64(len(pids))
	}
	return mean
}
