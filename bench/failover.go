package main

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"
)

// Pass thresholds of the failover benchmark.
const (
	resumeP50          = 2.0 // time for a shard to serve again, in election timeouts
	resumeP99          = 3.0
	minOtherThroughput = 0.9 // minimum fraction of baseline throughput
)

func newFailover() *cobra.Command {
	f, kills := &scenarioFlags{}, 0
	cmd := &cobra.Command{
		Use:           "failover",
		Short:         "Measure recovery time after leaders are killed",
		Long:          "Repeatedly sends SIGKILL to a node under load. For each shard it led, measures the time until\na new read and a new write succeed, in election timeouts. Also measures the throughput of the\nother shards during the outage. The node is restarted and leaders are rebalanced between kills.",
		Example:       "  go run ./bench failover --kills 50 --clients 64",
		Args:          cobra.NoArgs,
		SilenceUsage:  true,
		SilenceErrors: true,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if kills < 1 {
				return fmt.Errorf("--kills %d: want at least 1", kills)
			}
			// The scheduler must not move leaders between balanceLeaders and the kill.
			args := []string{"--no-auto-balance"}
			return f.run(cmd, kvdNodes, map[string]string{"kills": fmt.Sprint(kills)}, args, func(ctx context.Context, l *scenario) error { return l.failover(ctx, kills) })
		},
	}
	cmd.Flags().IntVar(&kills, "kills", 50, "number of times to kill a node")
	f.define(cmd)
	return cmd
}

// outage holds the measurements for one kill.
type outage struct {
	node    uint64
	shards  []uint32            // shards that the node led
	resumed [accesses][]float64 // recovery time per shard, in election timeouts
	window  time.Duration       // time until all shards recovered
	before  [accesses]tally     // load on other shards in an equally long period before the kill
	during  [accesses]tally
}

// ratio returns the other shards' throughput relative to the baseline.
func (f outage) ratio(kind access) float64 {
	return float64(f.during[kind].ops) / float64(max(f.before[kind].ops, 1))
}

// latencyRatio returns the other shards' mean latency relative to the baseline.
func (f outage) latencyRatio(kind access) float64 {
	return f.during[kind].mean().Seconds() / max(f.before[kind].mean(), 1).Seconds()
}

func (l *scenario) failover(ctx context.Context, kills int) error {
	if err := l.load.start(ctx); err != nil {
		return err
	}
	var outages []outage
	for n := range kills {
		by, err := l.balanceLeaders(ctx, kvdNodes)
		if err != nil {
			return err
		}
		// The period just before the kill is the baseline. Wait, so that the restart of the
		// previously killed node does not affect it.
		if err := sleepFor(ctx, 2*l.f.electionTimeout()+time.Second); err != nil {
			return err
		}
		one, err := l.kill(ctx, uint64(n%kvdNodes)+1, by)
		if err != nil {
			return err
		}
		outages = append(outages, one)
		l.logf("kill %d of %d: node %d, %d shards: reads resumed after %s and writes after %s election timeouts; relative throughput of other shards: reads %.2f, writes %.2f",
			n+1, kills, one.node, len(one.shards), spanOf(one.resumed[read]), spanOf(one.resumed[written]), one.ratio(read), one.ratio(written))
	}
	l.reportOutages(outages)
	return nil
}

func spanOf(xs []float64) string { return fmt.Sprintf("%.2f to %.2f", slices.Min(xs), slices.Max(xs)) }

// kill sends SIGKILL to a node, waits for its shards to recover, and restarts it.
func (l *scenario) kill(ctx context.Context, id uint64, by map[uint32]uint64) (outage, error) {
	out := outage{node: id}
	for s, leader := range by {
		if leader == id {
			out.shards = append(out.shards, s)
		}
	}
	slices.Sort(out.shards)
	if len(out.shards) == 0 {
		return out, fmt.Errorf("node %d leads no shard", id)
	}
	node := l.cluster.Node(id)
	signaled := time.Now()
	if err := node.Kill(); err != nil {
		return out, err
	}
	w := newWatch(time.Now(), out.shards)
	l.load.watch.Store(w)
	stuck := time.NewTimer(settleTimeout)
	defer stuck.Stop()
	select {
	case <-w.done:
	case <-stuck.C:
		return out, fmt.Errorf("after killing node %d, some of shards %v did not recover within %v", id, out.shards, settleTimeout)
	case <-ctx.Done():
		return out, ctx.Err()
	}
	l.load.watch.Store(nil)
	for _, s := range out.shards {
		for kind := range accesses {
			took, _ := w.since(signaled, s, kind)
			out.window = max(out.window, took)
			out.resumed[kind] = append(out.resumed[kind], took.Seconds()/l.f.electionTimeout().Seconds())
		}
	}
	others := func(s uint32) bool { return !slices.Contains(out.shards, s) }
	out.before = l.load.completed(signaled.Add(-out.window), signaled, others)
	out.during = l.load.completed(signaled, signaled.Add(out.window), others)
	if err := node.Start(); err != nil {
		return out, err
	}
	serving, cancel := context.WithTimeout(ctx, settleTimeout)
	defer cancel()
	return out, node.AwaitServing(serving)
}

func (l *scenario) reportOutages(outages []outage) {
	r := l.report
	r.Columns = []string{"kill", "node", "shards", "read recovery: first", "last", "write recovery: first", "last ",
		"other reads: before", "during", "read latency ratio", "other writes: before", "during ", "write latency ratio"}
	for n, f := range outages {
		row := []any{n + 1, f.node, len(f.shards)}
		for kind := range accesses {
			row = append(row, slices.Min(f.resumed[kind]), slices.Max(f.resumed[kind]))
		}
		for kind := range accesses {
			row = append(row, f.before[kind].ops, f.during[kind].ops, f.latencyRatio(kind))
		}
		r.row(row...)
	}
	for kind := range accesses {
		var resumed, ratios, slowness []float64
		for _, f := range outages {
			resumed = append(resumed, f.resumed[kind]...)
			ratios = append(ratios, f.ratio(kind))
			slowness = append(slowness, f.latencyRatio(kind))
		}
		r.Bounds = append(r.Bounds,
			atMost(kind.String()+" recovery, p50", percentile(resumed, 50), resumeP50, "election timeouts"),
			atMost(kind.String()+" recovery, p99", percentile(resumed, 99), resumeP99, "election timeouts"),
			atLeast("median relative "+kind.String()+" throughput of other shards", median(ratios), minOtherThroughput, "ratio"))
		r.Notes = append(r.Notes, fmt.Sprintf("%s recovery: p50 %.3f, p90 %.3f, p99 %.3f, max %.3f election timeouts over %d shards; other shards: relative throughput %s, relative latency %s", kind,
			percentile(resumed, 50), percentile(resumed, 90), percentile(resumed, 99), slices.Max(resumed), len(resumed), ratioOf(ratios), ratioOf(slowness)))
	}
}

func ratioOf(xs []float64) *ratio {
	return &ratio{Median: median(xs), Min: slices.Min(xs), Max: slices.Max(xs)}
}
