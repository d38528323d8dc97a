package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"os"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// Pass thresholds of the join benchmark.
const (
	maxImbalance = 0.1 // relative deviation from the mean, for replicas and bytes
	maxP99Ratio  = 2.0 // p99 latency during the join divided by p99 latency before it
)

const fillers = 16 // concurrent writers during the preload

func newJoin() *cobra.Command {
	f := &scenarioFlags{}
	amount := byteSize(2 << 30)
	valueSize := byteSize(64 << 10)
	var baseline time.Duration
	cmd := &cobra.Command{
		Use:           "join",
		Short:         "Measure the latency impact of adding a node",
		Long:          "Fills a three-node cluster, then adds a fourth node under load. Compares latency before the\njoin with latency while replicas are rebalanced.",
		Example:       "  go run ./bench join --bytes 2GiB --clients 64",
		Args:          cobra.NoArgs,
		SilenceUsage:  true,
		SilenceErrors: true,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if valueSize < minTrackedBytes || valueSize > 1<<20 || amount < valueSize {
				return fmt.Errorf("--bytes %d, --fill-size %d: --fill-size must be between %d bytes and 1 MiB, and at most --bytes", amount, valueSize, minTrackedBytes)
			}
			if !cmd.Flags().Changed("shards") {
				f.shards = 32
			}
			settings := map[string]string{"bytes": amount.String(), "fill size": valueSize.String()}
			// Size the arena to avoid evictions.
			arena := fmt.Sprintf("--arena-size=%d", max(1<<30, uint64(amount)*3/2))
			return f.run(cmd, kvdNodes, settings, []string{arena}, func(ctx context.Context, l *scenario) error {
				return l.join(ctx, uint64(amount), int(valueSize), baseline)
			})
		},
	}
	cmd.Flags().Var(&amount, "bytes", "total size of the preloaded values")
	cmd.Flags().Var(&valueSize, "fill-size", "size of each preloaded value")
	cmd.Flags().DurationVar(&baseline, "baseline", 20*time.Second, "duration of the baseline measurement before the join")
	f.define(cmd)
	return cmd
}

func (l *scenario) join(ctx context.Context, amount uint64, valueSize int, baseline time.Duration) error {
	l.report.Columns = stepColumns
	l.logf("putting %d bytes", amount)
	if err := l.fill(ctx, amount, valueSize); err != nil {
		return err
	}
	if _, err := l.balanceLeaders(ctx, kvdNodes); err != nil {
		return err
	}
	// Background writes left over from the preload would distort the baseline.
	if err := l.settle(ctx); err != nil {
		return err
	}
	if err := l.load.start(ctx); err != nil {
		return err
	}
	if err := l.step(ctx, "warm-up", func(ctx context.Context) error { return sleepFor(ctx, baseline/4) }); err != nil {
		return err
	}
	var before, during [accesses]float64
	p99s := func(into *[accesses]float64) {
		row := l.report.Rows[len(l.report.Rows)-1]
		into[read], into[written] = row[4].(float64), row[8].(float64)
	}
	if err := l.step(ctx, "before", func(ctx context.Context) error { return sleepFor(ctx, baseline) }); err != nil {
		return err
	}
	p99s(&before)
	var spreadBy [2]float64
	err := l.step(ctx, "join", func(ctx context.Context) error {
		if _, err := l.cluster.Join(ctx); err != nil {
			return err
		}
		return await(ctx, "replicas and bytes are spread evenly", func(ctx context.Context) (err error) {
			if spreadBy, err = l.imbalance(ctx); err == nil && (spreadBy[0] > maxImbalance || spreadBy[1] > maxImbalance) {
				err = fmt.Errorf("nodes are unbalanced: the largest relative deviation from the mean is %.3f for replicas and %.3f for bytes", spreadBy[0], spreadBy[1])
			}
			if err != nil {
				return err
			}
			return l.balanced(ctx)
		})
	})
	if err != nil {
		return err
	}
	p99s(&during)
	if err := l.step(ctx, "after", func(ctx context.Context) error { return sleepFor(ctx, baseline/2) }); err != nil {
		return err
	}
	l.target(
		atMost("replica imbalance", spreadBy[0], maxImbalance, "of the mean"),
		atMost("byte imbalance", spreadBy[1], maxImbalance, "of the mean"))
	for kind := range accesses {
		l.target(atMost(kind.String()+" p99 vs baseline", during[kind]/before[kind], maxP99Ratio, "ratio"))
	}
	return nil
}

const (
	settledBytes = 1 << 20 // bytes per second below which the cluster counts as idle
	settledFor   = 5       // consecutive idle seconds required
)

// settle waits for the nodes to stop writing, then syncs the file system.
func (l *scenario) settle(ctx context.Context) error {
	began := time.Now()
	pids := clusterPIDs(l.cluster)
	had, err := bytesWritten(pids)
	for idleSeconds := 0; err == nil && idleSeconds < settledFor; {
		if err = sleepFor(ctx, time.Second); err != nil {
			break
		}
		var have uint64
		if have, err = bytesWritten(pids); have-had > settledBytes {
			idleSeconds = 0
		} else {
			idleSeconds++
		}
		had = have
	}
	if err == nil {
		err = syncDisk(l.dir)
	}
	l.logf("disk writes settled after %.0f s", time.Since(began).Seconds())
	return err
}

// bytesWritten returns the total bytes that the processes have written to storage. See proc(5).
func bytesWritten(pids []int) (all uint64, err error) {
	for _, pid := range pids {
		n, err := procField(fmt.Sprintf("/proc/%d/io", pid), "write_bytes")
		if err != nil {
			return 0, err
		}
		all += n
	}
	return all, nil
}

// syncDisk syncs the file system that contains dir.
func syncDisk(dir string) error {
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	defer d.Close()
	if err := unix.Syncfs(int(d.Fd())); err != nil {
		return fmt.Errorf("syncfs %s: %w", dir, err)
	}
	return nil
}

// fill preloads the cluster with the given number of bytes, as values of valueSize bytes each.
func (l *scenario) fill(ctx context.Context, amount uint64, valueSize int) error {
	values := amount / uint64(valueSize)
	errs := make([]error, fillers)
	var wg sync.WaitGroup
	for i := range uint64(fillers) {
		wg.Go(func() {
			value := makeValue(valueSize, l.f.seed+i)
			for n := i; n < values && errs[i] == nil; n += fillers {
				binary.LittleEndian.PutUint64(value, n)
				one, cancel := context.WithTimeout(ctx, readyTimeout)
				_, errs[i] = l.sdks[n%uint64(len(l.sdks))].Put(one, fmt.Appendf(nil, "fill/%d", n), value)
				cancel()
			}
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}

// imbalance returns the largest relative deviation of any node from the mean replica count and from
// the mean byte count.
func (l *scenario) imbalance(ctx context.Context) (off [2]float64, err error) {
	members, err := l.admin.Members(ctx)
	if err != nil {
		return off, err
	}
	var all [2][]float64
	for _, m := range members {
		if m.GetNode().GetState() != kvdv1.NodeState_NODE_STATE_ACTIVE {
			return off, fmt.Errorf("node %d is still in state %v", m.GetNode().GetNodeId(), m.GetNode().GetState())
		}
		all[0], all[1] = append(all[0], float64(m.GetReplicas())), append(all[1], float64(m.GetBytes()))
	}
	if len(members) != len(l.cluster.Nodes()) {
		return off, fmt.Errorf("cluster has %d members, want %d", len(members), len(l.cluster.Nodes()))
	}
	return [2]float64{maxDeviation(all[0]), maxDeviation(all[1])}, nil
}

// maxDeviation returns the largest deviation from the mean, as a fraction of the mean.
func maxDeviation(xs []float64) (most float64) {
	sum := 0.0
	for _, x := range xs {
		sum += x
	}
	mean := sum / float64(len(xs))
	if mean == 0 {
		return math.Inf(1)
	}
	for _, x := range xs {
		most = max(most, math.Abs(x-mean)/mean)
	}
	return most
}
