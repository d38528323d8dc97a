package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/bench/internal/dataset"
	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

const (
	sharingJobs = 8
	filesPerJob = 50
	timedSaves  = 11

	closingRanks  = 64
	closeInterval = 100 * time.Millisecond
	rankFileSize  = 2 * harness.MiB
)

// slowWrites holds the times that S3 takes for a write, which are longer than those for a read.
var slowWrites = s3test.Faults{Latency: 50 * time.Millisecond, CompletionLatency: 500 * time.Millisecond}

// jobs shows how long jobs and ranks wait for each other's uploads.
func (b *benchmark) jobs(ctx context.Context, r *harness.Run) error {
	if err := r.RequireDisk(); err != nil {
		return err
	}
	contents := new(s3test.Memory)
	bucket := r.StartBucket(contents)
	bucket.SetFaults(slowWrites)
	nodes, err := r.StartKVD(ctx, "--store="+bucket.BucketURL(harness.Bucket))
	if err != nil {
		return err
	}
	s := sharedBucket{endpoints: nodes.Addresses, bucket: contents}

	for _, jobs := range []int{1, sharingJobs} {
		rate, err := s.uploadRate(ctx, jobs)
		if err != nil {
			return err
		}
		r.Add(fmt.Sprintf("Upload small files, from %d of %d jobs", jobs, sharingJobs), harness.KVD, "files/s", rate)
	}
	flush, err := s.closeRanks(ctx)
	if err != nil {
		return err
	}
	r.Add(fmt.Sprintf("Flush after the last of %d ranks has saved", closingRanks), harness.KVD, "s", flush.Seconds())

	alone, err := s.saveSeconds(ctx, "alone/")
	if err != nil {
		return err
	}
	r.Add("Save and flush a small file, alone", harness.KVD, "s", alone)
	err = s.run(ctx, "backlog/", func(job *core.Client) error { return putFiles(ctx, job, 0, b.backlog) })
	if err != nil {
		return err
	}
	beside, err := s.saveSeconds(ctx, "beside/")
	if err != nil {
		return err
	}
	if _, uploaded := contents.Get(fmt.Sprint("backlog/", b.backlog-1)); uploaded {
		return errors.New("save beside a backlog: it was uploaded before the last save; raise --backlog")
	}
	r.Add("Save and flush a small file, beside another job's backlog", harness.KVD, "s", beside)
	return nil
}

// sharedBucket runs jobs in different directories of one bucket.
type sharedBucket struct {
	endpoints []string
	bucket    *s3test.Memory
}

// run calls job with a client that has declared a directory.
func (s sharedBucket) run(ctx context.Context, directory string, job func(*core.Client) error) error {
	url := harness.BucketURL + "/" + directory
	c, err := core.Dial(ctx, core.Config{Config: kvd.Config{Endpoints: s.endpoints, Namespace: url, Writable: true}})
	if err != nil {
		return err
	}
	defer c.Close()
	return job(c)
}

// putFiles writes the small files with the numbers from first up to end, one after the other.
func putFiles(ctx context.Context, job *core.Client, first, end int) error {
	for i := first; i < end; i++ {
		if _, err := job.Put(ctx, fmt.Append(nil, i), []byte("contents")); err != nil {
			return err
		}
	}
	return nil
}

// flush flushes a job, and checks that the bucket has its first files.
func (s sharedBucket) flush(ctx context.Context, job *core.Client, files int) error {
	if err := job.Flush(ctx, nil, nil); err != nil {
		return err
	}
	for i := range files {
		key := fmt.Sprint(job.Prefix(), i)
		if _, ok := s.bucket.Get(key); !ok {
			return fmt.Errorf("verify %s: the bucket lacks it after a flush", key)
		}
	}
	return nil
}

// saveSeconds returns the median time for writing a small file and flushing it.
func (s sharedBucket) saveSeconds(ctx context.Context, directory string) (float64, error) {
	seconds := make([]float64, timedSaves)
	err := s.run(ctx, directory, func(job *core.Client) error {
		for i := range seconds {
			start := time.Now()
			if err := putFiles(ctx, job, i, i+1); err != nil {
				return err
			}
			if err := s.flush(ctx, job, i+1); err != nil {
				return err
			}
			seconds[i] = time.Since(start).Seconds()
		}
		return nil
	})
	return harness.Median(seconds), err
}

// uploadRate returns how many small files reach the bucket per second from a number of jobs.
func (s sharedBucket) uploadRate(ctx context.Context, jobs int) (float64, error) {
	g, ctx := errgroup.WithContext(ctx)
	save := func(job *core.Client) error {
		if err := putFiles(ctx, job, 0, filesPerJob); err != nil {
			return err
		}
		return s.flush(ctx, job, filesPerJob)
	}
	start := time.Now()
	for i := range jobs {
		g.Go(func() error { return s.run(ctx, fmt.Sprintf("job-%d-of-%d/", i, jobs), save) })
	}
	err := g.Wait()
	return float64(jobs*filesPerJob) / time.Since(start).Seconds(), err
}

// closeRanks opens a large file for each rank, closes one after the other, and returns the duration of
// the flush that follows.
func (s sharedBucket) closeRanks(ctx context.Context) (took time.Duration, err error) {
	err = s.run(ctx, "ranks/", func(job *core.Client) error {
		var files []*core.Writer
		for rank := range closingRanks {
			file, err := job.Create(ctx, fmt.Append(nil, rank))
			if err != nil {
				return err
			}
			_ = dataset.File{Size: rankFileSize}.Stream(file) // Close returns any error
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
		err := s.flush(ctx, job, closingRanks)
		took = time.Since(last)
		return err
	})
	return took, err
}
