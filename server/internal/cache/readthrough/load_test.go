package readthrough

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/dirstore"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// hookedDestination caches nothing. It records its buffers, and calls a hook at each step of a load.
type hookedDestination struct {
	hook func(step string)

	mu      sync.Mutex
	buffers []*buffer
}

func (d *hookedDestination) cached(context.Context, *chunk) bool {
	d.hook("cached")
	return false
}

func (d *hookedDestination) newBuffer(size int) *buffer {
	d.hook("newBuffer")
	d.mu.Lock()
	defer d.mu.Unlock()
	b := newBuffer(make([]byte, size))
	d.buffers = append(d.buffers, b)
	return b
}

func (d *hookedDestination) keep(context.Context, *chunk, []byte) { d.hook("keep") }

func (*hookedDestination) deliver(_ *chunk, b blocks) { b.buf.release() }

func (*hookedDestination) deliverRange(*chunk, []byte) {}

// buffersInUse returns the number of buffers that have not been freed.
func (d *hookedDestination) buffersInUse() (n int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, b := range d.buffers {
		if b.refs.Load() != 0 {
			n++
		}
	}
	return n
}

// loadFixture is a store without tiers, whose origin has one object of eight chunks and may have
// two of them in flight.
type loadFixture struct {
	t      *testing.T
	store  *store
	object origin.Object
}

func newLoadFixture(t *testing.T) *loadFixture {
	dir := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(dir, "key"), make([]byte, 8*layout.ChunkSize), 0o600))
	o, err := origin.Open([]origin.Store{dirstore.New(dir)}, "file://"+dir+"/", origin.NewMemory(4*layout.ChunkSize))
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, o.Close()) })
	object, err := o.Stat(t.Context(), "key")
	require.NoError(t, err)
	counts := newMetrics(prometheus.NewRegistry()).forNamespace("data")
	return &loadFixture{
		t, &store{caching: lifecycle.NewGate(), origin: &meteredOrigin{o, counts, slog.New(slog.DiscardHandler)}}, object,
	}
}

// load loads some chunks of the object, and returns the number that were answered with data.
func (f *loadFixture) load(d destination, indexes ...int64) int {
	var chunks []*chunk
	for _, i := range indexes {
		c := &chunk{}
		f.store.identify(c, &kvdv1.FetchRequest_Chunk{
			Key:     []byte("key"),
			Version: []byte(f.object.Version),
			Size:    f.object.Size,
			Index:   i,
		})
		chunks = append(chunks, c)
	}
	var loaded atomic.Int64
	f.store.load(f.t.Context(), chunks, d, func(c *chunk) {
		if c.result.GetError() == nil {
			loaded.Add(1)
		}
	})
	return int(loaded.Load())
}

func TestLoadsWaitForSlowTiers(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newLoadFixture(t)
		resume := make(chan struct{})
		d := &hookedDestination{hook: func(step string) {
			if step == "keep" {
				<-resume
			}
		}}
		var loads sync.WaitGroup
		for i := range int64(8) {
			loads.Go(func() { f.load(d, i) })
		}
		synctest.Wait()
		waiting := d.buffersInUse()
		close(resume)
		loads.Wait()
		require.Equal(t, 2, waiting, "chunks that wait for a tier count toward the origin's memory")
		require.Zero(t, d.buffersInUse())
	})
}

func TestGracePeriod(t *testing.T) {
	for transferring, want := range map[bool]time.Duration{false: 0, true: gracePeriod} {
		testutil.Bubble(t, func(t *testing.T) {
			caller, giveUp := context.WithCancel(t.Context())
			request, answered, cancel := withGracePeriod(caller)
			defer cancel()
			if transferring {
				answered()
			}
			began := time.Now()
			giveUp()
			<-request.Done()
			require.Equal(t, want, time.Since(began))
		})
	}
}

func TestPanicEndsFlights(t *testing.T) {
	for _, failing := range []string{"cached", "keep"} {
		t.Run(failing, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				f := newLoadFixture(t)
				buggy := &hookedDestination{hook: func(step string) {
					if step == failing {
						panic("bug")
					}
				}}
				require.Panics(t, func() { f.load(buggy, 0, 1) })
				require.Zero(t, buggy.buffersInUse())
				require.Equal(t, 2, f.load(&hookedDestination{hook: func(string) {}}, 0, 1))
			})
		})
	}
}

func TestSubstituteReadsNoGaps(t *testing.T) {
	const size = layout.ChunkSize
	chunks := []*chunk{
		{index: 0, size: size, skip: size - 1, length: 1, substitute: true},
		{index: 1, size: size, length: 1, substitute: true},
		{index: 2, size: size, skip: size - 1, length: 1, substitute: true},
		{index: 3, size: size, length: 1},
	}
	require.Equal(t, [][]*chunk{chunks[:2], chunks[2:3], chunks[3:]}, splitRuns(chunks))
}

func TestRunsFitIntoOneRequest(t *testing.T) {
	var chunks []*chunk
	for index := range int64(2*layout.RunChunks + 1) {
		chunks = append(chunks, &chunk{index: index, size: layout.ChunkSize, length: 1})
	}
	var lengths []int
	for _, run := range splitRuns(chunks) {
		lengths = append(lengths, len(run))
	}
	require.Equal(t, []int{layout.RunChunks, layout.RunChunks, 1}, lengths)
}
