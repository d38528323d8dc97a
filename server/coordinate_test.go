package server

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"path"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/stats"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/testutil"
)

// startWait returns a channel that receives the result of a Wait.
func startWait(t *testing.T, sdk *core.Client, key string, old uint64) <-chan uint64 {
	result := make(chan uint64, 1)
	go func() {
		version, err := sdk.Wait(t.Context(), []byte(key), old)
		assert.NoError(t, err)
		result <- version
	}()
	return result
}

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
func (*rpcLog) HandleRPC(context.Context, stats.RPCStats)                         {}

func (l *rpcLog) TagRPC(ctx context.Context, info *stats.RPCTagInfo) context.Context {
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
	withHosts(t, "verbs", func(t *testing.T, c *hostsFixture) {
		_, err := c.admin.CreateNamespace(c.ctx, admin.NamespaceSpec{Name: "empty"})
		require.NoError(t, err)
		sdk, empty := c.dial("default"), c.dial("empty")
		absent := startWait(t, empty, "k", 0)
		small := startWait(t, sdk, "small", putVersion(t, sdk, "small", 1))
		writeToAllShards := func() {
			for shard := range uint32(cacheShards) {
				putVersion(t, sdk, c.keyOf(shard+1, cacheShards), 1)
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

		large := startWait(t, sdk, "large", putVersion(t, sdk, "large", 500<<10))
		time.Sleep(5 * time.Second)
		rpcs.take()
		time.Sleep(10 * time.Second)
		require.Empty(t, rpcs.take())
		require.Equal(t, putVersion(t, sdk, "large", 1), <-large)
		require.Equal(t, putVersion(t, sdk, "small", 1), <-small)
		require.Equal(t, putVersion(t, empty, "k", 1), <-absent)
	}, func(cfg *Config) { cfg.ObserveRPCs(&rpcs) })
}

func TestWaitersOfAnOriginSendFewRPCs(t *testing.T) {
	var rpcs rpcLog
	withHosts(t, "verbs", func(t *testing.T, c *hostsFixture) {
		const seconds = 5
		other := c.dial("default")
		whileOthersWrite := func() []string {
			rpcs.take()
			for end := time.Now().Add(seconds * time.Second); time.Now().Before(end); {
				for shard := range uint32(cacheShards) {
					putVersion(t, other, c.keyOf(shard+1, cacheShards), 1)
				}
				time.Sleep(200 * time.Millisecond)
			}
			return rpcs.take()
		}
		sdk := c.create("data2")
		c.write("old", 1)
		created := startWait(t, sdk, "new", 0)
		whileOthersWrite() // opens sessions and streams
		requests := whileOthersWrite()
		require.NotEmpty(t, requests)
		require.LessOrEqual(t, len(requests), seconds+1, requests)

		c.write("new", 1)
		require.NotZero(t, <-created)
	}, func(cfg *Config) { cfg.ObserveRPCs(&rpcs) })
}

func TestWaitWithoutACluster(t *testing.T) {
	virtual(t, func(t *testing.T) {
		store := origin.DirStore(t.TempDir())
		dial := func() *core.Client {
			cfg := core.Config{Config: kvd.Config{Namespace: store.URL}}
			cfg.Direct = &core.DirectConfig{Store: store, Changed: func(string) {}}
			sdk, err := core.Dial(t.Context(), cfg)
			require.NoError(t, err)
			t.Cleanup(func() { _ = sdk.Close() })
			return sdk
		}
		waiter, writer := dial(), dial()
		created := startWait(t, waiter, "k", 0)
		time.Sleep(3 * time.Second)
		require.Empty(t, created)
		version := putVersion(t, writer, "k", 1)
		require.Equal(t, version, <-created)

		deleted := startWait(t, waiter, "k", version)
		time.Sleep(3 * time.Second)
		require.Empty(t, deleted)
		_, err := writer.Delete(t.Context(), []byte("k"))
		require.NoError(t, err)
		require.Zero(t, <-deleted)

		time.AfterFunc(time.Second, func() { _ = waiter.Close() })
		_, err = waiter.Wait(testContext(t), []byte("k"), 0)
		require.ErrorIs(t, err, kvd.ErrClosed)
	})
}

func TestWait(t *testing.T) {
	withHosts(t, "verbs", func(t *testing.T, c *hostsFixture) {
		sdk := c.dial("default")
		expiring := putVersion(t, sdk, "k", 1, core.TTL(time.Second))
		require.Equal(t, expiring, <-startWait(t, sdk, "k", 0))
		require.Zero(t, <-startWait(t, sdk, "k", expiring))

		inOrigin := startWait(t, c.sdk, "new", 0)
		time.Sleep(time.Second)
		c.write("new", 1)
		require.NotZero(t, <-inOrigin)

		created := startWait(t, sdk, "k", 0)
		time.Sleep(time.Second)
		leader := c.leaderOf(c.shardOf([]byte("k")))
		follower := (leader + 1) % 3
		c.stopNode(leader)
		c.stopNode(follower)
		time.Sleep(20 * time.Second)
		require.NoError(t, c.start(follower))
		require.Empty(t, created)
		written, err := c.put("k", "v", nil)
		require.NoError(t, err)
		require.Equal(t, written.GetVersion(), <-created)

		time.AfterFunc(time.Second, func() { _ = sdk.Close() })
		_, err = sdk.Wait(c.ctx, []byte("never"), 0)
		require.ErrorIs(t, err, kvd.ErrClosed)
	})
}

func TestRowsArriveInOrder(t *testing.T) {
	withHosts(t, "verbs", func(t *testing.T, c *hostsFixture) {
		var entries []kvd.Entry
		var items []kvd.Item
		var table []byte
		for i := range 4096 {
			row := fmt.Appendf(nil, "%08d", i)
			entries = append(entries, kvd.Entry{Key: row, Value: row})
			items = append(items, kvd.Item{Key: row})
			table = append(table, row...)
		}
		sdk := c.dial("default")
		c.dial("default").PutMany(c.ctx, entries)
		for range 2 {
			dst := make([]byte, len(table))
			sdk.GetMany(c.ctx, items, dst)
			require.True(t, bytes.Equal(table, dst))
		}
	})
}

func TestBarrierTakesOneEntryPerRank(t *testing.T) {
	ranks := 512
	if testing.Short() {
		ranks = 32
	}
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		clients := make([]*core.Client, ranks)
		for i := range clients {
			clients[i] = c.dial("default")
		}
		before := c.nodes[0].LogEntries()
		var arrivals sync.WaitGroup
		for _, sdk := range clients {
			arrivals.Go(func() {
				arrived, err := sdk.Add(c.ctx, []byte("arrived"), 1)
				assert.NoError(t, err)
				if arrived == int64(ranks) {
					putVersion(t, sdk, "open", 0)
				}
				_, err = sdk.Wait(testContext(t), []byte("open"), 0)
				assert.NoError(t, err)
			})
		}
		arrivals.Wait()
		require.Equal(t, ranks+1, c.nodes[0].LogEntries()-before)
	})
}

func TestAddIsRefused(t *testing.T) {
	withWritable(t, 1, 0, func(t *testing.T, w *writableFixture) {
		add := func(namespace string) error {
			_, err := w.dial(namespace).Add(w.ctx, []byte("n"), 1)
			return err
		}
		_, err := w.admin.CreateNamespace(w.ctx, admin.NamespaceSpec{Name: "immutable", Immutable: true})
		require.NoError(t, err)
		require.ErrorIs(t, add("immutable"), kvd.ErrInvalid)
		require.ErrorIs(t, add("runs"), kvd.ErrInvalid)
		putVersion(t, w.dial("default"), "n", 2<<20)
		require.ErrorIs(t, add("default"), kvd.ErrInvalid)

		writeOnly := admin.TokenSpec{Name: "writer", Grants: []admin.Grant{{Namespace: "default", Write: true}}}
		token, _, err := w.admin.CreateToken(w.ctx, writeOnly)
		require.NoError(t, err)
		w.cfg.TokenFile = secretFile(t, token)
		require.ErrorIs(t, add("default"), kvd.ErrDenied)
	})
}

func TestLockHolderLearnsOfItsLossFirst(t *testing.T) {
	const ttl = 3 * time.Second
	withHosts(t, "verbs", func(t *testing.T, c *hostsFixture) {
		key, file := []byte("leader"), []byte("file")
		nextHolder := c.dial("default")
		var link watchedDialer
		defer link.hung.Store(false)
		c.cfg.Dialer = link.dial
		sdk := c.dial("default")
		first, err := sdk.Lock(c.ctx, key)
		require.NoError(t, err)
		require.NoError(t, sdk.SetLock(c.ctx, file, core.Exclusive))
		time.Sleep(3 * ttl)
		require.NoError(t, first.Err())

		link.hung.Store(true)
		second, err := nextHolder.Lock(c.ctx, key)
		require.NoError(t, err)
		select {
		case <-first.Lost():
		default:
			require.Fail(t, "two clients hold the lock")
		}
		require.Greater(t, second.Token(), first.Token())
		require.Error(t, sdk.SetLock(c.ctx, file, core.Exclusive))

		link.hung.Store(false)
		_, err = sdk.Put(c.ctx, []byte("data"), nil)
		require.ErrorIs(t, err, kvd.ErrLockLost)
		require.ErrorIs(t, first.Unlock(c.ctx), kvd.ErrLockLost)
		require.ErrorIs(t, sdk.SetLock(c.ctx, file, core.Unlocked), kvd.ErrLockLost)
		require.NoError(t, second.Unlock(c.ctx))
		third, err := sdk.Lock(c.ctx, key, core.NoWait())
		require.NoError(t, err)
		require.Greater(t, third.Token(), second.Token())
		time.Sleep(2 * ttl)
		require.NoError(t, third.Err())

		require.NoError(t, sdk.Close())
		require.ErrorIs(t, third.Err(), kvd.ErrLockLost)
		_, err = nextHolder.Lock(c.ctx, key, core.NoWait())
		require.NoError(t, err, "Close releases locks")
	}, func(cfg *Config) { cfg.LockTTL = ttl })
}

func TestLockExcludesCallersOfAnyClient(t *testing.T) {
	withHosts(t, "verbs", func(t *testing.T, c *hostsFixture) {
		clients := []*core.Client{c.dial("default"), c.dial("default")}
		var token atomic.Uint64
		var callers sync.WaitGroup
		for i := range 8 {
			callers.Go(func() {
				lock, err := clients[i%2].Lock(testContext(t), []byte("k"))
				if !assert.NoError(t, err) {
					return
				}
				assert.Less(t, token.Swap(lock.Token()), lock.Token())
				time.Sleep(50 * time.Millisecond)
				for _, sdk := range clients {
					_, err := sdk.Lock(c.ctx, []byte("k"), core.NoWait())
					assert.ErrorIs(t, err, kvd.ErrLocked)
				}
				assert.Equal(t, lock.Token(), token.Load())
				assert.NoError(t, lock.Unlock(c.ctx))
			})
		}
		callers.Wait()
	})
}

func TestOnlyOneClusterOfAStateGrantsLocks(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		key := []byte("leader")
		first := s.startFirst(1)
		require.NoError(t, first.dial("runs").SetLock(first.ctx, key, core.Exclusive))
		old, err := first.dial("default").Lock(first.ctx, key)
		require.NoError(t, err)

		second := s.start(1)
		time.Sleep(3 * testLease)
		sdk := second.dial("runs")
		ctx, cancel := context.WithTimeout(second.ctx, testLease)
		defer cancel()
		err = sdk.SetLock(ctx, key, core.Exclusive)
		require.ErrorContains(t, err, "only serves reads")
		require.NoError(t, old.Unlock(first.ctx))

		first.terminate()
		require.NoError(t, sdk.SetLock(second.ctx, key, core.Exclusive))
		next, err := second.dial("default").Lock(second.ctx, key)
		require.NoError(t, err)
		require.Greater(t, next.Token(), old.Token())
	})
}

// A hostLink counts the bytes that reach the hosts at its ends.
type hostLink struct {
	net.Conn
	local, remote *atomic.Int64
}

func (c hostLink) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.local.Add(int64(n))
	return n, err
}

func (c hostLink) Write(p []byte) (int, error) {
	c.remote.Add(int64(len(p)))
	return c.Conn.Write(p)
}

func TestPublishedWeightsEnterEachHostOnce(t *testing.T) {
	testutil.Slow(t)
	const hosts, readersPerHost, size = 4, 8, 16 * layout.ChunkSize
	var received [hosts]atomic.Int64
	meter := func(cfg *Config) {
		cfg.ArenaBytes = 256 << 20
		cfg.MaxInlineBytes = layout.ChunkSize
		cfg.PieceChunks = 4
		self, addrs := int(founderID(cfg))-1, cfg.Join
		cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := testDial(ctx, addr)
			other := slices.Index(addrs, addr)
			if err != nil || other == self {
				return conn, err
			}
			return hostLink{conn, &received[self], &received[other]}, nil
		}
	}
	withPlaced(t, hosts, func(t *testing.T, w placedFixture) {
		w.refusal.Store(nil)
		w.cfg.Transport = kvd.TransportAuto
		dial := func(host int, writable bool) *core.Client {
			w.cfg.HostID = w.cfgs[host].HostID
			w.cfg.Dialer = w.cfgs[host].Dial
			w.cfg.Writable = writable
			return w.dial("s3://writable/policy")
		}
		weights := randomValue(size)
		writer := dial(0, true)
		var readers sync.WaitGroup
		for i := range hosts * readersPerHost {
			sdk := dial(i%hosts, false)
			readers.Go(func() {
				<-startWait(t, sdk, "weights", 0)
				got, err := sdk.Get(w.ctx, []byte("weights"))
				assert.NoError(t, err)
				assert.True(t, bytes.Equal(weights, got.Data))
			})
		}
		time.Sleep(10 * time.Millisecond)
		_, err := writer.Put(w.ctx, []byte("weights"), weights)
		require.NoError(t, err)
		readers.Wait()
		require.Empty(t, w.cfgs[0].Providers, "one-sided reads would not be counted")
		for host := range received {
			ratio := float64(received[host].Load()) / size
			t.Logf("host %d received %.3f times the weights", host+1, ratio)
			assert.LessOrEqual(t, ratio, 1.1)
			assert.True(t, host == 0 || ratio >= 1, "some bytes were not counted")
		}
	}, meter)
}
