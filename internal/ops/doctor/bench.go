package doctor

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/bench"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma/verbs"
)

var errNoPath = errors.New("no node can be read")

// BenchConfig configures [Report.AddBench].
type BenchConfig struct {
	Client  core.Config
	Devices verbs.Provider
	// Nodes holds the IDs of the nodes whose paths are measured. If it is empty, those are as many as fit
	// in about ten seconds.
	Nodes []uint64
	// Duration is the length of one measurement.
	Duration time.Duration
	// Progress is told of each step as it begins.
	Progress func(step string)
}

// Bench holds the measurements of puts and gets.
type Bench struct {
	bench.Results
	err error // why they are incomplete; a finding repeats it
}

// AddBench measures puts and gets, and then the paths to the nodes. Call it after AddCluster. It returns
// an error only if cfg names an unknown node or ctx ends; other failures are findings.
func (r *Report) AddBench(ctx context.Context, cfg BenchConfig, req Requirements) error {
	defer r.evaluate(req)
	if r.Cluster.lacksGrant {
		// The node's error advises a grant to read, which would not be enough.
		r.Cluster.Error = ""
		namespace := cfg.Client.WithDefaults().Namespace
		r.Bench = &Bench{err: fmt.Errorf("%w: the token has no grant for %s", kvd.ErrDenied, namespace)}
		return ctx.Err()
	}
	if r.Cluster.Error != "" {
		return ctx.Err()
	}
	nodes, err := selectNodes(r.Cluster.Nodes, cfg.Nodes)
	if err != nil {
		return err
	}
	// A lack of RDMA is a finding already, and the other transports show what RDMA saves.
	cfg.Client.RequireRDMA = false
	transports := []string{cfg.Client.Transport}
	if cfg.Client.Transport == kvd.TransportAuto {
		transports = usableTransports(r.Cluster.Nodes)
	} else if !reachesAny(cfg.Client.Transport, r.Cluster.Nodes) {
		r.Bench = &Bench{err: fmt.Errorf("%w over %s", errNoPath, cfg.Client.Transport)}
		return ctx.Err()
	}
	results, err := bench.Run(ctx, bench.Config{
		Client:     cfg.Client,
		Transports: transports,
		Duration:   cfg.Duration,
		Progress:   cfg.Progress,
	})
	r.Bench = &Bench{Results: results, err: err}

	// The paths come last, because the puts have given even an empty namespace some memory to read.
	if !slices.Equal(transports, []string{kvd.TransportGRPC}) {
		r.Network = measureNetwork(ctx, cfg, r.RDMA, nodes)
	}
	return ctx.Err()
}

func selectNodes(all []Node, ids []uint64) ([]Node, error) {
	if len(ids) == 0 {
		return all, nil
	}
	var nodes []Node
	for _, id := range ids {
		i := slices.IndexFunc(all, func(n Node) bool { return n.ID == id })
		if i < 0 {
			return nil, fmt.Errorf("%w: node %d is not a member; see kvctl cluster members", kvd.ErrNotFound, id)
		}
		nodes = append(nodes, all[i])
	}
	return nodes, nil
}

// usableTransports returns the transports that reach some node, in a client's order of preference. Shared
// memory counts only if all nodes are on this host, because a get reads a quorum of the replicas.
func usableTransports(nodes []Node) []string {
	all := []string{transportVerbs, transportTCP, kvd.TransportGRPC}
	if !slices.ContainsFunc(nodes, func(n Node) bool { return !n.SameHost }) {
		all = slices.Insert(all, 0, transportShm)
	}
	return slices.DeleteFunc(all, func(name string) bool { return !reachesAny(name, nodes) })
}

func reachesAny(transport string, nodes []Node) bool {
	isUsable := func(p Path) bool { return p.Transport == transport && p.Usable }
	reaches := func(n Node) bool { return slices.ContainsFunc(n.Paths, isUsable) }
	return transport == kvd.TransportGRPC || slices.ContainsFunc(nodes, reaches)
}

func (out *findings) bench(b *Bench, req Requirements) {
	if b.err != nil {
		out.add(Problem, "bench", benchRemedy(b.err), "%v", b.err)
	}
	if b.CPUError != "" {
		out.add(Notice, "bench", "measure again while all nodes are running",
			"the nodes' CPU time is unknown: %s", b.CPUError)
	}
	for _, m := range b.Measurements {
		out.fallback(m.Describe(), m.Traffic, Notice, req)
	}
	for _, v := range b.Verifications {
		level := Notice
		if v.Bytes[v.Requested] == 0 {
			level = Problem // the transport was not verified at all
		}
		out.fallback("get of changing values", v.Traffic, level, req)
	}
}

// fallback adds a finding if gRPC has carried more than the requested transport. A smaller share is normal
// while a leader changes or a node registers memory.
func (out *findings) fallback(step string, t bench.Traffic, level Level, req Requirements) {
	if t.Bytes[kvd.TransportGRPC] <= t.Bytes[t.Requested] {
		return
	}
	if req.RequireRDMA && t.Requested == transportVerbs {
		level = Problem
	}
	out.add(level, "bench", "run kvctl doctor to test the transport, and check that the namespace fits in memory",
		"%s was served by %s", step, describeTraffic(t))
}

func benchRemedy(err error) string {
	switch {
	case errors.Is(err, bench.ErrWrongValue):
		return "this is a bug in kvd or in a device, so please report it with the output of --file"
	case errors.Is(err, errNoPath):
		return "omit --transport, or run kvctl doctor to see why"
	case errors.Is(err, bench.ErrUnsuitable), errors.Is(err, kvd.ErrDenied), errors.Is(err, kvd.ErrQuotaExceeded):
		return "pass -n with an ordinary namespace that your token can read and write; an operator provides one with " +
			"kvctl namespace create bench; then kvctl token create bench --grant bench:read,write"
	}
	return "run kvctl cluster health; if the network is slow, raise --timeout"
}
