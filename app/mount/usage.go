package mount

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/syncutil"
)

// reportUsage tells the cluster how long programs wait for the mount, until ctx is done.
func reportUsage(ctx context.Context, c *conn, cluster *client.Client, job string) {
	last := time.Now()
	for syncutil.Sleep(ctx, reportInterval) {
		usage := c.usage(time.Since(last))
		last = time.Now()
		// A program that only writes, or looks at a directory now and then, is not a job to be fed.
		if usage.Samples == 0 && usage.Wait <= usage.Elapsed/10 {
			continue
		}
		usage.Job = job
		report, cancel := context.WithTimeout(ctx, reportInterval)
		_ = cluster.ReportLoaders(report, []client.LoaderUsage{usage}) // a lost report affects only statistics
		cancel()
	}
}
