package read

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A Stale read needs one READ, and may use a lagging replica.
func TestStale(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{sync: true}, nil)
		f.Put(theKey, "old")
		f.want(t, theKey, "old", Stale)
		s := f.during(func() { f.want(t, theKey, "old", Stale) })
		require.EqualValues(t, 1, s.TotalReads())
		require.EqualValues(t, 1, s.gets(Stale, "fake"))

		f.Partition(3)
		f.Del(theKey)
		f.wantAbsent(t, theKey)
		f.prefer(3)
		f.want(t, theKey, "old", Stale)
	})
}

// After a replica is recreated empty, the client must not trust the applied index that it saw
// earlier and report an existing key as missing.
func TestAbsentInAnEmptyReplica(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{sync: true}, nil)
		f.Put(theKey, "value")
		f.want(t, theKey, "value")
		f.prefer(3)
		f.want(t, theKey, "value", Stale)
		f.Locked(func() {
			n := f.Nodes[2]
			n.Unpublish(1, theKey, f.Index[1])
			rec := n.ReadRecord(1)
			rec.Applied = 0
			n.WriteRecord(1, rec)
		})
		f.want(t, theKey, "value", Stale)
		require.NotZero(t, f.c.Stats().Retries["empty_replica"])
	})
}

// In an immutable namespace, a hit costs one READ and a miss needs a quorum check.
func TestImmutable(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		clk := clock.NewManual(time.Now())
		f := start(t, clienttest.Options{Immutable: true}, netOptions{sync: true}, func(c *config) { c.Clock = clk })
		f.Put(theKey, "1")
		f.want(t, theKey, "1")
		s := f.during(func() { f.want(t, theKey, "1") })
		require.EqualValues(t, 1, s.TotalReads())
		require.EqualValues(t, 0, s.Confirmed)
		s = f.during(func() { f.wantAbsent(t, "missing") })
		require.EqualValues(t, 1, s.Confirmed)

		// The location is cached, but the layout generation must be rechecked.
		clk.Advance(session.AddressTTL)
		s = f.during(func() { f.want(t, theKey, "1") })
		require.EqualValues(t, 2, s.TotalReads(), "object and record")
		s = f.during(func() { f.want(t, theKey, "1") })
		require.EqualValues(t, 1, s.TotalReads())

		// The layout generation changes while the client is idle.
		clk.Advance(session.AddressTTL)
		f.Change(1, 1, func(r *layout.Record) { r.LayoutGen++ })
		s = f.during(func() { f.want(t, theKey, "1") })
		require.EqualValues(t, 0, s.LocationHits)
	})
}

// An object without the immutable flag needs a quorum check even in an immutable namespace.
func TestImmutableFlag(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{Immutable: true}, netOptions{sync: true}, nil)
		f.Locked(func() {
			f.Immutable = false
			f.PutLocked(theKey, []byte("1"), 0)
			f.Immutable = true
		})
		s := f.during(func() { f.want(t, theKey, "1") })
		require.EqualValues(t, 1, s.Confirmed)
	})
}

func TestTwoSidedNamespaceAndConfiguredGRPC(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{TwoSided: true}, netOptions{}, nil)
		f.Put(theKey, "1")
		s := f.during(func() { f.want(t, theKey, "1") })
		require.EqualValues(t, 1, s.Fallbacks["two_sided_namespace"])
		require.Zero(t, s.TotalReads())
		require.Equal(t, "grpc", f.c.cluster.Stats().Peers[0].Transport)

		g := start(t, clienttest.Options{}, netOptions{}, func(c *config) { c.Transport = session.TransportGRPC })
		g.Put(theKey, "1")
		s = g.during(func() { g.want(t, theKey, "1") })
		require.EqualValues(t, 1, s.Fallbacks["configured"])
	})
}

func TestNoCommonTransport(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := &fixture{Cluster: clienttest.NewCluster(t, clienttest.Options{Nodes: 3, Shards: 1})}
		f.net = &clienttest.Net{Cluster: f.Cluster, Transport: "strange"}
		f.c = f.dial(t, f.net, nil)
		f.ready(t)
		f.Put(theKey, "1")
		s := f.during(func() { f.want(t, theKey, "1") })
		require.EqualValues(t, 1, s.Fallbacks["no_transport"])
		require.Contains(t, f.c.cluster.Stats().Peers[0].Reason, "not served by the node")
	})
}

// The session that Dial opens can serve reads as soon as Dial returns, even if all other nodes are
// down.
func TestReadsRightAfterDial(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		for _, immutable := range []bool{false, true} {
			f := &fixture{Cluster: clienttest.NewCluster(t, clienttest.Options{Nodes: 3, Shards: 1, Immutable: immutable})}
			f.net = &clienttest.Net{Cluster: f.Cluster, Transport: "fake", Sync: true}
			f.Put(theKey, "1")
			f.Nodes[0].Kill()
			f.Nodes[1].Kill()
			for range 10 {
				f.c = f.dial(t, f.net, func(c *config) { c.Endpoints = []string{f.Nodes[2].Addr} })
				require.NotNil(t, f.c.cluster.Members.Session(3))
				s := f.during(func() {
					if immutable {
						f.want(t, theKey, "1")
					}
					f.want(t, theKey, "1", Stale)
				})
				require.Zero(t, s.Confirmations+s.Confirmed)
				require.Empty(t, s.Fallbacks)
			}
		}
	})
}

// Stale reads are retried on the replicas instead of waiting for a leader to be
// elected.
func TestRelaxedRetriesReplicas(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		var refuse atomic.Bool
		run := func(_ *clienttest.Node, _ *rdma.Batch, exec func() error, done func(error)) {
			if refuse.Swap(false) {
				done(rdma.ErrExhausted)
			} else {
				done(exec())
			}
		}
		f := start(t, clienttest.Options{}, netOptions{run: run}, nil)
		f.Put(theKey, "1")
		f.Nodes[0].Kill() // the leader
		f.Nodes[1].Kill()
		f.ready(t)
		f.prefer()
		f.want(t, theKey, "1", Stale)
		require.NotEmpty(t, f.c.cluster.Routes.Nearest(f.c.cluster.Namespace().Shard(1), time.Now()),
			"an empty replica order must be rebuilt")

		refuse.Store(true) // makes the first attempt fail
		d := f.during(func() { f.want(t, theKey, "1", Stale) })
		require.EqualValues(t, 1, d.gets(Stale, "fake"))
		require.EqualValues(t, 1, d.Retries["too_long"])
	})
}

// Over gRPC, any replica serves Stale reads.
func TestStaleOverGRPC(t *testing.T) {
	for name, c := range map[string]struct {
		twoSided bool
		edit     func(*config)
	}{
		"configured": {
			twoSided: false,
			edit:     func(c *config) { c.Transport, c.CallTimeout = session.TransportGRPC, 300*time.Millisecond },
		},
		"two-sided": {twoSided: true, edit: func(c *config) { c.CallTimeout = 300 * time.Millisecond }},
	} {
		runVirtual(t, name, func(t *testing.T) {
			f := start(t, clienttest.Options{TwoSided: c.twoSided}, netOptions{}, c.edit)
			f.Put(theKey, "old")
			f.Partition(3)
			f.Put(theKey, "new")
			f.Nodes[0].Kill() // the leader
			f.wantAbsent(t, "missing", Stale)
			f.Nodes[1].Kill()
			f.ready(t)

			// Only a replica that missed a write is left.
			f.want(t, theKey, "old", Stale)
			_, err := f.read(t.Context(), []byte(theKey), Linearizable)
			require.True(t, isTimeout(err), "%v", err)
			s := f.c.Stats()
			require.EqualValues(t, 2, s.gets(Stale, "grpc"))
			require.Zero(t, s.TotalReads())
		})
	}
}

// Over gRPC, a hung replica delays only the first read.
func TestHungReplicaOverGRPC(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{}, func(c *config) {
			c.Transport, c.ConnectTimeout = session.TransportGRPC, 200*time.Millisecond
		})
		keys := f.KeysInShard(1, 30) // enough that some are read from each replica
		for _, key := range keys {
			f.Put(key, "1")
		}
		f.Locked(func() { f.Nodes[0].Hung = true })
		began := time.Now()
		for _, key := range keys {
			f.want(t, key, "1", Stale)
		}
		require.Less(t, time.Since(began), 2*200*time.Millisecond)
	})
}

// If the transport supports server-side lookups, a read without a quorum check takes one round trip
// even when the key's location is not cached.
func TestUnconfirmedQuery(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{Immutable: true}, netOptions{query: true}, nil)
		large := string(make([]byte, defaultQueryResponse))
		f.Put(theKey, "1")
		f.Put("large", large)
		s := f.during(func() { f.want(t, theKey, "1") })
		require.EqualValues(t, 1, s.Queries)
		require.Zero(t, s.BucketReads+s.ObjectReads+s.RecordReads)
		s = f.during(func() {
			f.want(t, theKey, "1")
			f.want(t, "large", large)
			f.wantAbsent(t, "missing", Stale)
		})
		require.EqualValues(t, 1, s.LocationHits)
		require.Zero(t, s.Confirmations)
		require.EqualValues(t, 1, f.during(func() { f.wantAbsent(t, "missing") }).Confirmations)
	})
}

// If the client knows the leader but has no session with it, reads fall back to gRPC promptly.
func TestLeaderWithoutSession(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{}, func(c *config) { c.RetryMax = time.Hour })
		key := f.KeysInShard(1, 1)[0]
		f.Put(key, "value")
		f.want(t, key, "value")
		f.Locked(func() { f.Nodes[0].NoSessions = true })
		f.c.cluster.Members.Session(1).Fail(errSessionClosed)
		got := f.during(func() { f.want(t, key, "value") })
		require.EqualValues(t, 1, got.gets(Linearizable, session.TransportGRPC))
		require.EqualValues(t, 1, got.Fallbacks["no_route"])
		require.LessOrEqual(t, got.Retries["no_route"], uint64(maxRouteRetries+1))
	})
}
