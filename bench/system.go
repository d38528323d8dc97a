package main

import (
	"context"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/devcluster"
)

// key holds a key as both string and bytes, to avoid conversions in the measured loop.
type key struct {
	index uint64
	text  string
	bytes []byte
}

// conn is a client of a benchmarked store, such as kvd or etcd. All callers of a process share one.
type conn interface {
	// get returns k's value. It reuses buf if the client library supports that.
	get(ctx context.Context, k key, buf []byte) ([]byte, error)
	// put stores value and does not retain it.
	put(ctx context.Context, k key, value []byte) error
}

// batchConn is implemented by the clients of systems that have batch operations.
type batchConn interface {
	// batch performs op. A read fills or replaces the elements of b.values.
	batch(ctx context.Context, op operation, b *batch) error
}

// batch holds the arguments of a batch operation.
type batch struct {
	keys   [][]byte
	texts  []string // the keys as strings
	values [][]byte // consecutive slices of region
	region []byte

	scratch []client.Item // see items
}

// items returns the keys as items, in memory that the next call reuses.
func (b *batch) items() []client.Item {
	if len(b.scratch) != len(b.keys) {
		b.scratch = make([]client.Item, len(b.keys))
	}
	for i, key := range b.keys {
		b.scratch[i].Key = key
	}
	return b.scratch
}

// system is a store under test.
type system struct {
	// start launches the servers on loopback, records them in d and waits until they are ready.
	start func(ctx context.Context, d *deployment) error
	// dial is called once in each client process.
	dial func(ctx context.Context, w workload) (conn, error)
}

var systems = map[string]system{
	"kvd":       {startKVD, dialKVD},
	"memcached": {startMemcached, dialMemcached},
	"valkey":    {startDurableValkey, dialValkey},
	"etcd":      {startEtcd, dialEtcd},
	"floor":     {startFloor, dialFloor},
}

// deployment is the set of servers of one system.
type deployment struct {
	dir   string
	flags *nodeFlags

	addresses   []string
	description string // version and settings
	procs       []*process
	cluster     *devcluster.Cluster // used instead of procs when the system is kvd
}

func (d *deployment) launch(name, path string, args ...string) error {
	p, err := startProcess(d.dir, name, path, args...)
	if err == nil {
		d.procs = append(d.procs, p)
	}
	return err
}

func (d *deployment) pids() (pids []int) {
	if d.cluster != nil {
		return clusterPIDs(d.cluster)
	}
	for _, p := range d.procs {
		pids = append(pids, p.pid())
	}
	return pids
}

// stop kills the servers. It may be called after a failed start.
func (d *deployment) stop() {
	if d.cluster != nil {
		_ = d.cluster.Kill()
	}
	for _, p := range d.procs {
		p.stop()
	}
}
