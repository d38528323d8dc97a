package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/app/devcluster"
	"github.com/kvd-io/kvd/client"
)

// idleCPU is the CPU budget of an idle node, in percent of one core.
const idleCPU = 5.0

// idle measures the cost of a cluster with no load.
type idle struct {
	nodeFlags
	nodes, shards int
	rest, seconds float64
}

func newIdle() *cobra.Command {
	var o idle
	cmd := &cobra.Command{
		Use:   "idle",
		Short: "Measure the CPU that an idle cluster uses",
		Long:  "Starts a local cluster, writes to its shards and waits for --rest seconds. Then measures each\nnode's CPU usage and Raft message rate for --seconds.",
		Example: `  go run ./bench idle --shards 256

  # the same without quiescence
  go run ./bench idle --shards 256 --node-arg=--quiesce-ticks=-1`,
		Args:          cobra.NoArgs,
		SilenceUsage:  true,
		SilenceErrors: true,
		RunE:          func(cmd *cobra.Command, _ []string) error { return o.run(cmd) },
	}
	fs := cmd.Flags()
	fs.IntVar(&o.nodes, "nodes", 3, "number of nodes")
	fs.IntVar(&o.shards, "shards", 256, "number of shards")
	fs.Float64Var(&o.rest, "rest", 10, "seconds without load before the measurement")
	fs.Float64Var(&o.seconds, "seconds", 20, "measurement duration in seconds")
	o.define(cmd)
	return cmd
}

func (o *idle) run(cmd *cobra.Command) error {
	if o.nodes < 1 || o.shards < 1 || o.rest < 0 || o.seconds <= 0 {
		return fmt.Errorf("--nodes %d, --shards %d, --rest %g, --seconds %g: want positive values (--rest may be 0)", o.nodes, o.shards, o.rest, o.seconds)
	}
	settings := map[string]string{"nodes": fmt.Sprint(o.nodes), "shards": fmt.Sprint(o.shards), "measured for": fmt.Sprintf("%g s", o.seconds)}
	return o.nodeFlags.run(cmd, settings, func(ctx context.Context, r *benchRun) (err error) {
		c, err := o.start(ctx, r.dir, o.nodes, o.shards)
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, c.Kill()) }()
		if err := touchShards(ctx, c, o.shards); err != nil {
			return err
		}
		r.logf("leaving %d nodes with %d shards idle for %g s", o.nodes, o.shards, o.rest+o.seconds)
		if err := sleepFor(ctx, seconds(o.rest)); err != nil {
			return err
		}
		before, err := readNodes(ctx, c)
		if err != nil {
			return err
		}
		if err := sleepFor(ctx, seconds(o.seconds)); err != nil {
			return err
		}
		after, err := readNodes(ctx, c)
		if err != nil {
			return err
		}
		for i := range before {
			r.report.idle(uint64(i+1), before[i], after[i])
		}
		return nil
	})
}

// idle adds a row for a node's activity between two readings.
func (r *runReport) idle(node uint64, a, b reading) {
	seconds := b.at.Sub(a.at).Seconds()
	each := func(series string) float64 { return (b.metrics[series] - a.metrics[series]) / seconds }
	cpu := 100 * (b.cpu - a.cpu).Seconds() / seconds
	r.Columns = []string{"node", "CPU % of a core", "groups", "quiesced", "Raft messages/s", "node heartbeats/s"}
	r.row(node, cpu, b.metrics[quiescedSeries]+b.metrics[activeSeries], b.metrics[quiescedSeries], each(messagesSeries), each(heartbeatsSeries))
	r.Bounds = append(r.Bounds, atMost(fmt.Sprintf("CPU of node %d", node), cpu, idleCPU, "% of a core"))
}

// touchShards writes enough keys to reach nearly every shard.
func touchShards(ctx context.Context, c *devcluster.Cluster, shards int) error {
	cl, err := client.Dial(ctx, client.Config{Endpoints: c.Endpoints()})
	if err != nil {
		return err
	}
	defer func() { _ = cl.Close() }()
	if err := waitReady(ctx, "kvd", nil, func(ctx context.Context) error { return kvdReady(ctx, cl) }); err != nil {
		return err
	}
	entries := make([]client.Entry, 4*shards)
	for i := range entries {
		entries[i] = client.Entry{Key: fmt.Appendf(nil, "idle-%d", i), Value: []byte("value")}
	}
	return firstWriteError(cl.PutMany(ctx, entries))
}

const (
	quiescedSeries   = `kvd_raft_groups{state="quiesced"}`
	activeSeries     = `kvd_raft_groups{state="active"}`
	messagesSeries   = "kvd_raft_messages_total"
	heartbeatsSeries = "kvd_node_heartbeats_total"
)

// reading is a snapshot of one node's counters.
type reading struct {
	at      time.Time
	cpu     time.Duration
	metrics map[string]float64
}

func readNodes(ctx context.Context, c *devcluster.Cluster) ([]reading, error) {
	var out []reading
	for _, n := range c.Nodes() {
		m, err := readMetrics(ctx, n.Metrics)
		if err != nil {
			return nil, fmt.Errorf("read metrics of node %d: %w", n.ID, err)
		}
		out = append(out, reading{metrics: m})
	}
	// Read the CPU times in a separate pass so that scraping does not skew them between nodes.
	for i, n := range c.Nodes() {
		cpu, ok := cpuTime([]int{n.PID()})
		if !ok {
			return nil, fmt.Errorf("node %d: failed to read the CPU time of process %d from /proc", n.ID, n.PID())
		}
		out[i].cpu, out[i].at = cpu, time.Now()
	}
	return out, nil
}

// readMetrics scrapes url and returns the values by series.
func readMetrics(ctx context.Context, url string) (map[string]float64, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	return parseMetrics(resp.Body)
}

// parseMetrics parses the subset of the Prometheus text format that kvd emits.
func parseMetrics(r io.Reader) (map[string]float64, error) {
	out := map[string]float64{}
	for sc := bufio.NewScanner(r); ; {
		if !sc.Scan() {
			return out, sc.Err()
		}
		line := sc.Text()
		i := strings.LastIndexByte(line, ' ')
		if i < 0 || strings.HasPrefix(line, "#") {
			continue
		}
		v, err := strconv.ParseFloat(line[i+1:], 64)
		if err != nil {
			return nil, fmt.Errorf("parse metrics line %q: %w", line, err)
		}
		out[line[:i]] = v
	}
}

func seconds(s float64) time.Duration { return time.Duration(s * float64(time.Second)) }
