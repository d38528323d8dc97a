package lock_test

import (
	"bytes"
	"context"
	"fmt"
	"path"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/stats"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin/dirstore"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
)

func putVersion(t *testing.T, sdk *core.Client, key string, size int, opts ...core.WriteOption) uint64 {
	version, err := sdk.Put(t.Context(), []byte(key), make([]byte, size), opts...)
	require.NoError(t, err)
	return version
}

// An rpcLog records the RPCs that nodes get from clients.
type rpcLog struct {
	mu      sync.Mutex
	methods []string
}

func (*rpcLog) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (*rpcLog) HandleConn(context.Context, stats.ConnStats)                       {}

// HandleRPC records the reports of clients. It leaves out a report of written bytes, which a write has caused.
func (l *rpcLog) HandleRPC(_ context.Context, event stats.RPCStats) {
	in, ok := event.(*stats.InPayload)
	if !ok {
		return
	}
	if report, ok := in.Payload.(*kvdv1.ReportReadsRequest); ok && report.GetWrittenBytes() == 0 {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.methods = append(l.methods, kvdv1.Access_ReportReads_FullMethodName)
	}
}

func (l *rpcLog) TagRPC(ctx context.Context, info *stats.RPCTagInfo) context.Context {
	if info.FullMethodName == kvdv1.Access_ReportReads_FullMethodName {
		return ctx
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	switch path.Dir(info.FullMethodName) {
	case "/kvd.v1.KV", "/kvd.v1.Access", "/kvd.v1.Cache":
		l.methods = append(l.methods, info.FullMethodName)
	}
	return ctx
}

func (l *rpcLog) take() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	methods := l.methods
	l.methods = nil
	return methods
}

func TestIdleWaitersSendNoRPCs(t *testing.T) {
	var rpcs rpcLog
	servertest.WithHosts(t, "verbs", func(t *testing.T, c *servertest.HostsFixture) {
		_, err := c.Admin.CreateNamespace(c.Ctx, admin.NamespaceSpec{Name: "empty"})
		require.NoError(t, err)
		sdk, empty := c.Dial("default"), c.Dial("empty")
		absent := servertest.StartWait(t, empty, "k", 0)
		small := servertest.StartWait(t, sdk, "small", putVersion(t, sdk, "small", 1))
		writeToAllShards := func() {
			for shard := range uint32(servertest.CacheShards) {
				putVersion(t, sdk, c.KeyOf(shard+1, servertest.CacheShards), 1)
			}
			time.Sleep(time.Second)
		}
		for range 2 { // the writer learns of the shards' new hash indexes
			writeToAllShards()
		}
		time.Sleep(5 * time.Second)
		require.NotEmpty(t, rpcs.take())
		for range 5 {
			writeToAllShards() // on streams that are open already
		}
		require.Empty(t, rpcs.take(), "while other keys change")

		large := servertest.StartWait(t, sdk, "large", putVersion(t, sdk, "large", 500<<10))
		time.Sleep(5 * time.Second)
		rpcs.take()
		time.Sleep(10 * time.Second)
		require.Empty(t, rpcs.take())
		require.Equal(t, putVersion(t, sdk, "large", 1), <-large)
		require.Equal(t, putVersion(t, sdk, "small", 1), <-small)
		require.Equal(t, putVersion(t, empty, "k", 1), <-absent)
	}, func(cfg *server.Config) { cfg.RPCStats = &rpcs })
}

func TestWaitersOfAnOriginSendFewRPCs(t *testing.T) {
	var rpcs rpcLog
	servertest.WithHosts(t, "verbs", func(t *testing.T, c *servertest.HostsFixture) {
		const seconds = 5
		other := c.Dial("default")
		whileOthersWrite := func() []string {
			rpcs.take()
			for end := time.Now().Add(seconds * time.Second); time.Now().Before(end); {
				for shard := range uint32(servertest.CacheShards) {
					putVersion(t, other, c.KeyOf(shard+1, servertest.CacheShards), 1)
				}
				time.Sleep(200 * time.Millisecond)
			}
			return rpcs.take()
		}
		sdk := c.CreateCache("data2")
		c.WriteFile("old", 1)
		created := servertest.StartWait(t, sdk, "new", 0)
		whileOthersWrite() // opens sessions and streams
		requests := whileOthersWrite()
		require.NotEmpty(t, requests)
		require.LessOrEqual(t, len(requests), seconds+1, requests)

		c.WriteFile("new", 1)
		require.NotZero(t, <-created)
	}, func(cfg *server.Config) { cfg.RPCStats = &rpcs })
}

func TestWaitWithoutACluster(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		store := dirstore.New(t.TempDir())
		dial := func() *core.Client {
			cfg := core.Config{Config: kvd.Config{Namespace: store.URL}}
			cfg.Direct = &core.DirectConfig{Store: store, Changed: func(string) {}}
			sdk, err := core.Dial(t.Context(), cfg)
			require.NoError(t, err)
			t.Cleanup(func() { _ = sdk.Close() })
			return sdk
		}
		waiter, writer := dial(), dial()
		created := servertest.StartWait(t, waiter, "k", 0)
		time.Sleep(3 * time.Second)
		require.Empty(t, created)
		version := putVersion(t, writer, "k", 1)
		require.Equal(t, version, <-created)

		deleted := servertest.StartWait(t, waiter, "k", version)
		time.Sleep(3 * time.Second)
		require.Empty(t, deleted)
		_, err := writer.Delete(t.Context(), []byte("k"))
		require.NoError(t, err)
		require.Zero(t, <-deleted)

		time.AfterFunc(time.Second, func() { _ = waiter.Close() })
		_, err = waiter.Wait(servertest.Context(t), []byte("k"), 0)
		require.ErrorIs(t, err, kvd.ErrClosed)
	})
}

func TestWait(t *testing.T) {
	servertest.WithHosts(t, "verbs", func(t *testing.T, c *servertest.HostsFixture) {
		sdk := c.Dial("default")
		expiring := putVersion(t, sdk, "k", 1, core.TTL(time.Second))
		require.Equal(t, expiring, <-servertest.StartWait(t, sdk, "k", 0))
		require.Zero(t, <-servertest.StartWait(t, sdk, "k", expiring))

		inOrigin := servertest.StartWait(t, c.Client, "new", 0)
		time.Sleep(time.Second)
		c.WriteFile("new", 1)
		require.NotZero(t, <-inOrigin)

		created := servertest.StartWait(t, sdk, "k", 0)
		time.Sleep(time.Second)
		leader := c.LeaderOf(c.ShardOf([]byte("k")))
		follower := (leader + 1) % 3
		c.StopNode(leader)
		c.StopNode(follower)
		time.Sleep(20 * time.Second)
		require.NoError(t, c.StartNode(follower))
		require.Empty(t, created)
		written, err := c.Put("k", "v", nil)
		require.NoError(t, err)
		require.Equal(t, written.GetVersion(), <-created)

		time.AfterFunc(time.Second, func() { _ = sdk.Close() })
		_, err = sdk.Wait(c.Ctx, []byte("never"), 0)
		require.ErrorIs(t, err, kvd.ErrClosed)
	})
}

func TestRowsArriveInOrder(t *testing.T) {
	servertest.WithHosts(t, "verbs", func(t *testing.T, c *servertest.HostsFixture) {
		var entries []kvd.Entry
		var items []kvd.Item
		var table []byte
		for i := range 4096 {
			row := fmt.Appendf(nil, "%08d", i)
			entries = append(entries, kvd.Entry{Key: row, Value: row})
			items = append(items, kvd.Item{Key: row})
			table = append(table, row...)
		}
		sdk := c.Dial("default")
		c.Dial("default").PutMany(c.Ctx, entries)
		for range 2 {
			dst := make([]byte, len(table))
			sdk.GetMany(c.Ctx, items, dst)
			require.True(t, bytes.Equal(table, dst))
		}
	})
}

func TestBarrierTakesOneEntryPerRank(t *testing.T) {
	ranks := 512
	if testing.Short() {
		ranks = 32
	}
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		clients := make([]*core.Client, ranks)
		for i := range clients {
			clients[i] = c.Dial("default")
		}
		before := c.Nodes[0].LogEntries()
		var arrivals sync.WaitGroup
		for _, sdk := range clients {
			arrivals.Go(func() {
				arrived, err := sdk.Add(c.Ctx, []byte("arrived"), 1)
				assert.NoError(t, err)
				if arrived == int64(ranks) {
					putVersion(t, sdk, "open", 0)
				}
				_, err = sdk.Wait(servertest.Context(t), []byte("open"), 0)
				assert.NoError(t, err)
			})
		}
		arrivals.Wait()
		require.Equal(t, ranks+1, c.Nodes[0].LogEntries()-before)
	})
}

func TestAddIsRefused(t *testing.T) {
	servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
		add := func(namespace string) error {
			_, err := w.Dial(namespace).Add(w.Ctx, []byte("n"), 1)
			return err
		}
		_, err := w.Admin.CreateNamespace(w.Ctx, admin.NamespaceSpec{Name: "immutable", Immutable: true})
		require.NoError(t, err)
		require.ErrorIs(t, add("immutable"), kvd.ErrInvalid)
		require.ErrorIs(t, add("runs"), kvd.ErrInvalid)
		putVersion(t, w.Dial("default"), "n", 2<<20)
		require.ErrorIs(t, add("default"), kvd.ErrInvalid)

		writeOnly := admin.TokenSpec{Name: "writer", Grants: []admin.Grant{{Namespace: "default", Write: true}}}
		token, _, err := w.Admin.CreateToken(w.Ctx, writeOnly)
		require.NoError(t, err)
		w.ClientConfig.TokenFile = servertest.SecretFile(t, token)
		require.ErrorIs(t, add("default"), kvd.ErrDenied)
	})
}

func TestLockHolderLearnsOfItsLossFirst(t *testing.T) {
	const ttl = 3 * time.Second
	servertest.WithHosts(t, "verbs", func(t *testing.T, c *servertest.HostsFixture) {
		key, file := []byte("leader"), []byte("file")
		nextHolder := c.Dial("default")
		var link servertest.WatchedDialer
		defer link.Hung.Store(false)
		c.ClientConfig.Dialer = link.Dial
		sdk := c.Dial("default")
		first, err := sdk.Lock(c.Ctx, key)
		require.NoError(t, err)
		require.NoError(t, sdk.SetLock(c.Ctx, file, core.Exclusive))
		time.Sleep(3 * ttl)
		require.NoError(t, first.Err())

		link.Hung.Store(true)
		second, err := nextHolder.Lock(c.Ctx, key)
		require.NoError(t, err)
		select {
		case <-first.Lost():
		default:
			require.Fail(t, "two clients hold the lock")
		}
		require.Greater(t, second.Token(), first.Token())
		require.Error(t, sdk.SetLock(c.Ctx, file, core.Exclusive))

		link.Hung.Store(false)
		_, err = sdk.Put(c.Ctx, []byte("data"), nil)
		require.ErrorIs(t, err, kvd.ErrLockLost)
		require.ErrorIs(t, first.Unlock(c.Ctx), kvd.ErrLockLost)
		require.ErrorIs(t, sdk.SetLock(c.Ctx, file, core.Unlocked), kvd.ErrLockLost)
		require.NoError(t, second.Unlock(c.Ctx))
		third, err := sdk.Lock(c.Ctx, key, core.NoWait())
		require.NoError(t, err)
		require.Greater(t, third.Token(), second.Token())
		time.Sleep(2 * ttl)
		require.NoError(t, third.Err())

		require.NoError(t, sdk.Close())
		require.ErrorIs(t, third.Err(), kvd.ErrLockLost)
		_, err = nextHolder.Lock(c.Ctx, key, core.NoWait())
		require.NoError(t, err, "Close releases locks")
	}, func(cfg *server.Config) { cfg.LockTTL = ttl })
}

func TestLockExcludesCallersOfAnyClient(t *testing.T) {
	servertest.WithHosts(t, "verbs", func(t *testing.T, c *servertest.HostsFixture) {
		clients := []*core.Client{c.Dial("default"), c.Dial("default")}
		var token atomic.Uint64
		var callers sync.WaitGroup
		for i := range 8 {
			callers.Go(func() {
				lock, err := clients[i%2].Lock(servertest.Context(t), []byte("k"))
				if !assert.NoError(t, err) {
					return
				}
				assert.Less(t, token.Swap(lock.Token()), lock.Token())
				time.Sleep(50 * time.Millisecond)
				for _, sdk := range clients {
					_, err := sdk.Lock(c.Ctx, []byte("k"), core.NoWait())
					assert.ErrorIs(t, err, kvd.ErrLocked)
				}
				assert.Equal(t, lock.Token(), token.Load())
				assert.NoError(t, lock.Unlock(c.Ctx))
			})
		}
		callers.Wait()
	})
}
