package store

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"

	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/daemon"
)

// restart measures the latency of puts while a node stops, misses many of them, and returns. It fails
// if any put does.
func (b *benchmark) restart(ctx context.Context, r *harness.Run) error {
	if err := r.RequireDisk(); err != nil {
		return err
	}
	cluster, err := r.StartCluster(ctx, harness.Nodes, harness.Shards)
	if err != nil {
		return err
	}
	w := workload{Addresses: cluster.Endpoints(), Op: opPut, Callers: manyCallers, Keys: b.keys, Duration: b.duration}
	c, err := dialKVD(ctx, w)
	if err != nil {
		return err
	}
	defer c.(kvdConn).Close()
	g := newGenerator(w, c)
	if err := g.preload(ctx); err != nil {
		return err
	}

	node := cluster.Node(harness.Nodes)
	phases := []struct {
		name   string
		action func(context.Context) error
		puts   int // the least number to measure
	}{
		{name: "before a restart", puts: b.missed / 5},
		{name: "while a node stops", action: node.Stop},
		{name: "while it is down", puts: b.missed},
		{name: "while it catches up and gets its leaders back", action: func(ctx context.Context) error {
			return rejoin(ctx, cluster, node)
		}},
	}
	for _, phase := range phases {
		began := time.Now()
		s, err := g.measureDuring(ctx, phase.action, phase.puts)
		if err != nil {
			return fmt.Errorf("%s: %w", phase.name, err)
		}
		latency := hdrhistogram.Import(s.Latency)
		result := r.Add("p99 of puts, 256 callers, "+phase.name, harness.KVD, "ms", percentileMicros(latency, 99)/1e3)
		result.Details = map[string]float64{
			"max ms":  percentileMicros(latency, 100) / 1e3,
			"puts":    s.Keys,
			"seconds": time.Since(began).Seconds(),
		}
	}
	return nil
}

// measureDuring repeats rounds until action, unless it is nil, has returned, and the given number of
// keys has been reached.
func (g *generator) measureDuring(ctx context.Context, action func(context.Context) error, keys int) (sample, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	done := make(chan error, 1)
	if action == nil {
		done <- nil
	} else {
		go func() { done <- action(ctx) }()
	}
	var samples []sample
	for left := float64(keys); len(samples) == 0 || len(done) == 0 || left > 0; {
		s, err := g.measure(ctx, round{Begin: time.Now(), Seed: uint64(harness.Seed + len(samples))})
		if err != nil {
			return sample{}, err
		}
		samples = append(samples, s)
		left -= s.Keys
	}
	return merge(samples), <-done
}

// rejoin starts a stopped node, and returns once it serves as the leader of its share of the shards.
func rejoin(ctx context.Context, cluster *devcluster.Cluster, node *devcluster.Node) error {
	// Asking lists every replica on every node, which must not become a load of its own.
	const pause = 250 * time.Millisecond
	if err := node.Start(); err != nil {
		return err
	}
	a, err := admin.Dial(kvd.Config{Endpoints: cluster.Endpoints()})
	if err != nil {
		return err
	}
	defer a.Close()
	return daemon.WaitReady(ctx, "the restarted node", nil, func(ctx context.Context) error {
		time.Sleep(pause)
		nodes, err := a.Shards(ctx)
		led := 0
		for _, n := range nodes {
			for _, replica := range n.Replicas {
				if n.NodeID == node.ID && replica.GetServedTerm() != 0 {
					led++
				}
			}
		}
		if led < harness.Shards/harness.Nodes {
			return errors.Join(fmt.Errorf("it leads only %d shards", led), err)
		}
		return nil
	})
}
