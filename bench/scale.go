package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/devcluster"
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

// scale measures what many client processes cost a cluster. docs/operating/sizing.md is based on it.
type scale struct {
	nodeFlags
	servers, cacheNodes   int
	shards, clients, wave int
	interval, duration    time.Duration
	reader                readerConfig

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
110 KiB samples. The defaults need about 12 GiB of memory and more than two cores.

Connections and packets are those of the whole network namespace, so run it in one of its own:

  unshare --net sh -c 'ip link set lo up && bench scale --servers 3 --cache-nodes 45 --clients 0 --duration 40s'`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return o.run(cmd) },
	}
	fs := cmd.Flags()
	fs.IntVar(&o.servers, "servers", 16, "number of servers")
	fs.IntVar(&o.cacheNodes, "cache-nodes", 0, "number of cache nodes")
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
	if min(o.servers, o.shards, o.wave) < 1 || min(o.interval, o.duration) <= 0 {
		return errors.New("--servers, --shards, --wave, --interval and --duration must be positive")
	}
	if min(o.cacheNodes, o.clients) < 0 {
		return errors.New("--cache-nodes and --clients must not be negative")
	}
	settings := map[string]string{
		"servers":       fmt.Sprint(o.servers),
		"cache nodes":   fmt.Sprint(o.cacheNodes),
		"shards":        fmt.Sprint(o.shards),
		"clients":       fmt.Sprint(o.clients),
		"wave":          fmt.Sprint(o.wave),
		"transport":     o.reader.Source,
		"read interval": o.interval.String(),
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
		c, err := o.start(ctx, r.dir, o.servers, o.shards, "--memory", "4GiB", "--store", "file://"+origin)
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, c.Kill()) }()
		if _, err := c.JoinCache(ctx, o.cacheNodes); err != nil {
			return err
		}
		o.reader.Addresses = c.Endpoints()[:min(3, o.servers)]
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
		"phase", "seconds", "node MiB", "node files", "node CPU %", "node connections", "node packets/s",
		"client MiB", "client CPU %", "leader changes", "dead nodes",
	}
	wait := func(ctx context.Context) error {
		syncutil.Sleep(ctx, o.duration)
		return ctx.Err()
	}
	type phase struct {
		name string
		run  func(context.Context) error
	}
	phases := []phase{
		{"starting processes", o.startClients},
		{"no clients", wait},
		{"connecting", o.connect},
		{"idle clients", wait},
		{"reading", o.read},
	}
	if o.clients == 0 {
		phases = []phase{{"settling", wait}, {"no clients", wait}}
	}
	for _, phase := range phases {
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
	connections, packets float64
	deadNodes            float64 // the most that any node's gossip reports
}

func (o *scale) usage(ctx context.Context) (u scaleUsage, err error) {
	for _, n := range o.cluster.Nodes() {
		metrics, err := readMetrics(ctx, n.Metrics)
		if err != nil {
			return u, fmt.Errorf("read the metrics of node %d: %w", n.ID, err)
		}
		u.files += metrics["process_open_fds"]
		u.leaderChanges += metrics[leaderChanges]
		u.deadNodes = max(u.deadNodes, metrics[`kvd_gossip_members{state="dead"}`])
	}
	if u.connections, u.packets, err = loopbackUsage(); err != nil {
		return u, err
	}
	u.at = time.Now()
	u.nodeCPU, _ = cpuTime(clusterPIDs(o.cluster))
	u.clientCPU, _ = cpuTime(o.workers.pids())
	return u, nil
}

// loopbackUsage returns the open TCP connections and the total IP packets of this network namespace.
func loopbackUsage() (connections, packets float64, err error) {
	text, err := os.ReadFile("/proc/net/snmp")
	if err != nil {
		return 0, 0, err
	}
	// For each protocol, a line of names is followed by a line of values.
	counters := map[string]float64{}
	for pair := range slices.Chunk(strings.Split(strings.TrimSpace(string(text)), "\n"), 2) {
		names, values := strings.Fields(pair[0]), strings.Fields(pair[1])
		for i := 1; i < len(names); i++ {
			if counters[names[0]+names[i]], err = strconv.ParseFloat(values[i], 64); err != nil {
				return 0, 0, fmt.Errorf("read /proc/net/snmp: %w", err)
			}
		}
	}
	// Both ends of each connection are on this host.
	return counters["Tcp:CurrEstab"] / 2, counters["Ip:InReceives"], nil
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
		return 100 * cpu.Seconds() / elapsed / float64(max(processes, 1))
	}
	nodes := o.servers + o.cacheNodes
	o.report.row(name, elapsed,
		meanPrivateMiB(clusterPIDs(o.cluster)), after.files/float64(nodes),
		meanPercent(after.nodeCPU-before.nodeCPU, nodes),
		after.connections/float64(nodes), (after.packets-before.packets)/elapsed/float64(nodes),
		meanPrivateMiB(o.workers.pids()), meanPercent(after.clientCPU-before.clientCPU, len(o.workers)),
		after.leaderChanges-before.leaderChanges, after.deadNodes)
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
