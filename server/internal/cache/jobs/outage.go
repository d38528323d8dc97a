package jobs

import (
	"context"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

const (
	// maxOutage is how long a job waits for an origin that is unavailable.
	maxOutage = 10 * time.Minute
	// maxRounds limits the attempts at a chunk for which the origin is unavailable, while the
	// origin does serve other chunks of the job.
	maxRounds = 5
)

func originUnavailable(c *chunk) bool {
	return rpcerr.ReasonOf(c.Err) == kvdv1.ErrorDetail_REASON_ORIGIN_UNAVAILABLE
}

// send asks the owners of the given chunks either to load them or to report whether they are
// cached, depending on mode. It stores each result in its chunk.
//
// send retries the chunks that fail because the origin is unavailable. While the origin serves
// other chunks of the job, send stops after maxRounds and leaves the errors in the chunks. While
// the origin serves none, send keeps trying for maxOutage and then returns an error.
func (d *dispatcher) send(ctx context.Context, mode kvdv1.FetchRequest_Mode, chunks []*chunk) error {
	lastFetch := time.Now()
	fetches := d.fetches.Load()
	delays := backoff.Backoff{Min: time.Second, Max: 10 * time.Second}
	for rounds := 0; rounds < maxRounds; {
		if err := d.cache.MaintainAtOwners(ctx, d.namespace, d.revision, mode, requests(chunks)); err != nil {
			return err
		}
		for _, c := range chunks {
			if c.Err == nil && c.Tier == kvdv1.Tier_TIER_ORIGIN {
				d.fetches.Add(1)
			}
		}
		chunks = slices.DeleteFunc(slices.Clone(chunks), func(c *chunk) bool { return !originUnavailable(c) })
		if len(chunks) == 0 {
			break
		}
		if n := d.fetches.Load(); n != fetches {
			fetches = n
			lastFetch = time.Now()
			delays.Reset()
			rounds++
		} else if time.Since(lastFetch) > maxOutage {
			return chunks[0].Err
		}
		syncutil.Sleep(ctx, delays.Next())
	}
	return nil
}
