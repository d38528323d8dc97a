package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/internal/test/s3test"
)

const (
	faultLatency = 30 * time.Millisecond
	hungReaders  = 64
	outageTime   = time.Minute
	rateLimit    = 300 // requests per second
)

// cacheGenerated starts a cluster in front of a generated bucket, and lists it.
func (o *epochBench) cacheGenerated(
	ctx context.Context, bucket s3test.Generated,
) (*s3test.Server, *epochCluster, []client.Item, error) {
	server := s3test.Start(map[string]s3test.Bucket{"generated": bucket})
	server.SetFaults(s3test.Faults{Latency: faultLatency})
	o.cleanup(server.Close)
	c, err := o.startCluster(ctx, nil, server.BucketURL("generated"))
	if err != nil {
		return nil, nil, nil, err
	}
	var items []client.Item
	for item, err := range c.sdk.List(ctx, nil, client.KeysOnly()) {
		if err != nil {
			return nil, nil, nil, err
		}
		items = append(items, item)
	}
	return server, c, items, nil
}

// hung compares puts beside readers of a hung origin with puts into an idle cluster.
func (o *epochBench) hung(ctx context.Context) error {
	server, c, items, err := o.cacheGenerated(ctx, s3test.Generated{Count: hungReaders, Size: 8 * mib})
	if err != nil {
		return err
	}
	writer, err := client.Dial(ctx, client.Config{Endpoints: c.Endpoints()})
	if err != nil {
		return err
	}
	defer writer.Close()
	if _, err := o.timePuts(ctx, writer, "hung: warm-up puts"); err != nil {
		return err
	}
	idle, err := o.timePuts(ctx, writer, "hung: 32 MiB put, idle")
	if err != nil {
		return err
	}

	server.SetFaults(s3test.Faults{Failure: s3test.Stall})
	var readers sync.WaitGroup
	defer readers.Wait()
	reading, stop := context.WithTimeout(ctx, time.Hour)
	defer stop()
	for _, item := range items {
		readers.Go(func() { c.sdk.GetMany(reading, []client.Item{item}, nil) })
	}
	// At first the readers wait for the origin. Once the nodes have given up on it, they retry.
	for _, phase := range []struct {
		name  string
		delay time.Duration
	}{{"waiting", time.Second}, {"retrying", 10 * time.Second}} {
		syncutil.Sleep(ctx, phase.delay)
		name := "hung: 32 MiB put, readers " + phase.name
		beside, err := o.timePuts(ctx, writer, name)
		if err != nil {
			return err
		}
		o.add(cost(name, beside.Seconds()/idle.Seconds(), "of the time in an idle cluster"))
	}
	return nil
}

// timePuts returns the median time of a few puts of 32 MiB.
func (o *epochBench) timePuts(ctx context.Context, writer *client.Client, name string) (time.Duration, error) {
	object, _ := s3test.Generated{Count: 1, Size: 32 * mib}.Get(s3test.Generated{}.Key(0))
	value := object.Bytes()
	times := make([]time.Duration, 5)
	for i := range times {
		start := time.Now()
		if _, err := writer.Put(ctx, []byte("checkpoint"), value); err != nil {
			return 0, fmt.Errorf("%s: %w", name, err)
		}
		times[i] = time.Since(start)
	}
	slices.Sort(times)
	median := times[len(times)/2]
	o.record(name, epochResult{samples: 1, bytes: len(value), took: median})
	return median, nil
}

// outage reads a cold epoch while the origin first refuses all requests and then resets all connections.
func (o *epochBench) outage(ctx context.Context) error {
	bucket := s3test.Generated{Count: 2000, Size: 110 << 10}
	server, c, items, err := o.cacheGenerated(ctx, bucket)
	if err != nil {
		return err
	}
	var faults sync.WaitGroup
	defer faults.Wait()
	ctx, cancel := context.WithTimeout(ctx, 10*time.Minute) // as long as datasets wait
	defer cancel()
	interrupt := func() {
		for _, failure := range []s3test.Failure{s3test.Unavailable, s3test.Reset} {
			server.SetFaults(s3test.Faults{Latency: faultLatency, Failure: failure})
			syncutil.Sleep(ctx, outageTime/2)
		}
		server.SetFaults(s3test.Faults{Latency: faultLatency})
	}
	r := epochResult{}
	start := time.Now()
	const batchSize = 125 // divides the samples into quarters
	for batch := range slices.Chunk(items, batchSize) {
		for i, got := range c.sdk.GetMany(ctx, batch, nil) {
			if got.Err != nil {
				return got.Err
			}
			want, _ := bucket.Get(string(batch[i].Key))
			if !slices.Equal(got.Value.Data, want.Bytes()) {
				return fmt.Errorf("%s has the wrong contents", batch[i].Key)
			}
			r.bytes += len(got.Value.Data)
		}
		r.samples += len(batch)
		if r.samples == len(items)/4 {
			faults.Go(interrupt)
		}
	}
	r.took = time.Since(start)
	o.record("outage: cold epoch", r)
	if server.Counts().Failed == 0 {
		return errors.New("the epoch ended before the outage began")
	}
	o.add(measured("outage: time of the epoch beyond the outage", (r.took - outageTime).Seconds(), "s"))
	return nil
}

// limited warms a dataset from an origin that limits the rate of requests.
func (o *epochBench) limited(ctx context.Context) error {
	server, c, items, err := o.cacheGenerated(ctx, s3test.Generated{Count: 9000, Size: 16 << 10})
	if err != nil {
		return err
	}
	server.SetFaults(s3test.Faults{Latency: faultLatency, RequestsPerSecond: rateLimit})
	before := server.Counts()
	start := time.Now()
	job, err := c.sdk.Warm(ctx, nil, client.WarmOptions{})
	if err != nil {
		return err
	}
	r := epochResult{samples: int(job.Objects), bytes: int(job.Bytes), took: time.Since(start)}
	o.record("limited: warm", r)
	if r.samples != len(items) {
		return fmt.Errorf("warmed %d of %d objects", r.samples, len(items))
	}
	after := server.Counts()
	refused := float64(after.Refused) / float64(after.Requests()-before.Requests())
	o.add(cost("limited: requests refused", 100*refused, "%"),
		measured("limited: warm", r.rate()/rateLimit, "of the origin's limit"))
	return nil
}
