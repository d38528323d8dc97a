package session

import (
	"context"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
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

const theKey = "the key"

// fixture is a fake cluster and a Cluster that is connected to it.
type fixture struct {
	*clienttest.Cluster
	net *clienttest.Net
	c   *Cluster
}

// start creates a fake cluster and dials it. edit, if not nil, adjusts the Config.
func start(t testing.TB, o clienttest.Options, edit func(*Config)) *fixture {
	f := &fixture{Cluster: clienttest.NewCluster(t, o)}
	f.net = &clienttest.Net{Cluster: f.Cluster, Transport: "fake"}
	f.c = f.dial(t, f.net, edit)
	f.ready(t)
	return f
}

func (f *fixture) dial(t testing.TB, net rdma.Provider, edit func(*Config)) *Cluster {
	cfg := Config{
		Config:       f.ConnConfig(),
		Namespace:    "default",
		Transport:    TransportAuto,
		Providers:    []rdma.Provider{net},
		HostID:       "host",
		DialTimeout:  testutil.WaitTimeout,
		CallTimeout:  5 * time.Second,
		StallTimeout: 3 * time.Second,
		RetryMin:     2 * time.Millisecond,
		RetryMax:     200 * time.Millisecond,
		Jitter:       func(uint64) float64 { return rand.Float64() },
		Clock:        clock.System,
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
		f.c.Members.ConnectAll(t.Context())
		alive := 0
		for _, n := range f.Nodes {
			if !n.Dead() {
				alive++
			}
		}
		return len(f.c.Members.Sessions()) == alive
	})
}
