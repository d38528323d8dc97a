package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/app/devcluster"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
)

// Scenarios measure what clients experience while nodes fail, restart, leave and join. They verify
// every response and exit with status 1 if a target is missed.

// scenarioFlags holds the flags shared by all scenarios.
type scenarioFlags struct {
	nodeFlags
	clients   int
	sdks      int
	rate      float64
	shards    int
	size      int
	transport string
	tick      time.Duration
	ticks     int
	deadline  time.Duration
}

func (f *scenarioFlags) define(cmd *cobra.Command) {
	fs := cmd.Flags()
	fs.SortFlags = false
	fs.IntVar(&f.clients, "clients", 64, "number of concurrent workers; half of them write")
	fs.IntVar(&f.sdks, "sdks", 4, "number of SDK clients shared by the workers")
	fs.Float64Var(&f.rate, "rate", 4000, "maximum total operations per second (0 for no limit)")
	fs.IntVar(&f.shards, "shards", 8, "number of shards; each needs at least two workers")
	fs.IntVar(&f.size, "size", 1024, "value size in bytes")
	fs.StringVar(&f.transport, "transport", "auto", "read transport: auto, shm, tcp or grpc")
	fs.DurationVar(&f.tick, "tick", 100*time.Millisecond, "Raft tick interval")
	fs.IntVar(&f.ticks, "election-ticks", 10, "election timeout in ticks")
	fs.DurationVar(&f.deadline, "deadline", 5*time.Second, "timeout for each operation")
	f.nodeFlags.define(cmd)
}

func (f *scenarioFlags) check() error {
	var errs []error
	bad := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	if f.sdks < 1 {
		bad("--sdks %d: want at least 1", f.sdks)
	}
	if f.shards < 1 || f.clients < 2*f.shards {
		bad("--clients %d, --shards %d: want at least two clients per shard, a reader and a writer", f.clients, f.shards)
	}
	if f.rate < 0 {
		bad("--rate %g: must not be negative", f.rate)
	}
	if f.size < minTrackedBytes {
		bad("--size %d: must be at least %d bytes so that responses can be verified", f.size, minTrackedBytes)
	}
	return errors.Join(errs...)
}

func (f *scenarioFlags) rateText() string {
	if f.rate == 0 {
		return "unlimited"
	}
	return fmt.Sprintf("%g operations/s", f.rate)
}

func (f *scenarioFlags) electionTimeout() time.Duration { return time.Duration(f.ticks) * f.tick }

// scenario holds the cluster, clients and load of one run.
type scenario struct {
	*benchRun
	f       *scenarioFlags
	cluster *devcluster.Cluster
	admin   *admin.Client
	sdks    []*client.Client
	load    *verifiedLoad
}

// run starts a cluster, calls body, verifies the data and stops the cluster.
func (f *scenarioFlags) run(cmd *cobra.Command, nodes int, settings map[string]string, nodeArgs []string, body func(ctx context.Context, l *scenario) error) error {
	if err := f.check(); err != nil {
		return err
	}
	all := map[string]string{
		"nodes": fmt.Sprint(nodes), "shards": fmt.Sprint(f.shards), "clients": fmt.Sprintf("%d sharing %d SDK clients, half of them writers", f.clients, f.sdks),
		"value bytes": fmt.Sprint(f.size), "transport": f.transport, "rate": f.rateText(), "election timeout": f.electionTimeout().String(), "deadline": f.deadline.String(),
	}
	maps.Copy(all, settings)
	return f.nodeFlags.run(cmd, all, func(ctx context.Context, r *benchRun) (err error) {
		l := &scenario{benchRun: r, f: f}
		defer func() { err = errors.Join(err, l.close()) }()
		if err := l.open(ctx, nodes, nodeArgs); err != nil {
			return err
		}
		if err := body(ctx, l); err != nil {
			counts, wrong, first := l.load.failures()
			return fmt.Errorf("%w (so far: %d failed reads, %d failed writes, %d incorrect responses; first failures: %q)", err, counts[read], counts[written], wrong, first)
		}
		return l.verify(ctx)
	})
}

func (l *scenario) open(ctx context.Context, nodes int, nodeArgs []string) (err error) {
	l.logf("starting %d nodes", nodes)
	args := append([]string{"--tick", l.f.tick.String(), "--election-ticks", fmt.Sprint(l.f.ticks)}, nodeArgs...)
	if l.cluster, err = l.f.start(ctx, l.dir, nodes, l.f.shards, args...); err != nil {
		return err
	}
	start, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	if l.admin, err = admin.Dial(client.Config{Endpoints: l.cluster.Endpoints()}); err != nil {
		return err
	}
	var stores []store
	for range l.f.sdks {
		c, err := l.dial(start)
		if err != nil {
			return err
		}
		l.sdks = append(l.sdks, c)
		stores = append(stores, c)
	}
	if err := waitReady(ctx, "the cluster", nil, func(ctx context.Context) error { return kvdReady(ctx, l.sdks[0]) }); err != nil {
		return err
	}
	if l.load, err = newVerifiedLoad(stores, l.f.shards, l.f.clients, l.f.size, l.f.deadline, l.f.seed); err == nil && l.f.rate > 0 {
		l.load.period = time.Duration(float64(time.Second) * float64(l.f.clients) / l.f.rate)
	}
	return err
}

func (l *scenario) dial(ctx context.Context) (*client.Client, error) {
	return client.Dial(ctx, client.Config{Endpoints: l.cluster.Endpoints(), Transport: l.f.transport})
}

// verify stops the load, reads back every key with a new client, and adds the targets common to all
// scenarios.
func (l *scenario) verify(ctx context.Context) error {
	l.load.end()
	fresh, err := l.dial(ctx)
	if err != nil {
		return err
	}
	defer fresh.Close()
	l.logf("reading back %d keys", len(l.load.keys))
	lost, err := l.load.verify(ctx, fresh)
	if err != nil {
		return err
	}
	l.report.Notes = append(l.report.Notes, sdkNote(l.sdks))
	counts, wrong, first := l.load.failures()
	l.report.Failures = append(l.report.Failures, append(first, lost...)...)
	l.target(
		atMost("failed reads", float64(counts[read]), 0, "reads"),
		atMost("failed writes", float64(counts[written]), 0, "writes"),
		atMost("incorrect responses", float64(wrong), 0, "reads"),
		atMost("acknowledged writes lost", float64(len(lost)), 0, "keys"),
	)
	return nil
}

// sdkNote summarizes client retries and fallbacks, which help to explain tail latency.
func sdkNote(sdks []*client.Client) string {
	var writeRetries, updates uint64
	again := map[string]uint64{}
	for _, c := range sdks {
		s := c.Stats()
		writeRetries = writeRetries + s.WriteRetries
		updates = updates + s.TopologyUpdates
		for why, n := range s.Retries {
			again["read retries, "+why] += n
		}
		for why, n := range s.Fallbacks {
			again["gRPC fallbacks, "+why] += n
		}
	}
	words := []string{fmt.Sprintf("clients: %d topology updates, %d write retries", updates, writeRetries)}
	for _, what := range slices.Sorted(maps.Keys(again)) {
		if again[what] > 0 {
			words = append(words, fmt.Sprintf("%s: %d", what, again[what]))
		}
	}
	return strings.Join(words, "; ")
}

func (l *scenario) close() error {
	if l.load != nil {
		l.load.end()
	}
	var errs []error
	for _, c := range l.sdks {
		errs = append(errs, c.Close())
	}
	if l.admin != nil {
		errs = append(errs, l.admin.Close())
	}
	if l.cluster != nil {
		ctx, cancel := context.WithTimeout(context.Background(), 2*stopTimeout)
		defer cancel()
		errs = append(errs, l.cluster.Stop(ctx))
	}
	return errors.Join(errs...)
}

// percentile returns the pth percentile of xs, which need not be sorted, or 0 if xs is empty.
func percentile(xs []float64, p float64) float64 {
	if len(xs) == 0 {
		return 0
	}
	s := slices.Clone(xs)
	slices.Sort(s)
	// Use the nearest-rank method.
	i := int(float64(len(s))*p/100+0.999999) - 1
	return s[min(max(i, 0), len(s)-1)]
}

func millis(h *hdrhistogram.Histogram, p float64) float64 {
	return float64(h.ValueAtPercentile(p)) / 1e6
}
