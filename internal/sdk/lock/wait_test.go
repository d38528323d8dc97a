package lock_test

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
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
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
func delayResponses(c *servertest.CacheFixture, d time.Duration) {
	var lag atomic.Int64
	lag.Store(int64(d))
	c.ClientConfig.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := servertest.Dial(ctx, addr)
		if err != nil {
			return nil, err
		}
		return servertest.LaggingConn{Conn: conn, Lag: &lag}, nil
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
	servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
		waiter, writer := w.Dial("runs"), w.Dial("runs")
		var version uint64
		for range 2 {
			changed := servertest.StartWait(t, waiter, "latest", version)
			time.Sleep(time.Second + soon) // just after it has asked the bucket
			version = putVersion(t, writer, "latest", 1)
			require.Equal(t, version, receiveWithin(t, soon, changed))
		}
	})
}

func TestWaitersFollowALeaderThatStops(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		holder, waiter := c.Dial("default"), c.Dial("default")
		for node := range c.Nodes {
			key := fmt.Sprint("k", node)
			held := <-startLock(t, holder, key)
			locked, created := startLock(t, waiter, key), servertest.StartWait(t, waiter, key, 0)
			time.Sleep(soon)
			began := time.Now()
			c.StopNode(node)
			require.Less(t, time.Since(began), 5*time.Second, "polls must not delay a shutdown")
			c.MustStart(node)
			time.Sleep(5 * time.Second)

			require.Equal(t, putVersion(t, holder, key, 1), receiveWithin(t, soon, created))
			require.Empty(t, locked)
			require.NoError(t, held.Unlock(c.Ctx))
			require.NoError(t, receiveWithin(t, soon, locked).Unlock(c.Ctx))
		}
	})
}

func TestWaitsEndWithTheirRights(t *testing.T) {
	for name, revoke := range map[string]func(c *servertest.CacheFixture, token admin.Token) error{
		"namespace dropped": func(c *servertest.CacheFixture, _ admin.Token) error {
			return c.Admin.DropNamespace(c.Ctx, "job")
		},
		"token revoked": func(c *servertest.CacheFixture, token admin.Token) error {
			return c.Admin.RevokeToken(c.Ctx, token.ID)
		},
	} {
		t.Run(name, func(t *testing.T) {
			servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
				_, err := w.Admin.CreateNamespace(w.Ctx, admin.NamespaceSpec{Name: "job"})
				require.NoError(t, err)
				key := []byte("k")
				<-startLock(t, w.Dial("job"), "k")
				spec := admin.TokenSpec{Name: "job", Grants: []admin.Grant{{Namespace: "job", Read: true, Write: true}}}
				text, token, err := w.Admin.CreateToken(w.Ctx, spec)
				require.NoError(t, err)
				w.ClientConfig.TokenFile = servertest.SecretFile(t, text)
				sdk := w.Dial("job")
				const waiters = 2
				errs := make(chan error, 2*waiters)
				for range waiters {
					go func() { errs <- errOf(sdk.Wait(w.Ctx, key, 0)) }()
					go func() { errs <- errOf(sdk.Lock(w.Ctx, key)) }()
				}
				time.Sleep(time.Second)
				require.Empty(t, errs)
				require.NoError(t, revoke(w.CacheFixture, token))
				for range cap(errs) {
					require.Error(t, receiveWithin(t, 3*time.Second, errs))
				}
			})
		})
	}
}

func TestLockIsGrantedInOrder(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		const callers = 6
		// Each client has two callers, which are not adjacent in the queue.
		clients := []*core.Client{c.Dial("default"), c.Dial("default"), c.Dial("default")}
		var queue []<-chan *core.Lock
		for i := range callers {
			queue = append(queue, startLock(t, clients[i%len(clients)], "k"))
		}
		for i := range 2 * callers {
			lock := receiveWithin(t, soon, queue[i])
			if i == 1 {
				time.Sleep(6 * time.Minute) // the lease is renewed, and the polls time out
			}
			require.NoError(t, lock.Unlock(c.Ctx))
			if i < callers {
				queue = append(queue, startLock(t, clients[i%len(clients)], "k"))
			}
		}
	})
}

// A deferred Unlock often has the context whose end has made its function return.
func TestUnlockWithCanceledContext(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		held := <-startLock(t, c.Dial("default"), "k")
		next := startLock(t, c.Dial("default"), "k")
		canceled, cancel := context.WithCancel(c.Ctx)
		cancel()
		require.NoError(t, held.Unlock(canceled))
		receiveWithin(t, soon, next)
	})
}

func TestStoppedWaiterDelaysOthersBriefly(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		holder, live := c.Dial("default"), c.Dial("default")
		var link servertest.WatchedDialer
		defer link.Hung.Store(false)
		c.ClientConfig.Dialer = link.Dial
		stopped := c.Dial("default")
		held := <-startLock(t, holder, "k")
		var delayed []<-chan *core.Lock
		for range 8 {
			delayed = append(delayed, startLock(t, stopped, "k"))
		}
		locked := startLock(t, live, "k")

		link.Hung.Store(true)
		require.NoError(t, held.Unlock(c.Ctx))
		held = receiveWithin(t, time.Second, locked)
		link.Hung.Store(false)
		time.Sleep(time.Second)
		for _, next := range delayed {
			require.NoError(t, held.Unlock(c.Ctx))
			held = receiveWithin(t, soon, next)
		}
	})
}

func TestWaitersWithoutRoomCheckForThemselves(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		holder := c.Dial("default")
		var refused atomic.Int32
		c.ClientConfig.CallTimeout = time.Minute // as in Python
		c.ClientConfig.Connect = refusePolls(&refused)
		waiter := c.Dial("default")
		receiveWithin(t, soon, startLock(t, waiter, "free"))

		held := <-startLock(t, holder, "k")
		locked, created := startLock(t, waiter, "k"), servertest.StartWait(t, waiter, "k", 0)
		const seconds, waiters = 10, 2
		refused.Store(0)
		time.Sleep(seconds * time.Second)
		require.InDelta(t, seconds*waiters, refused.Load(), 2*waiters, "each asks about once a second")
		require.Equal(t, putVersion(t, holder, "k", 1), receiveWithin(t, 2*time.Second, created))
		require.NoError(t, held.Unlock(c.Ctx))
		receiveWithin(t, 2*time.Second, locked)
	})
}

// refusePolls returns a Config.Connect under which nodes seem to have no room for polls.
func refusePolls(count *atomic.Int32) func(string) (grpc.ClientConnInterface, error) {
	return func(addr string) (grpc.ClientConnInterface, error) {
		cc, err := grpc.NewClient("passthrough:///"+addr,
			grpc.WithContextDialer(servertest.Dial),
			grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithPerRPCCredentials(compat.Header{}))
		return pollRefuser{cc, count}, err
	}
}

type pollRefuser struct {
	*grpc.ClientConn
	count *atomic.Int32
}

func (p pollRefuser) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	if method != kvdv1.KV_WaitKey_FullMethodName && method != kvdv1.KV_WaitLock_FullMethodName {
		return p.ClientConn.NewStream(ctx, desc, method, opts...)
	}
	p.count.Add(1)
	detail := &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_EXHAUSTED, RetryAfterMs: 1000}
	return nil, clienttest.FailWith(codes.ResourceExhausted, detail)
}

func TestLocksOfOneClientShareEntries(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		const keys = 64
		delayResponses(c, time.Millisecond)
		sdk := c.Dial("default")
		<-startLock(t, sdk, "opens the lease")
		before := c.Nodes[0].LogEntries()
		var callers sync.WaitGroup
		for i := range keys {
			callers.Go(func() { assert.NoError(t, errOf(sdk.Lock(c.Ctx, fmt.Append(nil, i)))) })
		}
		callers.Wait()
		require.Less(t, c.Nodes[0].LogEntries()-before, keys/4)
	})
}

// A node refuses a whole update if it cannot admit one key's directory, which must not fail other locks.
func TestLocksUnderAURLShareNoEntry(t *testing.T) {
	servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
		const keys = 16
		delayResponses(w.CacheFixture, time.Millisecond)
		sdk := w.Dial("runs")
		require.NoError(t, sdk.SetLock(w.Ctx, []byte("opens the lease"), core.Exclusive))
		before := w.Nodes[0].LogEntries()
		var callers sync.WaitGroup
		for i := range keys {
			callers.Go(func() { assert.NoError(t, sdk.SetLock(w.Ctx, fmt.Append(nil, i), core.Exclusive)) })
		}
		callers.Wait()
		require.GreaterOrEqual(t, w.Nodes[0].LogEntries()-before, keys)
	})
}

// Callers that give up at any moment must neither share a lock nor leave one behind.
func TestLocksOfImpatientCallers(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		const keys, callers, calls = 4, 12, 15
		seed := testutil.Seed(t)
		delayResponses(c, time.Millisecond)
		clients := []*core.Client{c.Dial("default"), c.Dial("default")}
		var holders [keys]atomic.Int32
		var granted atomic.Int32
		var group sync.WaitGroup
		for i := range callers {
			rng := rand.New(rand.NewPCG(seed, uint64(i)))
			brief := func() (context.Context, context.CancelFunc) {
				return context.WithTimeout(c.Ctx, time.Duration(rng.Int64N(int64(30*time.Millisecond))))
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
		other := c.Dial("default")
		for k := range keys {
			_, err := other.Lock(c.Ctx, fmt.Append(nil, k), core.NoWait())
			require.NoError(t, err)
		}
	})
}
