package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/signal"
	"slices"
	"syscall"
	"time"

	"github.com/spf13/cobra"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := newCommand().ExecuteContext(ctx); err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
}

func newCommand() *cobra.Command {
	var f compareFlags
	var names []string
	cmd := &cobra.Command{
		Use:   "bench",
		Short: "Benchmark kvd against other stores, or during failures and membership changes",
		Example: `  # the standard comparisons of small operations
  go run ./bench ops

  # get throughput over TCP, compared with memcached
  go run ./bench --systems kvd,memcached --op get --processes 16 --transport tcp

  # latency of one durable, replicated put
  go run ./bench --systems kvd,etcd --op put --clients 1 --size 1024

  # client impact when nodes fail, restart, leave or join
  go run ./bench failover --kills 50 --clients 64
  go run ./bench rolling
  go run ./bench join --bytes 2GiB`,
		Args:          cobra.NoArgs,
		SilenceUsage:  true,
		SilenceErrors: true,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, err := customComparison(f.w, names)
			if err != nil {
				return err
			}
			return f.run(cmd, c)
		},
	}
	fs := cmd.Flags()
	fs.StringSliceVar(&names, "systems", []string{"kvd", "memcached", "etcd", "valkey"},
		"systems to measure; the first is compared with the others (\"floor\" is a minimal server that gives a lower bound on put latency)")
	fs.StringVar((*string)(&f.w.Op), "op", "get", fmt.Sprint("operation, one of ", operations))
	fs.IntVar(&f.w.Processes, "processes", 1, "number of client processes")
	fs.IntVar(&f.w.Clients, "clients", 1, "number of concurrent callers in each process")
	fs.IntVar(&f.w.Batch, "batch", 256, "keys per call of a batch operation")
	fs.StringVar(&f.w.Transport, "transport", "auto", "kvd read transport: auto, shm, tcp or grpc")
	fs.StringVar(&f.w.Consistency, "consistency", "linearizable", "consistency level of kvd reads: linearizable, session, stale, or immutable for an immutable namespace")
	f.define(cmd)
	cmd.AddCommand(newOps(), newLoad(), newEpoch(), newFailover(), newRolling(), newJoin(), newIdle(), newScale(), newRestart(),
		newS3(), newFloorNode(), newClientCommand("load-client", runLoadClient), newClientCommand("epoch-reader", runReader),
		newMount(), newClientCommand("mount-reader", runMountReader),
		newClientCommand("scale-reader", runScaleReader))
	return cmd
}

// customComparison applies w to each of the named systems.
func customComparison(w workload, names []string) (comparison, error) {
	c := comparison{name: string(w.Op)}
	switch {
	case !slices.Contains(operations, w.Op):
		return c, fmt.Errorf("--op %q: want one of %v", w.Op, operations)
	case min(w.Processes, w.Clients, w.Batch) < 1:
		return c, errors.New("--processes, --clients and --batch must be positive")
	}
	for i, name := range names {
		if _, ok := systems[name]; !ok {
			return c, fmt.Errorf("--systems %q: want any of %v", name, slices.Sorted(maps.Keys(systems)))
		}
		w.System = name
		c.workloads = append(c.workloads, w)
		if i > 0 {
			c.ratios = append(c.ratios, ratioSpec{name: names[0], unit: "of " + name, baselines: []int{i}})
		}
	}
	return c, nil
}

// compareFlags holds the flags shared by custom and standard comparisons.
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
