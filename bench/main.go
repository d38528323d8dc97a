package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"strings"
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

type flags struct {
	systems string
	op      string
	clients int
	size    int
	keys    int
	seconds float64
	warmup  float64
	rounds  int
	seed    uint64
	output  string
	dir     string
	opt     options
}

func newCommand() *cobra.Command {
	var f flags
	cmd := &cobra.Command{
		Use:   "bench",
		Short: "Benchmark kvd against other stores, or during failures and membership changes",
		Example: `  # get throughput over TCP, compared with memcached
  go run ./bench --systems kvd,memcached --op get --clients 64 --transport tcp

  # latency of one durable, replicated put
  go run ./bench --systems kvd,etcd --op put --clients 1 --size 1024

  # client impact when nodes fail, restart, leave or join
  go run ./bench failover --kills 50 --clients 64
  go run ./bench rolling
  go run ./bench join --bytes 2GiB`,
		Args:          cobra.NoArgs,
		SilenceUsage:  true,
		SilenceErrors: true,
		RunE:          func(cmd *cobra.Command, _ []string) error { return f.run(cmd) },
	}
	fs := cmd.Flags()
	fs.SortFlags = false
	fs.StringVar(&f.systems, "systems", "kvd,memcached,etcd,redis", "systems to measure, in order: kvd, memcached, etcd, redis, floor (lower bound on put latency)")
	fs.StringVar(&f.op, "op", "get", "operation: get or put")
	fs.IntVar(&f.clients, "clients", 16, "number of concurrent workers")
	fs.IntVar(&f.size, "size", 1024, "value size in bytes")
	fs.IntVar(&f.keys, "keys", 10000, "number of keys, drawn uniformly")
	fs.Float64Var(&f.seconds, "seconds", 5, "duration of each measurement in seconds")
	fs.Float64Var(&f.warmup, "warmup", 1, "seconds of load before each measurement")
	fs.IntVar(&f.rounds, "rounds", 3, "number of measurements per system")
	fs.Uint64Var(&f.seed, "seed", 1, "random seed for keys, values and operation order")
	fs.StringVarP(&f.output, "output", "o", "table", "output format: table or json")
	fs.StringVar(&f.dir, "dir", "/var/tmp", "parent directory for temporary data; must not be on tmpfs for puts")
	fs.StringVar(&f.opt.transport, "transport", "auto", "kvd read transport: auto, shm, tcp or grpc")
	fs.StringVar(&f.opt.consistency, "consistency", "linearizable", "kvd read consistency: linearizable, session or stale")
	fs.StringVar(&f.opt.kvdBinary, "kvd-bin", "", "path to the kvd binary (default: build from source)")
	cmd.AddCommand(newLoad(), newEpoch(), newEpochReader(), newFailover(), newRolling(), newJoin(), newIdle(), newScale(), newScaleReader(), newRestart(), newFloorNode())
	return cmd
}

// workload validates the flags and returns the workload they describe.
func (f flags) workload() (workload, error) {
	w := workload{
		op: operation(f.op), clients: f.clients, size: f.size, seed: f.seed,
		warmup:  time.Duration(f.warmup * float64(time.Second)),
		measure: time.Duration(f.seconds * float64(time.Second)),
	}
	var errs []error
	bad := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	if w.op != opGet && w.op != opPut {
		bad("--op %q: want get or put", f.op)
	}
	if f.clients < 1 {
		bad("--clients %d: want at least 1", f.clients)
	}
	if f.size < minValueBytes {
		bad("--size %d: must be at least %d bytes so that responses can be verified", f.size, minValueBytes)
	}
	if f.keys < 1 {
		bad("--keys %d: want at least 1", f.keys)
	}
	if w.measure <= 0 || w.warmup < 0 {
		bad("--seconds %g must be positive and --warmup %g must not be negative", f.seconds, f.warmup)
	}
	if f.rounds < 1 {
		bad("--rounds %d: want at least 1", f.rounds)
	}
	if f.output != "table" && f.output != "json" {
		bad("--output %q: want table or json", f.output)
	}
	if len(errs) > 0 {
		return workload{}, errors.Join(errs...)
	}
	w.keys = makeKeys(f.keys, f.seed)
	return w, nil
}

func (f flags) run(cmd *cobra.Command) error {
	w, err := f.workload()
	if err != nil {
		return err
	}
	systems, err := makeSystems(f.systems, f.opt)
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp(f.dir, "kvd-bench-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	m := describeMachine(dir)
	_ = sourceCommit()
	if m.Filesystem == "tmpfs" && w.op == opPut {
		return fmt.Errorf("--dir %s is on tmpfs, where syncs do nothing; use a directory on a disk to measure puts", f.dir)
	}
	logf := func(line string) { fmt.Fprintln(cmd.ErrOrStderr(), line) }
	subjects, err := compare(cmd.Context(), systems, w, f.rounds, dir, logf)
	if err != nil {
		return err
	}
	r := makeReport(subjects, w, f.rounds)
	r.Machine = m
	write := r.writeTable
	if f.output == "json" {
		write = r.writeJSON
	}
	if err := write(cmd.OutOrStdout()); err != nil {
		return err
	}
	if failed := r.failedSystems(); len(failed) > 0 {
		return fmt.Errorf("results are invalid because operations failed: %s", strings.Join(failed, "; "))
	}
	return nil
}
