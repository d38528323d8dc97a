package cluster_test

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// traffic is a background workload that reads back everything it writes.
type traffic struct {
	c       *servertest.Cluster
	mu      sync.Mutex
	wrote   map[string]string
	ops     atomic.Int64
	allowed []codes.Code
	stop    chan struct{}
	wg      sync.WaitGroup
	fault   atomic.Pointer[error]
}

// startLoad starts a workload that tolerates write errors with the allowed codes.
func startLoad(c *servertest.Cluster, writers int, allowed ...codes.Code) *traffic {
	l := &traffic{c: c, allowed: allowed, wrote: map[string]string{}, stop: make(chan struct{})}
	for w := range writers {
		l.wg.Go(func() {
			for i := 0; ; i++ {
				select {
				case <-l.stop:
					return
				default:
				}
				if err := l.one(w, i); err != nil {
					l.fault.CompareAndSwap(nil, &err)
					return
				}
				l.ops.Add(1)
			}
		})
	}
	return l
}

func (l *traffic) one(w, i int) error {
	key, value := fmt.Sprintf("load-%d-%d", w, i%200), fmt.Sprintf("%d-%s", i, bytes.Repeat([]byte("x"), i%900))
	if _, err := l.c.Put(key, value, nil); slices.Contains(l.allowed, status.Code(err)) {
		return nil
	} else if err != nil {
		return fmt.Errorf("put %s: %w", key, err)
	}
	l.mu.Lock()
	l.wrote[key] = value
	l.mu.Unlock()
	g, err := l.c.Get(key)
	if err != nil {
		return fmt.Errorf("get %s: %w", key, err)
	}
	if got := string(g.GetValue()); got != value {
		return fmt.Errorf("get %s: %d bytes, want %d", key, len(got), len(value))
	}
	return nil
}

func (l *traffic) end() {
	close(l.stop)
	l.wg.Wait()
	if err := l.fault.Load(); err != nil {
		require.NoError(l.c.T, *err)
	}
	for key, value := range l.wrote {
		g, err := l.c.Get(key)
		require.NoError(l.c.T, err)
		require.Equal(l.c.T, value, string(g.GetValue()), key)
	}
}

// Growing from one node to three under load replicates every shard and balances the leaders.
func TestGrowUnderLoad(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	const shards = 6
	c := servertest.StartAlone(t, shards)
	l := startLoad(c, 2)
	for range 2 {
		joiner := c.AddNode(c.Nodes[0].Address())
		require.NoError(t, c.StartNode(joiner))
	}
	servertest.Within(t, time.Minute, "every shard has three replicas", func() bool {
		return c.AllShards(shards, func(voters []uint64) bool { return slices.Equal(voters, []uint64{1, 2, 3}) })
	})
	servertest.Within(t, time.Minute, "leaders are balanced", func() bool {
		for _, n := range c.Nodes {
			leads := 0
			for _, sh := range n.Replicas() {
				if sh.ServedTerm() != 0 {
					leads++
				}
			}
			if leads != shards/len(c.Nodes) {
				return false
			}
		}
		return true
	})
	before := l.ops.Load()
	testutil.Eventually(t, "the workload makes progress", func() bool {
		return l.ops.Load() > before+20 || l.fault.Load() != nil
	})
	l.end()
	for key, value := range l.wrote {
		number := layout.HashKey(c.Nodes[0].Cluster.Members.Spec().GetHashSeed(), []byte(key)).Shard(shards)
		g, err := c.Get(key)
		require.NoError(t, err)
		for _, n := range c.Nodes {
			sh := n.Replica(number)
			require.NoError(t, sh.WaitApplied(servertest.Context(t), g.GetVersion()))
			require.Equal(t, value, servertest.RequireResident(t, sh, key))
		}
	}
	// The data survives a rolling restart.
	for i := range c.Nodes {
		c.StopNode(i)
		require.NoError(t, c.StartNode(i))
	}
	for key, value := range l.wrote {
		g, err := c.Get(key)
		require.NoError(t, err)
		require.Equal(t, value, string(g.GetValue()))
	}
}

// Removing a replica retires its control record and deletes its data. A recreated replica gets a
// new record but keeps the term.
func TestReplicaRemovedAndRecreated(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.StartAlone(t, 1)
		joiner := c.AddNode(c.Nodes[0].Address())
		require.NoError(t, c.StartNode(joiner))
		testutil.Eventually(t, "the new node is active", func() bool {
			return c.Members(0).GetMembers()[1].GetNode().GetState() == meta.Active
		})
		_, err := c.Put("key", "value", nil)
		require.NoError(t, err)
		to := func(node uint64) {
			c.SetNodeState(node, meta.Active)
			c.SetNodeState(3-node, meta.Draining)
			testutil.Eventually(t, "the shard moves", func() bool { return slices.Equal(c.ReplicasOf(1), []uint64{node}) })
			testutil.Eventually(t, "the old replica is removed", func() bool { return c.Nodes[2-node].Replica(1) == nil })
			testutil.Eventually(t, "its data is deleted", func() bool {
				stored, err := c.Nodes[2-node].Store.Engine.Group(1).Meta()
				return err == nil && stored.Conf == nil
			})
			g, err := c.Get("key")
			require.NoError(t, err)
			require.Equal(t, "value", string(g.GetValue()))
		}
		to(2)
		old := c.Nodes[joiner].Replica(1)
		term := old.Raft.Status().Term
		to(1)
		require.Equal(t, uint64(layout.RetiredTerm), old.Record.Load().Term)
		require.Zero(t, old.Record.Load().ServedTerm)
		require.True(t, old.Retired())
		_, err = c.KVClient(joiner).Get(servertest.Context(t), &kvdv1.GetRequest{
			NamespaceId: 1, Key: []byte("key"), Consistency: kvdv1.Consistency_CONSISTENCY_STALE,
		})
		servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NO_REPLICA)
		meta, err := c.Nodes[joiner].Store.Engine.Group(1).Meta()
		require.NoError(t, err)
		require.Zero(t, meta)
		log, err := c.Nodes[joiner].Store.Engine.OpenLog(1)
		require.NoError(t, err)
		require.Equal(t, log.Truncated, log.Last)
		require.GreaterOrEqual(t, log.Hard.GetTerm(), term, "removal must preserve the term")
		route := c.Nodes[joiner].Access.Topology.Route(1, 1)
		require.Nil(t, route.GetLocal())
		require.Equal(t, []uint64{1}, route.GetVoters(), "the former member must route to the new one")
		to(2)
		again := c.Nodes[joiner].Replica(1)
		require.Greater(t, again.Record.Slot(), old.Record.Slot())
		require.GreaterOrEqual(t, again.Raft.Status().Term, term)
	})
}

// Draining completes even if the preferred target node is unreachable.
func TestDrainWithUnreachableNode(t *testing.T) {
	testutil.Slow(t)
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.StartAlone(t, 8)
		for range 4 {
			require.NoError(t, c.StartNode(c.AddNode(c.Nodes[0].Address())))
		}
		servertest.Within(t, time.Minute, "placement converges", func() bool {
			replicas := 0
			for _, n := range c.Nodes {
				for _, sh := range n.Replicas() {
					st := sh.Raft.Status()
					if len(st.Conf.GetVoters()) != 3 || len(st.Conf.GetVotersOutgoing())+len(st.Conf.GetLearners()) > 0 {
						return false
					}
					replicas++
				}
			}
			for number := uint32(1); number <= 8; number++ {
				if m := c.Nodes[0].Cluster.ShardMap; !meta.Settled(m.Desired(number), m.Observed(number)) {
					return false
				}
			}
			return replicas == 24 && len(c.Nodes[4].Replicas()) > 2 && len(c.MetaVoters()) > 2
		})
		c.LeadMeta(0)
		c.StopNode(4)
		c.SetNodeState(2, meta.Draining)
		// A move to the stopped node may have to wait for meta.LearnerTimeout.
		servertest.Within(t, 3*time.Minute, "the drained node has no replicas", func() bool {
			return len(c.Nodes[1].Replicas()) == 0
		})
	})
}

// Evicted values remain readable over gRPC.
func TestReadEvictedValues(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := servertest.Start(t, 1, 2, func(cfg *server.Config) { cfg.ArenaBytes = 1 << 20 })
	ctx := servertest.Context(t)
	c.LeaderOf(1)
	c.LeaderOf(2)
	kv := c.KVClient(0)
	const keys = 100
	for i := range keys {
		_, err := kv.Put(ctx, &kvdv1.PutRequest{
			NamespaceId: 1, Key: []byte(fmt.Sprint("key", i)), Value: []byte(strings.Repeat(fmt.Sprintf("%04d", i), 8000)),
		})
		require.NoError(t, err)
	}
	located := 0
	for i := range keys {
		g, err := kv.Get(ctx, &kvdv1.GetRequest{NamespaceId: 1, Key: []byte(fmt.Sprint("key", i))})
		require.NoError(t, err)
		require.Equal(t, strings.Repeat(fmt.Sprintf("%04d", i), 8000), string(g.GetValue()))
		if g.GetLocation() != nil {
			located++
		}
	}
	require.Greater(t, located, keys/5, "a scan must not evict the values that it has yet to read")
	st, err := kvdv1.NewClusterClient(c.Conns[0]).Status(ctx, &kvdv1.StatusRequest{})
	require.NoError(t, err)
	require.LessOrEqual(t, st.GetArena().GetRegisteredBytes(), uint64(1<<20))
	resident, all := uint64(0), uint64(0)
	for _, s := range st.GetShards()[1:] {
		resident, all = resident+s.GetResidentKeys(), all+s.GetKeys()
	}
	require.EqualValues(t, keys, all)
	require.Less(t, resident, all)
}
