package client

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/object"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/revision"
)

// Job is the state of a task that a node performs for a cache namespace. A job continues if its
// client goes away, and another node takes it over if its node fails. Ending the context of the call
// that started it therefore only stops the wait; see [Client.CancelJob].
type Job struct {
	ID       string    `json:"id"`
	Kind     string    `json:"kind"` // list, warm, measure or find
	Prefix   string    `json:"prefix"`
	Node     uint64    `json:"node"`
	Started  time.Time `json:"started"`
	Finished time.Time `json:"finished,omitzero"` // zero while the job is running
	Err      error     `json:"-"`
	// Revision is the ID of the revision of Prefix that the job has listed, warmed or looked for.
	Revision string `json:"revision"`

	// Objects and Bytes count what has been listed or warmed so far.
	Objects int64 `json:"objects"`
	Bytes   int64 `json:"bytes"`
	// Skipped counts the origin's names that are not valid keys, and SkippedExample explains one.
	Skipped        int64  `json:"skipped"`
	SkippedExample string `json:"skipped_example,omitempty"`

	// The remaining fields describe a warm-up. While it lists the origin, only TotalObjects is set.
	TotalObjects int64 `json:"total_objects"`
	TotalBytes   int64 `json:"total_bytes"`
	Failed       int64 `json:"failed"`        // objects that could not be fetched
	FetchedBytes int64 `json:"fetched_bytes"` // the part of Bytes that was not cached already
	CachedBytes  int64 `json:"cached_bytes"`  // the part of TotalBytes that was cached at the end
}

func jobOf(j *kvdv1.Job) Job {
	if j == nil {
		return Job{}
	}
	p := j.GetProgress()
	return Job{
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

func (c *Client) runJob(ctx context.Context, op string, want *kvdv1.Job, progress func(Job)) (Job, error) {
	origin, err := c.objects.Origin(op)
	if err != nil {
		return Job{}, err
	}
	j, err := origin.RunJob(ctx, op, want, func(j *kvdv1.Job) {
		if progress != nil {
			progress(jobOf(j))
		}
	})
	return jobOf(j), err
}

// WarmOptions configures [Client.Warm].
type WarmOptions struct {
	// BytesPerSecond limits the average rate at which the cluster reads the origin. Zero is unlimited.
	BytesPerSecond int64
	// MeasureOnly fetches nothing and only reports Job.CachedBytes.
	MeasureOnly bool
	// Progress, if set, is called several times per second and never concurrently. It must not block.
	Progress func(Job)
}

// Warm makes the nodes fetch the objects with the prefix, in parallel. No data passes through the
// caller, and cached chunks are skipped. Like [Client.Listing], it first lists the origin.
// A view from [Client.At] warms its own revision instead, or
// returns [ErrNotListed]. If the revision has a tag, the nodes also fetch the versions that the origin
// has kept of replaced and deleted objects.
//
// Warm continues past objects that cannot be read. It then returns their number in Job.Failed,
// together with the first error.
func (c *Client) Warm(ctx context.Context, prefix []byte, opts WarmOptions) (Job, error) {
	c, err := c.connect(ctx)
	if err != nil {
		return Job{}, err
	}
	want := &kvdv1.Job{Kind: kvdv1.Job_KIND_WARM, Prefix: c.fullPrefix(prefix), BytesPerSecond: opts.BytesPerSecond}
	if opts.MeasureOnly {
		want.Kind = kvdv1.Job_KIND_MEASURE
	}
	listing, err := c.listing(ctx, prefix, nil, func(j *kvdv1.Job) {
		if opts.Progress != nil {
			opts.Progress(Job{Kind: "list", Prefix: string(want.Prefix), TotalObjects: j.GetProgress().GetObjects()})
		}
	})
	if err == nil {
		err = c.requireInCache(ctx, listing.origin, listing.snapshot)
	}
	if err != nil {
		return Job{}, fmt.Errorf("warm: %w", err)
	}
	if listing.Revision() == "" { // there are no objects
		want.StartedUnixMs = time.Now().UnixMilli()
		want.FinishedUnixMs = want.StartedUnixMs
		return jobOf(want), nil
	}
	want.Progress = &kvdv1.JobProgress{Revision: listing.Revision()}
	return c.runJob(ctx, "warm", want, opts.Progress)
}

// Jobs returns the running jobs that overlap the Client's URL, and those that finished last.
func (c *Client) Jobs(ctx context.Context) ([]Job, error) {
	c, err := c.connect(ctx)
	if err != nil {
		return nil, err
	}
	catalog, err := c.catalog(ctx, "list jobs", read.Linearizable)
	var jobs []Job
	for _, j := range catalog.GetJobs() {
		if c.overlaps(j.GetPrefix()) {
			jobs = append(jobs, jobOf(j))
		}
	}
	return jobs, err
}

// CancelJob stops a job, whose error then matches [context.Canceled]. It does nothing if the job has
// finished. It requires write permission.
func (c *Client) CancelJob(ctx context.Context, id string) error {
	c, err := c.connect(ctx)
	if err != nil {
		return err
	}
	number, err := strconv.ParseUint(id, 16, 64)
	if err != nil {
		return fmt.Errorf("cancel job: %w: %q is not the ID of a job", ErrInvalid, id)
	}
	return c.changeCatalog(ctx, "cancel job", func(ctx context.Context, rpc kvdv1.RevisionsClient) error {
		_, err := rpc.CancelJob(ctx, &kvdv1.CancelJobRequest{NamespaceId: c.cluster.Namespace().ID, Id: number})
		return err
	})
}
