package main

import (
	"context"
	"fmt"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/internal/test/s3test"
)

// direct compares epochs through kvd with the same epochs read from an origin like S3. Both keep 512
// samples in flight, and neither's time includes listing. docs/performance.md leads with the results.
func (o *epochBench) direct(ctx context.Context) error {
	const baseline, first = "reading S3 directly", "first epoch"
	size := o.size / 2
	d := o.dataset("direct", size, minSampleBytes, maxSampleBytes)
	if err := d.write(o.root); err != nil {
		return err
	}
	s3 := o.startOrigin(s3test.Dir(o.root))
	origin := s3.BucketURL(originBucket)
	cold, err := o.startCluster(ctx, d, origin)
	if err != nil {
		return err
	}
	resident, err := o.startWarmed(ctx, d, origin)
	if err != nil {
		return err
	}
	undersized, err := o.startWarmed(ctx, d, origin, fmt.Sprintf("--arena-size=%d", size/4/kvdNodes))
	if err != nil {
		return err
	}

	names := []string{
		baseline, "later epoch, shm", "later epoch, TCP", "larger than memory, shm", "larger than memory, TCP",
	}
	sources := []readerConfig{
		d.readers("s3", "", s3.URL+"/"+originBucket+"/"),
		resident.readers("shm", "listed"), resident.readers("tcp", "listed"),
		undersized.readers("shm", "listed"), undersized.readers("tcp", "listed"),
	}
	pools := make([]readerPool, len(sources))
	for i, source := range sources {
		source.Batch = max(512/o.readers, 1)
		pools[i].readerConfig = source
		defer pools[i].stop()
		if err := pools[i].start(ctx, o.readers); err != nil {
			return err
		}
		if _, err := pools[i].read(o.rng.Perm(d.Files)); err != nil { // not measured: the readers' own first epoch
			return err
		}
	}

	results := rates{}
	for round := 1; round <= o.rounds; round++ {
		order := o.rng.Perm(d.Files)
		record := func(name string, r epochResult) {
			o.record(fmt.Sprintf("direct: %s, round %d", name, round), r)
			results[name] = append(results[name], r.bandwidth()/mib)
		}
		source := cold.readers("shm", "listed")
		if source.Namespace, err = cold.newNamespace(ctx); err != nil {
			return err
		}
		r, err := o.onePass(ctx, source, order)
		if err != nil {
			return err
		}
		record(first, r)
		cold.settle(ctx)
		for i, name := range names {
			if r, err = pools[i].read(order); err != nil {
				return err
			}
			record(name, r)
		}
	}
	for _, name := range append([]string{first}, names[1:]...) {
		o.add(results.ratio("direct", name, baseline))
	}
	return nil
}

// second measures how soon a job reaches its full speed. Its epochs follow each other without a pause.
func (o *epochBench) second(ctx context.Context) error {
	d := o.images()
	if err := d.write(o.root); err != nil {
		return err
	}
	origin := o.startOrigin(s3test.Dir(o.root)).BucketURL(originBucket)
	budget := 640*mib + 3*o.size/2/kvdNodes
	c, err := o.startCluster(ctx, d, origin, fmt.Sprintf("--memory=%d", budget), "--prefault")
	if err != nil {
		return err
	}
	pool := readerPool{readerConfig: c.readers("tcp", "listed")}
	defer pool.stop()
	if err := pool.start(ctx, o.readers); err != nil {
		return err
	}
	c.settle(ctx)
	var seconds []float64
	for epoch := 1; epoch <= 2+o.rounds; epoch++ {
		r, err := pool.read(o.rng.Perm(d.Files))
		if err != nil {
			return err
		}
		o.record(fmt.Sprint("second: epoch ", epoch), r)
		seconds = append(seconds, r.took.Seconds())
	}
	o.add(cost("second epoch over TCP: time", seconds[1]/median(seconds[2:]), "times that of a later one"))
	return nil
}

// settle waits until the nodes have prefaulted their memory and stored what they have fetched, which
// would slow down whatever is measured next.
func (c *epochCluster) settle(ctx context.Context) {
	const interval, attempts = time.Second, 30
	for range attempts {
		before, _ := cpuTime(c.pids())
		syncutil.Sleep(ctx, interval)
		if after, _ := cpuTime(c.pids()); after-before <= interval/5 {
			break
		}
	}
	syscall.Sync()
}

// startWarmed starts nodes that have cached the whole dataset.
func (o *epochBench) startWarmed(
	ctx context.Context, d *dataset, origin string, args ...string,
) (*epochCluster, error) {
	c, err := o.startCluster(ctx, d, origin, args...)
	if err != nil {
		return nil, err
	}
	_, err = c.sdk.Warm(ctx, []byte(d.Name+"/"), client.WarmOptions{})
	return c, err
}
