package main

import (
	"context"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/internal/test/s3test"
)

const (
	sharingJobs  = 8
	filesPerJob  = 100
	backlogFiles = 10_000
	timedSaves   = 11

	closingRanks  = 64
	closeInterval = 100 * time.Millisecond
	rankFileSize  = 2 * mib
)

// sharedQueue runs jobs in different directories of one namespace.
type sharedQueue struct {
	endpoints []string
	bucket    *s3test.Memory
}

// measureJobs shows how long jobs and ranks wait for each other's uploads.
func (o *loadBench) measureJobs(ctx context.Context) {
	bucket := new(s3test.Memory)
	s3 := s3test.Start(map[string]s3test.Bucket{originBucket: bucket})
	defer s3.Close()
	s3.SetFaults(s3test.Faults{Latency: 50 * time.Millisecond, CompletionLatency: 500 * time.Millisecond})
	o.withCluster(ctx, "jobs", func(ctx context.Context, c *loadCluster) error {
		spec := admin.NamespaceSpec{Name: checkpointNamespace, Origin: "s3://" + originBucket, Writable: true}
		if err := createNamespace(ctx, c.Endpoints(), spec); err != nil {
			return err
		}
		q := sharedQueue{endpoints: c.Endpoints(), bucket: bucket}
		alone, err := q.saveSeconds(ctx, "alone/")
		if err != nil {
			return err
		}
		oneRate, err := q.uploadRate(ctx, 1)
		if err != nil {
			return err
		}
		allRate, err := q.uploadRate(ctx, sharingJobs)
		if err != nil {
			return err
		}
		tail, err := q.closeRanks(ctx, o.data)
		if err != nil {
			return err
		}
		err = q.run(ctx, "backlog/", func(job *client.Client) error { return fillBacklog(ctx, job) })
		if err != nil {
			return err
		}
		beside, err := q.saveSeconds(ctx, "beside/")
		if err != nil {
			return err
		}
		o.report.Notes = append(o.report.Notes, fmt.Sprintf(
			"jobs: one uploads %.1f files/s, and eight %.1f; a save and flush takes %.3f s alone and %.3f s beside a backlog",
			oneRate, allRate, alone, beside))
		o.add(measured("eight jobs: small files uploaded", allRate/oneRate, "times one job's rate"),
			cost("save and flush beside a backlog of 10,000 files", beside/alone, "times its time alone"),
			cost("64 ranks: last close to the end of the flush", tail.Seconds(), "s"))
		return nil
	}, "--store="+s3.BucketURL(originBucket))
}

// run calls job with a client that has declared a directory.
func (q sharedQueue) run(ctx context.Context, directory string, job func(*client.Client) error) error {
	url := "s3://" + originBucket + "/" + directory
	c, err := client.Dial(ctx, client.Config{Endpoints: q.endpoints, Namespace: url, Writable: true})
	if err != nil {
		return err
	}
	defer c.Close()
	return job(c)
}

// putFiles writes the small files with the numbers from first up to end, one after the other.
func putFiles(ctx context.Context, job *client.Client, first, end int) error {
	for i := first; i < end; i++ {
		if _, err := job.Put(ctx, fmt.Append(nil, i), []byte("contents")); err != nil {
			return err
		}
	}
	return nil
}

// fillBacklog writes small files until backlogFiles of them await upload.
func fillBacklog(ctx context.Context, job *client.Client) error {
	const step = 100
	for first := 0; ; first += step {
		if err := putFiles(ctx, job, first, first+step); err != nil {
			return err
		}
		backlog, err := job.Backlog(ctx)
		if err != nil || backlog.Changes >= backlogFiles {
			return err
		}
	}
}

// flush flushes a job, and checks that the origin has its first files.
func (q sharedQueue) flush(ctx context.Context, job *client.Client, files int) error {
	if err := job.Flush(ctx, nil, nil); err != nil {
		return err
	}
	for i := range files {
		key := fmt.Sprint(job.Prefix(), i)
		if _, ok := q.bucket.Get(key); !ok {
			return fmt.Errorf("verify %s: the origin lacks it after a flush", key)
		}
	}
	return nil
}

// saveSeconds returns the median time for writing a small file and flushing it.
func (q sharedQueue) saveSeconds(ctx context.Context, directory string) (float64, error) {
	seconds := make([]float64, timedSaves)
	err := q.run(ctx, directory, func(job *client.Client) error {
		for i := range seconds {
			start := time.Now()
			if err := putFiles(ctx, job, i, i+1); err != nil {
				return err
			}
			if err := q.flush(ctx, job, i+1); err != nil {
				return err
			}
			seconds[i] = time.Since(start).Seconds()
		}
		return nil
	})
	return median(seconds), err
}

// uploadRate returns how many small files reach the origin per second from a number of jobs.
func (q sharedQueue) uploadRate(ctx context.Context, jobs int) (float64, error) {
	g, ctx := errgroup.WithContext(ctx)
	save := func(job *client.Client) error {
		if err := putFiles(ctx, job, 0, filesPerJob); err != nil {
			return err
		}
		return q.flush(ctx, job, filesPerJob)
	}
	start := time.Now()
	for i := range jobs {
		g.Go(func() error { return q.run(ctx, fmt.Sprintf("job-%d-of-%d/", i, jobs), save) })
	}
	err := g.Wait()
	return float64(jobs*filesPerJob) / time.Since(start).Seconds(), err
}

// closeRanks opens a large file for each rank, closes one after the other, and returns the duration of
// the flush that follows.
func (q sharedQueue) closeRanks(ctx context.Context, data randomData) (took time.Duration, err error) {
	err = q.run(ctx, "ranks/", func(job *client.Client) error {
		var files []*client.Writer
		for rank := range closingRanks {
			file, err := job.Create(ctx, fmt.Append(nil, rank))
			if err != nil {
				return err
			}
			_ = data.writeTo(file, rankFileSize) // Close returns any error
			files = append(files, file)
		}
		first := time.Now()
		for rank, file := range files {
			syncutil.Sleep(ctx, time.Until(first.Add(time.Duration(rank)*closeInterval)))
			if err := file.Close(); err != nil {
				return err
			}
		}
		last := time.Now()
		err := q.flush(ctx, job, closingRanks)
		took = time.Since(last)
		return err
	})
	return took, err
}
