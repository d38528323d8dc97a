package store

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
)

// With the default number of keys, the disk scenario stores 23 MB, of which about two thirds fit in
// the arena.
const (
	diskKeysFactor = 2.25
	diskArena      = "--arena-size=16MiB"
)

// disk measures batches of values that do not all fit in the nodes' memory.
func (b *benchmark) disk(ctx context.Context, r *harness.Run) error {
	if err := r.RequireDisk(); err != nil {
		return err
	}
	cluster, err := r.StartCluster(ctx, harness.Nodes, harness.Shards, diskArena)
	if err != nil {
		return err
	}
	w := workload{
		Addresses: cluster.Endpoints(),
		Op:        opPreload,
		Callers:   manyCallers,
		Batch:     batchSize,
		Keys:      int(diskKeysFactor * float64(b.keys)),
		Duration:  b.duration,
	}
	c, err := dialKVD(ctx, w)
	if err != nil {
		return err
	}
	defer c.(kvdConn).Close()
	if err := newGenerator(w, c).preload(ctx); err != nil {
		return err
	}

	w.Op, w.Callers = opGetMany, 1
	g := newGenerator(w, c)
	var rates, rpcs []float64
	var keys, fallbacks float64
	for i := range 1 + b.rounds {
		before, err := countGets(ctx, cluster)
		if err != nil {
			return err
		}
		s, err := g.measure(ctx, round{Begin: time.Now(), Seed: uint64(harness.Seed + i)})
		if err != nil {
			return err
		}
		after, err := countGets(ctx, cluster)
		if err != nil {
			return err
		}
		if i == 0 {
			continue // a warm-up, whose RPCs must not be counted
		}
		rates = append(rates, s.perSecond())
		rpcs = append(rpcs, (after.rpcs-before.rpcs)/(s.Keys/batchSize))
		keys += s.Keys
		fallbacks += after.fallbacks - before.fallbacks
	}
	const task = "Get of 256 keys, some on disk, TCP, 1 caller"
	result := r.Add(task, harness.KVD, "keys/s", rates...)
	result.Details = map[string]float64{"% from disk": 100 * fallbacks / keys}
	r.Add(task+": requests", harness.KVD, "RPCs", rpcs...)
	return nil
}

// getCounts holds the RPCs for gets that a cluster has served, and the number of keys in them.
type getCounts struct{ rpcs, fallbacks float64 }

func countGets(ctx context.Context, cluster *devcluster.Cluster) (total getCounts, err error) {
	for _, n := range cluster.Nodes() {
		metrics, err := harness.ReadMetrics(ctx, n.Metrics)
		if err != nil {
			return total, fmt.Errorf("read the metrics of node %d: %w", n.ID, err)
		}
		for series, value := range metrics {
			switch {
			case strings.HasPrefix(series, "kvd_rpc_total{") && strings.Contains(series, "kvd.v1.KV/Get"):
				total.rpcs += value
			case strings.HasPrefix(series, "kvd_fallback_gets_total{"):
				total.fallbacks += value
			}
		}
	}
	return total, nil
}
