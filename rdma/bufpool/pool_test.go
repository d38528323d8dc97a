package bufpool

import (
	"bytes"
	"log/slog"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A device is an initiator that can register a number of segments.
type device struct {
	rdma.Initiator
	rdma.Allocator
	capacity, registered, requests atomic.Int64
}

type sink struct {
	device *device
	bytes  []byte
}

func (d *device) AllocSink(size int) (rdma.Sink, error) {
	d.requests.Add(1)
	if d.registered.Load() >= d.capacity.Load() {
		return nil, rdma.ErrExhausted
	}
	d.registered.Add(1)
	return &sink{device: d, bytes: make([]byte, size)}, nil
}

func (s *sink) Bytes() []byte { return s.bytes }

func (s *sink) Free() error {
	clear(s.bytes)
	s.device.registered.Add(-1)
	return nil
}

// newPool returns a pool with a limit of the given number of segments, on a device that has more.
func newPool(t *testing.T, segments int) (*Pool, *device, *strings.Builder) {
	d := &device{}
	d.capacity.Store(1000)
	var log strings.Builder
	p := New(d, segments*SegmentBytes, slog.New(slog.NewTextHandler(&log, nil)))
	t.Cleanup(func() {
		p.Close()
		require.Zero(t, d.registered.Load(), "segments have leaked")
	})
	return p, d, &log
}

func TestBuffersAreExclusive(t *testing.T) {
	const limit, workers = 3, 8
	seed := testutil.Seed(t)
	testutil.Bubble(t, func(t *testing.T) {
		p, d, _ := newPool(t, limit)
		var wg sync.WaitGroup
		for worker := range uint64(workers) {
			wg.Go(func() {
				rng := rand.New(rand.NewPCG(seed, worker))
				mark := []byte{byte(1 + worker)}
				for range 100 {
					n := rng.IntN(2 * SegmentBytes >> rng.IntN(12))
					b := p.Get(n)
					copy(b.Bytes, bytes.Repeat(mark, n))
					time.Sleep(time.Duration(rng.Int64N(int64(3 * sweepInterval))))
					assert.Equal(t, n, bytes.Count(b.Bytes, mark))
					assert.LessOrEqual(t, d.registered.Load(), int64(limit))
					b.Free()
				}
			})
		}
		wg.Wait()
	})
}

func TestIdleMemoryIsFreed(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		p, d, _ := newPool(t, 8)
		require.Zero(t, d.requests.Load())
		burst := []Buffer{p.Get(SegmentBytes), p.Get(SegmentBytes), p.Get(SegmentBytes)}
		for _, b := range burst {
			b.Free()
		}
		for range 10 {
			time.Sleep(sweepInterval / 3)
			p.Get(1).Free()
		}
		require.EqualValues(t, len(burst), d.requests.Load(), "a segment in use is kept")
		require.EqualValues(t, 1, d.registered.Load())
		time.Sleep(3 * sweepInterval)
		require.Zero(t, d.registered.Load())
	})
}

func TestRefusal(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		p, d, log := newPool(t, 8)
		d.capacity.Store(1)
		defer p.Get(SegmentBytes).Free()
		for attempt := range 2 {
			for range 10 {
				b := p.Get(100)
				require.Len(t, b.Bytes, 100)
				b.Free()
			}
			require.EqualValues(t, 2+attempt, d.requests.Load())
			time.Sleep(sweepInterval)
		}
		require.ErrorIs(t, p.Refusal(), rdma.ErrExhausted)
		require.Equal(t, 1, strings.Count(log.String(), "level=WARN"))

		d.capacity.Store(2)
		b, ok := p.GetRegistered(100)
		require.True(t, ok)
		b.Free()
	})
}

func TestBufferOutlivesPool(t *testing.T) {
	p, d, _ := newPool(t, 8)
	b := p.Get(1)
	b.Bytes[0] = 1
	p.Get(SegmentBytes).Free()
	p.Close()
	require.EqualValues(t, 1, d.registered.Load())
	require.EqualValues(t, 1, b.Bytes[0])
	b.Free()
	_, ok := p.GetRegistered(1)
	require.False(t, ok)
}
