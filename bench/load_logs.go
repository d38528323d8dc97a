package main

import (
	"bytes"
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
	logKey      = "train.log"
	logSize     = 8 * mib
	logAppends  = 1000
	logDuration = time.Minute

	logCheckpoints    = 7
	logCheckpointSize = 48 * mib
)

// A logJob appends to a log and saves checkpoints in one writable namespace.
type logJob struct {
	sdk    *client.Client
	bucket *s3test.Memory
	data   randomData
	saved  int
}

// measureLogs shows what a busy log costs the origin, and the checkpoints beside it.
func (o *loadBench) measureLogs(ctx context.Context) {
	bucket := new(s3test.Memory)
	s3 := s3test.Start(map[string]s3test.Bucket{originBucket: bucket})
	defer s3.Close()
	s3.SetFaults(likeS3)
	o.withCluster(ctx, "logs", func(ctx context.Context, c *loadCluster) error {
		spec := admin.NamespaceSpec{Name: checkpointNamespace, Origin: "s3://" + originBucket, Writable: true}
		if err := createNamespace(ctx, c.Endpoints(), spec); err != nil {
			return err
		}
		sdk, err := client.Dial(ctx, client.Config{Endpoints: c.Endpoints(), Namespace: spec.Name})
		if err != nil {
			return err
		}
		defer sdk.Close()
		job := &logJob{sdk: sdk, bucket: bucket, data: o.data}
		if _, err := job.save(ctx, logKey, logSize); err != nil {
			return err
		}
		first, err := job.saveCheckpoints(ctx, logDuration/4)
		if err != nil {
			return err
		}

		before := s3.Counts().BytesIn
		g, appending := errgroup.WithContext(ctx)
		g.Go(func() error { return job.appendLines(appending) })
		var beside []float64
		g.Go(func() (err error) {
			beside, err = job.saveCheckpoints(appending, logDuration)
			return err
		})
		if err := g.Wait(); err != nil {
			return err
		}
		logBytes := s3.Counts().BytesIn - before - logCheckpoints*logCheckpointSize
		// New nodes are slower, so the comparison is with the better of a run before and one after.
		last, err := job.saveCheckpoints(ctx, logDuration/4)
		if err != nil {
			return err
		}
		alone := min(median(first), median(last))
		o.report.Notes = append(o.report.Notes, fmt.Sprintf(
			"logs: checkpoints reach the origin in %.2f s before the appends, %.2f s beside them and %.2f s after them",
			first, beside, last))
		o.add(cost("1,000 appends: bytes sent to the origin", float64(logBytes)/logSize, "times the log's size"),
			cost("checkpoint beside a log: time to the origin", median(beside)/alone, "times its time alone"))
		return nil
	}, "--store="+s3.BucketURL(originBucket))
}

// appendLines appends to the log at a steady rate, and checks that the origin gets all lines.
func (j *logJob) appendLines(ctx context.Context) error {
	start := time.Now()
	var lines []byte
	for i := range logAppends {
		syncutil.Sleep(ctx, time.Until(start.Add(time.Duration(i)*logDuration/logAppends)))
		line := fmt.Appendf(nil, "step %d\n", i)
		if _, err := j.sdk.Append(ctx, []byte(logKey), line); err != nil {
			return err
		}
		lines = append(lines, line...)
	}
	if err := j.sdk.Flush(ctx, nil, nil); err != nil {
		return err
	}
	obj, _ := j.bucket.Get(logKey)
	if !bytes.Equal(obj.Bytes()[logSize:], lines) {
		return fmt.Errorf("verify %s: the origin has other lines", logKey)
	}
	return nil
}

// saveCheckpoints spreads checkpoints over a period, and returns the seconds that each took to reach the
// origin.
func (j *logJob) saveCheckpoints(ctx context.Context, period time.Duration) (seconds []float64, err error) {
	start := time.Now()
	for i := range logCheckpoints {
		syncutil.Sleep(ctx, time.Until(start.Add(time.Duration(i+1)*period/(logCheckpoints+1))))
		j.saved++
		key := fmt.Sprintf("step-%d/model.pt", j.saved)
		took, err := j.save(ctx, key, logCheckpointSize)
		if err != nil {
			return nil, err
		}
		j.bucket.Delete(key) // so that the next one reuses its memory
		seconds = append(seconds, took.Seconds())
	}
	return seconds, nil
}

// save writes a file and waits until the origin has it. It does not flush, which would upload the log.
func (j *logJob) save(ctx context.Context, key string, size byteSize) (time.Duration, error) {
	start := time.Now()
	w, err := j.sdk.Create(ctx, []byte(key))
	if err != nil {
		return 0, err
	}
	_ = j.data.writeTo(w, size) // Close returns any error
	if err := w.Close(); err != nil {
		return 0, err
	}
	for syncutil.Sleep(ctx, time.Millisecond) {
		if _, ok := j.bucket.Get(key); ok {
			return time.Since(start), nil
		}
	}
	return 0, ctx.Err()
}
