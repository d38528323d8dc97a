package read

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
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A client reading over gRPC notices when leadership moves to a node that allows one-sided reads.
func TestOneSidedReadsResume(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := &fixture{Cluster: clienttest.NewCluster(t, clienttest.Options{Nodes: 3, Shards: 1})}
		f.Nodes[2].GRPCOnly = true
		f.net = &clienttest.Net{Cluster: f.Cluster, Transport: "fake"}
		f.c = f.dial(t, f.net, nil)
		f.ready(t)
		f.Put(theKey, "1")
		f.want(t, theKey, "1")
		f.Locked(func() { f.Elect(1, 3, 6) })
		for range 3 {
			s := f.during(func() { f.want(t, theKey, "1") })
			require.EqualValues(t, 1, s.gets(Linearizable, "grpc"))
			f.Locked(func() {
				require.Equal(t, "no_transport", f.Fallback, "the request must carry the fallback reason")
				require.Contains(t, s.Fallbacks, f.Fallback)
			})
		}
		f.Locked(func() { f.Elect(1, 2, 7) })
		testutil.Eventually(t, "one-sided reads from the new leader", func() bool {
			return f.during(func() { f.want(t, theKey, "1") }).gets(Linearizable, "fake") == 1
		})
		require.LessOrEqual(t, f.c.cluster.Stats().Peers[2].Sessions, uint64(1), "the session must not be reopened")
	})
}

// When the leader of several shards hangs, only the first call waits for it.
func TestHungLeaderOverGRPC(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		const limit = time.Second
		f := start(t, clienttest.Options{Shards: 8}, netOptions{}, func(c *config) {
			c.Transport, c.ConnectTimeout = session.TransportGRPC, limit
		})
		f.Locked(func() {
			for s := uint32(1); s <= f.Shards; s++ {
				f.Elect(s, 1, 6)
			}
		})
		key := func(s uint32) string { return f.KeysInShard(s, 1)[0] }
		for s := uint32(1); s <= f.Shards; s++ {
			f.Put(key(s), "1")
			f.want(t, key(s), "1")
		}
		f.Partition(1)
		f.Locked(func() {
			f.Nodes[0].Hung = true
			for s := uint32(1); s <= f.Shards; s++ {
				f.Elect(s, 2, 7)
			}
		})
		f.want(t, key(1), "1")
		began := time.Now()
		for s := uint32(2); s <= f.Shards; s++ {
			f.want(t, key(s), "1")
		}
		require.Less(t, time.Since(began), limit)

		// The node recovers and regains leadership.
		f.Locked(func() {
			f.Nodes[0].Hung, f.Nodes[0].Partitioned = false, false
			for s := uint32(1); s <= f.Shards; s++ {
				f.Elect(s, 1, 8)
			}
		})
		for s := uint32(1); s <= f.Shards; s++ {
			f.want(t, key(s), "1")
		}
	})
}

// Stale reads avoid a hung replica even if their deadlines are shorter than
// ConnectTimeout.
func TestHungReplicaShortDeadline(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{}, func(c *config) { c.Transport = session.TransportGRPC })
		f.Put(theKey, "1")
		f.Locked(func() { f.Nodes[0].Hung = true })
		for _, key := range f.KeysInShard(1, 8) {
			f.Put(key, "1")
			var err error
			for range 5 {
				ctx, cancel := context.WithTimeout(context.Background(), 300*time.Millisecond)
				_, err = f.read(ctx, []byte(key), Stale)
				cancel()
				if err == nil {
					break
				}
			}
			require.NoError(t, err, "key %s: five reads failed", key)
		}
	})
}

// If a node failed to register a memory region, gets fall back to gRPC without repeatedly asking
// the node for that region.
func TestUnregisteredRegion(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		var calls atomic.Int64
		c := clienttest.NewCluster(t, clienttest.Options{Nodes: 3, Shards: 1, Server: []grpc.ServerOption{
			grpc.ChainUnaryInterceptor(func(
				ctx context.Context, req any, info *grpc.UnaryServerInfo, h grpc.UnaryHandler,
			) (any, error) {
				resp, err := h(ctx, req)
				if strings.HasSuffix(info.FullMethod, "/Regions") && err == nil {
					calls.Add(1)
					r := resp.(*kvdv1.RegionsResponse)
					r.Regions = slices.DeleteFunc(r.Regions, func(r *kvdv1.Region) bool { return r.GetId() == 1 })
				}
				return resp, err
			}),
		}})
		f := &fixture{Cluster: c}
		f.net = &clienttest.Net{Cluster: c, Transport: "fake"}
		f.c = f.dial(t, f.net, nil)
		f.ready(t)
		f.Put("a", "1")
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
		c := clienttest.NewCluster(t, clienttest.Options{Nodes: 3, Shards: 1})
		c.Nodes[1].GRPCOnly, c.Nodes[2].GRPCOnly = true, true
		f := &fixture{Cluster: c}
		f.net = &clienttest.Net{Cluster: c, Transport: "fake"}
		f.c = f.dial(t, f.net, nil)
		f.ready(t)
		f.Put("a", "1")
		f.want(t, "a", "1")
		routes := func() (n int) { f.Locked(func() { n = f.Cluster.Routes }); return n }
		before := routes()
		const gets = 20
		for range gets {
			f.want(t, "a", "1")
		}
		require.LessOrEqual(t, routes()-before, gets, "too many route refreshes")
	})
}
