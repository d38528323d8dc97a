package doctor

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs"
)

// LoadTest configures [Report.AddLoadTest].
type LoadTest struct {
	Client core.Config
	// Nodes holds the IDs of the nodes to measure. If it is empty, all are measured.
	Nodes []uint64
	// Duration is how long reads are verified. Each bandwidth measurement takes a tenth of it.
	Duration time.Duration
	// Progress is called before each measurement.
	Progress func(done, total int)
}

const (
	// keyPrefix starts the keys of the values that a run writes.
	keyPrefix = ".kvctl-doctor/"
	// hasOrigin is why a run writes nothing to a cache namespace: the values would reach its bucket.
	hasOrigin = "the namespace has an origin"
	// valueBytes is large enough to make a node allocate a region of several MiB.
	valueBytes = 256 << 10
	// valueTTL removes the values of a run that was killed before it could delete them.
	valueTTL = time.Hour
	// registrationWait bounds the wait for a node to register memory with its devices, which it
	// does in the background.
	registrationWait = 3 * time.Second
	// counterDelay outlasts the time for which the kernel caches a device's counters.
	counterDelay = 20 * time.Millisecond
)

// AddLoadTest measures the network and verifies reads. It writes about 20 MiB to the namespace, and
// deletes them. Call it after AddCluster. It returns an error only if cfg names an unknown node or ctx
// ends; other failures are findings.
func (r *Report) AddLoadTest(ctx context.Context, cfg LoadTest, devices verbs.Provider, req Requirements) error {
	if r.Cluster.Error != "" {
		return ctx.Err()
	}
	defer r.evaluate(req)
	c, err := core.Dial(ctx, cfg.Client)
	if err != nil {
		r.Reads = &Reads{Error: err.Error()}
		return ctx.Err()
	}
	defer func() { _ = c.Close() }()
	nodes, err := selectNodes(c.Stats().Peers, cfg.Nodes)
	if err != nil {
		return err
	}
	host := thisHost()
	r.Network = &Network{}
	if slices.Contains([]string{"", kvd.TransportAuto, devices.Name()}, cfg.Client.Transport) {
		r.Network.Ports = host.ports(r.RDMA)
	}
	measuring := &run{cfg: cfg, nodes: nodes, host: host, report: r.Network}
	measuring.measureAll(ctx, c, devices)
	r.Reads = verifyReads(ctx, c, cfg.Duration)
	return ctx.Err()
}

func selectNodes(all []kvd.PeerStats, ids []uint64) ([]kvd.PeerStats, error) {
	if len(ids) == 0 {
		return all, nil
	}
	var nodes []kvd.PeerStats
	for _, id := range ids {
		i := slices.IndexFunc(all, func(n kvd.PeerStats) bool { return n.NodeID == id })
		if i < 0 {
			return nil, fmt.Errorf("%w: node %d is not a member of the cluster; see kvctl cluster members", kvd.ErrNotFound, id)
		}
		nodes = append(nodes, all[i])
	}
	return nodes, nil
}

// run holds the state of the measurements of one load test.
type run struct {
	cfg    LoadTest
	nodes  []kvd.PeerStats
	host   hostView
	report *Network
}

// measureAll measures the default path to each node, and then each local RDMA port separately.
func (r *run) measureAll(ctx context.Context, c *core.Client, devices verbs.Provider) {
	if slices.ContainsFunc(r.nodes, func(n kvd.PeerStats) bool { return lacksData(ctx, c, n.NodeID) }) {
		written := r.write(ctx, c)
		defer r.cleanUp(context.WithoutCancel(ctx), c, written)
	}
	r.measureNodes(ctx, c, "")
	for _, port := range r.report.Ports {
		r.measurePort(ctx, devices, port)
	}
	slices.SortStableFunc(r.report.Results, func(a, b Measurement) int { return cmp.Compare(a.NodeID, b.NodeID) })
}

// lacksData reports whether a node is reachable but has no memory to measure bandwidth with.
func lacksData(ctx context.Context, c *core.Client, nodeID uint64) bool {
	conn, err := openWithData(ctx, c, nodeID)
	if err != nil {
		return false
	}
	defer func() { _ = conn.Close() }()
	return conn.DataBytes() == 0
}

// write stores enough values to reach every node that has a replica. It returns the keys that may
// exist afterwards.
func (r *run) write(ctx context.Context, c *core.Client) (keys [][]byte) {
	if c.Origin() != "" {
		r.report.WriteError = hasOrigin
		return nil
	}
	prefix := keyPrefix + rand.Text()
	value := make([]byte, valueBytes)
	entries := make([]kvd.Entry, max(32, 4*len(c.Stats().Peers)))
	for i := range entries {
		entries[i] = kvd.Entry{Key: fmt.Appendf(nil, "%s/%d", prefix, i), Value: value}
	}
	for i, result := range c.PutMany(ctx, entries, core.TTL(valueTTL)) {
		if result.Err == nil {
			r.report.Written += valueBytes
		} else {
			r.report.WriteError = result.Err.Error()
		}
		if !errors.Is(result.Err, kvd.ErrDenied) {
			keys = append(keys, entries[i].Key)
		}
	}
	return keys
}

func (r *run) cleanUp(ctx context.Context, c *core.Client, keys [][]byte) {
	for _, result := range c.DeleteMany(ctx, keys) {
		if result.Err != nil && !errors.Is(result.Err, kvd.ErrNotFound) {
			r.report.CleanupError = result.Err.Error()
		}
	}
}

// measurePort measures all nodes with a client that may use only the given port.
func (r *run) measurePort(ctx context.Context, devices verbs.Provider, port Port) {
	devices.Devices = []string{port.Device}
	devices.Port = port.Number
	cfg := r.cfg.Client
	cfg.Providers = []rdma.Provider{devices}
	cfg.Transport = devices.Name()
	cfg.RequireRDMA = false // report each node's error instead of failing the Dial
	c, err := core.Dial(ctx, cfg)
	if err != nil {
		for _, n := range r.nodes {
			r.report.Results = append(r.report.Results,
				Measurement{NodeID: n.NodeID, Address: n.Address, Port: port.String(), Error: err.Error()})
		}
		return
	}
	defer func() { _ = c.Close() }()
	r.measureNodes(ctx, c, port.String())
}

// measureNodes measures one node at a time, so that the measurements do not disturb each other.
func (r *run) measureNodes(ctx context.Context, c *core.Client, port string) {
	for _, n := range r.nodes {
		if ctx.Err() != nil {
			return
		}
		r.cfg.Progress(len(r.report.Results), len(r.nodes)*(1+len(r.report.Ports)))
		result := Measurement{NodeID: n.NodeID, Address: n.Address, Port: port}
		if err := r.measure(ctx, c, &result); err != nil {
			result.Error = err.Error()
		}
		r.report.Results = append(r.report.Results, result)
	}
}

func (r *run) measure(ctx context.Context, c *core.Client, result *Measurement) error {
	conn, err := openWithData(ctx, c, result.NodeID)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	result.Transport, result.Reason = conn.Transport()
	result.DataBytes = conn.DataBytes()

	duration := r.cfg.Duration / 10
	times, err := conn.Latency(ctx, duration/5)
	if err != nil {
		return err
	}
	result.P50 = times[len(times)/2]
	result.P99 = times[len(times)*99/100]
	if result.DataBytes == 0 {
		return nil
	}

	// The warm-up faults in the memory and gives further rails time to connect.
	if _, _, err := conn.Bandwidth(ctx, duration/2); err != nil {
		return err
	}
	result.Rails = conn.Rails()
	result.LinkBitsPerSecond = r.host.linkSpeed(result)
	if err := conn.Unregistered(); err != nil {
		result.BufferError = err.Error()
	}
	time.Sleep(counterDelay)
	before := r.host.counters(result)
	bytes, took, err := conn.Bandwidth(ctx, duration)
	time.Sleep(counterDelay)
	result.Counters = r.host.counters(result).since(before)
	if err != nil {
		return err
	}
	result.ReceivedBytes = bytes
	result.BitsPerSecond = uint64(8 * float64(bytes) / took.Seconds())
	return nil
}

// openWithData opens a connection to a node. On an RDMA transport it waits briefly for memory to
// read.
func openWithData(ctx context.Context, c *core.Client, nodeID uint64) (*core.Conn, error) {
	deadline := time.Now().Add(registrationWait)
	for {
		conn, err := c.OpenConn(ctx, nodeID)
		if err != nil || conn.DataBytes() > 0 || conn.Rails() == nil || time.Now().After(deadline) {
			return conn, err
		}
		_ = conn.Close()
		time.Sleep(registrationWait / 20)
	}
}
