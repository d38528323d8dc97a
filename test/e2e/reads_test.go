//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestReadCounts checks how many READs each kind of get costs.
func TestReadCounts(t *testing.T) {
	testutil.Slow(t)
	// Other tests fill the shared nodes' memory, and a bucket with an evicted key proves no key absent.
	c := newCluster(t, devcluster.Config{})
	writer := c.dial(t, nil)
	values := fill(t, writer, "counts", 64, 1024)
	n := uint64(len(values))
	for _, name := range []string{"shm", "tcp"} {
		t.Run(name+" warm", func(t *testing.T) {
			cl := c.dial(t, overTransport(name))
			warmUp(t, cl, values)
			d := steadyStats(t, cl, func() { checkValues(t, cl, values) })
			require.Equal(t, n, getsVia(d, name))
			require.Equal(t, n, d.ObjectReads, "each get must read the object once")
			require.Equal(t, 2*n, d.RecordReads, "each get reads the control records of the leader and one follower")
			require.Equal(t, n, d.Confirmations)
			require.Zero(t, d.BucketReads+d.Queries)
			require.Equal(t, n, d.LocationHits)
		})
		t.Run(name+" cold", func(t *testing.T) {
			// Disable the location cache so that every get must look up its key in the index.
			cl := c.dial(t, func(cfg *core.Config) {
				cfg.Transport = name
				cfg.MaxLocations = -1
			})
			checkValues(t, cl, values) // Let the client discover each shard's leader first.
			d := steadyStats(t, cl, func() { checkValues(t, cl, values) })
			require.Equal(t, n, getsVia(d, name))
			if name == "tcp" {
				require.Equal(t, n, d.Queries, "each get needs one server-side lookup")
				require.Zero(t, d.BucketReads+d.ObjectReads)
			} else {
				require.InDelta(t, float64(n), float64(d.BucketReads), float64(n)/8, "each get reads about one bucket")
				require.InDelta(t, float64(n), float64(d.ObjectReads), float64(n)/8, "fingerprint collisions must be rare")
			}
			require.Equal(t, n, d.Confirmations)
		})
		t.Run(name+" absent", func(t *testing.T) {
			cl := c.dial(t, overTransport(name))
			warmUp(t, cl, values)
			d := steadyStats(t, cl, func() {
				for i := range 32 {
					_, err := cl.Get(context.Background(), fmt.Appendf(nil, "counts/none/%d", i))
					require.ErrorIs(t, err, kvd.ErrNotFound)
				}
			})
			require.Equal(t, uint64(32), getsVia(d, name), "gets of missing keys must be one-sided")
			require.Zero(t, sum(d.Fallbacks))
		})
		t.Run(name+" stale", func(t *testing.T) {
			cl := c.dial(t, overTransport(name))
			warmUp(t, cl, values)
			var d kvd.Stats
			await(t, "locations on the nearest replica are cached", func() error { // Retry if the client switches replicas.
				d = steadyStats(t, cl, func() { checkValues(t, cl, values, core.WithConsistency(kvd.Stale)) })
				if d.LocationMisses > 0 {
					return fmt.Errorf("%d cache misses", d.LocationMisses)
				}
				return nil
			})
			require.Equal(t, n, getsVia(d, name))
			require.Equal(t, n, d.ObjectReads)
			require.Zero(t, d.Confirmations, "stale gets need no confirmation")
			require.LessOrEqual(t, d.RecordReads, n, "each get reads at most one control record")
			require.Zero(t, d.BucketReads+d.Queries)
		})
	}
}

// TestSharedConfirmations checks that concurrent gets share the READs that check the leader's term
// with a quorum.
func TestSharedConfirmations(t *testing.T) {
	testutil.Slow(t)
	c := sharedNodes(t)
	values := fill(t, c.dial(t, nil), "sharing", 200, 1024)
	cl := c.dial(t, overTransport("tcp"))
	warmUp(t, cl, values)
	var keys [][]byte
	for k := range values {
		keys = append(keys, []byte(k))
	}
	// How many gets share a quorum check depends on goroutine scheduling and elections, so repeat
	// the measurement until one round meets the target.
	await(t, "16 callers share confirmations", func() error {
		d := statsDuring(cl, func() {
			var wg sync.WaitGroup
			for w := range 16 {
				wg.Go(func() {
					for i := range 600 {
						k := keys[(w*37+i)%len(keys)]
						v, err := cl.Get(context.Background(), k)
						if err != nil || string(v.Data) != values[string(k)] {
							t.Errorf("%s: %v", k, err)
							return
						}
					}
				})
			}
			wg.Wait()
		})
		perGet := float64(d.TotalReads()+d.Queries) / float64(d.TotalGets())
		t.Logf("%.3f READs per get with 16 callers", perGet)
		if perGet > 1.3 || getsVia(d, "tcp") != d.TotalGets() {
			return fmt.Errorf("%.3f READs per get, fallbacks %v", perGet, d.Fallbacks)
		}
		return nil
	})

	d := steadyStats(t, cl, func() {
		for i, r := range cl.GetMany(context.Background(), core.Items(keys...), nil) {
			require.NoError(t, r.Err)
			require.True(t, values[string(keys[i])] == string(r.Value.Data))
		}
	})
	require.Equal(t, uint64(len(keys)), d.ObjectReads)
	require.LessOrEqual(t, d.Confirmations, uint64(4), "GetMany needs at most one confirmation per shard")
}

// TestImmutableReadCounts checks that a get with a cached location in an immutable namespace costs
// exactly one READ.
func TestImmutableReadCounts(t *testing.T) {
	testutil.Slow(t)
	c := sharedNodes(t)
	ctx, cancel := withTimeout(waitTimeout)
	defer cancel()
	_, err := c.admin(t).CreateNamespace(ctx, admin.NamespaceSpec{Name: "counts-immutable", Immutable: true})
	require.NoError(t, err)
	in := func(transport string) func(*core.Config) {
		return func(cfg *core.Config) { cfg.Transport, cfg.Namespace = transport, "counts-immutable" }
	}
	values := fill(t, c.dial(t, in("auto")), "imm", 40, 1024)
	c.awaitConverged(t)
	for _, name := range []string{"shm", "tcp"} {
		cl := c.dial(t, in(name))
		checkValues(t, cl, values)
		checkValues(t, cl, values)
		await(t, "each hit is exactly one READ", func() error {
			d := steadyStats(t, cl, func() { checkValues(t, cl, values) })
			require.Equal(t, uint64(len(values)), getsVia(d, name))
			if d.TotalReads() != uint64(len(values)) || d.Confirmations+d.Queries > 0 {
				return fmt.Errorf("%s: %d hits cost %d READs, %d confirmations, %d lookups",
					name, len(values), d.TotalReads(), d.Confirmations, d.Queries)
			}
			return nil
		})
	}
	_, err = c.dial(t, in("auto")).Put(ctx, []byte("imm/000000"), []byte("other"))
	require.ErrorIs(t, err, kvd.ErrConflict)
}

// TestReadNewRegions checks that one-sided reads reach regions registered after the client
// connected.
func TestReadNewRegions(t *testing.T) {
	testutil.Slow(t)
	c := newCluster(t, devcluster.Config{})
	clients := map[string]*core.Client{"shm": c.dial(t, overTransport("shm")), "tcp": c.dial(t, overTransport("tcp"))}
	values := fill(t, c.dial(t, nil), "new", 40, 1500) // This allocates the first data region.
	for name, cl := range clients {
		t.Run(name, func(t *testing.T) { warmUp(t, cl, values) })
	}
}

// TestMixedTransports checks that a client selects a transport for each node separately.
func TestMixedTransports(t *testing.T) {
	testutil.Slow(t)
	c := newCluster(t, devcluster.Config{NodeArgs: map[uint64][]string{
		2: {"--transports", "tcp"}, 3: {"--transports", "shm"},
	}})
	values := fill(t, c.dial(t, nil), "mixed", 60, 900)
	byNode := func(cl *core.Client) map[uint64]kvd.PeerStats {
		m := map[uint64]kvd.PeerStats{}
		cl.ConnectAll(t.Context())
		await(t, "all nodes are connected", func() error {
			for _, p := range cl.Stats().Peers {
				m[p.NodeID] = p
			}
			if len(m) != 3 || m[1].Sessions == 0 || m[2].Sessions == 0 || m[3].Sessions == 0 {
				return fmt.Errorf("peers: %+v", m)
			}
			return nil
		})
		return m
	}
	auto := c.dial(t, nil)
	warmUp(t, auto, values)
	peers := byNode(auto)
	require.Equal(t, []string{"shm", "tcp", "shm"}, []string{peers[1].Transport, peers[2].Transport, peers[3].Transport})
	require.Equal(t, "preferred", peers[1].Reason)
	require.Contains(t, peers[2].Reason, "shm: not served by the node")

	tcp := c.dial(t, overTransport("tcp"))
	await(t, "fallbacks to gRPC are counted", func() error {
		c.setLeader(t, 3) // Node 3 has no TCP transport. Repeat the transfer in case of an election.
		checkValues(t, tcp, values)
		d := statsDuring(tcp, func() { checkValues(t, tcp, values) })
		if n := uint64(len(values)); getsVia(d, kvd.TransportGRPC) != n || d.Fallbacks["no_transport"] != n {
			return fmt.Errorf("%d of %d gets over gRPC: %v", getsVia(d, kvd.TransportGRPC), n, d.Fallbacks)
		}
		r := c.kvctl(t, "-v", "get", "mixed/000001", "--transport", "tcp")
		require.Zero(t, r.code)
		if !strings.Contains(r.stderr, "fell back to gRPC") || !strings.Contains(r.stderr, "no_transport") {
			return fmt.Errorf("unexpected kvctl output: %s", r.stderr)
		}
		return nil
	})
	peers = byNode(tcp)
	require.Equal(t, kvd.TransportGRPC, peers[3].Transport)
	require.Contains(t, peers[3].Reason, "tcp: not served by the node")

	warmUp(t, auto, values)
	for _, leader := range []uint64{1, 2} {
		c.setLeader(t, leader)
		warmUp(t, auto, values)
	}
}

// TestFollowerKill checks that gets stay one-sided when a follower dies, because the client checks
// the leader's term with the other follower. BenchmarkFollowerKill measures the latency.
func TestFollowerKill(t *testing.T) {
	testutil.Slow(t)
	for _, name := range []string{"shm", "tcp"} {
		t.Run(name, func(t *testing.T) {
			// A spontaneous election also makes gets fall back to gRPC, so repeat the experiment
			// until one round has no fallbacks.
			await(t, "all gets are one-sided", func() error {
				before, after, worst, twoSided := followerKill(t, name, 400*time.Millisecond)
				t.Logf("p99 %v before, %v after; slowest %v", before, after, worst)
				if twoSided > 0 {
					return fmt.Errorf("%d gets fell back to gRPC", twoSided)
				}
				return nil
			})
		})
	}
}

// BenchmarkFollowerKill reports p99 get latency before and after a follower is killed.
func BenchmarkFollowerKill(b *testing.B) {
	for _, name := range []string{"shm", "tcp"} {
		b.Run(name, func(b *testing.B) {
			for range b.N {
				before, after, worst, twoSided := followerKill(b, name, 3*time.Second)
				require.Zero(b, twoSided, "gets fell back to gRPC")
				b.ReportMetric(float64(before.Microseconds()), "p99-before-us")
				b.ReportMetric(float64(after.Microseconds()), "p99-after-us")
				b.ReportMetric(float64(worst.Microseconds()), "max-us")
			}
		})
	}
}

// followerKill runs gets for d before and after killing a follower. It returns both p99 latencies,
// the worst latency after the kill and the number of gets served over gRPC.
func followerKill(
	t testing.TB, transport string, d time.Duration,
) (before, after, worst time.Duration, twoSided uint64) {
	c := newCluster(t, devcluster.Config{})
	values := fill(t, c.dial(t, nil), "follower", 64, 1024)
	c.setLeader(t, 1)
	cl := c.dial(t, overTransport(transport))
	warmUp(t, cl, values)
	measure := func() (p99, worst time.Duration) {
		var times []time.Duration
		for end := time.Now().Add(d); time.Now().Before(end); {
			for k, want := range values {
				start := time.Now()
				v, err := cl.Get(context.Background(), []byte(k))
				times = append(times, time.Since(start))
				require.NoError(t, err)
				require.True(t, want == string(v.Data))
			}
		}
		slices.Sort(times)
		return times[len(times)*99/100], times[len(times)-1]
	}
	warm := cl.Stats()
	before, _ = measure()
	killed := make(chan error, 1)
	go func() { killed <- c.Node(2).Kill() }()
	after, worst = measure()
	require.NoError(t, <-killed)
	return before, after, worst, getsVia(cl.Stats().Sub(warm), kvd.TransportGRPC)
}

// TestTinyArena stores more data than fits in memory and checks that clients distinguish evicted
// keys from missing keys.
func TestTinyArena(t *testing.T) {
	testutil.Slow(t)
	c := newCluster(t, devcluster.Config{
		Args: []string{"--arena-size", "8MiB", "--max-region-size", "2MiB", "--memory-reuse-delay", "500ms"},
	})
	cl := c.dial(t, nil)
	values := fill(t, cl, "tiny", 4000, 5000) // 20 MB in total
	for _, transport := range []string{"shm", "tcp"} {
		reader := c.dial(t, overTransport(transport))
		checkValues(t, reader, values)
		s := reader.Stats()
		require.Positive(t, getsVia(s, kvd.TransportGRPC), "evicted values must be read over gRPC")
		require.Positive(t, s.Fallbacks["incomplete_bucket"], "%v", s.Fallbacks)
		for i := range 200 {
			_, err := reader.Get(context.Background(), fmt.Appendf(nil, "tiny/none/%d", i))
			require.ErrorIs(t, err, kvd.ErrNotFound)
		}
		t.Logf("%s: %d of %d gets one-sided, fallbacks %v", transport, getsVia(s, transport), s.TotalGets(), s.Fallbacks)
	}
	// Overwrite and delete some keys that are in memory and some that were evicted.
	i := 0
	for k := range values {
		if i++; i > 300 {
			break
		}
		if i%2 == 0 {
			values[k] = valueOf(k+"again", 3000)
			_, err := cl.Put(context.Background(), []byte(k), []byte(values[k]))
			require.NoError(t, err)
			continue
		}
		_, err := cl.Delete(context.Background(), []byte(k))
		require.NoError(t, err)
		delete(values, k)
		_, err = cl.Get(context.Background(), []byte(k))
		require.ErrorIs(t, err, kvd.ErrNotFound)
	}
	checkValues(t, cl, values)
	nodes, err := c.admin(t).Status(context.Background())
	require.NoError(t, err)
	for _, n := range nodes {
		require.NoError(t, n.Err)
		require.LessOrEqual(t, n.Status.GetArena().GetRegisteredBytes(), uint64(8<<20), "node %d exceeded its arena size",
			n.NodeID)
	}
}
