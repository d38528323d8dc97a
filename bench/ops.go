package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
)

func newOps() *cobra.Command {
	var f compareFlags
	var names, selected []string
	all := standardComparisons()
	for _, c := range all {
		names = append(names, c.name)
	}
	cmd := &cobra.Command{
		Use:     "ops",
		Short:   "Compare gets, puts, batches and YCSB mixes with memcached, Valkey and etcd",
		Example: "  go run ./bench ops --scenarios put-64,tcp-get --seconds 1",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := checkScenarios(selected, names); err != nil {
				return err
			}
			return f.run(cmd, slices.DeleteFunc(all, func(c comparison) bool { return !slices.Contains(selected, c.name) })...)
		},
	}
	cmd.Flags().StringSliceVar(&selected, "scenarios", names, "scenarios to run")
	f.define(cmd)
	return cmd
}

func checkScenarios(selected, known []string) error {
	return checkChoices("--scenarios", selected, known)
}

func checkChoices(flag string, selected, known []string) error {
	for _, name := range selected {
		if !slices.Contains(known, name) {
			return fmt.Errorf("%s %q: want any of %s", flag, name, strings.Join(known, ", "))
		}
	}
	return nil
}

// standardComparisons returns the default workloads. Reads come first, so that compactions caused
// by the write workloads do not slow them down.
func standardComparisons() []comparison {
	// callers returns a workload with n concurrent callers in one process.
	callers := func(n int, system string, op operation) workload {
		return workload{System: system, Op: op, Processes: 1, Clients: n, Batch: 256, Transport: "tcp"}
	}
	// processes returns a workload with one caller per process, like the workers of a data loader.
	processes := func(system string, op operation) workload {
		w := callers(1, system, op)
		w.Processes = 16
		return w
	}
	shm := func(op operation) workload {
		w := callers(1, "kvd", op)
		w.Transport = "shm"
		return w
	}
	pair := func(name, title, baselineName string, subject, baseline workload) comparison {
		return comparison{name, []workload{subject, baseline}, []ratioSpec{{title, baselineName, 0, []int{1}}}}
	}
	ycsb := func(op operation, title string) comparison {
		return comparison{string(op), []workload{processes("kvd", op), processes("etcd", op), processes("valkey", op)},
			[]ratioSpec{
				{title, "etcd", 0, []int{1}},
				{title, "Valkey", 0, []int{2}},
			}}
	}
	immutable := processes("kvd", opGet)
	uncached := processes("kvd", opGet)
	putMany := callers(1, "kvd", opPutMany)
	immutable.Immutable = true
	uncached.Uncached = true
	putMany.Batch = 1000

	return []comparison{
		pair("shm-get", "shm GetInto, 1 caller", "memcached", shm(opGet), callers(1, "memcached", opGet)),
		pair("shm-batch", "shm GetMany of 256 into one buffer, 1 caller", "a GetInto loop", shm(opGetPacked), shm(opGetLoop)),
		{"tcp-get", []workload{immutable, processes("memcached", opGet), processes("kvd", opGet)}, []ratioSpec{
			{"TCP get, immutable, 16 processes", "memcached", 0, []int{1}},
			{"TCP get, linearizable, 16 processes", "memcached", 2, []int{1}},
		}},
		pair("tcp-uncached", "TCP get, linearizable, location not cached, 16 processes", "memcached",
			uncached, processes("memcached", opGet)),
		pair("tcp-shared", "TCP get, linearizable, 64 callers", "memcached",
			callers(64, "kvd", opGet), callers(64, "memcached", opGet)),
		pair("tcp-batch", "TCP GetMany of 256, 16 processes", "Valkey MGET",
			processes("kvd", opGetMany), processes("valkey", opGetMany)),
		pair("tcp-packed", "TCP GetMany of 256 into one buffer, 16 processes", "a Valkey pipeline",
			processes("kvd", opGetPacked), processes("valkey", opGetPacked)),
		ycsb(opYCSBC, "YCSB C (only reads), TCP, 16 processes"),
		ycsb(opYCSBB, "YCSB B (5% updates), TCP, 16 processes"),
		ycsb(opYCSBA, "YCSB A (50% updates), TCP, 16 processes"),
		{"put-1", []workload{callers(1, "kvd", opPut), callers(1, "etcd", opPut), callers(1, "floor", opPut)}, []ratioSpec{
			{"durable put, 1 caller", "etcd", 0, []int{1}},
			{"floor: two gRPC hops and a log sync, 1 caller", "etcd", 2, []int{1}},
		}},
		pair("put-64", "durable put, 64 callers", "etcd", callers(64, "kvd", opPut), callers(64, "etcd", opPut)),
		pair("put-256", "durable put, 256 callers", "etcd", callers(256, "kvd", opPut), callers(256, "etcd", opPut)),
		{"put-many", []workload{callers(256, "etcd", opPut), putMany, callers(1024, "etcd", opPut)}, []ratioSpec{
			{"PutMany of 1,000", "etcd's best rate of single puts", 1, []int{0, 2}},
		}},
	}
}

// compareFlags holds the flags of the ops benchmark.
type compareFlags struct {
	nodeFlags
	w               workload
	seconds, warmup float64
	rounds          int
}

func (f *compareFlags) define(cmd *cobra.Command) {
	fs := cmd.Flags()
	fs.IntVar(&f.w.Size, "size", 1024, "value size in bytes")
	fs.IntVar(&f.w.Keys, "keys", 10000, "number of keys")
	fs.Float64Var(&f.seconds, "seconds", 3, "duration of each measurement in seconds")
	fs.Float64Var(&f.warmup, "warmup", 0.3, "seconds of load before each measurement")
	fs.IntVar(&f.rounds, "rounds", 3, "number of measurements per workload")
	f.nodeFlags.define(cmd)
}

// run applies the flags to the comparisons and measures them.
func (f *compareFlags) run(cmd *cobra.Command, comparisons ...comparison) error {
	switch {
	case f.w.Size < minValueBytes:
		return fmt.Errorf("--size %d: must be at least %d bytes so that responses can be verified", f.w.Size, minValueBytes)
	case f.w.Keys < 1 || f.rounds < 1 || f.seconds <= 0 || f.warmup < 0:
		return errors.New("--keys, --rounds and --seconds must be positive, and --warmup must not be negative")
	}
	for _, c := range comparisons {
		for i := range c.workloads {
			w := &c.workloads[i]
			w.Size = f.w.Size
			w.Keys = f.w.Keys
			w.Seed = f.seed
			w.Warmup = time.Duration(f.warmup * float64(time.Second))
			w.Duration = time.Duration(f.seconds * float64(time.Second))
			if slices.Contains(batchOps, w.Op) && w.Batch > w.Keys {
				return fmt.Errorf("--keys %d: want at least the batch size, %d", w.Keys, w.Batch)
			}
		}
	}
	settings := map[string]string{
		"data":   fmt.Sprintf("%d values of %d bytes", f.w.Keys, f.w.Size),
		"rounds": fmt.Sprintf("%d of %g s, each after %g s of warm-up", f.rounds, f.seconds, f.warmup),
	}
	return f.nodeFlags.run(cmd, settings, func(ctx context.Context, r *benchRun) error {
		return (&testbed{benchRun: r, flags: &f.nodeFlags, rounds: f.rounds}).run(ctx, comparisons)
	})
}
