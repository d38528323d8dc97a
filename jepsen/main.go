package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"os/signal"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/jepsen/check"
	"github.com/kvd-io/kvd/jepsen/env"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/jepsen/nemesis"
	"github.com/kvd-io/kvd/jepsen/worker"
	"github.com/kvd-io/kvd/jepsen/workload"
)

// Exit codes. Only a pass exits with 0.
const (
	exitViolation = 1
	exitUnknown   = 2
	exitBroken    = 3
	exitUsage     = 4
)

// verdictError reports any verdict other than Pass as an error.
type verdictError struct{ verdict check.Verdict }

func (e verdictError) Error() string { return "verdict " + string(e.verdict) }

func (e verdictError) code() int {
	switch e.verdict {
	case check.Violation:
		return exitViolation
	case check.Undecided:
		return exitUnknown
	}
	return exitBroken
}

func main() {
	crashOnPanic()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := newCommand().ExecuteContext(ctx)
	stop()
	var v verdictError
	switch {
	case errors.As(err, &v):
		if err.Error() != v.Error() { // the verdict has already been printed
			fmt.Fprintln(os.Stderr, "jepsen:", err)
		}
		os.Exit(v.code())
	case err != nil:
		fmt.Fprintln(os.Stderr, "jepsen:", err)
		os.Exit(exitUsage)
	}
}

// recoverAsError converts a panic to an error, because Go's exit code for a panic is the same as
// exitUnknown.
func recoverAsError(err *error) {
	if r := recover(); r != nil {
		*err = fmt.Errorf("internal error: panic: %v\n%s", r, debug.Stack())
	}
}

// crashOnPanic makes an unrecovered panic end the process with a signal instead of exit code 2.
func crashOnPanic() { debug.SetTraceback("crash") }

type flags struct {
	workload  string
	nemesis   string
	length    time.Duration
	untilSeen time.Duration
	tempo     float64
	transport string
	seed      uint64

	nodes       int
	replication int
	shards      int
	concurrency int
	rate        float64
	keys        int
	minSize     int
	maxSize     int
	opTimeout   time.Duration
	arena       string
	pieces      bool

	network     string
	addresses   []string
	nodeFlags   []string
	kvdBin      string
	upgradeFrom string
	artifacts   string
	dataDir     string

	analyze      string
	checkTimeout time.Duration
	plan         bool
	control      string

	broken   string    // name of the deliberate bug to enable in nodes and clients
	programs *binaries // nil until built
}

func newCommand() *cobra.Command {
	var f flags
	cmd := &cobra.Command{
		Use:   "jepsen",
		Short: "Run kvd under injected faults and check the client history",
		Example: `  # inject all faults, reading over shared memory, TCP and gRPC
  go run ./jepsen --workload register --nemesis all --time 60s --transport mixed --seed 7

  # check a saved history
  go run ./jepsen --analyze artifacts/jepsen/register-7/history.jsonl`,
		Args:          cobra.NoArgs,
		SilenceUsage:  true,
		SilenceErrors: true,
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			defer recoverAsError(&err)
			return f.run(cmd)
		},
	}
	fs := cmd.Flags()
	fs.SortFlags = false
	fs.StringVar(&f.workload, "workload",
		"register", "workloads to run in sequence: a subset of "+strings.Join(workload.Names(), ",")+", or all")
	fs.StringVar(&f.nemesis, "nemesis", "all", "faults to inject: all, none, process, disk, drive, "+
		"origin, upload, network, membership, damage, loss, or a subset of "+strings.Join(nemesis.Kinds(), ","))
	fs.DurationVar(&f.length, "time", 60*time.Second, "duration of the run for each workload and transport")
	fs.DurationVar(&f.untilSeen, "until-seen", 0,
		"extend the run up to this total duration until every kind of fault has had an observable effect")
	fs.Float64Var(&f.tempo, "tempo", 1, "divide fault durations and the pauses between faults by this factor")
	fs.StringVar(&f.transport, "transport", "mixed", "read transport: shm, tcp, mixed (shm, "+
		"tcp and grpc together), all (those three in sequence), or verbs (requires an RDMA device)")
	fs.Uint64Var(&f.seed, "seed", 1, "random seed for faults and operations")
	fs.IntVar(&f.nodes, "nodes", 3, "number of nodes: 1, 3, 5 or 7")
	fs.IntVar(&f.replication, "replication", 0, "replicas per shard: 1, 3 or 5 (default: the number of nodes, at most 5)")
	fs.IntVar(&f.shards, "shards", 0,
		"number of shards (default: 32; 8 with membership or damage faults; 4 for list, set and coordinate)")
	fs.IntVar(&f.concurrency, "concurrency", 12, "number of logical client processes, each with one operation in flight")
	fs.Float64Var(&f.rate, "rate", 400, "total operations per second (0 for no limit)")
	fs.IntVar(&f.keys, "keys", 16, "number of active keys (the set, list and lock workloads use about a quarter as many)")
	fs.IntVar(&f.minSize, "min-size", 16, "minimum value size in bytes")
	fs.IntVar(&f.maxSize, "max-size", 65536, "maximum value size in bytes; large values make torn reads more likely")
	fs.DurationVar(&f.opTimeout, "op-timeout", 3*time.Second, "timeout for each operation")
	fs.StringVar(&f.arena, "arena-size", "64MiB", "arena size per node; a small arena causes constant eviction")
	fs.BoolVar(&f.pieces, "pieces", false, "run the large, compose and checkpoint workloads in a writable namespace "+
		"with small pieces, whose origin mostly refuses uploads")
	fs.StringVar(&f.network, "net", "auto",
		"network mode: auto, namespaces (requires root, ip and nft) or loopback (no network faults)")
	fs.StringSliceVar(&f.addresses, "addresses", nil,
		"local addresses to use instead of loopback, one per node; with --transport verbs, use the RDMA device's addresses")
	fs.StringSliceVar(&f.nodeFlags, "node-flags", nil,
		"extra flags for every node, such as --tick=200ms; these override the harness's flags")
	fs.StringVar(&f.kvdBin, "kvd-bin", "",
		"path to the kvd binary (default: build from source with the chaos tag, for disk and clock faults)")
	fs.StringVar(&f.upgradeFrom, "upgrade-from", "",
		"older kvd binary for the upgrade fault; must have the chaos tag if and only if --kvd-bin does")
	fs.StringVar(&f.artifacts, "artifacts", filepath.Join("artifacts", "jepsen"),
		"parent directory for each run's history, logs and reports")
	fs.StringVar(&f.dataDir, "data-dir", "", "parent directory for node data (default: the temporary directory)")
	fs.StringVar(&f.analyze, "analyze", "", "check a saved history file instead of running a cluster")
	fs.DurationVar(&f.checkTimeout, "check-timeout", 60*time.Second,
		"time limit for checking one key; exceeding it gives the verdict UNKNOWN")
	fs.StringVar(&f.control, "control", "",
		"verify that deliberately broken variants of kvd are caught: all, or a subset of "+strings.Join(controlNames(), ","))
	fs.BoolVar(&f.plan, "plan", false, "print the fault schedule for the seed and exit")
	cmd.MarkFlagsMutuallyExclusive("analyze", "control", "plan")
	cmd.AddCommand(newWorker(), newBallast())
	return cmd
}

func (f *flags) validate() error {
	var errs []error
	bad := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	for _, name := range f.workloads() {
		if _, err := workload.New(name, f.settings()); err != nil {
			errs = append(errs, err)
		}
		if f.pieces && !slices.Contains(piecesWorkloads, name) {
			bad("--pieces with --workload %s: want a subset of %s", name, strings.Join(piecesWorkloads, ","))
		}
	}
	if _, err := nemesis.ParseKinds(f.nemesis); err != nil {
		errs = append(errs, err)
	}
	for _, name := range f.transports() {
		if name != verbs && !slices.Contains(allTransports, name) {
			bad("--transport %q: want shm, tcp, mixed, verbs or all", name)
		}
	}
	if !(f.tempo >= 0.1 && f.tempo <= 10) {
		bad("--tempo %v: want 0.1 to 10", f.tempo)
	}
	if !slices.Contains([]int{1, 3, 5, 7}, f.nodes) {
		bad("--nodes %d: want 1, 3, 5 or 7", f.nodes)
	}
	if n := f.replicas(); !slices.Contains([]int{1, 3, 5}, n) || n > f.nodes {
		bad("--replication %d: must be 1, 3 or 5 and at most --nodes (%d)", n, f.nodes)
	}
	if f.shards < 0 || f.concurrency < 1 || f.keys < 1 || !(f.rate >= 0) || math.IsInf(f.rate, 0) ||
		f.length <= 0 || f.opTimeout <= 0 || f.untilSeen < 0 {
		bad("--concurrency, --keys, --time and --op-timeout must be positive; --shards, " +
			"--rate and --until-seen must be finite and not negative")
	}
	if f.minSize < worker.MinSize || f.maxSize < f.minSize || f.maxSize > 1<<20 {
		bad("--min-size %d, --max-size %d: want %d <= min <= max <= 1 MiB", f.minSize, f.maxSize, worker.MinSize)
	}
	switch {
	case len(f.addresses) > 0 && len(f.addresses) != f.nodes:
		bad("--addresses %v: want one for each of %d nodes", f.addresses, f.nodes)
	case len(f.addresses) > 0 && f.network == "namespaces":
		bad("--addresses cannot be combined with --net namespaces")
	}
	if f.network != "auto" && f.network != "namespaces" && f.network != "loopback" {
		bad("--net %q: want auto, namespaces or loopback", f.network)
	}
	return errors.Join(errs...)
}

// replicas returns the effective replication factor.
func (f *flags) replicas() int { return cmp.Or(f.replication, min(f.nodes, 5)) }

func (f *flags) settings() workload.Settings {
	return workload.Settings{
		Keys:           f.keys,
		Processes:      f.concurrency,
		Nodes:          f.nodes,
		MinSize:        f.minSize,
		MaxSize:        f.maxSize,
		OpsPerKey:      200,
		UnknownsPerKey: 5,
	}
}

func (f *flags) run(cmd *cobra.Command) error {
	if f.analyze != "" {
		return f.analyzeFile(cmd)
	}
	if err := f.validate(); err != nil {
		return err
	}
	if f.plan {
		return f.printPlan(cmd)
	}
	if f.control != "" {
		return f.runControls(cmd)
	}
	return f.suite(cmd)
}

// analyzeFile checks a saved history. It rejects malformed input, which could otherwise pass only
// because the checkers ignore it.
func (f *flags) analyzeFile(cmd *cobra.Command) error {
	h, err := history.ReadFile(f.analyze)
	if err != nil {
		return fmt.Errorf("%s: %w", f.analyze, err)
	}
	if err := validateHeader(h.Header); err != nil {
		return fmt.Errorf("%s: invalid history header: %w", f.analyze, err)
	}
	o, err := f.conclude(cmd, h, filepath.Dir(f.analyze), "recheck-")
	return errors.Join(o.err(), err) // the verdict determines the exit code
}

// validateHeader checks the header fields that determine which operations and transports the run
// had to exercise.
func validateHeader(h history.Header) error {
	if !slices.Contains(workload.Names(), h.Workload) {
		return fmt.Errorf("unknown workload %q: want one of %s", h.Workload, strings.Join(workload.Names(), ", "))
	}
	if t := h.Settings["transport"]; t != verbs && !slices.Contains(allTransports, t) {
		return fmt.Errorf("unknown transport %q: want verbs or one of %s", t, strings.Join(allTransports, ", "))
	}
	_, err := nemesis.ParseKinds(h.Nemesis)
	return err
}

// once runs and checks one workload over one transport. If the run finishes but its artifacts
// cannot be written, it returns both the outcome and an error.
func (f *flags) once(cmd *cobra.Command) (*outcome, error) {
	logf := func(format string, args ...any) { fmt.Fprintf(cmd.ErrOrStderr(), format+"\n", args...) }
	r, err := f.newRun(logf)
	if err != nil {
		return nil, err
	}
	h, err := r.run(cmd.Context())
	if h == nil {
		return nil, err
	}
	o, kerr := f.conclude(cmd, h, r.dir, "")
	return o, errors.Join(err, kerr)
}

// conclude checks h, prints the verdict and writes the artifacts. The outcome is never nil.
func (f *flags) conclude(cmd *cobra.Command, h *history.History, dir, prefix string) (*outcome, error) {
	began := time.Now()
	report := check.Analyze(h, check.Options{Timeout: f.checkTimeout, Coverage: coverage(h)})
	line := report.Line(h) + "; " + dir
	summarize(cmd.ErrOrStderr(), h, report, time.Since(began))
	fmt.Fprintln(cmd.OutOrStdout(), line)
	err := writeReport(dir, prefix, report, line)
	if err != nil {
		err = fmt.Errorf("failed to write artifacts: %w", err)
	}
	return &outcome{h, report}, err
}

// printPlan prints the fault schedule, assuming that the environment supports every fault.
func (f *flags) printPlan(cmd *cobra.Command) error {
	kinds, err := nemesis.ParseKinds(f.nemesis)
	if err != nil {
		return err
	}
	r := &run{f: f, kinds: kinds, logf: func(format string, args ...any) {
		fmt.Fprintf(cmd.ErrOrStderr(), format+"\n", args...)
	}}
	r.skipByFlags()
	if err := r.checkFaultsRemain(); err != nil {
		return err
	}
	lanes, err := f.planned(r.kinds)
	if err != nil {
		return err
	}
	fmt.Fprint(cmd.OutOrStdout(), planText(lanes))
	return nil
}

func planText(lanes nemesis.Lanes) string {
	var b strings.Builder
	for i, lane := range lanes {
		for _, e := range lane {
			fmt.Fprintf(&b, "%s %6.1f s  %-14s for %4.1f s, node %d, targets leader %v, fault variant %d, node order %v\n",
				nemesis.LaneNames[i], e.At.Seconds(), e.Kind, e.For.Seconds(), e.Node, e.Leader, e.Mode, e.Order)
		}
	}
	return b.String()
}

func newWorker() *cobra.Command {
	return &cobra.Command{
		Use:    "worker",
		Short:  "Run a client worker (internal)",
		Hidden: true,
		Args:   cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return worker.Serve(cmd.Context(), os.Stdin, os.Stdout, newLogger(os.Stderr))
		},
	}
}

func newBallast() *cobra.Command {
	return &cobra.Command{
		Use:    "ballast PROCS BYTES",
		Short:  "Exhaust a cgroup's memory (internal)",
		Hidden: true,
		Args:   cobra.ExactArgs(2),
		RunE: func(_ *cobra.Command, args []string) error {
			n, err := strconv.ParseInt(args[1], 10, 64)
			if err != nil {
				return err
			}
			return env.Ballast(args[0], n)
		},
	}
}
