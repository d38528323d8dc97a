package mount

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/frontend/mount/fuseconn"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// reportInterval is the time between two reports of a mount's usage to the cluster.
const reportInterval = 2 * time.Second

// reportUsage tells the cluster how long programs wait for the mount, until ctx is done.
func reportUsage(ctx context.Context, c *fuseconn.Conn, cluster *core.Client, job string) {
	last := time.Now()
	for syncutil.Sleep(ctx, reportInterval) {
		usage := c.TakeUsage(time.Since(last))
		last = time.Now()
		// The cluster's status page shows every mount that reports usage as a job that loads data.
		// Skip the report if, in this interval, no program has read a file and programs waited
		// for the mount at most a tenth of the time. Otherwise a mount that is used only for
		// writing, or for an occasional directory listing, would appear as such a job.
		if usage.Reads == 0 && usage.Wait <= usage.Elapsed/10 {
			continue
		}
		loader := core.LoaderUsage{
			Job:     job,
			Wait:    usage.Wait,
			Elapsed: usage.Elapsed,
			Blocked: usage.Blocked,
		}
		report, cancel := context.WithTimeout(ctx, reportInterval)
		// The error is ignored, because a lost report affects only statistics.
		_ = cluster.ReportLoaders(report, []core.LoaderUsage{loader})
		cancel()
	}
}
