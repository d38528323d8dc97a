package server

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/testutil"
)

// soon is the virtual time within which a waiter must react. It is below every interval at which it
// would look again by itself.
const soon = 100 * time.Millisecond

// startLock returns a channel that receives the result of a Lock, and lets the caller reach the queue.
func startLock(t *testing.T, sdk *core.Client, key string) <-chan *core.Lock {
	result := make(chan *core.Lock, 1)
	go func() {
		lock, err := sdk.Lock(t.Context(), []byte(key))
		assert.NoError(t, err)
		result <- lock
	}()
	time.Sleep(soon)
	return result
}

// delayResponses makes requests take virtual time, for the clients that are dialed later.
func (c *cacheFixture) delayResponses(d time.Duration) {
	var lag atomic.Int64
	lag.Store(int64(d))
	c.cfg.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := testDial(ctx, addr)
		if err != nil {
			return nil, err
		}
		return laggingConn{conn, &lag}, nil
	}
}

func errOf[T any](_ T, err error) error { return err }

func receiveWithin[T any](t *testing.T, limit time.Duration, c <-chan T) (result T) {
	t.Helper()
	select {
	case result = <-c:
	case <-time.After(limit):
		require.FailNow(t, "the waiter was not woken", "within %v", limit)
	}
	return result
}

func TestWaiterUnderAURLIsWokenByTheCluster(t *testing.T) {
	withWritable(t, 1, 0, func(t *testing.T, w *writableFixture) {
		waiter, writer := w.dial("runs"), w.dial("runs")
		var version uint64
		for range 2 {
			changed := startWait(t, waiter, "latest", version)
			time.Sleep(time.Second + soon) // just after it has asked the bucket
			version = putVersion(t, writer, "latest", 1)
			require.Equal(t, version, receiveWithin(t, soon, changed))
		}
	})
}

func TestWaitersFollowALeaderThatStops(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		holder, waiter := c.dial("default"), c.dial("default")
		for node := range c.nodes {
			key := fmt.Sprint("k", node)
			held := <-startLock(t, holder, key)
			locked, created := startLock(t, waiter, key), startWait(t, waiter, key, 0)
			time.Sleep(soon)
			began := time.Now()
			c.stopNode(node)
			require.Less(t, time.Since(began), 5*time.Second, "polls must not delay a shutdown")
			c.mustStart(node)
			time.Sleep(5 * time.Second)

			require.Equal(t, putVersion(t, holder, key, 1), receiveWithin(t, soon, created))
			require.Empty(t, locked)
			require.NoError(t, held.Unlock(c.ctx))
			require.NoError(t, receiveWithin(t, soon, locked).Unlock(c.ctx))
		}
	})
}

func TestWaitsEndWithTheirRights(t *testing.T) {
	for name, revoke := range map[string]func(c *cacheFixture, token admin.Token) error{
		"namespace dropped": func(c *cacheFixture, _ admin.Token) error { return c.admin.DropNamespace(c.ctx, "job") },
		"token revoked":     func(c *cacheFixture, token admin.Token) error { return c.admin.RevokeToken(c.ctx, token.ID) },
	} {
		t.Run(name, func(t *testing.T) {
			withWritable(t, 1, 0, func(t *testing.T, w *writableFixture) {
				_, err := w.admin.CreateNamespace(w.ctx, admin.NamespaceSpec{Name: "job"})
				require.NoError(t, err)
				key := []byte("k")
				<-startLock(t, w.dial("job"), "k")
				spec := admin.TokenSpec{Name: "job", Grants: []admin.Grant{{Namespace: "job", Read: true, Write: true}}}
				text, token, err := w.admin.CreateToken(w.ctx, spec)
				require.NoError(t, err)
				w.cfg.TokenFile = secretFile(t, text)
				sdk := w.dial("job")
				const waiters = 2
				errs := make(chan error, 2*waiters)
				for range waiters {
					go func() { errs <- errOf(sdk.Wait(w.ctx, key, 0)) }()
					go func() { errs <- errOf(sdk.Lock(w.ctx, key)) }()
				}
				time.Sleep(time.Second)
				require.Empty(t, errs)
				require.NoError(t, revoke(w.cacheFixture, token))
				for range cap(errs) {
					require.Error(t, receiveWithin(t, 3*time.Second, errs))
				}
			})
		})
	}
}

func TestLockIsGrantedInOrder(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		const callers = 6
		// Each client has two callers, which are not adjacent in the queue.
		clients := []*core.Client{c.dial("default"), c.dial("default"), c.dial("default")}
		var queue []<-chan *core.Lock
		for i := range callers {
			queue = append(queue, startLock(t, clients[i%len(clients)], "k"))
		}
		for i := range 2 * callers {
			lock := receiveWithin(t, soon, queue[i])
			if i == 1 {
				time.Sleep(6 * time.Minute) // the lease is renewed, and the polls time out
			}
			require.NoError(t, lock.Unlock(c.ctx))
			if i < callers {
				queue = append(queue, startLock(t, clients[i%len(clients)], "k"))
			}
		}
	})
}

// A deferred Unlock often has the context whose end has made its function return.
func TestUnlockWithCanceledContext(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		held := <-startLock(t, c.dial("default"), "k")
		next := startLock(t, c.dial("default"), "k")
		canceled, cancel := context.WithCancel(c.ctx)
		cancel()
		require.NoError(t, held.Unlock(canceled))
		receiveWithin(t, soon, next)
	})
}

func TestStoppedWaiterDelaysOthersBriefly(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		holder, live := c.dial("default"), c.dial("default")
		var link watchedDialer
		defer link.hung.Store(false)
		c.cfg.Dialer = link.dial
		stopped := c.dial("default")
		held := <-startLock(t, holder, "k")
		var delayed []<-chan *core.Lock
		for range 8 {
			delayed = append(delayed, startLock(t, stopped, "k"))
		}
		locked := startLock(t, live, "k")

		link.hung.Store(true)
		require.NoError(t, held.Unlock(c.ctx))
		held = receiveWithin(t, time.Second, locked)
		link.hung.Store(false)
		time.Sleep(time.Second)
		for _, next := range delayed {
			require.NoError(t, held.Unlock(c.ctx))
			held = receiveWithin(t, soon, next)
		}
	})
}

func TestLocksOfOneClientShareEntries(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		const keys = 64
		c.delayResponses(time.Millisecond)
		sdk := c.dial("default")
		<-startLock(t, sdk, "opens the lease")
		before := c.nodes[0].LogEntries()
		var callers sync.WaitGroup
		for i := range keys {
			callers.Go(func() { assert.NoError(t, errOf(sdk.Lock(c.ctx, fmt.Append(nil, i)))) })
		}
		callers.Wait()
		require.Less(t, c.nodes[0].LogEntries()-before, keys/4)
	})
}

// Callers that give up at any moment must neither share a lock nor leave one behind.
func TestLocksOfImpatientCallers(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		const keys, callers, calls = 4, 12, 15
		seed := testutil.Seed(t)
		c.delayResponses(time.Millisecond)
		clients := []*core.Client{c.dial("default"), c.dial("default")}
		var holders [keys]atomic.Int32
		var granted atomic.Int32
		var group sync.WaitGroup
		for i := range callers {
			rng := rand.New(rand.NewPCG(seed, uint64(i)))
			brief := func() (context.Context, context.CancelFunc) {
				return context.WithTimeout(c.ctx, time.Duration(rng.Int64N(int64(30*time.Millisecond))))
			}
			group.Go(func() {
				for range calls {
					k := rng.IntN(keys)
					ctx, cancel := brief()
					lock, err := clients[i%2].Lock(ctx, fmt.Append(nil, k))
					if err == nil {
						granted.Add(1)
						assert.EqualValues(t, 1, holders[k].Add(1))
						time.Sleep(time.Millisecond)
						holders[k].Add(-1)
						err = lock.Unlock(ctx)
					}
					cancel()
					assert.True(t, err == nil || errors.Is(err, context.DeadlineExceeded), err)
				}
			})
		}
		group.Wait()
		require.NotZero(t, granted.Load())
		// A client that has kept a lock by mistake would go on renewing it.
		for i, sdk := range clients {
			<-startLock(t, sdk, fmt.Sprint("kept by ", i))
		}
		time.Sleep(10 * time.Second)
		other := c.dial("default")
		for k := range keys {
			_, err := other.Lock(c.ctx, fmt.Append(nil, k), core.NoWait())
			require.NoError(t, err)
		}
	})
}
