package main

import (
	"fmt"
	"slices"
	"strings"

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
	for _, name := range selected {
		if !slices.Contains(known, name) {
			return fmt.Errorf("--scenarios %q: want any of %s", name, strings.Join(known, ", "))
		}
	}
	return nil
}

// standardComparisons returns the default workloads. Reads come first, so that compactions caused
// by the write workloads do not slow them down.
func standardComparisons() []comparison {
	// callers returns a workload with n concurrent callers in one process.
	callers := func(n int, system string, op operation) workload {
		return workload{System: system, Op: op, Processes: 1, Clients: n, Batch: 256, Transport: "tcp", Consistency: "linearizable"}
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
	pair := func(name, title, unit string, required float64, subject, baseline workload) comparison {
		return comparison{name, []workload{subject, baseline}, []ratioSpec{{title, unit, 0, []int{1}, required}}}
	}
	ycsb := func(op operation, title string) comparison {
		return comparison{string(op), []workload{processes("kvd", op), processes("etcd", op), processes("valkey", op)}, []ratioSpec{
			{title, "of etcd", 0, []int{1}, 0},
			{title, "of Valkey", 0, []int{2}, 0},
		}}
	}
	immutable := processes("kvd", opGet)
	uncached := processes("kvd", opGet)
	putMany := callers(1, "kvd", opPutMany)
	immutable.Consistency = immutableNamespace
	uncached.Uncached = true
	putMany.Batch = 1000

	return []comparison{
		pair("shm-get", "shm GetInto, 1 caller", "of memcached", 30, shm(opGet), callers(1, "memcached", opGet)),
		pair("shm-batch", "shm GetMany of 256 into one buffer, 1 caller", "of a GetInto loop", 1, shm(opGetPacked), shm(opGetLoop)),
		{"tcp-get", []workload{immutable, processes("memcached", opGet), processes("kvd", opGet)}, []ratioSpec{
			{"TCP get, immutable, 16 processes", "of memcached", 0, []int{1}, 0.8},
			{"TCP get, linearizable, 16 processes", "of memcached", 2, []int{1}, 0.45},
		}},
		pair("tcp-uncached", "TCP get, linearizable, location not cached, 16 processes", "of memcached", 0,
			uncached, processes("memcached", opGet)),
		pair("tcp-shared", "TCP get, linearizable, 64 callers", "of memcached", 0,
			callers(64, "kvd", opGet), callers(64, "memcached", opGet)),
		pair("tcp-batch", "TCP GetMany of 256, 16 processes", "of Valkey MGET", 1,
			processes("kvd", opGetMany), processes("valkey", opGetMany)),
		pair("tcp-packed", "TCP GetMany of 256 into one buffer, 16 processes", "of a Valkey pipeline", 0,
			processes("kvd", opGetPacked), processes("valkey", opGetPacked)),
		ycsb(opYCSBC, "YCSB C (only reads), TCP, 16 processes"),
		ycsb(opYCSBB, "YCSB B (5% updates), TCP, 16 processes"),
		ycsb(opYCSBA, "YCSB A (50% updates), TCP, 16 processes"),
		{"put-1", []workload{callers(1, "kvd", opPut), callers(1, "etcd", opPut), callers(1, "floor", opPut)}, []ratioSpec{
			{"durable put, 1 caller", "of etcd", 0, []int{1}, 1},
			{"floor: two gRPC hops and a log sync, 1 caller", "of etcd", 2, []int{1}, 0},
		}},
		pair("put-64", "durable put, 64 callers", "of etcd", 2, callers(64, "kvd", opPut), callers(64, "etcd", opPut)),
		pair("put-256", "durable put, 256 callers", "of etcd", 2, callers(256, "kvd", opPut), callers(256, "etcd", opPut)),
		{"put-many", []workload{callers(256, "etcd", opPut), putMany, callers(1024, "etcd", opPut)}, []ratioSpec{
			{"PutMany of 1,000", "of etcd's best rate of single puts", 1, []int{0, 2}, 4},
		}},
	}
}
