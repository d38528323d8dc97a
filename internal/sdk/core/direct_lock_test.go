package core

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// dialHost returns a direct Client of bucket, whose requests fail while cutOff is set.
func dialHost(t *testing.T, bucket *s3test.Memory, cutOff *atomic.Bool) *Client {
	store := bucket.Store("bucket", func(_ context.Context, _ s3test.Request, serve func() error) error {
		if cutOff.Load() {
			return origin.Answered(origin.ErrUnavailable)
		}
		return serve()
	})
	cfg := Config{Config: kvd.Config{Namespace: store.URL, CallTimeout: time.Hour}}
	cfg.Direct = &DirectConfig{
		Store:     store,
		Changed:   func(string) {},
		DialCache: func(context.Context) (*Client, error) { return nil, errors.New("no cache") },
	}
	c, err := Dial(t.Context(), cfg)
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return c
}

func TestDirectChangeInFlightDoesNotOutliveALostLock(t *testing.T) {
	lockKey := []byte("lock")
	key := []byte("data")
	stale := []byte("stale")
	changes := map[string]func(context.Context, *Client) error{
		"put": func(ctx context.Context, c *Client) error {
			_, err := c.Put(ctx, key, stale)
			return err
		},
		"writer that is closed later": func(ctx context.Context, c *Client) error {
			w, err := c.Create(ctx, key)
			if err != nil {
				return err
			}
			time.Sleep(time.Hour)
			return w.Close()
		},
		"append": func(ctx context.Context, c *Client) error {
			_, err := c.Append(ctx, key, stale)
			return err
		},
		"copy": func(ctx context.Context, c *Client) error {
			_, err := c.Copy(ctx, stale, key)
			return err
		},
		"rename": func(ctx context.Context, c *Client) error {
			_, err := c.Rename(ctx, stale, key)
			return err
		},
		"delete": func(ctx context.Context, c *Client) error {
			_, err := c.Delete(ctx, key)
			return err
		},
	}
	for name, change := range changes {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				ctx := t.Context()
				bucket := &s3test.Memory{}
				bucket.Put(string(stale), stale)
				var cutOff atomic.Bool
				a := dialHost(t, bucket, &cutOff)
				b := dialHost(t, bucket, new(atomic.Bool))
				require.NoError(t, a.SetLock(ctx, lockKey, Exclusive))
				cutOff.Store(true)
				result := make(chan error, 1)
				go func() { result <- change(ctx, a) }()

				require.ErrorIs(t, b.SetLock(ctx, lockKey, Exclusive), kvd.ErrLocked)
				time.Sleep(time.Minute)
				impatient, cancel := context.WithTimeout(ctx, time.Second)
				defer cancel()
				require.ErrorIs(t, a.SetLock(impatient, lockKey, Unlocked), kvd.ErrLockLost)
				require.NoError(t, b.SetLock(ctx, lockKey, Exclusive))
				_, err := b.Put(ctx, key, []byte("new"))
				require.NoError(t, err)

				cutOff.Store(false)
				require.ErrorIs(t, <-result, kvd.ErrLockLost)
				require.Equal(t, "new", string(bucket.Contents(string(key))))
				require.NoError(t, change(ctx, a), "a change that begins after the unlock")
			})
		})
	}
}
