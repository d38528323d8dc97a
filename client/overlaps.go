package client

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/object"
	"github.com/kvd-io/kvd/internal/objecturl"
)

// maxOverlapJobs limits the listings that one eviction of a wide URL runs at once, and so the nodes' memory.
const maxOverlapJobs = 16

// An Overlap is another cache namespace whose origin contains, or lies inside, a part of the Client's
// URL. It has its own revisions and cached data, which clients with other URLs or permissions read.
type Overlap struct {
	Namespace string `json:"namespace"`
	URL       string `json:"url"` // of its origin
	Job       Job    `json:"job"` // what was done in it
}

// runJobEverywhere is like runJob, but a Client of a URL also runs the job in each overlap. It does so
// whether or not the overlap has listed the prefix, because objects are also cached without a listing.
//
// The jobs start together, so that they continue if the caller stops waiting.
func (c *Client) runJobEverywhere(ctx context.Context, op string, want *kvdv1.Job) (Job, error) {
	if !objecturl.Is(c.cfg.Namespace) {
		return c.runJob(ctx, op, want, nil)
	}
	origin, err := c.objects.Origin(op)
	if err != nil {
		return Job{}, err
	}
	overlaps, err := origin.Overlaps(ctx, op, want.GetPrefix())
	if err != nil {
		return Job{}, err
	}
	var done []Overlap
	var overlapErr error
	var others sync.WaitGroup
	others.Go(func() { done, overlapErr = runInOverlaps(ctx, origin, op, want, overlaps) })
	job, err := c.runJob(ctx, op, want, nil)
	others.Wait()
	job.Overlaps = done
	if err == nil && overlapErr != nil {
		return job, fmt.Errorf("%w\nthe cache of %s is done", overlapErr, c.Origin())
	}
	return job, errors.Join(err, overlapErr)
}

// runInOverlaps runs a job like want in each overlap. It returns those that succeeded, and the others' errors.
func runInOverlaps(
	ctx context.Context, origin object.Origin, op string, want *kvdv1.Job, overlaps []*kvdv1.Overlap,
) ([]Overlap, error) {
	jobs := make([]*kvdv1.Job, len(overlaps))
	errs := make([]error, len(overlaps))
	var running errgroup.Group
	running.SetLimit(maxOverlapJobs)
	for i, o := range overlaps {
		running.Go(func() error {
			same := &kvdv1.Job{Kind: want.GetKind(), Prefix: o.GetPrefix()}
			jobs[i], errs[i] = origin.RunJobIn(ctx, op, o.GetNamespaceId(), same, nil)
			return nil
		})
	}
	_ = running.Wait() // the errors are in errs
	var done []Overlap
	var failures []error
	for i, o := range overlaps {
		if errs[i] != nil {
			failures = append(failures, fmt.Errorf("the cache of %s may still have the objects: %w", o.GetUrl(), errs[i]))
			continue
		}
		done = append(done, Overlap{Namespace: o.GetNamespace(), URL: o.GetUrl(), Job: jobOf(jobs[i])})
	}
	return done, errors.Join(failures...)
}
