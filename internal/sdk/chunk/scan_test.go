package chunk

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/bufpool"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	kib = 1 << 10
	gib = 1 << 30

	nearOrigin = 30 * time.Millisecond
	farOrigin  = 200 * time.Millisecond
)

// A coldCache is a RangeReader that loads chunks from an origin as a node does. Only the origin's latency takes
// time, and no data is moved: prefetches defer their copies, which then do nothing.
type coldCache struct {
	buffers *bufpool.Pool
	latency time.Duration

	mu        sync.Mutex
	arrivals  map[int64]time.Time // of each chunk that is cached or being loaded
	missed    map[int64]bool
	fetched   int // bytes from the origin
	requested int // bytes from the cache
}

func (*coldCache) Parallelism() int { return minRequests }

func (c *coldCache) Buffers() *bufpool.Pool { return c.buffers }

func (c *coldCache) Read(ctx context.Context, ranges []Range) []Result {
	if ranges[0].purpose == forDeferredCopy {
		return []Result{{source: fromSharedMemory}}
	}
	wait, loading := c.load(appendParts(nil, ranges))
	result := Result{source: fromNodeMemory, deferred: ranges[0].purpose == forPrefetch}
	if wait > 0 {
		result.source = fromOrigin
		select {
		case <-time.After(wait):
		case <-ctx.Done():
			result.Err = ctx.Err()
			c.mu.Lock()
			defer c.mu.Unlock()
			for _, index := range loading {
				delete(c.arrivals, index)
			}
		}
	}
	return slices.Repeat([]Result{result}, len(ranges))
}

// load returns the time until all parts have arrived, and the chunks that it has begun to load.
func (c *coldCache) load(parts []part) (wait time.Duration, loading []int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, p := range parts {
		c.requested += p.Length
		if arrival, ok := c.arrivals[p.Index]; ok {
			wait = max(wait, time.Until(arrival))
			continue
		}
		wait = c.latency
		if p.access == accessRandom && !c.missed[p.Index] {
			c.missed[p.Index] = true
			c.fetched += p.Length
			continue
		}
		c.arrivals[p.Index] = time.Now().Add(c.latency)
		c.fetched += p.ChunkLen
		loading = append(loading, p.Index)
	}
	return wait, loading
}

// A sharedSink is an allocator whose sinks are all the same memory. Allocating gigabytes would take minutes
// under the race detector.
type sharedSink struct {
	rdma.Initiator
	rdma.Allocator
	bytes []byte
}

func (s sharedSink) AllocSink(int) (rdma.Sink, error) { return s, nil }

func (s sharedSink) Bytes() []byte { return s.bytes }

func (sharedSink) Free() error { return nil }

// A trace is a sequence of reads of a value.
type trace struct {
	size  int64
	reads []traceRead
}

type traceRead struct{ off, size int64 }

// add appends reads of the n bytes at off, in steps of the given size.
func (tr *trace) add(off, n, step int64) {
	for end := off + n; off < end; off += step {
		tr.reads = append(tr.reads, traceRead{off, min(step, end-off)})
	}
}

// recorded parses a file that testdata/README.md describes.
func recorded(t *testing.T, name string) (tr trace) {
	text, err := os.ReadFile("testdata/" + name + ".txt")
	require.NoError(t, err)
	fields := strings.Fields(string(text))
	tr.size, err = strconv.ParseInt(fields[0], 10, 64)
	require.NoError(t, err)
	var pos, seek, size, count int64
	for _, field := range fields[1:] {
		_, err := fmt.Sscanf(field, "%d,%d,%d", &seek, &size, &count)
		require.NoError(t, err)
		for range count {
			tr.add(pos+seek, size, size)
			pos += seek + size
		}
	}
	return tr
}

// A cost is what a trace takes on a cold cache.
type cost struct {
	trips     float64 // round trips to the origin that the reader waits for, per GiB read
	fetched   float64 // bytes from the origin, per byte read
	requested float64 // bytes from the cache, per byte read
}

// replay makes one read after another, with the budget of a small machine, and checks their cost.
func (tr *trace) replay(t *testing.T, latency time.Duration, limit cost) {
	testutil.Bubble(t, func(t *testing.T) {
		cache := &coldCache{latency: latency, arrivals: map[int64]time.Time{}, missed: map[int64]bool{}}
		cache.buffers = bufpool.New(sharedSink{bytes: make([]byte, bufpool.SegmentBytes)}, gib, nil)
		require.NotNil(t, cache.buffers)
		defer cache.buffers.Close()
		budget := NewBudget(machine.Size{}.ClientBytes())
		manifest := &layout.Manifest{Size: tr.size, ChunkSize: layout.ChunkSize, InOrigin: true}
		s := NewStream(t.Context(), cache, budget, nil, manifest)
		began := time.Now()
		var read float64
		var dst []byte
		for _, r := range tr.reads {
			dst = slices.Grow(dst, int(r.size))
			_, err := s.ReadAt(t.Context(), dst[:r.size], r.off)
			require.NoError(t, err)
			read += float64(r.size)
			synctest.Wait()
		}
		trips := float64(time.Since(began) / latency)
		s.Close()
		got := cost{trips * gib / read, float64(cache.fetched) / read, float64(cache.requested) / read}
		t.Logf("cost of %s: %.2f", t.Name(), got)
		assert.LessOrEqual(t, got.trips, limit.trips, "round trips per GiB")
		assert.LessOrEqual(t, got.fetched, limit.fetched, "bytes from the origin")
		assert.LessOrEqual(t, got.requested, limit.requested, "bytes from the cache")
		assert.Zero(t, budget.Used())
	})
}

// For comparison, loading one chunk at a time takes over 1,000 round trips per GiB, and a full window 8.
func TestRecordedReaders(t *testing.T) {
	for _, test := range []struct {
		name    string
		latency time.Duration
		limit   cost
	}{
		{name: "dcp-equal-fsspec", latency: farOrigin, limit: cost{trips: 20, fetched: 1.05, requested: 1.05}},
		{name: "dcp-equal-mount", latency: farOrigin, limit: cost{trips: 20, fetched: 1.1, requested: 1.1}},
		{name: "dcp-fsspec", latency: farOrigin, limit: cost{trips: 29, fetched: 1.05, requested: 1.05}},
		{name: "dcp-mount", latency: farOrigin, limit: cost{trips: 24, fetched: 1.05, requested: 1.05}},
		{name: "dcp-resharded-fsspec", latency: farOrigin, limit: cost{trips: 56, fetched: 1.05, requested: 1.05}},
		{name: "dcp-resharded-mount", latency: farOrigin, limit: cost{trips: 58, fetched: 1.05, requested: 1.05}},
		{name: "dcp-sorted-fsspec", latency: farOrigin, limit: cost{trips: 43, fetched: 1.05, requested: 1.05}},
		{name: "dcp-sorted-mount", latency: farOrigin, limit: cost{trips: 34, fetched: 1.05, requested: 1.1}},
		{name: "dcp-unordered-fsspec", latency: farOrigin, limit: cost{trips: 27, fetched: 1.05, requested: 1.1}},
		{name: "dcp-unordered-mount", latency: farOrigin, limit: cost{trips: 24, fetched: 1.1, requested: 1.25}},
		{name: "parquet-fsspec", latency: farOrigin, limit: cost{trips: 1400, fetched: 2.05, requested: 1.05}},
		{name: "parquet-fsspec", latency: nearOrigin, limit: cost{trips: 1400, fetched: 2.05, requested: 1.05}},
		{name: "safetensors-fsspec", latency: farOrigin, limit: cost{trips: 15, fetched: 1.05, requested: 1.05}},
		{name: "safetensors-mount", latency: farOrigin, limit: cost{trips: 92, fetched: 1.1, requested: 2.35}},
		{name: "safetensors-mount", latency: nearOrigin, limit: cost{trips: 320, fetched: 1.2, requested: 1.5}},
		{name: "tar-fsspec", latency: farOrigin, limit: cost{trips: 20, fetched: 1.05, requested: 1.05}},
		{name: "tar-mount", latency: farOrigin, limit: cost{trips: 20, fetched: 1.05, requested: 1.05}},
		{name: "torch-fsspec", latency: farOrigin, limit: cost{trips: 29, fetched: 1.05, requested: 1.05}},
		{name: "torch-mount", latency: farOrigin, limit: cost{trips: 29, fetched: 1.15, requested: 1.15}},
	} {
		t.Run(fmt.Sprint(test.name, ",", test.latency), func(t *testing.T) {
			tr := recorded(t, test.name)
			tr.replay(t, test.latency, test.limit)
		})
	}
}

// archives reads zip files of one size, as dcp.load does, from several parts of a value in turn.
func archives(size, count, parts int64) trace {
	const header = 4 * kib
	tr := trace{size: size * count}
	for i := range count {
		off := i%parts*(tr.size/parts) + i/parts*size
		tr.add(off, header, header)
		tr.add(off+size-header, header, header)
		tr.add(off, size-header, mib)
	}
	return tr
}

// samples reads 256 aligned samples at random. Each of some workers reads a step of its sample in turn.
func samples(valueSize, size, step int64, workers int) trace {
	tr := trace{size: valueSize}
	rng := rand.New(rand.NewPCG(1, 2))
	starts := make([]int64, 256)
	for i := range starts {
		starts[i] = rng.Int64N(valueSize/size) * size
	}
	for batch := range slices.Chunk(starts, workers) {
		for done := int64(0); done < size; done += step {
			for _, start := range batch {
				tr.add(start+done, min(step, size-done), step)
			}
		}
	}
	return tr
}

// strided reads size bytes at each multiple of stride.
func strided(valueSize, size, stride int64) trace {
	tr := trace{size: valueSize}
	for off := int64(0); off+size <= valueSize; off += stride {
		tr.add(off, size, size)
	}
	return tr
}

func (tr *trace) then(next trace) trace {
	return trace{size: max(tr.size, next.size), reads: slices.Concat(tr.reads, next.reads)}
}

func TestGeneratedReaders(t *testing.T) {
	scan := strided(128*mib, mib, mib)
	for name, test := range map[string]struct {
		trace trace
		limit cost
	}{
		"small archives": {
			trace: archives(64*kib, 2048, 1),
			limit: cost{trips: 28, fetched: 1.05, requested: 1.05},
		},
		"archives larger than the window": {
			trace: archives(256*mib, 4, 1),
			limit: cost{trips: 17, fetched: 1.05, requested: 1.05},
		},
		"small archives in three places": {
			trace: archives(256*kib, 1536, 3),
			limit: cost{trips: 82, fetched: 1.05, requested: 1.15},
		},
		"archives in six places": {
			trace: archives(2*mib, 384, 6),
			limit: cost{trips: 61, fetched: 1.05, requested: 1.6},
		},
		"headers of a tar file": {
			trace: strided(128*mib, 4*kib, 110*kib),
			limit: cost{trips: 800, fetched: 30.25, requested: 30.1},
		},
		"distant strides": {
			trace: strided(gib, 4*kib, 8*mib),
			limit: cost{trips: 270000, fetched: 3.01, requested: 1.01},
		},
		"small samples": {
			trace: samples(64*gib, 4*kib, 4*kib, 1),
			limit: cost{trips: 270000, fetched: 1.01, requested: 1.01},
		},
		"dense small samples": {
			trace: samples(64*mib, 110*kib, 110*kib, 1),
			limit: cost{trips: 4500, fetched: 2.36, requested: 1.01},
		},
		"large samples": {
			trace: samples(64*gib, mib, mib, 1),
			limit: cost{trips: 1100, fetched: 2.01, requested: 1.01},
		},
		"dense large samples": {
			trace: samples(gib, mib, mib, 1),
			limit: cost{trips: 930, fetched: 1.6, requested: 1.01},
		},
		"very dense large samples": {
			trace: samples(128*mib, mib, mib, 1),
			limit: cost{trips: 350, fetched: 0.51, requested: 1.1},
		},
		"samples of several reads": {
			trace: samples(64*gib, 2*mib, 256*kib, 1),
			limit: cost{trips: 1600, fetched: 14.12, requested: 14.16},
		},
		"samples of two workers": {
			trace: samples(64*gib, 2*mib, 256*kib, 2),
			limit: cost{trips: 1900, fetched: 1.5, requested: 1.01},
		},
		"samples of eight workers": {
			trace: samples(64*gib, 2*mib, 256*kib, 8),
			limit: cost{trips: 1900, fetched: 1.5, requested: 1.01},
		},
		"huge samples": {
			trace: samples(64*gib, 8*mib, mib, 1),
			limit: cost{trips: 260, fetched: 4.69, requested: 4.78},
		},
		"huge samples of four workers": {
			trace: samples(64*gib, 8*mib, mib, 4),
			limit: cost{trips: 1100, fetched: 1.23, requested: 1.12},
		},
		"samples after a scan": {
			trace: scan.then(samples(gib, 110*kib, 110*kib, 1)),
			limit: cost{trips: 1400, fetched: 1.87, requested: 1.79},
		},
		"second pass": {
			trace: scan.then(strided(256*mib, mib, mib)),
			limit: cost{trips: 13, fetched: 1.05, requested: 1.05},
		},
	} {
		t.Run(name, func(t *testing.T) { test.trace.replay(t, nearOrigin, test.limit) })
	}
}

// HDF5 requires the indices of a batch in order, and other readers sort them to save seeks.
func TestSortedSamplesFetchNoGaps(t *testing.T) {
	header := strided(4*kib, 4*kib, 4*kib)
	for _, test := range []struct {
		size  int64
		limit cost // a second miss in a chunk, or a large one, loads all of it
	}{
		{size: 4 * kib, limit: cost{trips: 270000, fetched: 40, requested: 1.01}},
		{size: 110 * kib, limit: cost{trips: 9600, fetched: 2.5, requested: 1.01}},
	} {
		t.Run(fmt.Sprint(test.size), func(t *testing.T) {
			sorted := samples(gib, test.size, test.size, 1)
			slices.SortFunc(sorted.reads, func(a, b traceRead) int { return cmp.Compare(a.off, b.off) })
			for _, tr := range []trace{sorted, header.then(sorted)} {
				tr.replay(t, farOrigin, test.limit)
			}
		})
	}
}
