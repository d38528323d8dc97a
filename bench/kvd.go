package main

import (
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/devcluster"
	"github.com/kvd-io/kvd/internal/tuning"
)

const (
	kvdNodes           = 3
	kvdShards          = 8 // kvd's default
	immutableNamespace = "immutable"
)

func startKVD(ctx context.Context, d *deployment) (err error) {
	f := *d.flags
	if f.binary, err = kvdBinary(ctx, f.binary, d.dir); err != nil {
		return err
	}
	if d.cluster, err = f.start(ctx, d.dir, kvdNodes, kvdShards); err != nil {
		return err
	}
	d.addresses = d.cluster.Endpoints()
	d.description = fmt.Sprintf("%s, %d nodes, %d shards", versionOf(f.binary, "version"), kvdNodes, kvdShards)
	if err := touchShards(ctx, d.cluster, kvdShards); err != nil {
		return err
	}
	return createNamespace(ctx, d.addresses, admin.NamespaceSpec{Name: immutableNamespace, Immutable: true})
}

func createNamespace(ctx context.Context, endpoints []string, spec admin.NamespaceSpec) error {
	a, err := admin.Dial(client.Config{Endpoints: endpoints})
	if err != nil {
		return err
	}
	defer a.Close()
	_, err = a.CreateNamespace(ctx, spec)
	return err
}

// kvdReady checks that every node responds and that a write succeeds.
func kvdReady(ctx context.Context, c *client.Client) error {
	a, err := admin.Dial(client.Config{Endpoints: []string{c.Stats().Peers[0].Address}})
	if err != nil {
		return err
	}
	defer func() { _ = a.Close() }()
	nodes, err := a.Status(ctx)
	if err != nil {
		return err
	}
	for _, n := range nodes {
		if n.Err != nil {
			return n.Err
		}
	}
	_, err = c.Put(ctx, []byte("bench-ready"), []byte("1"))
	return err
}

// kvdBinary returns the absolute path of the kvd binary. If no path is given, it builds kvd in dir,
// so that the results match the commit in the report.
func kvdBinary(ctx context.Context, given, dir string) (string, error) {
	if given != "" {
		return filepath.Abs(given)
	}
	out := filepath.Join(dir, "bin", "kvd")
	cmd := exec.CommandContext(ctx, "go", "build", "-buildvcs=false", "-ldflags=-X main.version="+sourceCommit(),
		"-o", out, "github.com/kvd-io/kvd/cmd/kvd")
	if text, err := cmd.CombinedOutput(); err != nil {
		return "", fmt.Errorf("building kvd: %w\n%s(use --kvd-bin to supply a prebuilt binary)", err, text)
	}
	return out, nil
}

func clusterPIDs(c *devcluster.Cluster) (out []int) {
	for _, n := range c.Nodes() {
		out = append(out, n.PID())
	}
	return out
}

type kvdConn struct {
	client *client.Client
	before client.Stats // counters at the start of the measurements
}

func dialKVD(ctx context.Context, w workload) (conn, error) {
	cfg := client.Config{Endpoints: w.Addresses, Transport: w.Transport}
	if w.Immutable {
		cfg.Namespace = immutableNamespace
	}
	if w.Uncached {
		tuning.Of(&cfg).MaxLocations = -1
	}
	c, err := client.Dial(ctx, cfg)
	if err != nil {
		return nil, err
	}
	// Fill the location cache. Otherwise the result would depend on the duration of the run.
	if w.Op.writeShare() < 1 && !w.Uncached {
		for chunk := range slices.Chunk(makeKeys(w.Keys, w.Seed), 256) {
			var keys [][]byte
			for _, k := range chunk {
				keys = append(keys, k.bytes)
			}
			c.GetMany(ctx, client.Items(keys...), nil)
		}
	}
	return &kvdConn{c, c.Stats()}, nil
}

func (c *kvdConn) get(ctx context.Context, k key, buf []byte) ([]byte, error) {
	v, err := c.client.GetInto(ctx, k.bytes, buf)
	return v.Data, err
}

func (c *kvdConn) put(ctx context.Context, k key, value []byte) error {
	_, err := c.client.Put(ctx, k.bytes, value)
	return err
}

func (c *kvdConn) batch(ctx context.Context, op operation, b *batch) error {
	var results []client.Result
	switch op {
	case opPutMany:
		entries := make([]client.Entry, len(b.keys))
		for i, k := range b.keys {
			entries[i] = client.Entry{Key: k, Value: b.values[i]}
		}
		return firstWriteError(c.client.PutMany(ctx, entries))
	case opGetLoop:
		for i, k := range b.keys {
			v, err := c.client.GetInto(ctx, k, b.values[i])
			b.values[i] = v.Data
			if err != nil {
				return err
			}
		}
	case opGetMany:
		results = c.client.GetMany(ctx, b.items(), nil)
	case opGetPacked:
		results = c.client.GetMany(ctx, b.items(), b.region)
	}
	for i := range results {
		b.values[i] = results[i].Value.Data
		if results[i].Err != nil {
			return results[i].Err
		}
	}
	return nil
}

// note describes how the gets were served, to expose any fallback to gRPC.
func (c *kvdConn) note() string {
	st := c.client.Stats().Sub(c.before)
	if st.TotalGets() == 0 {
		return ""
	}
	per := func(n uint64) float64 { return float64(n) / float64(st.TotalGets()) }
	note := fmt.Sprintf("per get %.2f object, %.2f bucket and %.2f record READs, %.2f queries",
		per(st.ObjectReads), per(st.BucketReads), per(st.RecordReads), per(st.Queries))
	for _, g := range st.Gets {
		note += fmt.Sprintf(", %.1f%% over %s", 100*per(g.Count), g.Transport)
	}
	return note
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
		entries[i] = client.Entry{Key: fmt.Appendf(nil, "touch-%d", i), Value: []byte("value")}
	}
	return firstWriteError(cl.PutMany(ctx, entries))
}
