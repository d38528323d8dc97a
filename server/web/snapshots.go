package web

import (
	"context"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/status"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

const (
	// nodeTimeout is how long the page waits for each node.
	nodeTimeout = 2 * time.Second
	// maxSnapshotAge is how long a snapshot is cached. Caching bounds the load that viewers of the
	// status page can put on the cluster.
	maxSnapshotAge = 1500 * time.Millisecond
)

// snapshotCache collects snapshots on demand.
type snapshotCache struct {
	mu     sync.Mutex // held while collecting, so that concurrent viewers share the result
	at     time.Time
	latest *status.Snapshot
	err    error
}

func (c *snapshotCache) get(ctx context.Context, n Node) (*status.Snapshot, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.at) > maxSnapshotAge {
		c.latest, c.err = collect(context.WithoutCancel(ctx), n)
		c.at = time.Now()
	}
	return c.latest, c.err
}

// collect queries all members with the node's own credentials.
func collect(ctx context.Context, n Node) (*status.Snapshot, error) {
	a, err := admin.Dial(kvd.Config{
		Endpoints:      []string{n.Address()},
		ClusterID:      n.ClusterID(),
		Connect:        n.Connect,
		ConnectTimeout: nodeTimeout,
	})
	if err != nil {
		return nil, err
	}
	defer func() { _ = a.Close() }()
	return status.Collect(ctx, a, true)
}
