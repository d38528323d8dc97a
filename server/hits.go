package server

import (
	"context"
	"maps"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/shared/traffic"
)

// A node keeps its counts of hits, misses and evictions when it restarts. The cluster's hit rate
// would otherwise cover only an arbitrary part of the gets. For example, it would rise to 100% if
// the server that had counted a job's first epoch restarted. The counts are only statistics, so a
// failure to read or write them does not stop the node.

const (
	hitsFile = "hits.json"
	// hitsSaveInterval is the least time between two writes of hitsFile.
	hitsSaveInterval = time.Second
)

func (n *Node) hitsPath() string { return n.cfg.FS.PathJoin(n.cfg.DataDir, hitsFile) }

func (n *Node) loadHits() {
	var saved map[uint32]traffic.CacheTotals
	if err := datadir.ReadRecord(n.cfg.FS, n.hitsPath(), &saved); err != nil {
		n.log.Warn("failed to load the counts of hits, misses and evictions; starting from zero", "err", err)
		return
	}
	n.metrics.traffic.RestoreCacheTotals(saved)
}

// runHitsSaver saves the counts whenever they have changed, including once more when ctx is done.
func (n *Node) runHitsSaver(ctx context.Context) {
	changed := n.metrics.traffic.CacheTotalsChanged()
	for ctx.Err() == nil {
		select {
		case <-changed:
			n.saveHits()
			syncutil.Sleep(ctx, hitsSaveInterval)
		case <-ctx.Done():
		}
	}
	if len(changed) > 0 {
		n.saveHits()
	}
}

func (n *Node) saveHits() {
	totals := n.metrics.traffic.CacheTotals()
	maps.DeleteFunc(totals, func(id uint32, _ traffic.CacheTotals) bool { return n.cluster.Namespaces.Dropped(id) })
	if err := datadir.WriteRecord(n.cfg.FS, n.hitsPath(), totals); err != nil {
		n.log.Info("failed to save the counts of hits, misses and evictions", "err", err)
	}
}
