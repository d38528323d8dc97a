package client

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

func ctxFor(t testing.TB, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), d)
	t.Cleanup(cancel)
	return ctx
}

func (f *fixture) onPutDo(do func(n *fakeNode, req *kvdv1.PutRequest) (*kvdv1.WriteResponse, error)) {
	f.locked(func() { f.onPut = do })
}

func TestPutDeleteConditions(t *testing.T) {
	f := start(t, fakeOptions{shards: 4}, netOptions{sync: true}, nil)
	ctx := ctxFor(t, time.Minute)
	k := []byte("a")
	v1, err := f.c.Put(ctx, k, []byte("1"))
	require.NoError(t, err)
	require.NotZero(t, v1)

	// The put response includes the location, so the first get hits the cache.
	s := f.during(func() { f.want(t, "a", "1") })
	require.EqualValues(t, 1, s.CacheHits)
	require.EqualValues(t, 0, s.BucketReads)

	_, err = f.c.Put(ctx, k, []byte("x"), IfAbsent())
	var conflict *ConflictError
	require.ErrorAs(t, err, &conflict)
	require.ErrorIs(t, err, ErrConflict)
	require.Equal(t, v1, conflict.Current)
	_, err = f.c.Put(ctx, k, []byte("x"), IfVersion(v1+100))
	require.ErrorIs(t, err, ErrConflict)
	v2, err := f.c.Put(ctx, k, []byte("2"), IfVersion(v1))
	require.NoError(t, err)
	require.Greater(t, v2, v1)
	f.want(t, "a", "2")

	_, err = f.c.Delete(ctx, k)
	require.NoError(t, err)
	f.wantAbsent(t, "a")
	_, err = f.c.Delete(ctx, k)
	require.ErrorIs(t, err, ErrNotFound)
	_, err = f.c.Put(ctx, k, nil)
	require.NoError(t, err)
	got, err := f.c.Get(ctx, k)
	require.NoError(t, err)
	require.NotNil(t, got.Data, "an empty value must not be nil")
	require.Empty(t, got.Data)
}

func TestInvalidRequests(t *testing.T) {
	f := start(t, fakeOptions{}, netOptions{sync: true}, nil)
	ctx := ctxFor(t, time.Minute)
	for name, call := range map[string]func() error{
		"empty key":      func() error { _, err := f.c.Get(ctx, nil); return err },
		"long key":       func() error { _, err := f.c.Get(ctx, make([]byte, 4097)); return err },
		"put empty key":  func() error { _, err := f.c.Put(ctx, nil, nil); return err },
		"large value":    func() error { _, err := f.c.Put(ctx, []byte("k"), make([]byte, 1<<20+1)); return err },
		"negative TTL":   func() error { _, err := f.c.Put(ctx, []byte("k"), nil, TTL(-1)); return err },
		"contradiction":  func() error { _, err := f.c.Put(ctx, []byte("k"), nil, IfAbsent(), IfVersion(3)); return err },
		"delete absent":  func() error { _, err := f.c.Delete(ctx, []byte("k"), IfAbsent()); return err },
		"many empty key": func() error { return f.c.GetMany(ctx, [][]byte{nil})[0].Err },
	} {
		err := call()
		require.ErrorIs(t, err, ErrInvalid, name)
		require.NotContains(t, err.Error(), "\n")
	}
}

// A write whose response is lost is retried with the same stamp and applied once.
func TestWriteResponseLost(t *testing.T) {
	f := start(t, fakeOptions{}, netOptions{sync: true}, nil)
	lost := 0
	var stamps []string
	f.locked(func() {
		f.afterPut = func(_ *fakeNode, req *kvdv1.PutRequest) error {
			stamps = append(stamps, req.GetWriter().String())
			if lost++; lost == 1 {
				return status.Error(codes.Unavailable, "transport is closing")
			}
			return nil
		}
	})
	v, err := f.c.Put(ctxFor(t, time.Minute), []byte("a"), []byte("1"), IfAbsent())
	require.NoError(t, err, "the retry must not conflict with the first attempt")
	require.Len(t, stamps, 2)
	require.Equal(t, stamps[0], stamps[1])
	got, err := f.c.Get(context.Background(), []byte("a"))
	require.NoError(t, err)
	require.Equal(t, v, got.Version, "applied once")
	require.EqualValues(t, 1, f.c.Stats().WriteRetries)
}

func TestWriteOutcomes(t *testing.T) {
	outcomeUnknown := failWith(codes.Unknown, &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN})
	notReady := failWith(codes.Unavailable, &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_NOT_READY})
	expired := &kvdv1.WriteResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_WRITER_EXPIRED}
	for _, c := range []struct {
		name     string
		respond  func(try int) (*kvdv1.WriteResponse, error) // (nil, nil) applies the write
		opts     []WriteOption
		err      error // expected error
		tries    int   // expected attempts, or zero to skip the check
		not      error
		mayBeOut bool
	}{
		{name: "unknown forever", respond: func(int) (*kvdv1.WriteResponse, error) { return nil, outcomeUnknown }, err: ErrOutcomeUnknown, not: ErrUnavailable},
		{name: "unknown, then applied", respond: func(try int) (*kvdv1.WriteResponse, error) {
			if try == 1 {
				return nil, outcomeUnknown
			}
			return nil, nil
		}},
		{name: "not ready forever", respond: func(int) (*kvdv1.WriteResponse, error) { return nil, notReady }, err: ErrUnavailable, not: ErrOutcomeUnknown, mayBeOut: true},
		{name: "lost forever", respond: func(int) (*kvdv1.WriteResponse, error) {
			return nil, status.Error(codes.Unavailable, "transport is closing")
		}, err: ErrOutcomeUnknown, not: ErrUnavailable},
		{name: "lost, without a writer", respond: func(int) (*kvdv1.WriteResponse, error) {
			return nil, status.Error(codes.Unavailable, "transport is closing")
		}, opts: []WriteOption{NoWriter()}, err: ErrOutcomeUnknown, tries: 1},
		{name: "without a writer", respond: func(int) (*kvdv1.WriteResponse, error) { return nil, nil }, opts: []WriteOption{NoWriter()}},
		{name: "writer expired on first attempt", respond: func(try int) (*kvdv1.WriteResponse, error) {
			if try == 1 {
				return expired, nil
			}
			return nil, nil
		}},
		{name: "writer expired on a retry", respond: func(try int) (*kvdv1.WriteResponse, error) {
			if try == 1 {
				return nil, outcomeUnknown
			}
			return expired, nil
		}, err: ErrOutcomeUnknown, tries: 2},
		{name: "exhausted", respond: func(int) (*kvdv1.WriteResponse, error) {
			return nil, failWith(codes.ResourceExhausted, &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_EXHAUSTED})
		}, err: ErrExhausted, not: ErrOutcomeUnknown},
		{name: "exhausted after an ambiguous attempt", respond: func(try int) (*kvdv1.WriteResponse, error) {
			if try == 1 {
				return nil, outcomeUnknown
			}
			return nil, failWith(codes.ResourceExhausted, &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_EXHAUSTED})
		}, err: ErrOutcomeUnknown},
		{name: "read only", respond: func(int) (*kvdv1.WriteResponse, error) {
			return nil, failWith(codes.Unavailable, &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_READ_ONLY})
		}, err: ErrReadOnly},
		{name: "denied", respond: func(int) (*kvdv1.WriteResponse, error) {
			return nil, failWith(codes.PermissionDenied, &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_DENIED})
		}, err: ErrDenied},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := start(t, fakeOptions{}, netOptions{sync: true}, nil)
			try := 0
			f.onPutDo(func(*fakeNode, *kvdv1.PutRequest) (*kvdv1.WriteResponse, error) {
				try++
				return c.respond(try)
			})
			put := func() error {
				limit := time.Minute
				if strings.HasSuffix(c.name, "for ever") {
					limit = time.Second // it is tried until then
				}
				_, err := f.c.Put(ctxFor(t, limit), []byte("a"), []byte("1"), c.opts...)
				return err
			}
			err := put()
			for again := 0; c.mayBeOut && errors.Is(err, ErrOutcomeUnknown) && again < 10; again++ {
				err = put() // on a busy machine a try may be cut off, but not each time
			}
			if c.tries > 0 {
				f.locked(func() { require.Equal(t, c.tries, try) })
			}
			if c.err == nil {
				require.NoError(t, err)
				f.want(t, "a", "1")
				return
			}
			require.ErrorIs(t, err, c.err)
			if c.not != nil {
				require.NotErrorIs(t, err, c.not)
			}
			require.NotContains(t, err.Error(), "\n")
		})
	}
}

// Writes follow leader changes, whether the old leader redirects them or is dead.
func TestFollowsLeader(t *testing.T) {
	f := start(t, fakeOptions{}, netOptions{sync: true}, nil)
	ctx := ctxFor(t, time.Minute)
	_, err := f.c.Put(ctx, []byte("a"), []byte("1"))
	require.NoError(t, err)
	f.locked(func() { f.elect(1, 2, 6) })
	_, err = f.c.Put(ctx, []byte("a"), []byte("2"))
	require.NoError(t, err)
	f.want(t, "a", "2")
	f.nodes[1].kill()
	f.locked(func() { f.elect(1, 3, 7) })
	_, err = f.c.Put(ctx, []byte("a"), []byte("3"))
	require.NoError(t, err)
	f.want(t, "a", "3")
}

// Canceling an in-flight write makes its outcome unknown.
func TestCanceledWrite(t *testing.T) {
	f := start(t, fakeOptions{}, netOptions{sync: true}, nil)
	arrived := make(chan struct{})
	release := make(chan struct{})
	f.onPutDo(func(n *fakeNode, _ *kvdv1.PutRequest) (*kvdv1.WriteResponse, error) {
		n.c.mu.Unlock()
		close(arrived)
		<-release
		n.c.mu.Lock()
		return nil, nil
	})
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() {
		_, err := f.c.Put(ctx, []byte("a"), []byte("1"))
		done <- err
	}()
	<-arrived
	cancel()
	err := <-done
	close(release)
	require.ErrorIs(t, err, ErrOutcomeUnknown)
	require.ErrorIs(t, err, context.Canceled)
}

func TestConcurrentWritersAndReaders(t *testing.T) {
	f := start(t, fakeOptions{shards: 4}, netOptions{}, nil)
	ctx := ctxFor(t, time.Minute)
	var wg sync.WaitGroup
	for w := range 8 {
		wg.Go(func() {
			k := []byte(fmt.Sprint("key ", w))
			for i := range 50 {
				want := fmt.Sprint(i)
				v, err := f.c.Put(ctx, k, []byte(want))
				if err != nil {
					t.Error(err)
					return
				}
				for _, l := range []Consistency{Linearizable, Session} {
					got, err := f.c.Get(ctx, k, WithConsistency(l))
					if err != nil || string(got.Data) != want || got.Version != v {
						t.Errorf("%v get after put = %q version %d, %v; want %q version %d", l, got.Data, got.Version, err, want, v)
					}
				}
			}
		})
	}
	wg.Wait()
}

func TestList(t *testing.T) {
	f := start(t, fakeOptions{shards: 8}, netOptions{sync: true}, nil)
	ctx := ctxFor(t, time.Minute)
	for i := range 100 {
		f.put(fmt.Sprintf("a/%03d", i), fmt.Sprint(i))
	}
	f.put("b", "x")
	list := func(prefix string, opts ...ListOption) (keys []string) {
		for it, err := range f.c.List(ctx, []byte(prefix), opts...) {
			require.NoError(t, err)
			keys = append(keys, string(it.Key))
		}
		return keys
	}
	all := list("a/", PageSize(3))
	require.Len(t, all, 100)
	for i, k := range all {
		require.Equal(t, fmt.Sprintf("a/%03d", i), k)
	}
	require.Len(t, list(""), 101)
	// A page containing only expired keys does not end the listing.
	f.locked(func() {
		for i := range 20 {
			f.data[fmt.Sprintf("a/050-%02d", i)] = fakeValue{version: 1, expiry: 1}
		}
	})
	require.Equal(t, all, list("a/", PageSize(3)))
	require.Equal(t, all[41:46], list("a/", StartAfter([]byte("a/040")), Limit(5)))
	require.Empty(t, list("zzz"))
	for it, err := range f.c.List(ctx, []byte("a/"), KeysOnly()) {
		require.NoError(t, err)
		require.Nil(t, it.Value)
		require.NotZero(t, it.Size)
		break // stopping early must be safe
	}
	for id := range f.nodes {
		f.locked(func() { f.nodes[id].partitioned = true })
	}
	var last error
	for _, err := range f.c.List(ctxFor(t, 200*time.Millisecond), []byte("a/")) {
		last = err
	}
	require.True(t, isTimeout(last), "%v", last)

	// A Stale listing works without a leader.
	require.Equal(t, all, list("a/", PageSize(3), ListConsistency(Stale)))
	require.NoError(t, f.c.Close())
	for _, err := range f.c.List(ctx, nil, ListConsistency(Stale)) {
		require.ErrorIs(t, err, ErrClosed)
	}
}

// A conflict mentions immutability only if the write had no precondition.
func TestImmutableConflict(t *testing.T) {
	f := start(t, fakeOptions{immutable: true}, netOptions{sync: true}, nil)
	f.locked(func() {
		f.onPut = func(*fakeNode, *kvdv1.PutRequest) (*kvdv1.WriteResponse, error) {
			return &kvdv1.WriteResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT, Version: 7}, nil
		}
	})
	_, err := f.c.Put(ctxFor(t, time.Minute), []byte("k"), []byte("v"))
	require.ErrorIs(t, err, ErrConflict)
	require.Contains(t, err.Error(), "immutable")
	_, err = f.c.Put(ctxFor(t, time.Minute), []byte("k"), []byte("v"), IfAbsent())
	require.ErrorIs(t, err, ErrConflict)
	require.NotContains(t, err.Error(), "immutable")
}

func TestErrors(t *testing.T) {
	require.True(t, strings.Contains((&ConflictError{}).Error(), "absent"))
	require.True(t, Retryable(fmt.Errorf("x: %w", ErrReadOnly)))
	require.False(t, Retryable(ErrOutcomeUnknown))
}
