package session

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// twoPaths is a sfixture with two transports: "fake", which is preferred, and "other".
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
			s := f.c.Members.Session(id)
			return s != nil && f.c.Transports.names[s.Via] == transport
		})
	}
}

func fallbacks(s kvd.Stats, transport string, why pathReason) uint64 {
	for _, f := range s.TransportFallbacks {
		if f.Transport == transport && f.Reason == why.String() {
			return f.Count
		}
	}
	return 0
}

// The client starts using an RDMA device that appears after Dial.
func TestDeviceAddedAfterDial(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := startTwoPaths(t, func(f *twoPaths) { f.fast.Down = fmt.Errorf("%w: no device", rdma.ErrUnsupported) }, nil)
		f.via(t, "other", 1, 2, 3)
		require.EqualValues(t, 3, fallbacks(f.c.Stats(), "fake", pathUnsupported))
		f.fast.Unplug(nil)
		f.via(t, "fake", 1, 2, 3)
		require.EqualValues(t, 3, fallbacks(f.c.Stats(), "fake", pathUnsupported))
	})
}

// If a node keeps revoking one-sided connections, the client reconnects with increasing backoff.
func TestRevokedConnection(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := startTwoPaths(t, nil, nil)
		var lost time.Time
		for i := range 3 {
			f.via(t, "fake", 1)
			lost = time.Now()
			f.fast.Lose(1, fmt.Errorf("%w: queue pair limit reached", rdma.ErrRevoked))
			f.via(t, "other", 1)
			require.EqualValues(t, i+1, fallbacks(f.c.Stats(), "fake", pathRevoked))
		}
		b := f.c.Members.Session(1).boot
		b.mu.Lock()
		wait := b.mu.paths[0].retryAt.Sub(lost)
		b.mu.Unlock()
		require.Greater(t, wait, retryPathMin, "the backoff must grow")
		require.Equal(t, 1, f.log.Count("node=1 address="+f.Nodes[0].Addr+" reason=\"fake: "))
	})
}

// The client does not mark the transport as failed if a READ failed because the node deregistered a
// memory region.
func TestReleasedRegionKeepsTransport(t *testing.T) {
	for _, err := range []error{rdma.ErrAccess, rdma.ErrConnLost} {
		runVirtual(t, err.Error(), func(t *testing.T) {
			f := startTwoPaths(t, nil, nil)
			f.Locked(func() { f.Nodes[0].Hidden = true })
			for _, want := range []string{"fake", "other"} {
				f.c.Members.Session(1).ReadFailed(err)
				synctest.Wait()
				require.Equal(t, want, f.c.Transports.names[f.c.Members.Session(1).Via])
			}
		})
	}
}

// Transport backoff grows up to a limit and resets only after a stable connection.
func TestPathBackoff(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		b := &nodeBoot{cfg: &Config{Jitter: func(uint64) float64 { return rand.Float64() }}}
		b.mu.paths = make([]path, 1)
		p := &b.mu.paths[0]
		var last time.Duration
		for range 20 {
			b.connected(0)
			b.failed(0, pathRevoked, "")
			last = time.Until(p.retryAt)
			require.LessOrEqual(t, last, retryPathMax*3/2)
		}
		require.Greater(t, last, retryPathMax/2)
		why, _ := b.blocked(0, time.Now())
		require.Equal(t, pathRevoked, why)
		s := &Session{boot: b, skipped: []skippedTransport{{0, pathRevoked, ""}}}
		at, ok := b.nextTry(s)
		require.True(t, ok)
		require.LessOrEqual(t, time.Until(at), retryOnlyPath, "the backoff must be capped when only gRPC remains")

		b.connected(0)
		p.connectedAt = time.Now().Add(-stableAfter)
		b.failed(0, pathLost, "")
		require.Less(t, time.Until(p.retryAt), 2*retryPathMin, "a stable connection must reset the backoff")
	})
}

// Dial opens sessions with several endpoints and abandons all but one. A transport that fails in an
// unfinished attempt must not keep another session with the same node from using it.
func TestUnfinishedAttemptBlocksNoTransport(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{Nodes: 1, Shards: 1}, nil)
		node := f.Nodes[0]
		open := func(ctx context.Context) (*Session, error) {
			return f.c.connector.openSession(ctx, t.Context(), node.Addr, node.ID, time.Minute)
		}
		f.Locked(func() {
			node.Refuse = 1
			node.Hung = true
		})
		ctx, abandon := context.WithCancel(t.Context())
		defer abandon()
		go func() { _, _ = open(ctx) }()
		synctest.Wait() // The handshake has failed, and the request for routes hangs.

		f.Locked(func() { node.Hung = false })
		s, err := open(t.Context())
		require.NoError(t, err)
		defer s.stream.stop()
		defer s.close()
		require.NotNil(t, s.Conn, s.note)
	})
}

// With RequireRDMA, Dial outlasts handshakes that time out.
func TestRequireRDMAWaitsForSlowHandshake(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		var handshakes atomic.Int32
		slowAtFirst := clienttest.Intercept(func(ctx context.Context) error {
			method, _ := grpc.Method(ctx)
			if method == kvdv1.Access_Connect_FullMethodName && handshakes.Add(1) <= 2 {
				<-ctx.Done()
			}
			return ctx.Err()
		})
		f := &fixture{Cluster: clienttest.NewCluster(t, clienttest.Options{Nodes: 1, Shards: 1, Server: slowAtFirst})}
		c := f.dial(t, &clienttest.Net{Cluster: f.Cluster, Transport: "fake"}, func(c *Config) { c.RequireRDMA = true })
		require.NotNil(t, c.Members.Session(1).Conn)
		require.EqualValues(t, 1, fallbacks(c.Stats(), "fake", pathTimeout))
	})
}

// A transport that the node does not serve is neither counted as a fallback nor retried.
func TestUnservedTransport(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := startTwoPaths(t, func(f *twoPaths) {
			f.Transports = []string{"other"}
			f.Nodes[2].GRPCOnly = true
		}, nil)
		f.via(t, "other", 1, 2)
		f.via(t, TransportGRPC, 3)
		require.Empty(t, f.c.Stats().TransportFallbacks)
		for id := uint64(1); id <= 3; id++ {
			s := f.c.Members.Session(id)
			_, again := s.boot.nextTry(s)
			require.False(t, again)
		}
		require.Zero(t, f.fast.Opens, "the device must not be opened")
	})
}

// The client counts a fallback if a node does not offer the explicitly configured transport.
func TestNamedTransport(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := startTwoPaths(t, func(f *twoPaths) { f.Transports = []string{"other"} }, func(c *Config) {
			c.Transport = "fake"
		})
		f.via(t, TransportGRPC, 1, 2, 3)
		require.EqualValues(t, 3, fallbacks(f.c.Stats(), "fake", pathNotServed))
		require.Contains(t, f.c.Stats().Peers[0].Reason, "which serves other")
	})
}
