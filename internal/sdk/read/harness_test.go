package read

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
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestMain(m *testing.M) {
	goleak.VerifyTestMain(m)
}

// runVirtual runs f as a subtest in its own synctest bubble.
func runVirtual(t *testing.T, name string, f func(t *testing.T)) {
	t.Run(name, func(t *testing.T) { testutil.Bubble(t, f) })
}

// fixture is a fake cluster with a connected Reader.
type fixture struct {
	*clienttest.Cluster
	net *clienttest.Net
	c   *Reader
}

// config configures a fixture's cluster connection and Reader.
type config struct {
	session.Config
	HedgeMin     time.Duration
	MaxLocations int
}

// netOptions configures a Net.
type netOptions struct {
	sync, query bool
	run         clienttest.Runner
}

// start creates a cluster and a Reader. edit, if not nil, adjusts the fixture's config.
func start(t testing.TB, o clienttest.Options, net netOptions, edit func(*config)) *fixture {
	f := &fixture{Cluster: clienttest.NewCluster(t, o)}
	f.net = &clienttest.Net{Cluster: f.Cluster, Transport: "fake", Sync: net.sync, Query: net.query, Run: net.run}
	f.c = f.dial(t, f.net, edit)
	f.ready(t)
	return f
}

func (f *fixture) dial(t testing.TB, net rdma.Provider, edit func(*config)) *Reader {
	cfg := config{Config: sessiontest.Config(f.Cluster, net), HedgeMin: time.Millisecond, MaxLocations: 1 << 22}
	if edit != nil {
		edit(&cfg)
	}
	return NewReader(sessiontest.Dial(t, cfg.Config), Config{HedgeMin: cfg.HedgeMin, MaxLocations: cfg.MaxLocations})
}

func (f *fixture) ready(t testing.TB) { sessiontest.AwaitSessions(t, f.c.cluster, f.Cluster) }

// options selects the given consistency, or Linearizable if there is none.
func options(consistency []Consistency) Options {
	if len(consistency) == 0 {
		return Options{Consistency: Linearizable}
	}
	return Options{Consistency: consistency[0]}
}

func (f *fixture) read(ctx context.Context, key []byte, consistency ...Consistency) (Record, error) {
	return f.c.Get(ctx, key, nil, options(consistency))
}

func (f *fixture) readMany(ctx context.Context, keys [][]byte, consistency ...Consistency) []Result {
	results := make([]Result, len(keys))
	f.c.GetMany(ctx, keys, results, nil, options(consistency))
	return results
}

// get reads a key with a timeout.
func (f *fixture) get(t testing.TB, key string, opts ...Consistency) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), testutil.WaitTimeout)
	defer cancel()
	v, err := f.read(ctx, []byte(key), opts...)
	return string(v.Data), err
}

func (f *fixture) want(t testing.TB, key, value string, opts ...Consistency) {
	t.Helper()
	got, err := f.get(t, key, opts...)
	require.NoError(t, err)
	require.Equal(t, value, got)
}

func (f *fixture) wantAbsent(t testing.TB, key string, opts ...Consistency) {
	t.Helper()
	_, err := f.get(t, key, opts...)
	require.ErrorIs(t, err, kvd.ErrNotFound)
}

// counts adds a query to a Reader's statistics.
type counts struct{ kvd.Stats }

func (rd *Reader) Stats() (s counts) {
	rd.AddStats(&s.Stats)
	return s
}

func (s counts) gets(consistency Consistency, via string) uint64 {
	for _, g := range s.Gets {
		if g.Consistency == kvd.Consistency(consistency) && g.Transport == via {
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
		sessions = append(sessions, f.c.cluster.Members.Session(id))
	}
	f.c.cluster.Namespace().Shard(1).SetNearest(sessions, time.Now().Add(time.Hour))
}

// during returns the Reader's counts for the time that the given function runs.
func (f *fixture) during(do func()) counts {
	before := f.c.Stats()
	do()
	return counts{f.c.Stats().Sub(before.Stats)}
}

func (l Consistency) String() string {
	return [...]string{Linearizable: "linearizable", Stale: "stale"}[l]
}
