package core

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/internal/sdk/sessiontest"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestMain(m *testing.M) {
	goleak.VerifyTestMain(m, goleak.IgnoreTopFunction(shm.LivenessWordGoroutine))
}

// runVirtual runs f as a subtest in its own synctest bubble.
func runVirtual(t *testing.T, name string, f func(t *testing.T)) {
	t.Run(name, func(t *testing.T) { testutil.Bubble(t, f) })
}

// fixture is a fake cluster with a connected client.
type fixture struct {
	*clienttest.Cluster
	net *clienttest.Net
	c   *Client
}

// netOptions configures a Net.
type netOptions struct {
	sync, query bool
	run         clienttest.Runner
}

// start creates a cluster and a client. edit, if not nil, adjusts the client's Config.
func start(t testing.TB, o clienttest.Options, net netOptions, edit func(*Config)) *fixture {
	f := &fixture{Cluster: clienttest.NewCluster(t, o)}
	f.net = &clienttest.Net{Cluster: f.Cluster, Transport: "fake", Sync: net.sync, Query: net.query, Run: net.run}
	f.c = f.dial(t, f.net, edit)
	f.ready(t)
	return f
}

func (f *fixture) dial(t testing.TB, net rdma.Provider, edit func(*Config)) *Client {
	cfg := Config{Config: kvd.Config{
		Endpoints: []string{f.Nodes[0].Addr}, HostID: "host",
		DialTimeout: 10 * time.Second, CallTimeout: 5 * time.Second, Dialer: clienttest.Network.Dial,
	}, Providers: []rdma.Provider{net}}
	if f.Sockets {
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
func (f *fixture) ready(t testing.TB) { sessiontest.AwaitSessions(t, layersOf(f.c).Cluster, f.Cluster) }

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
	require.ErrorIs(t, err, kvd.ErrNotFound)
}

// during returns the change in the client's Stats while the given function runs.
func (f *fixture) during(do func()) kvd.Stats {
	before := f.c.Stats()
	do()
	return f.c.Stats().Sub(before)
}

func gets(s kvd.Stats, consistency kvd.Consistency, via string) uint64 {
	for _, g := range s.Gets {
		if g.Consistency == consistency && g.Transport == via {
			return g.Count
		}
	}
	return 0
}

func isTimeout(err error) bool {
	return errors.Is(err, kvd.ErrUnavailable) && errors.Is(err, context.DeadlineExceeded)
}

func ctxFor(t testing.TB, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), d)
	t.Cleanup(cancel)
	return ctx
}

const theKey = "the key"

// errSessionClosed ends a session as if the node had closed it.
var errSessionClosed = &conn.Error{
	Class: kvd.ErrUnavailable, Detail: &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_SESSION_CLOSED},
}

// prefer makes reads of shard 1 that need no quorum try the given nodes, in that order.
func (f *fixture) prefer(nodes ...uint64) {
	var sessions []*session.Session
	for _, id := range nodes {
		sessions = append(sessions, layersOf(f.c).Cluster.Members.Session(id))
	}
	layersOf(f.c).Cluster.Namespace().Shard(1).SetNearest(sessions, time.Now().Add(time.Hour))
}

func layersOf(c *Client) *clusterBackend { return c.backend.(*clusterBackend) }
