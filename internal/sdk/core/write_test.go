package core

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func (f *fixture) onPutDo(do func(n *clienttest.Node, req *kvdv1.PutRequest) (*kvdv1.WriteResponse, error)) {
	f.Locked(func() { f.OnPut = do })
}

func TestPutDeleteConditions(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{Shards: 4}, netOptions{sync: true}, nil)
		ctx := ctxFor(t, time.Minute)
		k := []byte("a")
		v1, err := f.c.Put(ctx, k, []byte("1"))
		require.NoError(t, err)
		require.NotZero(t, v1)

		// The put response includes the location, so the first get hits the cache.
		s := f.during(func() { f.want(t, "a", "1") })
		require.EqualValues(t, 1, s.LocationHits)
		require.EqualValues(t, 0, s.BucketReads)

		_, err = f.c.Put(ctx, k, []byte("x"), IfAbsent())
		var conflict *kvd.ConflictError
		require.ErrorAs(t, err, &conflict)
		require.ErrorIs(t, err, kvd.ErrConflict)
		require.Equal(t, v1, conflict.Current)
		_, err = f.c.Put(ctx, k, []byte("x"), IfVersion(v1+100))
		require.ErrorIs(t, err, kvd.ErrConflict)
		v2, err := f.c.Put(ctx, k, []byte("2"), IfVersion(v1))
		require.NoError(t, err)
		require.Greater(t, v2, v1)
		f.want(t, "a", "2")

		_, err = f.c.Delete(ctx, k)
		require.NoError(t, err)
		f.wantAbsent(t, "a")
		_, err = f.c.Delete(ctx, k)
		require.ErrorIs(t, err, kvd.ErrNotFound)
		_, err = f.c.Put(ctx, k, nil)
		require.NoError(t, err)
		got, err := f.c.Get(ctx, k)
		require.NoError(t, err)
		require.NotNil(t, got.Data, "an empty value must not be nil")
		require.Empty(t, got.Data)
	})
}

func TestConcurrentWritersAndReaders(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{Shards: 4}, netOptions{}, nil)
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
					got, err := f.c.Get(ctx, k)
					if err != nil || string(got.Data) != want || got.Version != v {
						t.Errorf("get after put = %q version %d, %v; want %q version %d", got.Data, got.Version, err, want, v)
					}
				}
			})
		}
		wg.Wait()
	})
}

// A conflict error says that the key is immutable only if no precondition failed.
func TestImmutableConflict(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{Immutable: true}, netOptions{sync: true}, nil)
		f.Locked(func() {
			f.OnPut = func(*clienttest.Node, *kvdv1.PutRequest) (*kvdv1.WriteResponse, error) {
				return &kvdv1.WriteResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT, Version: 7}, nil
			}
		})
		_, err := f.c.Put(ctxFor(t, time.Minute), []byte("k"), []byte("v"))
		require.ErrorIs(t, err, kvd.ErrConflict)
		var conflict *kvd.ConflictError
		require.ErrorAs(t, err, &conflict)
		require.True(t, conflict.Immutable)
		_, err = f.c.Put(ctxFor(t, time.Minute), []byte("k"), []byte("v"), IfAbsent())
		require.ErrorIs(t, err, kvd.ErrConflict)
		require.ErrorAs(t, err, &conflict)
		require.False(t, conflict.Immutable)
	})
}

// The caller may reuse the value as soon as Put returns, even if the frame was queued.
func TestPutDoesNotRetainValue(t *testing.T) {
	f := start(t, clienttest.Options{}, netOptions{sync: true}, nil)
	var wg sync.WaitGroup
	for w := range 8 {
		wg.Go(func() {
			value := make([]byte, 16<<10) // large enough that some frames are queued
			for i := range 20 {
				ctx, cancel := context.WithTimeout(context.Background(), time.Duration(i%4+1)*time.Millisecond)
				_, _ = f.c.Put(ctx, fmt.Appendf(nil, "key %d", w), value)
				cancel()
				for j := range value {
					value[j]++
				}
			}
		})
	}
	wg.Wait()
	f.Locked(func() {
		for key, v := range f.Data {
			for _, b := range v.Value {
				require.Equal(t, v.Value[0], b, "%s is torn", key)
			}
		}
	})
}

// BenchmarkPut measures client and gRPC overhead against a node that does no work.
func BenchmarkPut(b *testing.B) {
	f := start(b, clienttest.Options{}, netOptions{sync: true}, nil)
	done := &kvdv1.WriteResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, Version: 1}
	f.onPutDo(func(*clienttest.Node, *kvdv1.PutRequest) (*kvdv1.WriteResponse, error) { return done, nil })
	ctx := context.Background()
	key, value := []byte("a"), make([]byte, 1024)
	b.ReportAllocs()
	for b.Loop() {
		if _, err := f.c.Put(ctx, key, value); err != nil {
			b.Fatal(err)
		}
	}
}
