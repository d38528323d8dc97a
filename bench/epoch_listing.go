package main

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"iter"
	"net/http"
	"sort"
	"strconv"
	"time"

	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/test/s3test"
)

const (
	listingDirs    = 1000
	listingPage    = 1000
	listingLatency = 30 * time.Millisecond
	// sequentialKeys is the number of keys over which the sequential lister's rate is measured.
	sequentialKeys = 100 * listingPage
)

// generatedBucket is an s3test.Bucket that can only be listed. Its keys are named like ImageNet's,
// and have random sizes, times and ETags, so that its index compresses no better than a real one.
type generatedBucket struct{ keys int }

func (b generatedBucket) key(position int) string {
	perDir := b.keys / listingDirs
	// The digits are fixed in width, so the keys are in order.
	dir := strconv.Itoa(10_000_000 + 1234*(position/perDir))
	file := strconv.Itoa(10_000_000 + 7*(position%perDir))
	return "train/n" + dir + "/n" + dir + "_" + file + ".JPEG"
}

func (generatedBucket) Get(string) (s3test.Object, bool) { return s3test.Object{}, false }

func (b generatedBucket) List(from string) iter.Seq[s3test.Object] {
	return func(yield func(s3test.Object) bool) {
		first := sort.Search(b.keys, func(i int) bool { return b.key(i) >= from })
		for i := first; i < b.keys; i++ {
			key := b.key(i)
			hash := xxh3.HashString128(key)
			etag := hash.Bytes()
			size := minSampleBytes + hash.Lo%(maxSampleBytes-minSampleBytes)
			uploaded := time.Unix(1.7e9+int64(hash.Hi%3600), 0)
			if !yield(s3test.Object{Key: key, Size: int64(size), ETag: hex.EncodeToString(etag[:]), ModTime: uploaded}) {
				return
			}
		}
	}
}

// listSequentially requests one page after another. It does not even parse them, so no sequential
// lister can be faster.
func listSequentially(ctx context.Context, url string, bucket generatedBucket) (epochResult, error) {
	r := epochResult{}
	start := time.Now()
	for ; r.samples < min(sequentialKeys, bucket.keys); r.samples += listingPage {
		req, err := http.NewRequestWithContext(ctx, http.MethodGet,
			url+"?list-type=2&start-after="+bucket.key(r.samples), nil)
		if err != nil {
			return r, err
		}
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			return r, err
		}
		_, err = io.Copy(io.Discard, resp.Body)
		if err := errors.Join(err, resp.Body.Close()); err != nil {
			return r, err
		}
		if resp.StatusCode != http.StatusOK {
			return r, fmt.Errorf("list %s: %s", url, resp.Status)
		}
	}
	r.took = time.Since(start)
	return r, nil
}

func (o *epochBench) listing(ctx context.Context) error {
	bucket := generatedBucket{keys: o.keys - o.keys%listingDirs}
	server := s3test.Start(map[string]s3test.Bucket{"generated": bucket})
	server.SetFaults(s3test.Faults{Latency: listingLatency})
	o.cleanup(server.Close)
	sequential, err := listSequentially(ctx, server.URL+"/generated", bucket)
	if err != nil {
		return err
	}
	o.record("listing: one sequential lister", sequential)

	c, err := o.startCluster(ctx, nil, server.BucketURL("generated"))
	if err != nil {
		return err
	}
	start := time.Now()
	listing, err := c.sdk.Listing(ctx, []byte("train/"))
	if err != nil {
		return err
	}
	first := epochResult{samples: int(listing.Len()), took: time.Since(start)}
	o.record("listing: first listing", first)
	if first.samples != bucket.keys {
		return fmt.Errorf("listed %d of %d keys", first.samples, bucket.keys)
	}
	revisions, err := c.sdk.Revisions(ctx)
	if err != nil {
		return err
	}
	o.add(measured("first listing", first.rate()/sequential.rate(), "of one sequential lister"),
		cost("listing: stored per key and replica", float64(revisions[0].IndexBytes)/float64(bucket.keys), "bytes"))

	for _, keys := range []int{smallFiles, bucket.keys} {
		r, err := o.lookUp(ctx, listing, bucket, keys)
		if err != nil {
			return err
		}
		o.record(fmt.Sprintf("listing: random positions among %d keys", keys), r)
	}
	return nil
}

// lookUp finds and checks the keys at random positions below limit, in batches.
func (o *epochBench) lookUp(
	ctx context.Context, listing *client.Listing, bucket generatedBucket, limit int,
) (epochResult, error) {
	const batches = 800
	positions := make([]int64, 256)
	start := time.Now()
	for range batches {
		for i := range positions {
			positions[i] = o.rng.Int64N(int64(limit))
		}
		items, err := listing.Items(ctx, positions)
		if err != nil {
			return epochResult{}, err
		}
		for i, item := range items {
			if want := bucket.key(int(positions[i])); string(item.Key) != want {
				return epochResult{}, fmt.Errorf("position %d has key %s, want %s", positions[i], item.Key, want)
			}
		}
	}
	return epochResult{samples: batches * len(positions), took: time.Since(start)}, nil
}
