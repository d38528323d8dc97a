package client

import (
	"context"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/test/testutil"
)

// A client reading over gRPC notices when leadership moves to a node that allows one-sided reads.
func TestOneSidedReadsResume(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := &fixture{fakeCluster: newFakeCluster(t, fakeOptions{nodes: 3, shards: 1})}
		f.nodes[2].grpcOnly = true
		f.net = &fakeNet{c: f.fakeCluster, name: "fake"}
		f.c = f.dial(t, f.net, nil)
		f.ready(t)
		f.put(theKey, "1")
		f.want(t, theKey, "1")
		f.locked(func() { f.elect(1, 3, 6) })
		for range 3 {
			s := f.during(func() { f.want(t, theKey, "1") })
			require.EqualValues(t, 1, s.gets(Linearizable, "grpc"))
			f.locked(func() {
				require.Equal(t, "no_transport", f.fallback, "the request must carry the fallback reason")
				require.Contains(t, s.Fallbacks, f.fallback)
			})
		}
		f.locked(func() { f.elect(1, 2, 7) })
		testutil.Eventually(t, "one-sided reads from the new leader", func() bool {
			return f.during(func() { f.want(t, theKey, "1") }).gets(Linearizable, "fake") == 1
		})
		require.LessOrEqual(t, f.c.Stats().Peers[2].Sessions, uint64(1), "the session must not be reopened")
	})
}

// When the leader of several shards hangs, only the first call waits for it.
func TestHungLeaderOverGRPC(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		const limit = time.Second
		f := start(t, fakeOptions{shards: 8}, netOptions{}, func(c *Config) { c.Transport, c.ConnectTimeout = TransportGRPC, limit })
		f.locked(func() {
			for s := uint32(1); s <= f.shards; s++ {
				f.elect(s, 1, 6)
			}
		})
		key := func(s uint32) string { return f.keysInShard(s, 1)[0] }
		for s := uint32(1); s <= f.shards; s++ {
			f.put(key(s), "1")
			f.want(t, key(s), "1")
		}
		f.partition(1)
		f.locked(func() {
			f.nodes[0].hung = true
			for s := uint32(1); s <= f.shards; s++ {
				f.elect(s, 2, 7)
			}
		})
		f.want(t, key(1), "1")
		began := time.Now()
		for s := uint32(2); s <= f.shards; s++ {
			f.want(t, key(s), "1")
		}
		require.Less(t, time.Since(began), limit)

		// The node recovers and regains leadership.
		f.locked(func() {
			f.nodes[0].hung, f.nodes[0].partitioned = false, false
			for s := uint32(1); s <= f.shards; s++ {
				f.elect(s, 1, 8)
			}
		})
		for s := uint32(1); s <= f.shards; s++ {
			f.want(t, key(s), "1")
		}
	})
}

// Session and Stale reads avoid a hung replica even if their deadlines are shorter than
// ConnectTimeout.
func TestHungReplicaShortDeadline(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, fakeOptions{}, netOptions{}, func(c *Config) { c.Transport = TransportGRPC })
		f.put(theKey, "1")
		f.locked(func() { f.nodes[0].hung = true })
		for _, consistency := range []Consistency{Session, Stale} {
			for _, key := range f.keysInShard(1, 8) {
				f.put(key, "1")
				var err error
				for range 5 {
					ctx, cancel := context.WithTimeout(context.Background(), 300*time.Millisecond)
					_, err = f.c.Get(ctx, []byte(key), WithConsistency(consistency))
					cancel()
					if err == nil {
						break
					}
				}
				require.NoError(t, err, "key %s: five %v reads failed", key, consistency)
			}
		}
	})
}

// If a node failed to register a memory region, gets fall back to gRPC without repeatedly asking
// the node for that region.
func TestUnregisteredRegion(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		var calls atomic.Int64
		c := newFakeCluster(t, fakeOptions{nodes: 3, shards: 1, server: []grpc.ServerOption{
			grpc.ChainUnaryInterceptor(func(ctx context.Context, req any, info *grpc.UnaryServerInfo, h grpc.UnaryHandler) (any, error) {
				resp, err := h(ctx, req)
				if strings.HasSuffix(info.FullMethod, "/Regions") && err == nil {
					calls.Add(1)
					r := resp.(*kvdv1.RegionsResponse)
					r.Regions = slices.DeleteFunc(r.Regions, func(r *kvdv1.Region) bool { return r.GetId() == 1 })
				}
				return resp, err
			}),
		}})
		f := &fixture{fakeCluster: c}
		f.net = &fakeNet{c: c, name: "fake"}
		f.c = f.dial(t, f.net, nil)
		f.ready(t)
		f.put("a", "1")
		f.want(t, "a", "1")
		calls.Store(0)
		const gets = 20
		for range gets {
			f.want(t, "a", "1")
		}
		require.LessOrEqual(t, calls.Load(), int64(2*gets))
	})
}

// If only the leader allows one-sided reads, a one-sided quorum check is impossible. Gets fall back
// to gRPC without repeatedly refreshing the route.
func TestOnlyTheLeaderCanBeRead(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := newFakeCluster(t, fakeOptions{nodes: 3, shards: 1})
		c.nodes[1].grpcOnly, c.nodes[2].grpcOnly = true, true
		f := &fixture{fakeCluster: c}
		f.net = &fakeNet{c: c, name: "fake"}
		f.c = f.dial(t, f.net, nil)
		f.ready(t)
		f.put("a", "1")
		f.want(t, "a", "1")
		routes := func() (n int) { f.locked(func() { n = f.fakeCluster.routes }); return n }
		before := routes()
		const gets = 20
		for range gets {
			f.want(t, "a", "1")
		}
		require.LessOrEqual(t, routes()-before, gets, "too many route refreshes")
	})
}
