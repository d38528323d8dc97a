package web

import (
	"context"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

const (
	// nodeTimeout is how long the page waits for each node.
	nodeTimeout = 2 * time.Second
	// maxSnapshotAge is how long a snapshot is cached. Caching bounds the load that viewers of the
	// status page can put on the cluster.
	maxSnapshotAge = 1500 * time.Millisecond
)

// A snapshot is the state of the whole cluster. It is immutable.
type snapshot struct {
	cluster  admin.ClusterReport
	health   health.Report
	activity []*kvdv1.ActivityResponse // parallel to cluster.Nodes; nil for a node that failed
}

// snapshotCache collects snapshots on demand.
type snapshotCache struct {
	mu     sync.Mutex // held while collecting, so that concurrent viewers share the result
	at     time.Time
	latest *snapshot
	err    error
}

func (c *snapshotCache) get(ctx context.Context, n Node) (*snapshot, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.at) > maxSnapshotAge {
		c.latest, c.err = collect(context.WithoutCancel(ctx), n)
		c.at = time.Now()
	}
	return c.latest, c.err
}

// collect queries all members. It checks their health exactly as kvctl does.
func collect(ctx context.Context, n Node) (*snapshot, error) {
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
	cluster, err := a.Report(ctx)
	if err != nil {
		return nil, err
	}
	s := &snapshot{
		cluster: cluster, health: health.Check(cluster, health.DefaultLimits),
		activity: make([]*kvdv1.ActivityResponse, len(cluster.Nodes)),
	}
	ctx, cancel := context.WithTimeout(ctx, nodeTimeout)
	defer cancel()
	var wg sync.WaitGroup
	for i, member := range cluster.Nodes {
		if member.Err != nil {
			continue
		}
		wg.Go(func() {
			// On failure, the page shows the node without its load.
			if cc, err := n.Connect(member.Address); err == nil {
				s.activity[i], _ = kvdv1.NewMonitorClient(cc).Activity(ctx, &kvdv1.ActivityRequest{})
			}
		})
	}
	wg.Wait()
	return s, nil
}
