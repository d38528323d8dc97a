package main

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"time"

	"github.com/kvd-io/kvd/internal/test/s3test"
)

// readCold compares the first read of a large file through a mount without a cluster with s5cmd.
func (o *mountBench) readCold(ctx context.Context, bed *mountTestbed) error {
	const workload = "first read"
	file := largeFile{Key: "cold", Size: int64(o.writeSize)}
	if err := errors.Join(file.write(bed.dir), findServer(ctx, "s5cmd", "s5cmd")); err != nil {
		return err
	}
	bucket := s3test.Start(map[string]s3test.Bucket{originBucket: s3test.Dir(bed.dir)})
	defer bucket.Close()
	bucket.SetFaults(likeS3)

	systems := []struct {
		name string
		read func() (time.Duration, error)
	}{
		{"kvd without a cluster", func() (time.Duration, error) { return bed.readThroughNewCache(ctx, bucket, file) }},
		{"s5cmd", func() (time.Duration, error) {
			return timeProgram(ctx, "s5cmd", "--no-sign-request", "--endpoint-url", bucket.URL,
				"cat", "--concurrency=16", "--part-size=8", "s3://"+originBucket+"/"+file.Key)
		}},
	}
	results := rates{}
	for _, i := range schedule(len(systems), o.rounds) {
		s := systems[i]
		took, err := s.read()
		if err != nil {
			return fmt.Errorf("%s: %w", s.name, err)
		}
		results[s.name] = append(results[s.name], float64(file.Size)/mib/took.Seconds())
	}
	for _, s := range systems {
		results.report(bed.benchRun, workload, s.name)
	}
	bed.add(results.ratio(workload, systems[0].name, systems[1].name))
	return nil
}

// readThroughNewCache mounts a bucket with an empty local cache, and returns how long dd takes to read
// a file.
func (b *mountTestbed) readThroughNewCache(
	ctx context.Context, bucket *s3test.Server, file largeFile,
) (time.Duration, error) {
	kvd := func(args ...string) []string {
		return append([]string{"env", "-u", "KVD_ENDPOINTS", "KVD_CACHE_DIR=" + filepath.Join(b.dir, "new"), b.kvd}, args...)
	}
	url := fmt.Sprintf("s3://%s?anonymous=true&endpoint=%s", originBucket, bucket.URL)
	m, err := b.mount(ctx, "new cache", kvd("mount", url, "DIR")...)
	if err != nil {
		return 0, err
	}
	took, err := timeProgram(ctx, "dd", "bs=1M", "if="+filepath.Join(m.dir, file.Key))
	for _, command := range [][]string{kvd("unmount", m.dir), kvd("clean")} {
		err = errors.Join(err, runQuietly(ctx, command[0], command[1:]...))
	}
	return took, err
}

// timeProgram runs a program whose output goes to the null device, and returns how long it took.
func timeProgram(ctx context.Context, program string, args ...string) (time.Duration, error) {
	began := time.Now()
	if err := exec.CommandContext(ctx, program, args...).Run(); err != nil {
		return 0, fmt.Errorf("run %s: %w", program, err)
	}
	return time.Since(began), nil
}
