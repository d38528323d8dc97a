package lock

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/direct"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A host is a client without a cluster, whose requests take some time and can be made to fail.
type host struct {
	*BucketTable
	t        *testing.T
	requests atomic.Int64
	// fault, if set, serves the requests instead.
	fault atomic.Pointer[s3test.Route]
}

const latency = 20 * time.Millisecond

var lockedKey = []byte("dir/file")

func newHost(t *testing.T, bucket *s3test.Memory) *host {
	h := &host{t: t}
	route := func(ctx context.Context, r s3test.Request, serve func() error) error {
		h.requests.Add(1)
		time.Sleep(latency)
		if fault := h.fault.Load(); fault != nil {
			return (*fault)(ctx, r, serve)
		}
		return serve()
	}
	log := slog.New(slog.DiscardHandler)
	cfg := direct.Config{Timeout: time.Hour, Window: 1 << 20, Changed: func(string) {}, Logger: log}
	direct, err := direct.Open(bucket.Store("bucket", route), cfg)
	require.NoError(t, err)
	h.BucketTable = NewBucketTable(direct, log)
	t.Cleanup(func() {
		h.Close()
		require.NoError(t, direct.Close())
	})
	return h
}

func (h *host) setFault(fault s3test.Route) { h.fault.Store(&fault) }
func (h *host) heal()                       { h.fault.Store(nil) }

func (h *host) cutOff() {
	h.setFault(func(context.Context, s3test.Request, func() error) error {
		return origin.Answered(origin.ErrUnavailable)
	})
}

func (h *host) deny(ops ...s3test.Op) {
	h.setFault(func(_ context.Context, r s3test.Request, serve func() error) error {
		for _, op := range ops {
			if r.Op == op {
				return origin.ErrDenied
			}
		}
		return serve()
	})
}

func (h *host) set(mode kvdv1.LockMode) error { return h.Set(h.t.Context(), lockedKey, mode) }

// await asks for a lock until it gets it, as a mount does.
func (h *host) await(mode kvdv1.LockMode) error {
	for {
		if err := h.set(mode); !errors.Is(err, kvd.ErrLocked) {
			return err
		}
		time.Sleep(100 * time.Millisecond)
	}
}

// timeToLock returns how long await takes.
func (h *host) timeToLock(mode kvdv1.LockMode) time.Duration {
	began := time.Now()
	require.NoError(h.t, h.await(mode))
	return time.Since(began)
}

func (h *host) write(value string) error {
	s := h.origin.Create(h.t.Context(), origin.Write{Key: "data"}, direct.StreamOptions{})
	defer s.Abort()
	_, err := s.Write([]byte(value))
	if err == nil {
		_, err = s.Commit()
	}
	return err
}

func newBucket() *s3test.Memory {
	bucket := &s3test.Memory{}
	bucket.RecreateDeleted()
	return bucket
}

func withBucket(t *testing.T, test func(t *testing.T, bucket *s3test.Memory, a, b *host)) {
	testutil.Bubble(t, func(t *testing.T) {
		bucket := newBucket()
		test(t, bucket, newHost(t, bucket), newHost(t, bucket))
	})
}

func TestBucketLockModes(t *testing.T) {
	withBucket(t, func(t *testing.T, bucket *s3test.Memory, a, b *host) {
		require.NoError(t, a.set(exclusive))
		time.Sleep(10 * leaseDuration)
		require.ErrorIs(t, b.set(shared), kvd.ErrLocked)
		blocker, err := b.Blocker(t.Context(), lockedKey, shared)
		require.NoError(t, err)
		require.Equal(t, exclusive, blocker)
		require.NoError(t, b.Set(t.Context(), []byte("dir/other"), exclusive))
		require.NoError(t, b.Set(t.Context(), []byte("dir/other"), unlocked))

		require.NoError(t, a.set(shared))
		require.Less(t, b.timeToLock(shared), linger+handoverTime)
		for range 3 * leaseDuration / time.Second {
			require.ErrorIs(t, b.set(exclusive), kvd.ErrLocked)
			time.Sleep(time.Second)
		}
		require.NoError(t, a.set(unlocked))
		require.Less(t, b.timeToLock(exclusive), linger+handoverTime)
		require.NoError(t, b.set(unlocked))
		time.Sleep(2 * linger)
		require.Empty(t, bucket.Keys(""))
	})
}

func TestBucketLeaseOutlastsItsLock(t *testing.T) {
	withBucket(t, func(t *testing.T, _ *s3test.Memory, a, b *host) {
		transact := func() {
			for _, mode := range []kvdv1.LockMode{shared, exclusive, shared, unlocked} {
				assert.NoError(t, a.await(mode))
			}
			time.Sleep(10 * time.Millisecond)
		}
		transact()
		requests := a.requests.Load()
		state := a.State()
		for range 100 {
			transact()
		}
		require.Equal(t, requests, a.requests.Load())
		require.Equal(t, state, a.State())

		var done atomic.Bool
		var transactions sync.WaitGroup
		transactions.Go(func() {
			for !done.Load() {
				transact()
			}
		})
		require.Less(t, b.timeToLock(exclusive), 2*renewInterval, "a busy holder lets a waiter in")
		done.Store(true)
		require.NoError(t, b.set(unlocked))
		transactions.Wait()
		require.NoError(t, a.await(shared))
		require.Greater(t, a.State().Handovers, state.Handovers)
	})
}

func TestBucketHolderThatIsCutOffCannotWrite(t *testing.T) {
	for _, mode := range []kvdv1.LockMode{shared, exclusive} {
		withBucket(t, func(t *testing.T, bucket *s3test.Memory, a, b *host) {
			require.NoError(t, a.set(mode))
			a.cutOff()
			require.GreaterOrEqual(t, b.timeToLock(exclusive), leaseDuration)
			require.NoError(t, b.write("new"))
			a.heal()
			require.ErrorIs(t, a.write("stale"), kvd.ErrLockLost)
			require.Equal(t, "new", string(bucket.Contents("data")))
			require.ErrorIs(t, a.Set(t.Context(), []byte("other"), shared), kvd.ErrLockLost)

			require.ErrorIs(t, a.set(unlocked), kvd.ErrLockLost)
			require.EqualValues(t, 1, a.State().Losses)
			require.NoError(t, a.write("later"))
			require.NoError(t, b.set(unlocked))
		})
	}
}

func TestBucketHolderThatMayNotRenewCannotWrite(t *testing.T) {
	withBucket(t, func(t *testing.T, _ *s3test.Memory, a, _ *host) {
		require.NoError(t, a.set(exclusive))
		a.setFault(func(_ context.Context, r s3test.Request, serve func() error) error {
			if r.Op == s3test.OpPut && r.Key != "data" {
				return origin.ErrDenied
			}
			return serve()
		})
		time.Sleep(leaseValidity)
		require.ErrorIs(t, a.write("stale"), kvd.ErrLockLost)
	})
}

func TestOutageOfTheBucketEndsNoLock(t *testing.T) {
	withBucket(t, func(t *testing.T, _ *s3test.Memory, a, b *host) {
		require.NoError(t, a.set(exclusive))
		a.cutOff()
		time.AfterFunc(10*leaseDuration, a.heal)
		require.NoError(t, a.write("kept"))
		require.ErrorIs(t, b.set(exclusive), kvd.ErrLocked)
		require.NoError(t, a.set(unlocked))
	})
}

func isLeasePut(r s3test.Request) bool { return r.Op == s3test.OpPut && origin.IsLease(r.Key) }

func TestLateRenewalDoesNotRegainALock(t *testing.T) {
	for name, test := range map[string]struct {
		abandoned bool // the client gives up on the request, which arrives all the same
		repeated  bool // and its repetition succeeds before the client is cut off
	}{
		"confirmed late": {},
		"abandoned":      {abandoned: true},
		"repeated":       {abandoned: true, repeated: true},
	} {
		for _, mode := range []kvdv1.LockMode{shared, exclusive} {
			t.Run(fmt.Sprint(name, "/", mode), func(t *testing.T) {
				withBucket(t, func(t *testing.T, bucket *s3test.Memory, a, b *host) {
					require.NoError(t, a.set(mode))
					arrive := make(chan struct{})
					a.setFault(func(_ context.Context, r s3test.Request, serve func() error) error {
						if !isLeasePut(r) {
							return serve()
						}
						deliver := func() error {
							<-arrive
							return serve()
						}
						if !test.abandoned {
							return deliver()
						}
						go func() { _ = deliver() }()
						a.cutOff()
						if test.repeated {
							a.heal()
							time.AfterFunc(renewInterval/2, a.cutOff)
						}
						return origin.ErrUnavailable
					})
					require.NoError(t, b.await(exclusive))
					require.NoError(t, b.write("new"))
					require.NoError(t, b.set(unlocked))
					time.Sleep(2 * linger)
					close(arrive)
					time.Sleep(latency)
					a.heal()

					assert.ErrorIs(t, a.write("stale"), kvd.ErrLockLost)
					assert.ErrorIs(t, a.set(unlocked), kvd.ErrLockLost)
					time.Sleep(2 * linger)
					require.Equal(t, []string{"data"}, bucket.Keys(""))
					require.Equal(t, "new", string(bucket.Contents("data")))
				})
			})
		}
	}
}

// The rival revokes the lease between the holder's check of its object and the request that renews it.
func TestLeaseThatIsBeingRestoredExcludesOthers(t *testing.T) {
	withBucket(t, func(t *testing.T, _ *s3test.Memory, a, b *host) {
		require.NoError(t, a.set(exclusive))
		a.cutOff()
		require.ErrorIs(t, b.set(exclusive), kvd.ErrLocked)
		time.Sleep(2 * leaseDuration)
		rival := make(chan error, 1)
		a.setFault(func(_ context.Context, r s3test.Request, serve func() error) error {
			if isLeasePut(r) && r.Key == origin.LeaseKey(string(lockedKey)) {
				a.heal()
				rival <- b.set(exclusive)
			}
			return serve()
		})
		require.ErrorIs(t, <-rival, kvd.ErrLocked)
		require.NoError(t, a.write("kept"))
		require.NoError(t, a.set(unlocked))
	})
}

func TestSharedLockFailsWithoutALeaseWhereTheHostMayWrite(t *testing.T) {
	for _, refusal := range []error{origin.ErrDenied, origin.ErrFull, origin.ErrInvalidKey} {
		withBucket(t, func(t *testing.T, _ *s3test.Memory, a, _ *host) {
			a.setFault(func(_ context.Context, r s3test.Request, serve func() error) error {
				if isLeasePut(r) {
					return refusal
				}
				return serve()
			})
			require.ErrorContains(t, a.set(shared), refusal.Error())
		})
	}
}

func TestCallerIsPatientWithAnAbandonedLease(t *testing.T) {
	withBucket(t, func(t *testing.T, bucket *s3test.Memory, a, b *host) {
		require.NoError(t, a.set(exclusive))
		a.cutOff()
		time.Sleep(time.Minute)
		leased, ok := errors.AsType[*LeasedError](b.set(shared))
		require.True(t, ok)
		require.Less(t, b.timeToLock(shared), leased.Patience)

		b.cutOff()
		sweeper := newHost(t, bucket)
		require.NoError(t, sweeper.Set(t.Context(), []byte("dir/held"), exclusive))
		sweeper.RevokeAbandoned([]byte("dir/"))
		time.Sleep(2 * leaseDuration)
		require.Equal(t, []string{origin.LeaseKey("dir/held")}, bucket.Keys(""))
	})
}

func TestBucketLocksOfRestrictedRoles(t *testing.T) {
	withBucket(t, func(t *testing.T, _ *s3test.Memory, a, b *host) {
		a.deny(s3test.OpDelete)
		for _, h := range []*host{a, b, a, a} {
			require.Less(t, h.timeToLock(exclusive), linger+handoverTime)
			require.NoError(t, h.set(unlocked))
		}
		time.Sleep(2 * linger)

		b.deny(s3test.OpPut, s3test.OpDelete)
		require.NoError(t, b.set(shared))
		err := b.set(exclusive)
		require.Error(t, err)
		require.NotErrorIs(t, err, kvd.ErrLocked)
	})
}

// Hosts lock one key in random modes, while their requests are slow, fail, arrive late or lose their responses, and
// while they are cut off. A writer whose lock lasts until its unlock must have been alone.
func TestBucketLocksExcludeEachOther(t *testing.T) {
	seed := testutil.Seed(t)
	testutil.Bubble(t, func(t *testing.T) {
		const hosts, rounds = 4, 60
		bucket := newBucket()
		var writes, confirmedWrites atomic.Int64
		var job, inFlight sync.WaitGroup
		t.Cleanup(inFlight.Wait) // after the hosts have been closed
		for i := range uint64(hosts) {
			h := newHost(t, bucket)
			r := rand.New(rand.NewPCG(seed, i))
			flaky := flakyRoute(rand.New(rand.NewPCG(seed, hosts+i)), &inFlight)
			h.setFault(flaky)
			job.Go(func() {
				for round := range rounds {
					mode := []kvdv1.LockMode{shared, exclusive}[r.IntN(2)]
					if !assert.NoError(t, h.await(mode)) {
						return
					}
					want := writes.Load()
					if r.IntN(10) == 0 {
						h.cutOff()
						time.Sleep(time.Duration(r.Int64N(int64(3 * leaseDuration))))
						h.setFault(flaky)
					}
					if r.IntN(5) == 0 {
						time.Sleep(time.Duration(r.Int64N(int64(3 * leaseDuration))))
					}
					if mode == exclusive && h.write(fmt.Sprint(i, round)) == nil {
						writes.Add(1)
						want++
					}
					if mode == exclusive && r.IntN(2) == 0 {
						_ = h.set(shared) // the unlock reports a loss too
					}
					time.Sleep(time.Duration(r.Int64N(int64(2 * linger))))
					got := writes.Load()
					if h.set(unlocked) == nil {
						assert.Equal(t, want, got, "another host wrote while this one had the lock")
						confirmedWrites.Add(int64(mode - shared))
					}
					time.Sleep(time.Duration(r.Int64N(int64(2 * linger))))
				}
			})
		}
		job.Wait()
		require.Greater(t, confirmedWrites.Load(), int64(hosts*rounds/4))
	})
}

// flakyRoute delays requests, and loses some of those for lease objects or their responses. It holds others back for
// longer than a lease lasts, either while their sender waits or, counted by inFlight, after it has given up.
func flakyRoute(r *rand.Rand, inFlight *sync.WaitGroup) s3test.Route {
	var mu sync.Mutex
	return func(_ context.Context, request s3test.Request, serve func() error) error {
		mu.Lock()
		delay := time.Duration(r.Int64N(int64(10 * latency)))
		fate := r.IntN(30)
		lateness := time.Duration(r.Int64N(int64(2 * leaseDuration)))
		mu.Unlock()
		time.Sleep(delay)
		switch {
		case !strings.Contains(request.Key, "lease"):
		case fate == 0:
			return origin.ErrUnavailable
		case fate == 1:
			_ = serve()
			return origin.ErrUnavailable
		case fate == 2 && isLeasePut(request):
			time.Sleep(lateness)
		case fate == 3 && isLeasePut(request):
			inFlight.Go(func() {
				time.Sleep(lateness)
				_ = serve()
			})
			return origin.ErrUnavailable
		}
		return serve()
	}
}
