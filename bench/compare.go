package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
)

// A comparison is a set of workloads that are measured in turn, and the ratios to report.
type comparison struct {
	name      string
	workloads []workload
	ratios    []ratioSpec
}

// ratioSpec compares the throughput of one workload with the fastest of its baseline workloads.
type ratioSpec struct {
	name      string
	baseline  string // the name of the baselines
	subject   int    // index into comparison.workloads
	baselines []int
}

// testbed starts each system when it is first needed and reuses it for later comparisons.
type testbed struct {
	*benchRun
	flags       *nodeFlags
	rounds      int
	deployments map[string]*deployment
	loaded      map[string]bool // systems and namespaces that have been preloaded
}

// run executes the comparisons in order. If one fails, run records the failure and continues.
func (t *testbed) run(ctx context.Context, comparisons []comparison) error {
	t.deployments = map[string]*deployment{}
	t.loaded = map[string]bool{}
	t.report.Columns = []string{
		"workload", "processes × callers", "keys/s", "p50 µs", "p99 µs", "p99.9 µs", "server CPU µs/key", "client CPU µs/key",
	}
	for _, c := range comparisons {
		if ctx.Err() == nil {
			t.logf("running %s", c.name)
			t.recordFailure(c.name, t.compare(ctx, c))
		}
	}
	for _, d := range t.deployments {
		d.stop()
	}
	return ctx.Err()
}

// deploy returns the servers for w, starting them and loading w's keys if necessary.
func (t *testbed) deploy(ctx context.Context, w workload) (*deployment, error) {
	if t.report.Machine.Filesystem == "tmpfs" && w.Op.writeShare() > 0 {
		return nil, errTmpfs
	}
	d := t.deployments[w.System]
	if d == nil {
		d = &deployment{dir: filepath.Join(t.dir, w.System), flags: t.flags}
		if err := systems[w.System].start(ctx, d); err != nil {
			d.stop()
			return nil, err
		}
		t.deployments[w.System] = d
		t.report.Settings[w.System] = d.description
	}
	keyspace := w.System
	if w.Immutable {
		keyspace += "/" + immutableNamespace
	}
	if t.loaded[keyspace] || w.System == "floor" {
		return d, nil
	}
	w.Op = opPreload
	w.Processes = 1
	w.Clients = 64
	loader := subject{workload: w, servers: d}
	defer loader.clients.stop()
	err := loader.connect(ctx)
	t.loaded[keyspace] = err == nil
	return d, err
}

func (t *testbed) compare(ctx context.Context, c comparison) (err error) {
	subjects := make([]*subject, len(c.workloads))
	for i, w := range c.workloads {
		s := &subject{workload: w}
		subjects[i] = s
		defer s.clients.stop()
		if s.servers, err = t.deploy(ctx, w); err == nil {
			err = s.connect(ctx)
		}
		if err != nil {
			return fmt.Errorf("%s: %w", w, err)
		}
	}
	for _, i := range schedule(len(subjects), t.rounds) {
		t.awaitIdle()
		if err := subjects[i].measure(); err != nil {
			return fmt.Errorf("%s: %w", subjects[i].workload, err)
		}
	}
	for _, s := range subjects {
		s.report(t.report)
	}
	for _, spec := range c.ratios {
		t.add(spec.evaluate(subjects))
	}
	return nil
}

// schedule returns the order in which to measure n workloads. The order is reversed in alternate
// rounds, so that drift in machine speed affects all workloads equally.
func schedule(n, rounds int) (order []int) {
	for r := range rounds {
		for i := range n {
			order = append(order, i)
		}
		if r%2 == 1 {
			slices.Reverse(order[r*n:])
		}
	}
	return order
}

// awaitIdle waits briefly for background work such as compaction, which would otherwise slow down
// the next system.
func (t *testbed) awaitIdle() {
	const interval, attempts = 100 * time.Millisecond, 10
	var pids []int
	for _, d := range t.deployments {
		pids = append(pids, d.pids()...)
	}
	for range attempts {
		before, _ := cpuTime(pids)
		time.Sleep(interval)
		if after, _ := cpuTime(pids); after-before <= interval/5 {
			return
		}
	}
}

// subject holds one workload of a comparison, its client processes and its measurements.
type subject struct {
	workload
	servers              *deployment
	clients              workers
	samples              []sample // one per round
	serverCPU, clientCPU time.Duration
}

func (s *subject) connect(ctx context.Context) error {
	s.Addresses = s.servers.addresses
	if err := s.clients.spawn(ctx, s.Processes, (*exec.Cmd).Start); err != nil {
		return err
	}
	return s.clients.doAll(prepareLoad{s.workload})
}

func (s *subject) measure() error {
	serverBefore, _ := cpuTime(s.servers.pids())
	clientBefore, _ := cpuTime(s.clients.pids())
	begin := time.Now()
	samples, err := callAll[sample](s.clients, func(i int) task {
		return round{Begin: begin, Seed: s.Seed + uint64(len(s.samples)*s.Processes+i)}
	})
	if err != nil {
		return err
	}
	serverAfter, ok := cpuTime(s.servers.pids())
	if !ok {
		return errors.New("a server exited during the measurement; rerun with --keep to preserve its log")
	}
	clientAfter, _ := cpuTime(s.clients.pids())
	s.serverCPU += serverAfter - serverBefore
	s.clientCPU += clientAfter - clientBefore
	s.samples = append(s.samples, merge(samples))
	return nil
}

// rates returns the keys per second of each round.
func (s *subject) rates() (rates []float64) {
	for _, x := range s.samples {
		rates = append(rates, x.perSecond())
	}
	return rates
}

// report adds a row with the median throughput and the latencies of all rounds.
func (s *subject) report(r *runReport) {
	all := merge(s.samples)
	h := hdrhistogram.Import(all.Latency)
	perKey := func(d time.Duration) float64 { return float64(d.Microseconds()) / float64(all.AllKeys) }
	r.row(s.String(), fmt.Sprintf("%d × %d", s.Processes, s.Clients), int(median(s.rates())),
		percentileMicros(h, 50), percentileMicros(h, 99), percentileMicros(h, 99.9), perKey(s.serverCPU), perKey(s.clientCPU))
	if all.Note != "" {
		r.Notes = append(r.Notes, fmt.Sprintf("%s, %d × %d: %s", s, s.Processes, s.Clients, all.Note))
	}
}

// evaluate computes the throughput ratio of the subject to its baseline. It does so separately for
// each round, so that slow changes in machine speed cancel out.
func (spec ratioSpec) evaluate(subjects []*subject) result {
	var results []result
	for _, baseline := range spec.baselines {
		ratios := divide(subjects[spec.subject].rates(), subjects[baseline].rates())
		results = append(results, medianRatio(spec.name, ratios, spec.baseline))
	}
	return slices.MinFunc(results, func(a, b result) int { return cmp.Compare(a.Value, b.Value) })
}

func percentileMicros(h *hdrhistogram.Histogram, p float64) float64 {
	return float64(h.ValueAtPercentile(p)) / 1e3
}
