package core

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/object"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/revision"
)

func jobOf(j *kvdv1.Job) kvd.Job {
	if j == nil {
		return kvd.Job{}
	}
	p := j.GetProgress()
	return kvd.Job{
		ID:             fmt.Sprintf("%016x", j.GetId()),
		Kind:           strings.ToLower(strings.TrimPrefix(j.GetKind().String(), "KIND_")),
		Prefix:         string(j.GetPrefix()),
		Node:           j.GetNode(),
		Err:            revision.JobError(j),
		Revision:       p.GetRevision(),
		Started:        object.Time(j.GetStartedUnixMs()),
		Finished:       object.Time(j.GetFinishedUnixMs()),
		Objects:        p.GetObjects(),
		Bytes:          p.GetBytes(),
		Skipped:        p.GetSkipped(),
		SkippedExample: p.GetSkippedExample(),
		TotalObjects:   p.GetTotalObjects(),
		TotalBytes:     p.GetTotalBytes(),
		Failed:         p.GetFailed(),
		FetchedBytes:   p.GetFetchedBytes(),
		CachedBytes:    p.GetCachedBytes(),
	}
}

// Warm makes the nodes fetch the objects with the prefix, in parallel.
func (c *Client) Warm(ctx context.Context, prefix []byte, opts kvd.WarmOptions) (kvd.Job, error) {
	c, err := c.connect(ctx)
	if err != nil {
		return kvd.Job{}, err
	}
	want := &kvdv1.Job{Kind: kvdv1.Job_KIND_WARM, Prefix: c.fullPrefix(prefix), BytesPerSecond: opts.BytesPerSecond}
	if opts.MeasureOnly {
		want.Kind = kvdv1.Job_KIND_MEASURE
	}
	listing, err := c.listing(ctx, prefix, nil, func(p revision.Progress) {
		if opts.Progress != nil {
			opts.Progress(kvd.Job{
				Kind:           "list",
				Prefix:         string(want.Prefix),
				PendingUploads: p.PendingUploads,
				TotalObjects:   p.Objects,
			})
		}
	})
	if err == nil {
		err = c.requireInCache(ctx, listing.origin, listing.snapshot)
	}
	if err != nil {
		return kvd.Job{}, fmt.Errorf("warm: %w", err)
	}
	if listing.Revision() == "" { // there are no objects
		want.StartedUnixMs = time.Now().UnixMilli()
		want.FinishedUnixMs = want.StartedUnixMs
		return jobOf(want), nil
	}
	want.Progress = &kvdv1.JobProgress{Revision: listing.Revision()}
	j, err := listing.origin.RunJob(ctx, "warm", want, func(j *kvdv1.Job) {
		if opts.Progress != nil {
			opts.Progress(jobOf(j))
		}
	})
	return jobOf(j), err
}

// Jobs returns the running jobs that overlap the Client's URL, and those that finished last.
func (c *Client) Jobs(ctx context.Context) ([]kvd.Job, error) {
	c, origin, err := c.connectOrigin(ctx, "list jobs")
	if err != nil {
		return nil, err
	}
	catalog, err := origin.Catalog(ctx, read.Linearizable)
	var jobs []kvd.Job
	for _, j := range catalog.GetJobs() {
		if c.overlaps(j.GetPrefix()) {
			jobs = append(jobs, jobOf(j))
		}
	}
	return jobs, err
}

// CancelJob stops a job, whose error then matches [context.Canceled].
func (c *Client) CancelJob(ctx context.Context, id string) error {
	c, origin, err := c.connectOrigin(ctx, "cancel job")
	if err != nil {
		return err
	}
	number, err := strconv.ParseUint(id, 16, 64)
	if err != nil {
		return fmt.Errorf("cancel job: %w: %q is not the ID of a job", kvd.ErrInvalid, id)
	}
	return origin.Call(ctx, "cancel job", func(ctx context.Context, rpc kvdv1.RevisionsClient) error {
		_, err := rpc.CancelJob(ctx, &kvdv1.CancelJobRequest{NamespaceId: c.objects.Info().ID, Id: number})
		return err
	})
}

// WithJobTrace returns a context whose calls invoke advanced whenever a job that they wait for, such as
// a listing of the origin or the uploads before it, has made progress. advanced must not block.
func WithJobTrace(ctx context.Context, advanced func()) context.Context {
	return revision.WithJobTrace(ctx, advanced)
}
