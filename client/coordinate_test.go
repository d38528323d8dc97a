package client_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
)

func TestAddAndWait(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		c := f.dial(client.Config{})
		key := []byte("counter")
		old, err := c.Put(t.Context(), key, []byte("40"))
		require.NoError(t, err)
		require.ErrorIs(t, errorOf(c.Wait(within(t, time.Second), key, old)), context.DeadlineExceeded)

		sum, err := c.Add(t.Context(), key, 2)
		require.NoError(t, err)
		require.EqualValues(t, 42, sum)
		version, err := c.Wait(within(t, time.Second), key, old)
		require.NoError(t, err)
		require.Equal(t, stat(t, c, "counter").Version, version)
	})
}

func TestLock(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		c := f.dial(client.Config{})
		key := []byte("leader")
		first, err := c.TryLock(t.Context(), key)
		require.NoError(t, err)
		require.ErrorIs(t, errorOf(c.TryLock(within(t, time.Second), key)), client.ErrLocked)
		require.ErrorIs(t, errorOf(c.Lock(within(t, time.Second), key)), context.DeadlineExceeded)
		require.NoError(t, first.Unlock(t.Context()))

		second, err := c.Lock(within(t, time.Second), key)
		require.NoError(t, err)
		require.Greater(t, second.Token(), first.Token())
		require.NoError(t, second.Err())

		f.cluster.Stop()
		deadline := second.Deadline()
		select {
		case <-second.Lost():
		case <-time.After(time.Hour):
		}
		require.WithinDuration(t, deadline, time.Now(), time.Second)
		require.ErrorIs(t, second.Err(), client.ErrLockLost)
		require.Zero(t, second.Deadline())
	})
}
