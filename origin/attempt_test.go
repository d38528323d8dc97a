package origin

import (
	"context"
	"fmt"
	"io"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/time/rate"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// scripted is a driver whose objects have one byte, and whose reads end as a function decides.
type scripted struct {
	Driver
	respond  atomic.Pointer[func(ctx context.Context, key string) error]
	requests atomic.Int64
}

func (d *scripted) set(respond func(ctx context.Context, key string) error) {
	d.respond.Store(&respond)
}

func (d *scripted) fail(err error) { d.set(func(context.Context, string) error { return err }) }

func (d *scripted) hang() {
	d.set(func(ctx context.Context, _ string) error {
		<-ctx.Done()
		return ctx.Err()
	})
}

func (d *scripted) Read(ctx context.Context, r Range) (Object, io.ReadCloser, error) {
	d.requests.Add(1)
	return Object{Key: r.Key, Size: 1}, io.NopCloser(strings.NewReader("x")), (*d.respond.Load())(ctx, r.Key)
}

func (*scripted) Close() error { return nil }

func (d *scripted) open(t *testing.T) *Origin {
	return open(t, Store{URL: "s3://b/", Open: func(string) (Driver, error) { return d, nil }}, "")
}

func withScripted(t *testing.T, test func(*testing.T, *scripted, *Origin)) {
	testutil.Bubble(t, func(t *testing.T) {
		d := &scripted{}
		test(t, d, d.open(t))
	})
}

func read(ctx context.Context, o *Origin, key string) error {
	return o.ReadAt(ctx, Object{Key: key, Size: 1}, make([]byte, 1), 0)
}

// timeRead returns how long a read takes to end with the given error.
func timeRead(t *testing.T, o *Origin, key string, want error) time.Duration {
	start := time.Now()
	assert.ErrorIs(t, read(t.Context(), o, key), want)
	return time.Since(start)
}

func TestOutage(t *testing.T) {
	withScripted(t, func(t *testing.T, d *scripted, o *Origin) {
		d.fail(ErrOverloaded)
		time.AfterFunc(time.Second, func() { d.fail(nil) })
		timeRead(t, o, "a", nil)
		require.Nil(t, o.Fault())

		d.fail(ErrOverloaded)
		require.InDelta(t, outageAfter, timeRead(t, o, "a", ErrUnavailable), 1.5*float64(maxBackoff))
		require.ErrorIs(t, o.Fault().Err, ErrOverloaded)
		before := d.requests.Load()
		require.Zero(t, timeRead(t, o, "b", ErrUnavailable))
		require.Equal(t, before, d.requests.Load())

		time.AfterFunc(time.Minute, func() { d.fail(nil) })
		require.NoError(t, read(WithRetryPolicy(t.Context(), func(time.Duration, error) bool { return true }), o, "a"))
		require.Nil(t, o.Fault())
		require.GreaterOrEqual(t, o.partitions.find("a").throttles[readRequest].limit, initialConcurrency)
	})
}

func TestProbeDoesNotStarveAPacedRetry(t *testing.T) {
	withScripted(t, func(t *testing.T, d *scripted, o *Origin) {
		d.set(func(context.Context, string) error {
			if d.requests.Load()%2 == 1 {
				return ErrOverloaded
			}
			return nil
		})
		const reads = 100
		for range reads {
			require.NoError(t, read(t.Context(), o, "a"))
		}
		require.EqualValues(t, 2*reads, d.requests.Load())
	})
}

func TestFaultEndsWithoutCallers(t *testing.T) {
	for _, cause := range []error{ErrUnavailable, ErrDenied, ErrMisconfigured} {
		withScripted(t, func(t *testing.T, d *scripted, o *Origin) {
			d.fail(cause)
			timeRead(t, o, "a", cause)
			time.Sleep(time.Minute)
			require.ErrorIs(t, o.Fault().Err, cause)
			d.fail(nil)
			time.Sleep(2 * idleProbeInterval)
			require.Nil(t, o.Fault())
		})
	}
}

func TestHungOrigin(t *testing.T) {
	withScripted(t, func(t *testing.T, d *scripted, o *Origin) {
		d.hang()
		var readers sync.WaitGroup
		for range 10 * initialConcurrency {
			readers.Go(func() { assert.Equal(t, readTimeout, timeRead(t, o, "a", ErrUnavailable)) })
		}
		time.Sleep(hungAfter)
		require.ErrorIs(t, o.Fault().Err, ErrStalled)
		readers.Wait()
		require.EqualValues(t, initialConcurrency, d.requests.Load())
	})
	// Callers that give up before the timeout must not hide it.
	withScripted(t, func(t *testing.T, d *scripted, o *Origin) {
		d.hang()
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		require.ErrorIs(t, read(ctx, o, "a"), context.DeadlineExceeded)
		time.Sleep(outageAfter)
		require.Zero(t, timeRead(t, o, "a", ErrUnavailable))
	})
}

func TestBadObjectDoesNotBlockOthers(t *testing.T) {
	withScripted(t, func(t *testing.T, d *scripted, o *Origin) {
		d.set(func(_ context.Context, key string) error { return map[string]error{"bad": ErrUnavailable}[key] })
		timeRead(t, o, "bad", ErrUnavailable)
		_ = read(t.Context(), o, "good")
		time.Sleep(2 * probeInterval)
		timeRead(t, o, "good", nil)
	})
}

func TestDeniedKeyIsNoFault(t *testing.T) {
	withScripted(t, func(t *testing.T, d *scripted, o *Origin) {
		d.set(func(_ context.Context, key string) error { return map[string]error{"private": ErrDenied}[key] })
		timeRead(t, o, "public", nil)
		timeRead(t, o, "private", ErrDenied)
		time.Sleep(time.Minute)
		require.Nil(t, o.Fault())

		d.fail(ErrDenied)
		timeRead(t, o, "private", ErrDenied)
		time.Sleep(time.Minute)
		require.NotNil(t, o.Fault())
	})
}

func TestPatientListingOutlastsSlowPage(t *testing.T) {
	withScripted(t, func(t *testing.T, _ *scripted, o *Origin) {
		ctx := WithRetryPolicy(t.Context(), func(failing time.Duration, _ error) bool { return failing < 10*time.Minute })
		_, err := o.requestPage(ctx, "", func(ctx context.Context) (Page, error) {
			syncutil.Sleep(ctx, 3*readTimeout)
			return Page{}, ctx.Err()
		})
		require.NoError(t, err)
	})
}

func TestPanicFailsOneRequest(t *testing.T) {
	withScripted(t, func(t *testing.T, d *scripted, o *Origin) {
		d.set(func(context.Context, string) error { panic("bug") })
		for range 2 * initialConcurrency {
			require.Contains(t, syncutil.PanicStack(read(t.Context(), o, "a")), "TestPanicFailsOneRequest")
		}
		time.Sleep(time.Minute) // the probes panic too
		d.fail(nil)
		timeRead(t, o, "a", nil)
	})
}

func TestPriorities(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		s := newShare(NewMemory(0))
		err := s.acquire(t.Context(), 1)
		require.NoError(t, err)
		var order []byte
		for _, p := range []Priority{Warm, ReadAhead, Demand} {
			for range 16 {
				go func() {
					_ = s.acquire(WithPriority(t.Context(), p), 1)
					order = append(order, "drw"[p])
					s.add(-1)
				}()
			}
		}
		synctest.Wait()
		s.add(-1)
		synctest.Wait()
		require.Equal(t, "dddrdddddddrdddw"+"dddrrrrrrrrrrrrw"+"rrwwwwwwwwwwwwww", string(order))
	})
}

func TestHungOriginsLeaveMemory(t *testing.T) {
	pool := NewMemory(64)
	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	for _, want := range []int64{32, 16, 8, 4, 2, 1, 1, 1} {
		s := newShare(pool)
		for err := error(nil); err == nil; {
			err = s.acquire(canceled, 1)
		}
		require.Equal(t, want, s.held)
	}
}

// simulate makes n reads through each of three nodes, 256 at a time, of an origin with a latency of
// 30 ms. It returns the rate of reads and the share of requests that were refused.
func simulate(t *testing.T, n int64, key func(int64) string, refuse func() bool) (perSecond, refused float64) {
	d := &scripted{}
	d.set(func(context.Context, string) error {
		refused := refuse()
		time.Sleep(30 * time.Millisecond)
		return map[bool]error{true: ErrOverloaded}[refused]
	})
	start := time.Now()
	var readers sync.WaitGroup
	for range 3 {
		o := d.open(t)
		var started atomic.Int64
		for range 256 {
			readers.Go(func() {
				for i := started.Add(1); i <= n; i = started.Add(1) {
					for read(t.Context(), o, key(i)) != nil {
						time.Sleep(time.Second)
					}
				}
			})
		}
	}
	readers.Wait()
	perSecond = float64(3*n) / time.Since(start).Seconds()
	refused = 1 - float64(3*n)/float64(d.requests.Load())
	t.Logf("%.0f reads/s, %.1f%% refused", perSecond, 100*refused)
	return perSecond, refused
}

func TestThrottleOfOneObject(t *testing.T) {
	testThrottle(t, func(int64) string { return "key" })
}

func TestThrottleOfManyObjects(t *testing.T) {
	testThrottle(t, func(i int64) string { return fmt.Sprintf("%d/%d", i%100, i) })
}

func testThrottle(t *testing.T, key func(int64) string) {
	t.Run("grows", func(t *testing.T) {
		testutil.Bubble(t, func(t *testing.T) {
			perSecond, _ := simulate(t, 3000, key, func() bool { return false })
			require.Greater(t, perSecond, 15_000.0)
		})
	})
	t.Run("finds a rate limit", func(t *testing.T) {
		testutil.Bubble(t, func(t *testing.T) {
			limiter := rate.NewLimiter(300, 30)
			perSecond, refused := simulate(t, 3000, key, func() bool { return !limiter.Allow() })
			// The backoff is random. A hundred runs gave 231 to 298 reads a second, and up to 6% refusals.
			require.Greater(t, perSecond, 180.0)
			require.Less(t, refused, 0.1)
		})
	})
	t.Run("is not starved by random refusals", func(t *testing.T) {
		testutil.Bubble(t, func(t *testing.T) {
			var requests atomic.Int64
			perSecond, _ := simulate(t, 10_000, key, func() bool { return requests.Add(1)%10 == 0 })
			require.Greater(t, perSecond, 1000.0)
		})
	})
}

// slowParts is a driver whose parts take four times as long as its other requests.
type slowParts struct{ scripted }

func (*slowParts) CreateUpload(context.Context, Write) (string, error) {
	time.Sleep(30 * time.Millisecond)
	return "id", nil
}

func (*slowParts) PutPart(context.Context, Upload, Part, *Payload) (string, error) {
	time.Sleep(120 * time.Millisecond)
	return "tag", nil
}

func TestTransferTimeIsNotTakenForQueueing(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		o := open(t, Store{URL: "s3://b/", Open: func(string) (Driver, error) { return &slowParts{}, nil }}, "")
		upload, err := o.CreateUpload(t.Context(), Write{Key: "k"})
		require.NoError(t, err)
		data := make([]byte, PartSize(0))
		const parts = 3 * maxConcurrency
		errs := make(chan error, parts)
		for i := range parts {
			go func() {
				_, err := o.PutPart(t.Context(), upload, Part{Number: i + 1}, data)
				errs <- err
			}()
		}
		for range parts {
			require.NoError(t, <-errs)
		}
		require.Equal(t, maxConcurrency, o.partitions.base.throttles[writeRequest].limit)
	})
}

// open returns the origin at a path in the store.
func open(t *testing.T, store Store, path string) *Origin {
	o, err := Open([]Store{store}, store.URL+path, NewMemory(1<<20))
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, o.Close()) })
	return o
}
