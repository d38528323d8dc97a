package client

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/internal/test/memnet"
	"github.com/kvd-io/kvd/internal/test/testutil"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
)

func TestMain(m *testing.M) {
	goleak.VerifyTestMain(m, goleak.IgnoreTopFunction(shm.LivenessWordGoroutine))
}

// network carries gRPC for all tests that do not use real transports, so that they can run in
// virtual time.
var network memnet.Network

// runVirtual runs f as a subtest in its own synctest bubble.
func runVirtual(t *testing.T, name string, f func(t *testing.T)) {
	t.Run(name, func(t *testing.T) { testutil.Bubble(t, f) })
}

// fixture is a fake cluster with a connected client.
type fixture struct {
	*fakeCluster
	net *fakeNet
	c   *Client
}

// netOptions configures a fakeNet.
type netOptions struct {
	sync, query bool
	run         runner
}

// start creates a cluster and a client. edit, if not nil, adjusts the client's Config.
func start(t testing.TB, o fakeOptions, net netOptions, edit func(*Config)) *fixture {
	if o.nodes == 0 {
		o.nodes = 3
	}
	if o.shards == 0 {
		o.shards = 1
	}
	f := &fixture{fakeCluster: newFakeCluster(t, o)}
	f.net = &fakeNet{c: f.fakeCluster, name: "fake", sync: net.sync, query: net.query, run: net.run}
	f.c = f.dial(t, f.net, edit)
	f.ready(t)
	return f
}

func (f *fixture) dial(t testing.TB, net rdma.Provider, edit func(*Config)) *Client {
	cfg := Config{
		Endpoints: []string{f.nodes[0].addr}, Providers: []rdma.Provider{net}, HostID: "host",
		DialTimeout: 10 * time.Second, CallTimeout: 5 * time.Second, Dialer: network.Dial,
	}
	if f.sockets {
		cfg.Dialer, cfg.DialTimeout, cfg.ConnectTimeout = nil, testutil.WaitTimeout, testutil.WaitTimeout
	}
	if edit != nil {
		edit(&cfg)
	}
	c, err := Dial(context.Background(), cfg)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, c.Close()) })
	return c
}

// ready waits until the client has a session with every running node.
func (f *fixture) ready(t testing.TB) {
	testutil.Eventually(t, "sessions with all nodes", func() bool {
		alive := 0
		for _, n := range f.nodes {
			if !n.dead() {
				alive++
			}
		}
		return len(f.c.liveSessions()) == alive
	})
}

// get reads a key with a timeout.
func (f *fixture) get(t testing.TB, key string, opts ...ReadOption) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), testutil.WaitTimeout)
	defer cancel()
	v, err := f.c.Get(ctx, []byte(key), opts...)
	return string(v.Data), err
}

func (f *fixture) want(t testing.TB, key, value string, opts ...ReadOption) {
	t.Helper()
	got, err := f.get(t, key, opts...)
	require.NoError(t, err)
	require.Equal(t, value, got)
}

func (f *fixture) wantAbsent(t testing.TB, key string, opts ...ReadOption) {
	t.Helper()
	_, err := f.get(t, key, opts...)
	require.ErrorIs(t, err, ErrNotFound)
}

// during returns the change in the client's Stats while the given function runs.
func (f *fixture) during(do func()) Stats {
	before := f.c.Stats()
	do()
	return f.c.Stats().Sub(before)
}

func (s Stats) gets(consistency Consistency, via string) uint64 {
	for _, g := range s.Gets {
		if g.Consistency == consistency && g.Transport == via {
			return g.Count
		}
	}
	return 0
}

// keysInShard returns n keys that belong to shard s.
func (c *fakeCluster) keysInShard(s uint32, n int) []string {
	var keys []string
	for i := 0; len(keys) < n; i++ {
		if k := fmt.Sprintf("key-%d", i); c.shardOf(k) == s {
			keys = append(keys, k)
		}
	}
	return keys
}

// delayed returns a runner that executes each node's batches in order after a delay of d.
func delayed(t testing.TB, d time.Duration) runner {
	type job struct {
		at   time.Time
		exec func() error
		done func(error)
	}
	queues := make([]chan job, 16)
	stop := make(chan struct{})
	t.Cleanup(func() { close(stop) })
	for i := range queues {
		queues[i] = make(chan job, 4096)
		go func() {
			for {
				select {
				case j := <-queues[i]:
					if wait := time.Until(j.at); wait > 0 {
						timer := time.NewTimer(wait)
						select {
						case <-timer.C:
						case <-stop:
						}
						timer.Stop()
					}
					j.done(j.exec())
				case <-stop:
					return
				}
			}
		}()
	}
	return func(n *fakeNode, b *rdma.Batch, exec func() error, done func(error)) {
		queues[n.id] <- job{time.Now().Add(d), exec, done}
	}
}

func isTimeout(err error) bool {
	return errors.Is(err, ErrUnavailable) && errors.Is(err, context.DeadlineExceeded)
}

func ctxFor(t testing.TB, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), d)
	t.Cleanup(cancel)
	return ctx
}

const theKey = "the key"

func (f *fixture) locked(do func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	do()
}

// partition stops replication to a node. Clients can still read from it.
func (f *fixture) partition(id uint64) { f.locked(func() { f.nodes[id-1].partitioned = true }) }

// intercept returns server options that call the given function before every RPC and stream.
func intercept(check func(context.Context) error) []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.UnaryInterceptor(func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, h grpc.UnaryHandler) (any, error) {
			if err := check(ctx); err != nil {
				return nil, err
			}
			return h(ctx, req)
		}),
		grpc.StreamInterceptor(func(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo, h grpc.StreamHandler) error {
			if err := check(s.Context()); err != nil {
				return err
			}
			return h(srv, s)
		}),
	}
}
