// Package scale measures what many nodes and client processes cost a cluster. docs/performance.md is
// based on it.
package scale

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

	"github.com/prometheus/procfs"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/bench/internal/dataset"
	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
)

const (
	// samples is small because the benchmark measures the overhead of a client rather than throughput.
	samples = 512
	// connectAllTimeout is how long the clients may take to connect to every node.
	connectAllTimeout = 5 * time.Minute
)

type benchmark struct {
	servers, cacheNodes   int
	shards, clients, wave int
	interval, duration    time.Duration
	reader                dataset.Connect

	run     *harness.Run
	cluster *devcluster.Cluster
	workers harness.Workers
}

// Command returns the command "bench scale".
func Command() *cobra.Command {
	b := &benchmark{reader: dataset.Connect{Source: dataset.KVD, Batch: 1}}
	cmd := &cobra.Command{
		Use:   "scale",
		Short: "What do many nodes and clients cost?",
		Long: `Measures the mean memory, connections and CPU time of a node and of a client. The defaults need about
12 GiB of memory and more than two cores.

Connections and packets are those of the whole network namespace, so run it in one of its own:

  unshare --net sh -c 'ip link set lo up && bench scale --servers 3 --cache-nodes 45 --clients 0 --duration 40s'`,
		PreRunE: func(*cobra.Command, []string) error {
			if min(b.interval, b.duration) <= 0 || min(b.cacheNodes, b.clients) < 0 {
				return errors.New("--interval and --duration must be positive, and --cache-nodes and --clients not negative")
			}
			return nil
		},
	}
	flags := cmd.Flags()
	harness.CountVar(flags, &b.servers, "servers", 16, "number of servers")
	flags.IntVar(&b.cacheNodes, "cache-nodes", 0, "number of cache nodes")
	harness.CountVar(flags, &b.shards, "shards", harness.Shards, "number of shards")
	flags.IntVar(&b.clients, "clients", 1000, "number of client processes")
	harness.CountVar(flags, &b.wave, "wave", 8, "number of clients that connect at the same moment")
	flags.StringVar(&b.reader.Transport, "transport", "tcp", "read transport: shm, verbs or tcp")
	flags.DurationVar(&b.interval, "interval", 2*time.Second, "time between a client's reads")
	flags.DurationVar(&b.duration, "duration", 10*time.Second, "duration of each measurement")
	return harness.Command(cmd,
		harness.Scenario{Name: "clients", Summary: "no clients, then idle ones, then reading ones", Run: b.measure})
}

func (b *benchmark) measure(ctx context.Context, r *harness.Run) error {
	b.run = r
	if err := b.startCluster(ctx); err != nil {
		return err
	}
	r.Cleanup(b.workers.Stop)
	if err := b.startClients(ctx); err != nil {
		return err
	}
	if err := b.idle(ctx); err != nil { // lets the new cluster settle
		return err
	}
	if err := b.measurePhase(ctx, "No clients", b.idle); err != nil || b.clients == 0 {
		return err
	}
	if err := b.measurePhase(ctx, "Connecting", b.connect); err != nil {
		return err
	}
	if err := b.measurePhase(ctx, "Idle clients", b.idle); err != nil {
		return err
	}
	return b.measurePhase(ctx, "Reading", b.read)
}

// startCluster starts nodes that have cached the samples.
func (b *benchmark) startCluster(ctx context.Context) (err error) {
	root := filepath.Join(b.run.Dir, "files")
	if err := dataset.Write(root, samples); err != nil {
		return err
	}
	b.reader.URL = "file://" + root // connections to a bucket would be counted
	b.cluster, err = b.run.StartCluster(ctx, b.servers, b.shards,
		"--memory=4GiB", "--prefault=false", "--store="+b.reader.URL)
	if err != nil {
		return err
	}
	if _, err := b.cluster.JoinCache(ctx, b.cacheNodes); err != nil {
		return err
	}
	b.reader.Addresses = b.cluster.Endpoints()[:min(harness.Nodes, b.servers)]
	// Listing the files must not count toward the time to connect.
	b.reader.Revision, err = harness.Warm(ctx, b.reader.Addresses, b.reader.URL)
	return err
}

func (b *benchmark) idle(ctx context.Context) error {
	syncutil.Sleep(ctx, b.duration)
	return ctx.Err()
}

// startClients runs the clients at low priority, because in production they would not compete with
// the nodes for CPU.
func (b *benchmark) startClients(ctx context.Context) error {
	nice, err := exec.LookPath("nice")
	if err != nil {
		return err
	}
	return b.workers.Spawn(ctx, b.clients, func(cmd *exec.Cmd) error {
		cmd.Path = nice
		cmd.Args = append([]string{nice, "-n", "19"}, cmd.Args...)
		return cmd.Start()
	})
}

// connect connects the clients in waves. If that takes too long or memory runs low, it stops the
// remaining clients, so that the connected ones can still be measured.
func (b *benchmark) connect(context.Context) error {
	var connections timings
	start := time.Now()
	done := 0
	for wave := range slices.Chunk(b.workers, b.wave) {
		if time.Since(start) > connectAllTimeout || lowOnMemory() {
			break
		}
		var g sync.WaitGroup
		for _, w := range wave {
			g.Go(func() { connections.time(w, b.reader, dataset.AwaitNodes{}) })
		}
		g.Wait()
		done += len(wave)
	}
	rest := b.workers[done:]
	rest.Stop()
	b.workers = b.workers[:done]
	return connections.report(b.run, "connections to all nodes")
}

func lowOnMemory() bool {
	const reserveKiB = 3 << 20
	proc, err := procfs.NewDefaultFS()
	if err != nil {
		return false
	}
	memory, err := proc.Meminfo()
	return err == nil && memory.MemAvailable != nil && *memory.MemAvailable < reserveKiB
}

// read makes each client read a random sample once per interval.
func (b *benchmark) read(ctx context.Context) error {
	var reads timings
	var g sync.WaitGroup
	start := time.Now()
	for _, w := range b.workers {
		g.Go(func() {
			for at := rand.N(b.interval); max(at, time.Since(start)) < b.duration; at += b.interval {
				syncutil.Sleep(ctx, at-time.Since(start))
				reads.time(w, dataset.ReadSamples{Samples: []int{rand.N(samples)}})
			}
		})
	}
	g.Wait()
	return reads.report(b.run, "reads")
}

// timings collects the latencies of operations that succeeded and the errors of the others.
type timings struct {
	mu     sync.Mutex
	millis []float64
	errs   []error
}

// time measures an operation that consists of the given requests.
func (t *timings) time(w harness.Worker, requests ...harness.Request) {
	start := time.Now()
	var err error
	for i := 0; i < len(requests) && err == nil; i++ {
		_, err = w.Call(requests[i])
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

// report adds the latencies to the report, and returns an error if any operation failed.
func (t *timings) report(r *harness.Run, name string) error {
	r.Add("Successful "+name, harness.KVD, "", float64(len(t.millis)))
	r.Add("Median of "+name, harness.KVD, "ms", harness.Median(t.millis))
	r.Add("99th percentile of "+name, harness.KVD, "ms", harness.Percentile(t.millis, 99))
	if len(t.errs) > 0 {
		return fmt.Errorf("%d %s failed, the first with: %w", len(t.errs), name, t.errs[0])
	}
	return nil
}
