package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"sort"
	"strconv"
	"strings"
	"time"

	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/client"
)

const (
	listingDirs    = 1000
	listingPage    = 1000
	listingLatency = 30 * time.Millisecond
	// sequentialPages is the number of pages from which the sequential lister's rate is measured.
	sequentialPages = 100
)

// generatedBucket answers S3's ListObjectsV2 for keys that it computes from their positions. They
// are named like ImageNet's, and have random sizes and ETags.
type generatedBucket struct{ keys int }

func (b generatedBucket) key(position int) string {
	perDir := b.keys / listingDirs
	// The digits are fixed in width, so the keys are in order.
	dir := strconv.Itoa(10_000_000 + 1234*(position/perDir))
	file := strconv.Itoa(10_000_000 + 7*(position%perDir))
	return "train/n" + dir + "/n" + dir + "_" + file + ".JPEG"
}

// search returns the position of the first key that is not less than key.
func (b generatedBucket) search(key string) int {
	return sort.Search(b.keys, func(i int) bool { return b.key(i) >= key })
}

func (b generatedBucket) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	answerAt := time.Now().Add(listingLatency)
	query := r.URL.Query()
	prefix := query.Get("prefix")
	next, _ := strconv.Atoi(query.Get("continuation-token")) // the first page has none
	next = max(next, b.search(prefix), b.search(query.Get("start-after")+"\x00"))
	end := b.search(prefix + "\xff")

	var page bytes.Buffer
	for n := 0; n < listingPage && next < end; n++ {
		key := b.key(next)
		if dir, _, ok := strings.Cut(key[len(prefix):], "/"); ok && query.Get("delimiter") == "/" {
			fmt.Fprintf(&page, "<CommonPrefixes><Prefix>%s%s/</Prefix></CommonPrefixes>", prefix, dir)
			next = b.search(prefix + dir + "/\xff")
			continue
		}
		hash := xxh3.HashString128(key)
		fmt.Fprintf(&page, "<Contents><Key>%s</Key><LastModified>2024-01-01T00:%02d:%02d.000Z</LastModified>"+
			"<ETag>&quot;%016x%016x&quot;</ETag><Size>%d</Size><StorageClass>STANDARD</StorageClass></Contents>",
			key, hash.Hi%60, hash.Lo%60, hash.Hi, hash.Lo, minSampleBytes+hash.Lo%(maxSampleBytes-minSampleBytes))
		next++
	}
	time.Sleep(time.Until(answerAt))
	fmt.Fprintf(w, "<ListBucketResult><Name>generated</Name><IsTruncated>%t</IsTruncated>", next < end)
	if next < end {
		fmt.Fprintf(w, "<NextContinuationToken>%d</NextContinuationToken>", next)
	}
	fmt.Fprintf(w, "%s</ListBucketResult>", &page)
}

// listSequentially requests one page after another. It does not even parse them, so no sequential
// lister can be faster.
func listSequentially(ctx context.Context, url string, pages int) (epochResult, error) {
	start := time.Now()
	for page := range pages {
		req, err := http.NewRequestWithContext(ctx, http.MethodGet, fmt.Sprint(url, "?continuation-token=", page*listingPage), nil)
		if err != nil {
			return epochResult{}, err
		}
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			return epochResult{}, err
		}
		_, err = io.Copy(io.Discard, resp.Body)
		_ = resp.Body.Close()
		if err != nil {
			return epochResult{}, err
		}
	}
	return epochResult{samples: pages * listingPage, took: time.Since(start)}, nil
}

func (o *epochBench) listing(ctx context.Context) error {
	bucket := generatedBucket{keys: o.keys - o.keys%listingDirs}
	server := httptest.NewServer(bucket)
	o.cleanup(server.Close)
	sequential, err := listSequentially(ctx, server.URL, min(sequentialPages, bucket.keys/listingPage))
	if err != nil {
		return err
	}
	o.record("listing: one sequential lister", sequential)

	c, err := o.startCluster(ctx, nil, "s3://generated?anonymous=true&endpoint="+server.URL)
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
	o.target(atLeast("first listing", first.rate()/sequential.rate(), 3, "of one sequential lister"),
		atMost("listing: stored per key and replica", float64(revisions[0].IndexBytes)/float64(bucket.keys), 80, "bytes"))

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
func (o *epochBench) lookUp(ctx context.Context, listing *client.Listing, bucket generatedBucket, limit int) (epochResult, error) {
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
