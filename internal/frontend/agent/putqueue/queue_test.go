package putqueue

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A fakeCluster takes a fixed time for each put.
type fakeCluster struct {
	*Queue
	mu      sync.Mutex
	batches []int // the sizes of those that were stored
	lost    int   // values that were discarded, or whose put was canceled
}

func newFakeCluster(latency time.Duration) *fakeCluster {
	c := &fakeCluster{}
	lose := func(values int, _ error) {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.lost += values
	}
	put := func(ctx context.Context, entries []kvd.Entry) {
		select {
		case <-time.After(latency):
			c.mu.Lock()
			defer c.mu.Unlock()
			c.batches = append(c.batches, len(entries))
		case <-ctx.Done():
			lose(len(entries), nil)
		}
	}
	c.Queue = New(Config{Put: put, Discarded: lose})
	return c
}

func entries(first, count, size int) []kvd.Entry {
	list := make([]kvd.Entry, count)
	value := make([]byte, size)
	for i := range list {
		list[i] = kvd.Entry{Key: fmt.Append(nil, first+i), Value: value}
	}
	return list
}

func (c *fakeCluster) has(key string) bool { return c.GetMany([][]byte{[]byte(key)}) != nil }

func TestValuesAreStoredTogether(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := newFakeCluster(time.Millisecond)
		for i := range 10 {
			added := entries(i/2, 1, 1)
			added[0].Value[0] = byte(i)
			c.Add(t.Context(), added)
			added[0].Value[0] = 99
			time.Sleep(time.Millisecond)
		}
		require.Equal(t, [][]byte{{2}, nil}, c.GetMany([][]byte{[]byte("1"), []byte("5")}), "a copy of the first")
		time.Sleep(linger)
		synctest.Wait()
		require.Equal(t, []int{5}, c.batches)
		require.False(t, c.has("1"))
		require.True(t, c.IsEmpty())
	})
}

func TestFlushWaitsOnlyForThePut(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := newFakeCluster(time.Millisecond)
		c.Add(t.Context(), entries(0, batchValues+1, 1))
		start := time.Now()
		require.NoError(t, c.Flush(t.Context()))
		require.Equal(t, time.Millisecond, time.Since(start))
		require.ElementsMatch(t, []int{batchValues, 1}, c.batches)
	})
}

func TestCallersSlowDownToTheCluster(t *testing.T) {
	for name, size := range map[string]int{"many values": 1, "many bytes": 1 << 20} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				c := newFakeCluster(time.Second)
				limit := min(maxValues, maxBytes/size)
				rest, room := c.Add(t.Context(), entries(0, 3*limit, size))
				require.Len(t, rest, 2*limit)
				for len(rest) > 0 {
					<-room
					rest, room = c.Add(t.Context(), rest)
				}
				require.NoError(t, c.Flush(t.Context()))
				require.Zero(t, c.lost)
			})
		})
	}
}

func TestValuesAreGivenUp(t *testing.T) {
	cause := errors.New("test")
	for name, tc := range map[string]struct {
		end  func(q *Queue, endScope context.CancelFunc)
		want time.Duration
	}{
		"too old":     {end: func(*Queue, context.CancelFunc) {}, want: MaxAge},
		"discarded":   {end: func(q *Queue, _ context.CancelFunc) { q.Discard(cause) }, want: linger},
		"scope ended": {end: func(_ *Queue, endScope context.CancelFunc) { endScope() }, want: linger},
	} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				c := newFakeCluster(time.Hour)
				scope, endScope := context.WithCancel(t.Context())
				defer endScope()
				start := time.Now()
				const count = (maxPuts + 1) * batchValues // so that one batch is never sent
				c.Add(scope, entries(0, count, 1))
				time.Sleep(linger)
				require.True(t, c.has("0"))
				tc.end(c.Queue, endScope)
				require.NoError(t, c.Flush(t.Context()))
				require.Equal(t, tc.want, time.Since(start))
				require.Equal(t, count, c.lost)
				require.False(t, c.has("0"))
			})
		})
	}
}
