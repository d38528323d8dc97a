package core

import (
	"context"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// LoaderUsage describes how the data loader workers of one rank of a training job spent an interval.
// Durations are summed over the workers, except for Blocked and those of the loop.
type LoaderUsage struct {
	Job     string // a name that all ranks share; nodes keep its first 64 bytes
	Rank    uint32
	Samples uint64 // samples loaded

	Elapsed   time.Duration // includes Wait and Transform
	Wait      time.Duration // waiting for kvd
	Transform time.Duration // turning values into samples

	// Blocked is the age of the oldest read that is unfinished at the end of the interval.
	Blocked time.Duration

	// LoopElapsed is the time for which the rank's training loop was observed, and LoopWait the part
	// of it in which the loop waited for a batch. Leave both zero if the loop cannot be observed; the
	// status page then gives no verdict on the job.
	LoopElapsed, LoopWait time.Duration
}

// ReportLoaders adds to the cluster's metrics, from which the status page determines what limits a
// training job. Call it every two seconds with the usage since the previous call. The report goes to
// one node and is not retried; after an error, the next one goes to another node.
func (c *Client) ReportLoaders(ctx context.Context, loaders []LoaderUsage) error {
	c = c.connected()
	if c == nil {
		return nil
	}
	layers, err := c.backend.layers()
	if err != nil {
		return err
	}
	reports := make([]*kvdv1.LoaderUsage, len(loaders))
	for i, l := range loaders {
		reports[i] = &kvdv1.LoaderUsage{
			Job: l.Job, Rank: l.Rank, Samples: l.Samples,
			ElapsedNs:   uint64(max(0, l.Elapsed)),
			WaitNs:      uint64(max(0, l.Wait)),
			TransformNs: uint64(max(0, l.Transform)),
			BlockedNs:   uint64(max(0, l.Blocked)),

			LoopElapsedNs: uint64(max(0, l.LoopElapsed)),
			LoopWaitNs:    uint64(max(0, l.LoopWait)),
		}
	}
	return layers.Cluster.ReportLoaders(ctx, reports)
}
