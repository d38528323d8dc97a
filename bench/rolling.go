package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/spf13/cobra"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/admin"
)

// rollingNodes is the smallest cluster size that keeps three replicas per shard while one node is
// drained.
const rollingNodes = 4

func newRolling() *cobra.Command {
	f, rounds := &scenarioFlags{}, 0
	cmd := &cobra.Command{
		Use:           "rolling",
		Short:         "Measure the impact of rolling restarts and drains",
		Long:          "Restarts each of four nodes in turn under load, waiting for it to catch up. Then drains and\nreactivates each node in turn. The run fails if any read or write fails.",
		Example:       "  go run ./bench rolling --clients 64",
		Args:          cobra.NoArgs,
		SilenceUsage:  true,
		SilenceErrors: true,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if rounds < 1 {
				return fmt.Errorf("--rounds %d: want at least 1", rounds)
			}
			return f.run(cmd, rollingNodes, map[string]string{"rounds": fmt.Sprint(rounds)}, nil, func(ctx context.Context, l *scenario) error { return l.rolling(ctx, rounds) })
		},
	}
	cmd.Flags().IntVar(&rounds, "rounds", 1, "number of times to restart and drain every node")
	f.define(cmd)
	return cmd
}

func (l *scenario) rolling(ctx context.Context, rounds int) error {
	l.report.Columns = stepColumns
	if _, err := l.balanceLeaders(ctx, kvdNodes); err != nil {
		return err
	}
	if err := l.load.start(ctx); err != nil {
		return err
	}
	if err := l.step(ctx, "undisturbed", func(ctx context.Context) error { return sleepFor(ctx, 5*time.Second) }); err != nil {
		return err
	}
	for range rounds {
		for _, n := range l.cluster.Nodes() {
			err := l.step(ctx, fmt.Sprintf("restart of node %d", n.ID), func(ctx context.Context) error {
				if err := n.Stop(ctx); err != nil {
					return err
				}
				if err := n.Start(); err != nil {
					return err
				}
				if err := n.AwaitServing(ctx); err != nil {
					return err
				}
				_, err := l.balanceLeaders(ctx, kvdNodes)
				return err
			})
			if err != nil {
				return err
			}
		}
		for _, n := range l.cluster.Nodes() {
			if err := l.step(ctx, fmt.Sprintf("drain of node %d", n.ID), func(ctx context.Context) error { return l.drain(ctx, n.ID) }); err != nil {
				return err
			}
		}
	}
	return nil
}

var stepColumns = []string{"step", "seconds", "reads", "p50 ms", "p99 ms", "max ms", "writes", "p50 ms ", "p99 ms ", "max ms ", "node cores", "client cores"}

// cpuTimes returns the CPU time of each node and of this process, by PID.
func (l *scenario) cpuTimes() map[int]time.Duration {
	used := map[int]time.Duration{}
	for _, n := range l.cluster.Nodes() {
		if t, ok := cpuTime([]int{n.PID()}); ok {
			used[n.PID()] = t
		}
	}
	if t, ok := cpuTime([]int{os.Getpid()}); ok {
		used[os.Getpid()] = t
	}
	return used
}

// coresUsed returns the average cores used between two cpuTimes samples. Processes that exited in
// between are not counted.
func coresUsed(before, after map[int]time.Duration, self int, seconds float64) (nodes, clients float64) {
	for pid, t := range after {
		if used := (t - before[pid]).Seconds() / seconds; pid == self {
			clients = used
		} else {
			nodes += used
		}
	}
	return nodes, clients
}

// step runs f and adds a report row with the load's latencies during that time.
func (l *scenario) step(ctx context.Context, name string, f func(ctx context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, settleTimeout)
	defer cancel()
	l.load.latencies()
	began, cpu := time.Now(), l.cpuTimes()
	if err := f(ctx); err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	h := l.load.latencies()
	row := []any{name, time.Since(began).Seconds()}
	for kind := range accesses {
		row = append(row, h[kind].TotalCount(), millis(h[kind], 50), millis(h[kind], 99), millis(h[kind], 100))
	}
	nodes, clients := coresUsed(cpu, l.cpuTimes(), os.Getpid(), time.Since(began).Seconds())
	l.report.row(append(row, nodes, clients)...)
	counts, wrong, _ := l.load.failures()
	l.logf("%s: %.1f s, %d reads (max %.0f ms), %d writes (max %.0f ms); so far %d failed reads, %d failed writes, %d incorrect responses", name, time.Since(began).Seconds(),
		h[read].TotalCount(), millis(h[read], 100), h[written].TotalCount(), millis(h[written], 100), counts[read], counts[written], wrong)
	return nil
}

// drain drains a node and then reactivates it.
func (l *scenario) drain(ctx context.Context, id uint64) error {
	if err := l.admin.Drain(ctx, id, admin.DrainOptions{}); err != nil {
		return err
	}
	err := await(ctx, fmt.Sprintf("node %d is drained", id), func(ctx context.Context) error {
		m, err := l.member(ctx, id)
		if err == nil && (m.GetReplicas() > 0 || m.GetLeaders() > 0) {
			err = fmt.Errorf("drain is incomplete: node still has %d replicas and leads %d shards", m.GetReplicas(), m.GetLeaders())
		}
		return err
	})
	if err != nil {
		return err
	}
	if err := l.admin.Drain(ctx, id, admin.DrainOptions{Undo: true}); err != nil {
		return err
	}
	return l.balanced(ctx)
}

func (l *scenario) member(ctx context.Context, id uint64) (*kvdv1.MemberStatus, error) {
	members, err := l.admin.Members(ctx)
	if err != nil {
		return nil, err
	}
	for _, m := range members {
		if m.GetNode().GetNodeId() == id {
			return m, nil
		}
	}
	return nil, fmt.Errorf("node %d is not a member", id)
}

// balanced waits until no move is planned or in flight.
func (l *scenario) balanced(ctx context.Context) error {
	return await(ctx, "replicas are balanced", func(ctx context.Context) error {
		plan, err := l.admin.Rebalance(ctx, true)
		if err != nil {
			return err
		}
		if len(plan.GetMoves()) > 0 || plan.GetMoving() > 0 || len(plan.GetProblems()) > 0 {
			return fmt.Errorf("rebalancing is incomplete: planned moves: %v; in flight: %d; problems: %v", plan.GetMoves(), plan.GetMoving(), plan.GetProblems())
		}
		_, err = l.leaders(ctx, kvdNodes)
		return err
	})
}
