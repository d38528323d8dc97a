package core

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/simnic"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// twoPaths is a fixture with two transports: "fake", which is preferred, and "other".
type twoPaths struct {
	*fixture
	fast, slow *clienttest.Net
	log        *clienttest.LogBuffer
}

func startTwoPaths(t *testing.T, prepare func(*twoPaths), edit func(*Config)) *twoPaths {
	f := &twoPaths{
		fixture: &fixture{Cluster: clienttest.NewCluster(t, clienttest.Options{Nodes: 3, Shards: 4})},
		log:     &clienttest.LogBuffer{},
	}
	f.fast = &clienttest.Net{Cluster: f.Cluster, Transport: "fake"}
	f.slow = &clienttest.Net{Cluster: f.Cluster, Transport: "other", Query: true}
	if prepare != nil {
		prepare(f)
	}
	f.c = f.dial(t, f.fast, func(c *Config) {
		c.Providers = append(c.Providers, f.slow)
		c.Logger = slog.New(slog.NewTextHandler(f.log, nil))
		if edit != nil {
			edit(c)
		}
	})
	f.ready(t)
	return f
}

// via waits until the given nodes use the transport.
func (f *twoPaths) via(t *testing.T, transport string, nodes ...uint64) {
	t.Helper()
	for _, id := range nodes {
		testutil.Eventually(t, fmt.Sprint("node ", id, " to use ", transport), func() bool {
			s := layersOf(f.c).Cluster.Members.Session(id)
			return s != nil && layersOf(f.c).Cluster.Transports.Names()[s.Via] == transport
		})
	}
}

func fallbacks(s kvd.Stats, transport string, why string) uint64 {
	for _, f := range s.TransportFallbacks {
		if f.Transport == transport && f.Reason == why {
			return f.Count
		}
	}
	return 0
}

// The client switches transports when its RDMA device disappears and switches back when it returns,
// keeping its cached locations.
func TestDeviceRemovedAndRestored(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := startTwoPaths(t, nil, nil)
		f.via(t, "fake", 1, 2, 3)
		for i := range 20 {
			f.Put(fmt.Sprint("key ", i), "1")
			f.want(t, fmt.Sprint("key ", i), "1")
		}
		require.Empty(t, f.c.Stats().TransportFallbacks)

		f.fast.Unplug(fmt.Errorf("%w: no device", rdma.ErrUnsupported))
		f.via(t, "other", 1, 2, 3)
		s := f.during(func() {
			for i := range 20 {
				f.want(t, fmt.Sprint("key ", i), "1")
			}
		})
		require.EqualValues(t, 20, gets(s, kvd.Linearizable, "other"))
		require.EqualValues(t, 20, s.LocationHits, "cached locations must survive")
		require.Zero(t, s.Queries)
		require.EqualValues(t, 3, fallbacks(f.c.Stats(), "fake", "connection_lost"))
		for _, p := range f.c.Stats().Peers {
			require.Equal(t, "other", p.Transport)
			require.Contains(t, p.Reason, "fake: ")
			require.EqualValues(t, 1, p.Sessions, "the gRPC session must stay open")
			require.EqualValues(t, 2, p.Connections)
		}

		f.fast.Unplug(nil)
		f.via(t, "fake", 1, 2, 3)
		s = f.during(func() {
			for i := range 20 {
				f.want(t, fmt.Sprint("key ", i), "1")
			}
		})
		require.EqualValues(t, 20, gets(s, kvd.Linearizable, "fake"))
		require.EqualValues(t, 20, s.LocationHits)
		require.Equal(t, 3, f.log.Count("node is read over other"), "once for each node")
	})
}

// Transport fallback is decided and counted per node.
func TestPathRefused(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		full := clienttest.FailWith(codes.ResourceExhausted, &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_EXHAUSTED})
		denied := clienttest.FailWith(codes.PermissionDenied, &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_DENIED})
		f := startTwoPaths(t, func(f *twoPaths) {
			f.Nodes[0].Refusal = map[string]error{"fake": full}
			f.Nodes[1].Refusal = map[string]error{"fake": denied, "other": full}
		}, nil)
		f.via(t, "other", 1)
		f.via(t, kvd.TransportGRPC, 2)
		f.via(t, "fake", 3)
		s := f.c.Stats()
		require.EqualValues(t, 1, fallbacks(s, "fake", "exhausted"))
		require.EqualValues(t, 1, fallbacks(s, "fake", "denied"))
		require.EqualValues(t, 1, fallbacks(s, "other", "exhausted"))
		for i := range 20 {
			f.Put(fmt.Sprint("key ", i), "1")
			f.want(t, fmt.Sprint("key ", i), "1")
		}
		f.Locked(func() { f.Nodes[0].Refusal, f.Nodes[1].Refusal = nil, nil })
		f.via(t, "fake", 1, 2)
		for _, p := range f.c.Stats().Peers {
			require.EqualValues(t, 1, p.Sessions)
		}
	})
}

// With a single configured transport, the client uses gRPC until that transport recovers.
func TestSingleTransport(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := startTwoPaths(t, nil, func(c *Config) { c.Transport = "fake" })
		f.Put(theKey, "1")
		f.want(t, theKey, "1")
		f.fast.Unplug(fmt.Errorf("%w: no device", rdma.ErrUnsupported))
		f.via(t, kvd.TransportGRPC, 1, 2, 3)
		s := f.during(func() { f.want(t, theKey, "1") })
		require.EqualValues(t, 1, gets(s, kvd.Linearizable, kvd.TransportGRPC))
		f.fast.Unplug(nil)
		f.via(t, "fake", 1, 2, 3)
		s = f.during(func() { f.want(t, theKey, "1") })
		require.EqualValues(t, 1, gets(s, kvd.Linearizable, "fake"))
		require.EqualValues(t, 1, s.LocationHits)
	})
}

// With RequireRDMA, Dial reports why RDMA is unavailable.
func TestRequireRDMA(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		cluster := clienttest.NewCluster(t, clienttest.Options{Nodes: 3, Shards: 1})
		dial := func(edit func(*Config, *clienttest.Net)) (*Client, error) {
			net := &clienttest.Net{Cluster: cluster, Transport: "fake"}
			cfg := Config{Config: kvd.Config{
				Endpoints: []string{cluster.Nodes[0].Addr}, HostID: "host", RequireRDMA: true,
				Dialer: clienttest.Network.Dial,
			}, Providers: []rdma.Provider{net, tcp.Provider{}}}
			edit(&cfg, net)
			return Dial(context.Background(), cfg)
		}
		c, err := dial(func(*Config, *clienttest.Net) {})
		require.NoError(t, err)
		for _, p := range c.Stats().Peers {
			require.Equal(t, "fake", p.Transport)
		}
		require.NoError(t, c.Close())

		for name, f := range map[string]struct {
			edit func(*Config, *clienttest.Net)
			err  error
			text []string
		}{
			"no device": {
				edit: func(_ *Config, n *clienttest.Net) {
					n.Down = fmt.Errorf("%w: no device on this host", rdma.ErrUnsupported)
				},
				err:  kvd.ErrNoRDMA,
				text: []string{"fake: ", "no device on this host"},
			},
			"no provider": {
				edit: func(c *Config, _ *clienttest.Net) {
					c.Providers = c.Providers[1:]
				},
				err:  kvd.ErrInvalid,
				text: []string{"RDMA is required"},
			},
			"another transport": {
				edit: func(c *Config, _ *clienttest.Net) { c.Transport = "tcp" },
				err:  kvd.ErrInvalid,
				text: []string{`"tcp"`},
			},
			"plain text": {
				edit: func(c *Config, _ *clienttest.Net) {
					c.RequireTLS = true
					c.TLS = testTLS()
				},
				err:  kvd.ErrNoRDMA,
				text: []string{"AllowPlaintextReads"},
			},
		} {
			_, err := dial(f.edit)
			require.ErrorIs(t, err, f.err, name)
			for _, words := range f.text {
				require.Contains(t, err.Error(), words, name)
			}
			require.NotContains(t, err.Error(), "\n")
		}

		full := clienttest.FailWith(codes.ResourceExhausted, &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_EXHAUSTED})
		cluster.Mu.Lock()
		cluster.Nodes[1].Refusal = map[string]error{"fake": full}
		cluster.Nodes[2].GRPCOnly = true
		cluster.Mu.Unlock()
		_, err = dial(func(*Config, *clienttest.Net) {})
		require.ErrorIs(t, err, kvd.ErrNoRDMA)
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		require.Contains(t, err.Error(), cluster.Nodes[1].Addr)
		require.Contains(t, err.Error(), "EXHAUSTED")
		require.Contains(t, err.Error(), "node at "+cluster.Nodes[2].Addr+": fake: not served by the node")
		require.NotContains(t, err.Error(), cluster.Nodes[0].Addr)
	})
}

// While RDMA connections break under load, reads switch to the TCP transport and back without
// failing or returning stale values.
func TestLossUnderLoad(t *testing.T) {
	seed := testutil.Seed(t)
	fabric, err := simnic.New(simnic.Config{
		Seed: seed, Delay: simnic.Range{Max: 20 * time.Microsecond}, Return: simnic.Range{Max: 20 * time.Microsecond},
		TearOneIn: 4, Timeout: 50 * time.Millisecond,
	})
	require.NoError(t, err)
	t.Cleanup(fabric.Close)
	f := &fixture{Cluster: clienttest.NewCluster(t, clienttest.Options{
		Nodes:  3,
		Shards: 4,
		Targets: func(n *clienttest.Node) []rdma.Provider {
			return []rdma.Provider{fabric.Host(fmt.Sprint("node ", n.ID)), tcp.Provider{}}
		},
	})}
	f.c = f.dial(t, fabric.Host("client"), func(c *Config) { c.Providers = append(c.Providers, tcp.Provider{}) })
	f.ready(t)
	p := &twoPaths{fixture: f}
	p.via(t, "simnic", 1, 2, 3)

	ctx := ctxFor(t, 60*time.Second)
	const keys = 8
	var acked [keys]atomic.Uint64
	stop := make(chan struct{})
	var all sync.WaitGroup
	work := func(step func(i int)) {
		all.Go(func() {
			for i := 0; !t.Failed(); i++ {
				select {
				case <-stop:
					return
				default:
					step(i)
				}
			}
		})
	}
	for r := range 4 {
		work(func(i int) {
			k := (i + r) % keys
			before := acked[k].Load()
			v, err := f.c.Get(ctx, fmt.Appendf(nil, "key %d", k))
			if err == kvd.ErrNotFound && before == 0 {
				return
			}
			var n uint64
			if _, scanErr := fmt.Sscanf(string(v.Data), "%d ", &n); err != nil || scanErr != nil || n < before {
				t.Errorf("key %d: %.20q, %v: want at least %d", k, v.Data, err, before)
			}
		})
	}
	work(func(i int) {
		n, k := uint64(i/keys+1), i%keys
		if _, err := f.c.Put(ctx, fmt.Appendf(nil, "key %d", k), fmt.Appendf(nil, "%d %0*d", n, 100+i%500, n)); err != nil {
			t.Errorf("put: %v", err)
		}
		acked[k].Store(n)
	})
	for id := uint64(1); id <= 3; id++ {
		host := fmt.Sprint("node ", id)
		fabric.Partition("client", host)
		fabric.Lose("client", host)
		p.via(t, "tcp", id)
		fabric.Heal("client", host)
		p.via(t, "simnic", id)
	}
	close(stop)
	all.Wait()
	s := f.c.Stats()
	t.Logf("gets %v, transport fallbacks %v, gRPC fallbacks %v, retries %v",
		s.Gets, s.TransportFallbacks, s.Fallbacks, s.Retries)
	require.GreaterOrEqual(t, fallbacks(s, "simnic", "connection_lost"), uint64(3))
	require.NotZero(t, gets(s, kvd.Linearizable, "tcp"))
	require.NotZero(t, gets(s, kvd.Linearizable, "simnic"))
	for _, p := range s.Peers {
		require.EqualValues(t, 1, p.Sessions)
		require.EqualValues(t, 3, p.Connections)
	}
}

// A closed session is reopened. Cached locations survive unless the node has restarted.
func TestSessionReopened(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{}, nil)
		f.Put(theKey, "1")
		f.want(t, theKey, "1")
		reopened := func(old *session.Session) *session.Session {
			var s *session.Session
			testutil.Eventually(t, "a new session", func() bool {
				s = layersOf(f.c).Cluster.Members.Session(1)
				return s != nil && s != old
			})
			return s
		}
		old := layersOf(f.c).Cluster.Members.Session(1)
		old.Fail(errSessionClosed)
		next := reopened(old)
		require.Equal(t, old.Incarnation, next.Incarnation)
		s := f.during(func() { f.want(t, theKey, "1") })
		require.EqualValues(t, 1, s.LocationHits)
		require.Zero(t, s.BucketReads)

		f.Locked(func() {
			n := f.Nodes[0]
			n.Boot++
			rec := n.ReadRecord(1)
			rec.BootID = n.Boot
			n.WriteRecord(1, rec)
		})
		next.Fail(errSessionClosed)
		require.Greater(t, reopened(next).Incarnation, next.Incarnation)
		s = f.during(func() { f.want(t, theKey, "1") })
		require.Zero(t, s.LocationHits)
		require.Positive(t, s.BucketReads)
	})
}
