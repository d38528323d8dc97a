package core

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestClosedClient(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{}, nil)
		f.Put(theKey, "1")
		require.NoError(t, f.c.Close())
		require.NoError(t, f.c.Close())
		_, err := f.c.Get(context.Background(), []byte(theKey))
		require.ErrorIs(t, err, kvd.ErrClosed)
		_, err = f.c.Put(context.Background(), []byte(theKey), nil)
		require.ErrorIs(t, err, kvd.ErrClosed)
		require.ErrorIs(t, f.c.GetMany(context.Background(), Items([]byte(theKey)), nil)[0].Err, kvd.ErrClosed)
	})
}

// A get whose context is done fails even if it could be served from shared memory.
func TestEndedContext(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{sync: true}, nil)
		f.Put(theKey, "1")
		f.want(t, theKey, "1") // caches the location
		canceled, cancel := context.WithCancel(context.Background())
		cancel()
		expired, cancel := context.WithDeadline(context.Background(), time.Unix(1, 0))
		defer cancel()
		for ctx, wants := range map[context.Context][]error{
			canceled: {context.Canceled}, expired: {context.DeadlineExceeded, kvd.ErrUnavailable},
		} {
			for _, consistency := range []kvd.Consistency{kvd.Linearizable, kvd.Stale} {
				_, got := f.c.Get(ctx, []byte(theKey), WithConsistency(consistency))
				_, into := f.c.GetInto(ctx, []byte(theKey), make([]byte, 10), WithConsistency(consistency))
				errs := []error{got, into}
				for _, r := range f.c.GetMany(ctx, Items([]byte(theKey), []byte(theKey)), nil, WithConsistency(consistency)) {
					require.Nil(t, r.Value.Data)
					errs = append(errs, r.Err)
				}
				for _, err := range errs {
					for _, want := range wants {
						require.ErrorIs(t, err, want, fmt.Sprint(consistency))
					}
				}
			}
		}
	})
}

func TestInvalidRequests(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{sync: true}, nil)
		ctx := ctxFor(t, time.Minute)
		for name, call := range map[string]func() error{
			"empty key":      func() error { _, err := f.c.Get(ctx, nil); return err },
			"long key":       func() error { _, err := f.c.Get(ctx, make([]byte, 4097)); return err },
			"put empty key":  func() error { _, err := f.c.Put(ctx, nil, nil); return err },
			"reserved key":   func() error { _, err := f.c.Put(ctx, layout.ChunkKey(layout.ValueID{}, 0), nil); return err },
			"negative TTL":   func() error { _, err := f.c.Put(ctx, []byte("k"), nil, TTL(-1)); return err },
			"contradiction":  func() error { _, err := f.c.Put(ctx, []byte("k"), nil, IfAbsent(), IfVersion(3)); return err },
			"delete absent":  func() error { _, err := f.c.Delete(ctx, []byte("k"), IfAbsent()); return err },
			"many empty key": func() error { return f.c.GetMany(ctx, Items(nil), nil)[0].Err },
		} {
			err := call()
			require.ErrorIs(t, err, kvd.ErrInvalid, name)
			require.NotContains(t, err.Error(), "\n")
		}
	})
}

func TestErrors(t *testing.T) {
	require.True(t, strings.Contains((&kvd.ConflictError{}).Error(), "absent"))
	require.True(t, Retryable(fmt.Errorf("x: %w", kvd.ErrReadOnly)))
	require.False(t, Retryable(kvd.ErrOutcomeUnknown))
}

// CallTimeout bounds a call whose context has no deadline.
func TestCallTimeout(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		h := &clienttest.Gate{}
		f := start(t, clienttest.Options{}, netOptions{run: h.Run}, func(c *Config) {
			c.CallTimeout, c.ConnectTimeout = 400*time.Millisecond, 200*time.Millisecond
		})
		f.Put(theKey, "1")
		f.want(t, theKey, "1")
		for id := range f.Nodes {
			f.Locked(func() { f.Nodes[id].Hung = true })
		}
		h.Set(1, false)
		began := time.Now()
		_, err := f.c.Get(context.Background(), []byte(theKey))
		require.True(t, isTimeout(err), "%v", err)
		require.Less(t, time.Since(began), 3*time.Second)
		h.Release()
	})
}
