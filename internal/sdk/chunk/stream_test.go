package chunk

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma/bufpool"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const mib = 1 << 20

var streamValue = sync.OnceValue(func() []byte { return randomBytes(3, 24*mib) })

// fakeReader serves streamValue after a delay and records the requests.
type fakeReader struct {
	t           *testing.T
	budget      *Budget
	manifest    layout.Manifest
	parallelism int

	mu       sync.Mutex
	source   source
	defers   func(chunk int64) bool // may be nil
	delay    time.Duration
	err      error
	requests []Range // one for each call
}

// withSource runs a test with a budget of which the given number of bytes is for cached data.
func withSource(t *testing.T, budget int, test func(*testing.T, *fakeReader)) {
	testutil.Bubble(t, func(t *testing.T) {
		m := layout.Manifest{Size: int64(len(streamValue())), ChunkSize: layout.ChunkSize}
		src := &fakeReader{t: t, budget: NewBudget(warmShare * budget), manifest: m, delay: time.Microsecond}
		t.Cleanup(func() {
			require.Zero(t, src.budget.Used())
			require.Zero(t, src.budget.members.Len())
		})
		test(t, src)
	})
}

func (f *fakeReader) Parallelism() int { return cmp.Or(f.parallelism, minRequests) }

func (*fakeReader) Buffers() *bufpool.Pool { return nil }

func (f *fakeReader) Read(ctx context.Context, ranges []Range) []Result {
	whole := ranges[0]
	whole.Dst = whole.Dst[:ranges[len(ranges)-1].end()-whole.Offset]
	f.mu.Lock()
	f.requests = append(f.requests, whole)
	results := slices.Repeat([]Result{{Err: f.err, source: f.source}}, len(ranges))
	delay := f.delay
	f.mu.Unlock()
	if results[0].source == fromOrigin && whole.onMiss != nil {
		whole.onMiss()
	}
	assert.LessOrEqual(f.t, f.budget.Used(), f.budget.limit)
	select {
	case <-time.After(delay):
	case <-ctx.Done():
		return slices.Repeat([]Result{{Err: ctx.Err()}}, len(ranges))
	}
	for i, rg := range ranges {
		results[i].deferred = rg.purpose == forPrefetch && f.defers != nil && f.defers(rg.Offset/layout.ChunkSize)
		if results[i].Err != nil {
			clear(rg.Dst)
		} else if !results[i].deferred {
			copy(rg.Dst, streamValue()[rg.Offset:])
		}
	}
	return results
}

func allChunks(int64) bool { return true }

func mostChunks(chunk int64) bool { return chunk%3 != 0 }

// set changes the reader's behavior.
func (f *fakeReader) set(change func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change()
}

// fetched returns the number of bytes requested so far.
func (f *fakeReader) fetched() (n int) {
	synctest.Wait()
	for _, rg := range f.requests {
		n += len(rg.Dst)
	}
	return n
}

func (f *fakeReader) open() *Stream {
	s := NewStream(f.t.Context(), f, f.budget, nil, &f.manifest)
	f.t.Cleanup(s.Close)
	return s
}

// scan reads [from, to) in steps of the given size and checks the data.
func (f *fakeReader) scan(s *Stream, from, to, step int) {
	p := make([]byte, step)
	for off := from; off < to; off += step {
		p = p[:min(step, to-off)]
		n, err := s.ReadAt(f.t.Context(), p, int64(off))
		assert.NoError(f.t, err)
		assert.True(f.t, bytes.Equal(streamValue()[off:][:len(p)], p[:n]), "wrong data at %d", off)
	}
}

// The rest of an announced read is fetched together with its first part, but only if that is a miss.
func TestExpect(t *testing.T) {
	const from, to, step = mib, 21 * mib, 4 * mib
	for source, atOnce := range map[source]int{fromOrigin: to - from, fromNodeMemory: step} {
		withSource(t, 32*mib, func(t *testing.T, src *fakeReader) {
			src.source = source
			src.manifest.InOrigin = true
			src.delay = time.Second
			s := src.open()
			s.Expect(to)
			src.scan(s, from, from+step, step)
			require.Equal(t, atOnce, src.fetched())

			began := time.Now()
			src.scan(s, from+step, to, step)
			require.Equal(t, source == fromOrigin, time.Since(began) == 0, "whether the rest has already arrived")
		})
	}
}

func TestDeferredBytesAreCopied(t *testing.T) {
	withSource(t, 32*mib, func(t *testing.T, src *fakeReader) {
		src.defers = mostChunks
		src.source = fromNodeMemory
		src.manifest.InOrigin = true // for prefetches of several chunks
		s := src.open()
		rng := rand.New(rand.NewPCG(1, 2))
		for pos := 0; pos < 21*mib; {
			end := pos + 1 + rng.IntN(mib)
			if rng.IntN(4) == 0 {
				var got bytes.Buffer
				end += 2 * mib
				_, err := s.WriteRange(&got, int64(pos), int64(end))
				require.NoError(t, err)
				require.True(t, bytes.Equal(streamValue()[pos:end], got.Bytes()), "wrong data at %d", pos)
			} else {
				src.scan(s, pos, end, 1+rng.IntN(200<<10))
			}
			pos = end + rng.IntN(2)*rng.IntN(1000)
		}
		synctest.Wait()
		require.True(t, slices.ContainsFunc(src.requests, func(rg Range) bool { return rg.purpose == forDeferredCopy }))
		for _, rg := range src.requests {
			if rg.purpose == forDeferredCopy {
				require.LessOrEqual(t, len(rg.Dst), layout.ChunkSize)
				require.True(t, mostChunks(rg.Offset/layout.ChunkSize), "the prefetch has copied the bytes at %d", rg.Offset)
			}
		}
	})
}

func TestBorrowedBytesOutliveStream(t *testing.T) {
	for name, defers := range map[string]func(int64) bool{"remote": nil, "partly in shared memory": mostChunks} {
		t.Run(name, func(t *testing.T) {
			withSource(t, 32*mib, func(t *testing.T, src *fakeReader) {
				src.defers = defers
				src.source = fromNodeMemory
				src.manifest.InOrigin = true // for prefetches of several chunks
				s := src.open()
				rng := rand.New(rand.NewPCG(1, 2))
				borrowed := map[int][]byte{}
				for pos := 0; pos < 20*mib; {
					size := 1 + rng.IntN(300<<10)
					data, release, err := s.Borrow(t.Context(), int64(pos), size)
					require.NoError(t, err)
					require.Len(t, data, size)
					t.Cleanup(release)
					borrowed[pos] = data
					pos += size
				}
				s.Close()
				require.NotZero(t, src.budget.Used(), "the bytes are still in the prefetches")
				src.scan(src.open(), 0, 20*mib, mib) // overwrites whatever has been freed
				for pos, data := range borrowed {
					require.True(t, bytes.HasPrefix(streamValue()[pos:], data), "wrong data at %d", pos)
				}
			})
		})
	}
}

func TestSharedMemoryIsNotReadAhead(t *testing.T) {
	withSource(t, 32*mib, func(t *testing.T, src *fakeReader) {
		src.source = fromSharedMemory
		s := src.open()
		src.scan(s, 0, 4*mib, minUnbuffered)
		require.Equal(t, 4*mib, src.fetched())

		src.set(func() { src.source = fromNode })
		src.scan(s, 4*mib, 4*mib+2*minUnbuffered, minUnbuffered)
		require.Greater(t, src.fetched(), 8*mib, "one miss opens the window")
	})
}

func TestDeferredCopyIsUnbufferedUnlessEvicted(t *testing.T) {
	const off, reads = 5 * layout.ChunkSize, 8
	for from, want := range map[source]int{fromSharedMemory: reads, fromOrigin: 2} {
		withSource(t, 32*mib, func(t *testing.T, src *fakeReader) {
			src.defers = allChunks
			src.source = fromNodeMemory
			s := src.open()
			src.scan(s, 0, off, minUnbuffered)
			src.set(func() {
				src.source = from
				src.requests = nil
			})
			src.scan(s, off, off+reads*minUnbuffered, minUnbuffered)
			synctest.Wait()
			copies := slices.DeleteFunc(src.requests, func(rg Range) bool { return rg.purpose == forPrefetch })
			require.Equal(t, want, len(copies))
		})
	}
}

// The kernel sends a mount the next read of a scan before the previous one is answered.
func TestConcurrentReadsShareWindow(t *testing.T) {
	withSource(t, 32*mib, func(t *testing.T, src *fakeReader) {
		const size, inFlight = 128 << 10, 4
		src.source = fromOrigin
		src.manifest.InOrigin = true
		src.delay = time.Second
		s := src.open()
		start := time.Now()
		for off := 0; off < len(streamValue()); off += inFlight * size {
			var wg sync.WaitGroup
			for i := range inFlight {
				wg.Go(func() { src.scan(s, off+i*size, off+(i+1)*size, size) })
				synctest.Wait()
			}
			wg.Wait()
		}
		require.Equal(t, len(streamValue()), src.fetched(), "every byte is fetched once")
		require.LessOrEqual(t, time.Since(start), 4*src.delay)
	})
}

func TestRandomReadsAreExact(t *testing.T) {
	withSource(t, 32*mib, func(t *testing.T, src *fakeReader) {
		s := src.open()
		for _, off := range []int{0, 5 * mib, mib, mib + 4096} {
			src.scan(s, off, off+2048, 2048)
		}
		require.Equal(t, 4*2048, src.fetched())
		require.Zero(t, src.budget.Used())
	})
}

func TestSamplesOfSeveralReadsAreExact(t *testing.T) {
	withSource(t, 32*mib, func(t *testing.T, src *fakeReader) {
		const read, sample = 128 << 10, 512 << 10
		src.source = fromOrigin
		s := src.open()
		for _, off := range []int{9 * mib, 2 * mib, 15 * mib} {
			src.scan(s, off, off+sample, read)
		}
		require.Equal(t, 3*sample, src.fetched())

		src.scan(s, 5*mib, 6*mib, read)
		require.Greater(t, src.fetched(), 3*sample+2*mib, "a scan can begin with a seek")
	})
}

func TestScansThatTakeTurnsAreNotRandom(t *testing.T) {
	const size, scans = 128 << 10, 8
	var d scanDetector
	for step := range int64(20) {
		for scan := range int64(scans) {
			p := d.observe((1+scan)<<30+step*size, size, 0)
			require.Equal(t, step == 0, p.access == accessRandom)
		}
	}
}

func TestOvertakenReadKeepsWindow(t *testing.T) {
	withSource(t, 32*mib, func(t *testing.T, src *fakeReader) {
		const size, late = 128 << 10, 4 * mib
		s := src.open()
		src.scan(s, 0, late, size)
		src.scan(s, late+size, late+2*mib, size)
		src.scan(s, late, late+size, size)
		src.scan(s, late+2*mib, len(streamValue()), size)
		require.Equal(t, len(streamValue())+size, src.fetched())
	})
}

func TestScanSurvivesDisorder(t *testing.T) {
	withSource(t, 32*mib, func(t *testing.T, src *fakeReader) {
		const size = 128 << 10
		s := src.open()
		for pos := 0; pos < 8*mib; pos += 2 * size {
			src.scan(s, pos+size, pos+2*size, size)
			src.scan(s, pos, pos+size, size)
		}
		synctest.Wait()
		for _, rg := range src.requests {
			require.True(t, rg.access == accessScan || rg.Offset < mib, "read at %d", rg.Offset)
		}

		src.requests = nil
		for pos := 20 * mib; pos > 0; pos -= mib {
			src.scan(s, pos, pos+size, size)
		}
		isScan := func(rg Range) bool { return rg.access == accessScan }
		require.False(t, slices.ContainsFunc(src.requests, isScan), "samples")
	})
}

func TestReadSpansSeveralWindows(t *testing.T) {
	withSource(t, 32*mib, func(t *testing.T, src *fakeReader) {
		src.parallelism = 2
		s := src.open()
		src.scan(s, 0, 2*mib, 256*kib)
		src.scan(s, 10*mib, 16*mib, 256*kib)
		before := src.fetched()
		ahead := before - 8*mib
		require.Equal(t, 2*src.parallelism, prefetches(s))

		src.scan(s, mib/2, 24*mib, 24*mib)
		require.LessOrEqual(t, src.fetched()-before, 24*mib-mib/2-ahead, "only the gaps are fetched")
	})
}

func TestWindowGrows(t *testing.T) {
	withSource(t, 32*mib, func(t *testing.T, src *fakeReader) {
		s := src.open()
		pos := 0
		for end := 16 << 10; end <= 2*mib; end *= 2 {
			src.scan(s, pos, end, 4096)
			pos = end
			require.GreaterOrEqual(t, src.fetched(), 2*end)
			require.LessOrEqual(t, src.fetched(), 4*end+2*minWindow)
		}
		src.scan(s, pos, len(streamValue()), 4096)
		require.Equal(t, len(streamValue()), src.fetched(), "every byte is fetched once")
		for _, rg := range src.requests {
			if rg.Offset > 4096 {
				require.Zero(t, src.manifest.SpanAt(rg.Offset).Offset%layout.BlockSize, "no block is fetched twice")
			}
		}
		require.Zero(t, src.budget.Used())
	})
}

func TestColdReadsCoverLatency(t *testing.T) {
	const latency, run = 100 * time.Millisecond, layout.RunChunks * layout.ChunkSize
	reads := map[string]func(*fakeReader, *Stream){
		"ReadAt": func(src *fakeReader, s *Stream) { src.scan(s, 0, len(streamValue()), 256<<10) },
		"WriteTo": func(src *fakeReader, s *Stream) {
			var out bytes.Buffer
			_, err := s.WriteRange(&out, 0, src.manifest.Size)
			require.NoError(src.t, err)
			require.True(src.t, bytes.Equal(streamValue(), out.Bytes()))
		},
	}
	for name, read := range reads {
		withSource(t, 32*mib, func(t *testing.T, src *fakeReader) {
			src.source = fromOrigin
			src.manifest.InOrigin = true
			src.delay = latency
			src.parallelism = 2
			start := time.Now()
			read(src, src.open())
			require.LessOrEqual(t, time.Since(start), 4*latency, "%s: two chunks at a time would take 12 round trips", name)
			require.Equal(t, len(streamValue()), src.fetched())
			runs := 0
			for _, rg := range src.requests {
				if len(rg.Dst) == run && rg.Offset%run == 0 {
					runs++
				}
			}
			require.GreaterOrEqual(t, runs, 4, name)
		})
	}
}

// Readers that keep pace with each other would otherwise all wait for the same node or two.
func TestWindowSpansSeveralOwners(t *testing.T) {
	withSource(t, 32*mib, func(t *testing.T, src *fakeReader) {
		src.manifest.InOrigin = true
		src.parallelism = 4
		_, err := src.open().WriteRange(writerFunc(func([]byte) (int, error) {
			require.GreaterOrEqual(t, src.fetched(), src.parallelism*layout.RunChunks*layout.ChunkSize, "one run per request")
			return 0, io.ErrClosedPipe
		}), 0, src.manifest.Size)
		require.ErrorIs(t, err, io.ErrClosedPipe)
	})
}

func TestLargeReadsBypassWindowIfResident(t *testing.T) {
	for from, resident := range map[source]bool{fromNode: false, fromNodeMemory: true} {
		withSource(t, 32*mib, func(t *testing.T, src *fakeReader) {
			src.source = from
			src.scan(src.open(), 0, 3*largeRead, largeRead)
			require.Equal(t, resident, src.fetched() == 3*largeRead)
			require.Equal(t, resident, len(src.requests) == 3)
		})
	}
}

func TestStreamsShareBudget(t *testing.T) {
	withSource(t, 4*mib, func(t *testing.T, src *fakeReader) {
		var streams []*Stream
		for range 8 {
			streams = append(streams, src.open())
		}
		const step = 64 << 10
		for off := 0; off < 2*mib; off += step {
			for _, s := range streams {
				src.scan(s, off, off+step, step)
			}
		}
		for _, s := range streams {
			require.NotZero(t, prefetches(s))
		}
		require.LessOrEqual(t, src.fetched(), 8*2*mib+4*mib, "no read-ahead is discarded")
	})
}

// prefetches returns the number of a stream's prefetches, which its idle timer may be dropping.
func prefetches(s *Stream) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.ahead.entries)
}

func TestIdleStreamsReturnMemory(t *testing.T) {
	withSource(t, 2*mib, func(t *testing.T, src *fakeReader) {
		first, second := src.open(), src.open()
		src.scan(first, 0, 4*mib, 64<<10)
		time.Sleep(releaseAfter / 2)
		require.Greater(t, src.budget.Used(), mib/2, "a pause alone costs nothing")

		src.scan(second, 0, 4*mib, 64<<10)
		require.Zero(t, prefetches(first))
		require.NotZero(t, prefetches(second))
		time.Sleep(releaseAfter + 1)
		require.Zero(t, src.budget.Used())
		src.scan(first, 4*mib, 5*mib, 64<<10)
	})
}

func TestLateIdleTimerKeepsReadAhead(t *testing.T) {
	withSource(t, 8*mib, func(t *testing.T, src *fakeReader) {
		s := src.open()
		s.take(0, src.manifest.Size, accessScan).release()
		s.idle.Reset(0) // as if it had fired just before the read ended
		time.Sleep(time.Millisecond)
		s.mu.Lock()
		defer s.mu.Unlock()
		require.False(t, s.ahead.empty())
	})
}

func TestWaitingStreamIsNotIdle(t *testing.T) {
	withSource(t, 8*mib, func(t *testing.T, src *fakeReader) {
		src.delay = 3 * releaseAfter
		n, err := src.open().WriteRange(io.Discard, 0, src.manifest.Size)
		require.NoError(t, err)
		require.EqualValues(t, n, src.fetched())
	})
}

type writerFunc func([]byte) (int, error)

func (f writerFunc) Write(p []byte) (int, error) { return f(p) }

func TestWriteRange(t *testing.T) {
	for _, budget := range []int{1, 32 * mib} {
		withSource(t, budget, func(t *testing.T, src *fakeReader) {
			var out bytes.Buffer
			n, err := src.open().WriteRange(writerFunc(func(p []byte) (int, error) {
				if out.Len() == 0 {
					time.Sleep(releaseAfter + 1)
					require.Zero(t, src.budget.Used(), "a blocked writer keeps no read-ahead")
				}
				return out.Write(p)
			}), 7, src.manifest.Size)
			require.NoError(t, err)
			require.EqualValues(t, out.Len(), n)
			require.True(t, bytes.Equal(streamValue()[7:], out.Bytes()))

			n, err = src.open().WriteRange(writerFunc(func([]byte) (int, error) { return 1, nil }), 0, src.manifest.Size)
			require.ErrorIs(t, err, io.ErrShortWrite)
			require.EqualValues(t, 1, n)
		})
	}
}

func TestWriteRangeReadsAheadOnceDataIsRemote(t *testing.T) {
	withSource(t, 32*mib, func(t *testing.T, src *fakeReader) {
		const first, localEnd = 4096, 3 * layout.ChunkSize
		src.source = fromSharedMemory
		s := src.open()
		src.scan(s, 0, first, first)
		var out bytes.Buffer
		_, err := s.WriteRange(writerFunc(func(p []byte) (int, error) {
			switch pos := first + out.Len() + len(p); {
			case pos <= localEnd:
				require.Equal(t, pos, src.fetched())
				if pos == localEnd {
					src.set(func() { src.source = fromNode })
				}
			case pos == localEnd+2*layout.ChunkSize:
				require.Greater(t, src.fetched(), pos)
			}
			return out.Write(p)
		}), first, src.manifest.Size)
		require.NoError(t, err)
		require.True(t, bytes.Equal(streamValue()[first:], out.Bytes()))
	})
}

func TestWriteRangeStopsAtEnd(t *testing.T) {
	for _, end := range []int{8, layout.ChunkSize, 5*mib + 3} {
		withSource(t, 32*mib, func(t *testing.T, src *fakeReader) {
			var out bytes.Buffer
			s := src.open()
			_, err := s.WriteRange(&out, 7, int64(end))
			require.NoError(t, err)
			require.True(t, bytes.Equal(streamValue()[7:end], out.Bytes()))
			require.Equal(t, end-7, src.fetched())

			src.scan(s, end, end+mib, 4096)
			out.Reset()
			_, err = s.WriteRange(&out, int64(end+mib), int64(end+mib+1)) // shorter than what was read ahead
			require.NoError(t, err)
			require.Equal(t, streamValue()[end+mib:][:1], out.Bytes())
		})
	}
}

func TestStreamSurvivesFailures(t *testing.T) {
	withSource(t, 32*mib, func(t *testing.T, src *fakeReader) {
		s, p := src.open(), make([]byte, 8*mib)
		src.scan(s, 0, mib, 4096)
		synctest.Wait()
		broken := errors.New("broken")
		src.set(func() { src.err = broken })
		n, err := s.ReadAt(t.Context(), p, mib)
		require.ErrorIs(t, err, broken)
		require.Positive(t, n)
		require.True(t, bytes.Equal(streamValue()[mib:][:n], p[:n]))

		src.set(func() { src.err = nil })
		src.scan(s, mib, 2*mib, 4096)
		synctest.Wait()
		src.set(func() { src.delay = time.Hour })
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err = s.ReadAt(ctx, p, 2*mib)
		require.ErrorIs(t, err, context.DeadlineExceeded)

		src.set(func() { src.delay = 0 })
		src.scan(s, 2*mib, 3*mib, 4096)
	})
}

func TestFailureBeforeAWindowFailsTheRead(t *testing.T) {
	withSource(t, 32*mib, func(t *testing.T, src *fakeReader) {
		const windowStart = 2 * mib
		s := src.open()
		src.scan(s, 0, windowStart, 256*kib)
		time.Sleep(time.Millisecond) // The prefetches finish.
		require.NotZero(t, prefetches(s))
		broken := errors.New("broken")
		src.set(func() { src.err = broken })

		n, err := s.ReadAt(t.Context(), make([]byte, windowStart+kib), 0)
		require.ErrorIs(t, err, broken)
		require.Zero(t, n)
	})
}

func TestFailedPrefetchIsNotBorrowed(t *testing.T) {
	withSource(t, 32*mib, func(t *testing.T, src *fakeReader) {
		const size = 4 * kib
		s := src.open()
		src.scan(s, 0, mib, size)
		synctest.Wait()
		broken := errors.New("broken")
		src.set(func() { src.err = broken })

		for pos := int64(mib); pos < src.manifest.Size; pos += size {
			data, release, err := s.Borrow(t.Context(), pos, size)
			if err != nil {
				require.ErrorIs(t, err, broken)
				return
			}
			isIntact := bytes.Equal(streamValue()[pos:][:size], data)
			release()
			require.True(t, isIntact, "wrong data at %d", pos)
		}
		t.Fatal("no read has failed")
	})
}

func TestCanceledReadKeepsWindows(t *testing.T) {
	withSource(t, 32*mib, func(t *testing.T, src *fakeReader) {
		s := src.open()
		src.scan(s, 0, 2*mib, 256*kib)
		before := prefetches(s)
		require.NotZero(t, before)
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		_, err := s.ReadAt(ctx, make([]byte, kib), 20*mib)
		require.ErrorIs(t, err, context.Canceled)
		require.Equal(t, before, prefetches(s))
	})
}

func TestScansThatTakeTurnsCopyOnce(t *testing.T) {
	withSource(t, 32*mib, func(t *testing.T, src *fakeReader) {
		const turn, length = 16 * kib, mib
		src.defers = allChunks
		src.source = fromNodeMemory
		src.parallelism = 2
		s := src.open()
		src.scan(s, 0, 2*mib, 256*kib)
		src.scan(s, 10*mib, 16*mib, 256*kib)
		before := src.fetched()
		for done := 0; done < length; done += turn {
			for _, start := range []int{2 * mib, 16 * mib} {
				src.scan(s, start+done, start+done+turn, turn/4)
			}
		}
		// Each scan prefetches and copies the two chunks that it touches.
		require.LessOrEqual(t, src.fetched()-before, 2*4*length)
	})
}

func TestFailedPrefetchDoesNotSurviveASeek(t *testing.T) {
	withSource(t, 32*mib, func(t *testing.T, src *fakeReader) {
		s := src.open()
		src.scan(s, 0, 2*mib, 4096)
		before := src.fetched()
		src.set(func() { src.err = errors.New("broken") })
		pos := 2 * mib
		for ; src.fetched() == before; pos += 4096 {
			src.scan(s, pos, pos+4096, 4096)
		}
		time.Sleep(time.Millisecond)
		src.set(func() { src.err = nil })
		src.scan(s, 24*mib-4096, 24*mib, 4096)
		src.scan(s, pos, 24*mib, 4096)
	})
}

func TestConcurrentStreams(t *testing.T) {
	seed := testutil.Seed(t)
	withSource(t, mib, func(t *testing.T, src *fakeReader) {
		src.defers = mostChunks
		src.source = fromNodeMemory
		streams := []*Stream{src.open(), src.open(), src.open()}
		var wg sync.WaitGroup
		for worker := range uint64(6) {
			wg.Go(func() {
				rng := rand.New(rand.NewPCG(seed, worker))
				off := 0
				for range 40 {
					off = []int{off, off + rng.IntN(block), rng.IntN(20 * mib)}[rng.IntN(3)] % (20 * mib)
					n := 1 + rng.IntN(mib/2)
					src.scan(streams[worker%3], off, off+n, 1000+rng.IntN(n))
					off += n
					time.Sleep(time.Duration(rng.IntN(3)) * yieldAfter)
				}
			})
		}
		wg.Wait()
	})
}
