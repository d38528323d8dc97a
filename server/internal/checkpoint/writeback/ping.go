package writeback

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
)

// pingInterval is how often a node that may have to upload to a bucket or directory asks it for a mark.
const pingInterval = 5 * time.Second

// pingOrigins lets the cluster's health show that an origin is down or denied before a save fails,
// until ctx is done.
//
// Requests cost money, so the number of pings does not grow with the number of nodes or namespaces.
// Only the replicas of a namespace's queue take part, and the namespaces of one bucket take turns.
// One that is failing keeps its turn, because each further one would begin to probe the bucket too.
func (s *Service) pingOrigins(ctx context.Context) {
	for turn := 0; syncutil.Sleep(ctx, pingInterval); turn++ {
		var pings sync.WaitGroup
		for _, origins := range s.originsByBucket() {
			pings.Go(func() {
				ctx, cancel := context.WithTimeout(ctx, probeTimeout)
				defer cancel()
				next := slices.IndexFunc(origins, func(o *origin.Origin) bool { return o.Fault() != nil })
				if next < 0 {
					next = turn % len(origins)
				}
				origins[next].Ping(ctx)
			})
		}
		pings.Wait()
	}
}

// originsByBucket returns the origins of the queues of which this node has a replica. Each directory
// counts as a bucket of its own, since it may be a mount point.
func (s *Service) originsByBucket() map[string][]*origin.Origin {
	buckets := map[string][]*origin.Origin{}
	for _, ns := range s.cfg.Namespaces.List() {
		if s.localReplica(ns) == nil {
			continue
		}
		if o, err := s.origin(ns); err == nil { // GetBacklog reports the error
			name := cmp.Or(o.Location().Bucket, o.URL())
			buckets[name] = append(buckets[name], o)
		}
	}
	return buckets
}
