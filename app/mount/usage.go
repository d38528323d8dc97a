package mount

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/app/mount/fuseconn"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/syncutil"
)

// reportInterval is the time between two reports of a mount's usage to the cluster.
const reportInterval = 2 * time.Second

// reportUsage tells the cluster how long programs wait for the mount, until ctx is done.
func reportUsage(ctx context.Context, c *fuseconn.Conn, cluster *client.Client, job string) {
	last := time.Now()
	for syncutil.Sleep(ctx, reportInterval) {
		usage := c.TakeUsage(time.Since(last))
		last = time.Now()
		// Do not report an interval in which programs started no file and hardly waited. A program
		// that only writes, or lists a directory now and then, should not appear as a job that
		// loads data.
		if usage.Files == 0 && usage.Wait <= usage.Elapsed/10 {
			continue
		}
		loader := client.LoaderUsage{
			Job:     job,
			Samples: usage.Files,
			Wait:    usage.Wait,
			Elapsed: usage.Elapsed,
			Blocked: usage.Blocked,
		}
		report, cancel := context.WithTimeout(ctx, reportInterval)
		// The error is ignored, because a lost report affects only statistics.
		_ = cluster.ReportLoaders(report, []client.LoaderUsage{loader})
		cancel()
	}
}
