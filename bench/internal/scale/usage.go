package scale

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/prometheus/procfs"

	"github.com/kvd-io/kvd/bench/internal/harness"
)

// usage holds the totals of all nodes and clients.
type usage struct {
	at                   time.Time
	nodeCPU, clientCPU   time.Duration
	files, leaderChanges float64
	connections, packets float64
	deadNodes            float64 // the most that any node's gossip reports
}

func (b *benchmark) readUsage(ctx context.Context) (u usage, err error) {
	for _, n := range b.cluster.Nodes() {
		metrics, err := harness.ReadMetrics(ctx, n.Metrics)
		if err != nil {
			return u, fmt.Errorf("read the metrics of node %d: %w", n.ID, err)
		}
		u.files += metrics["process_open_fds"]
		u.leaderChanges += metrics[leaderChanges]
		u.deadNodes = max(u.deadNodes, metrics[`kvd_gossip_members{state="dead"}`])
	}
	if u.connections, u.packets, err = loopbackUsage(); err != nil {
		return u, err
	}
	u.at = time.Now()
	u.nodeCPU, _ = harness.CPUTime(harness.ServersOf(b.cluster).PIDs)
	u.clientCPU, _ = harness.CPUTime(b.workers.PIDs())
	return u, nil
}

// loopbackUsage returns the open TCP connections and the total IP packets of this network namespace.
func loopbackUsage() (connections, packets float64, err error) {
	self, err := procfs.Self()
	if err != nil {
		return 0, 0, err
	}
	counters, err := self.Snmp()
	if err != nil {
		return 0, 0, err
	}
	// Both ends of each connection are on this host.
	return *counters.CurrEstab / 2, *counters.InReceives, nil
}

// measurePhase runs f and reports the mean usage of a node and of a client, even if f fails.
func (b *benchmark) measurePhase(ctx context.Context, phase string, f func(context.Context) error) error {
	b.run.Logf("%s", phase)
	before, err := b.readUsage(ctx)
	if err != nil {
		return err
	}
	phaseErr := f(ctx)
	after, err := b.readUsage(ctx)
	if err != nil {
		return errors.Join(phaseErr, err)
	}
	seconds := after.at.Sub(before.at).Seconds()
	nodes := float64(b.servers + b.cacheNodes)
	add := func(name, unit string, value float64) { b.run.Add(phase+": "+name, harness.KVD, unit, value) }
	add("duration", "s", seconds)
	add("a node's memory", "MiB", meanPrivateMiB(harness.ServersOf(b.cluster).PIDs))
	add("a node's CPU", "%", 100*(after.nodeCPU-before.nodeCPU).Seconds()/seconds/nodes)
	add("a node's open files", "", after.files/nodes)
	add("a node's connections", "", after.connections/nodes)
	add("a node's traffic", "packets/s", (after.packets-before.packets)/seconds/nodes)
	if clients := float64(len(b.workers)); clients > 0 {
		add("a client's memory", "MiB", meanPrivateMiB(b.workers.PIDs()))
		add("a client's CPU", "%", 100*(after.clientCPU-before.clientCPU).Seconds()/seconds/clients)
	}
	add("leader changes", "", after.leaderChanges-before.leaderChanges)
	add("dead nodes", "", after.deadNodes)
	return phaseErr
}

// meanPrivateMiB returns the mean anonymous memory of processes, which excludes the executable and
// the arena.
func meanPrivateMiB(pids []int) (mean float64) {
	for _, pid := range pids {
		// an exited process counts as zero; its exit is reported elsewhere
		if proc, err := procfs.NewProc(pid); err == nil {
			status, _ := proc.NewStatus()
			mean += float64(status.RssAnon) / harness.MiB / float64(len(pids))
		}
	}
	return mean
}

// leaderChanges counts the leader changes that a node's replicas have seen.
const leaderChanges = "kvd_leader_changes_total"
