// Package store compares kvd as a key-value store with memcached, Valkey and etcd.
//
// A caller has one call in flight at a time. The callers of a process share one client.
package store

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/bench/internal/harness"
)

const (
	valueSize = 1024
	batchSize = 256
	// manyProcesses have one caller each, like the workers of a data loader.
	manyProcesses  = 16
	preloadCallers = 64
	// manyCallers share one client.
	manyCallers = 256
)

// A comparison is a task, which kvd and its baselines run with the same workload.
type comparison struct {
	task      string
	workload  workload
	baselines []string
}

var gets = []comparison{
	{
		task:      "Get, shared memory, 1 caller",
		workload:  workload{Op: opGet, Processes: 1, Callers: 1, SharedMemory: true},
		baselines: []string{memcached},
	},
	{
		task:      "Get, TCP, 16 processes",
		workload:  workload{Op: opGet, Processes: manyProcesses, Callers: 1},
		baselines: []string{memcached},
	},
	{
		task:      "Get of an immutable key, TCP, 16 processes",
		workload:  workload{Op: opGet, Processes: manyProcesses, Callers: 1, Immutable: true},
		baselines: []string{memcached},
	},
	{
		task:      "Get of 256 keys, TCP, 16 processes",
		workload:  workload{Op: opGetMany, Processes: manyProcesses, Callers: 1},
		baselines: []string{valkey},
	},
}

var puts = []comparison{
	{task: "Put, 1 caller", workload: workload{Op: opPut, Processes: 1, Callers: 1}, baselines: []string{etcd}},
	{
		task:      "Put, 256 callers",
		workload:  workload{Op: opPut, Processes: 1, Callers: manyCallers},
		baselines: []string{etcd},
	},
}

// Reads come first, so that compactions after the writes do not slow them down.
var mixes = []comparison{
	ycsb(opYCSBC, "C (only reads)"),
	ycsb(opYCSBB, "B (5% updates)"),
	ycsb(opYCSBA, "A (50% updates)"),
}

func ycsb(op operation, name string) comparison {
	return comparison{
		task:      "YCSB " + name + ", TCP, 16 processes",
		workload:  workload{Op: op, Processes: manyProcesses, Callers: 1},
		baselines: []string{etcd, valkey},
	}
}

type benchmark struct {
	keys, rounds, waits int
	missed, prefixKeys  int
	warmup, duration    time.Duration
}

// Command returns the command "bench store".
func Command() *cobra.Command {
	b := &benchmark{}
	cmd := &cobra.Command{
		Use:   "store",
		Short: "How does the key-value store compare with memcached, Valkey and etcd?",
		PreRunE: func(*cobra.Command, []string) error {
			if b.keys < batchSize {
				return fmt.Errorf("--keys %d: want at least the size of a batch, %d", b.keys, batchSize)
			}
			if b.duration <= 0 || b.warmup < 0 {
				return errors.New("--duration must be positive, and --warmup must not be negative")
			}
			return nil
		},
	}
	flags := cmd.Flags()
	harness.CountVar(flags, &b.missed, "missed", 100_000, "number of puts that a restarted node has missed")
	harness.CountVar(flags, &b.keys, "keys", 10_000, "number of keys, with values of 1 KiB, and of idle waiters")
	harness.CountVar(flags, &b.prefixKeys, "prefix-keys", 200_000, "number of keys in the prefix that is deleted")
	harness.CountVar(flags, &b.rounds, "rounds", 3, "number of measurements per system")
	flags.DurationVar(&b.duration, "duration", time.Second, "duration of each measurement")
	flags.DurationVar(&b.warmup, "warmup", 200*time.Millisecond, "duration of the load before each measurement")
	harness.CountVar(flags, &b.waits, "waits", 50, "number of waits of each length")
	return harness.Command(cmd,
		b.scenario("get", "single gets against memcached, and batches against Valkey", gets),
		harness.Scenario{Name: "disk", Summary: "batches of values that do not fit in memory", Run: b.disk},
		harness.Scenario{Name: "restart", Summary: "the latency of puts while a node restarts", Run: b.restart},
		b.scenario("put", "durable puts against etcd", puts),
		harness.Scenario{Name: "batch", Summary: "batches and a prefix delete, against etcd", Run: b.batch},
		b.scenario("ycsb", "mixes of gets and puts against etcd and Valkey", mixes),
		waitScenario("wait", "from a put to its waiter's return, against etcd's watch", b.waitWith),
		waitScenario("lock", "the longest wait for a contended lock, against etcd's mutex", b.lockWith),
		waitScenario("idle", "puts beside idle waiters, against etcd's watches", b.idleWith))
}

func (b *benchmark) scenario(name, summary string, comparisons []comparison) harness.Scenario {
	run := func(ctx context.Context, r *harness.Run) error {
		if err := r.RequireDisk(); err != nil {
			return err
		}
		servers := map[string]harness.Servers{}
		for _, c := range comparisons {
			if err := b.prepare(ctx, r, c, servers); err != nil {
				return fmt.Errorf("prepare %s: %w", c.task, err)
			}
			if err := r.Sub(func(r *harness.Run) error { return b.compare(ctx, r, c, servers) }); err != nil {
				return fmt.Errorf("%s: %w", c.task, err)
			}
		}
		return nil
	}
	return harness.Scenario{Name: name, Summary: summary, Run: run}
}

func (c comparison) systems() []string { return append([]string{harness.KVD}, c.baselines...) }

// workloadOf completes a comparison's workload for one system.
func (b *benchmark) workloadOf(c comparison, system string, servers harness.Servers) workload {
	w := c.workload
	w.System = system
	w.Addresses = servers.Addresses
	w.Keys = b.keys
	w.Batch = batchSize
	w.Warmup = b.warmup
	w.Duration = b.duration
	return w
}

// prepare adds the systems of a comparison to servers unless they are running, and stores the keys.
func (b *benchmark) prepare(
	ctx context.Context, r *harness.Run, c comparison, servers map[string]harness.Servers,
) (err error) {
	for _, name := range c.systems() {
		if _, running := servers[name]; !running {
			if servers[name], err = systems[name].start(ctx, r); err != nil {
				return err
			}
		} else if !c.workload.Immutable { // immutable keys have a namespace of their own
			continue
		}
		w := b.workloadOf(c, name, servers[name])
		w.Op = opPreload
		w.Callers = preloadCallers
		if _, err := r.StartWorkers(ctx, 1, prepareLoad{w}); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	return nil
}

func (b *benchmark) compare(
	ctx context.Context, r *harness.Run, c comparison, servers map[string]harness.Servers,
) (err error) {
	var pids []int
	clients := map[string]harness.Workers{}
	for _, name := range c.systems() {
		w := b.workloadOf(c, name, servers[name])
		if clients[name], err = r.StartWorkers(ctx, w.Processes, prepareLoad{w}); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
		pids = append(pids, servers[name].PIDs...)
	}
	history := map[string][]sample{}
	rates, err := harness.Alternate(b.rounds, c.systems(), func(name string) (float64, error) {
		harness.Settle(ctx, pids)
		begin := time.Now()
		samples, err := harness.CallAll[sample](clients[name], func(i int) harness.Request {
			return round{Begin: begin, Seed: uint64(harness.Seed + len(history[name]) + i)}
		})
		if err != nil {
			return 0, err
		}
		history[name] = append(history[name], samples...)
		return merge(samples).perSecond(), nil
	})
	if err != nil {
		return err
	}
	if _, running := harness.CPUTime(pids); !running {
		return errors.New("a server exited during the measurement; rerun with --keep to preserve its log")
	}
	for _, name := range c.systems() {
		latency := hdrhistogram.Import(merge(history[name]).Latency)
		result := r.Add(c.task, name, "keys/s", rates[name]...)
		result.Details = map[string]float64{"p50 µs": percentileMicros(latency, 50), "p99 µs": percentileMicros(latency, 99)}
	}
	return nil
}

func percentileMicros(h *hdrhistogram.Histogram, p float64) float64 {
	return float64(h.ValueAtPercentile(p)) / 1e3
}
