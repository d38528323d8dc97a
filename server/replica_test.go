package server

import (
	"bytes"
	"context"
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
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/testutil"
)

// traffic is a background workload that reads back everything it writes.
type traffic struct {
	c       *testCluster
	mu      sync.Mutex
	wrote   map[string]string
	ops     atomic.Int64
	allowed []codes.Code
	stop    chan struct{}
	wg      sync.WaitGroup
	fault   atomic.Pointer[error]
}

// startLoad starts a workload that tolerates write errors with the allowed codes.
func (c *testCluster) startLoad(writers int, allowed ...codes.Code) *traffic {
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
	if _, err := l.c.put(key, value, nil); slices.Contains(l.allowed, status.Code(err)) {
		return nil
	} else if err != nil {
		return fmt.Errorf("put %s: %w", key, err)
	}
	l.mu.Lock()
	l.wrote[key] = value
	l.mu.Unlock()
	g, err := l.c.get(key)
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
		require.NoError(l.c.t, *err)
	}
	for key, value := range l.wrote {
		g, err := l.c.get(key)
		require.NoError(l.c.t, err)
		require.Equal(l.c.t, value, string(g.GetValue()), key)
	}
}

// Growing from one node to three under load replicates every shard and balances the leaders.
func TestGrowUnderLoad(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	const shards = 6
	c := startAlone(t, shards)
	l := c.startLoad(2)
	for range 2 {
		joiner := c.grow(c.nodes[0].Address())
		require.NoError(t, c.start(joiner))
	}
	within(t, time.Minute, "every shard has three replicas", func() bool {
		return c.spread(shards, func(voters []uint64) bool { return slices.Equal(voters, []uint64{1, 2, 3}) })
	})
	within(t, time.Minute, "leaders are balanced", func() bool {
		for _, n := range c.nodes {
			leads := 0
			for _, sh := range n.localShards() {
				if sh.ServedTerm() != 0 {
					leads++
				}
			}
			if leads != shards/len(c.nodes) {
				return false
			}
		}
		return true
	})
	before := l.ops.Load()
	eventually(t, "the workload makes progress", func() bool {
		return l.ops.Load() > before+20 || l.fault.Load() != nil
	})
	l.end()
	for key, value := range l.wrote {
		number := layout.HashKey(c.nodes[0].cluster.Members.Spec().GetHashSeed(), []byte(key)).Shard(shards)
		g, err := c.get(key)
		require.NoError(t, err)
		for _, n := range c.nodes {
			sh := n.shard(number)
			require.NoError(t, sh.WaitApplied(testContext(t), g.GetVersion()))
			require.Equal(t, value, requireResident(t, sh, key))
		}
	}
	// The data survives a rolling restart.
	for i := range c.nodes {
		c.stopNode(i)
		require.NoError(t, c.start(i))
	}
	for key, value := range l.wrote {
		g, err := c.get(key)
		require.NoError(t, err)
		require.Equal(t, value, string(g.GetValue()))
	}
}

// Removing a replica retires its control record and deletes its data. A recreated replica gets a
// new record but keeps the term.
func TestReplicaRemovedAndRecreated(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startAlone(t, 1)
		joiner := c.grow(c.nodes[0].Address())
		require.NoError(t, c.start(joiner))
		eventually(t, "the new node is active", func() bool {
			return c.members(0).GetMembers()[1].GetNode().GetState() == meta.Active
		})
		_, err := c.put("key", "value", nil)
		require.NoError(t, err)
		to := func(node uint64) {
			c.setNodeState(node, meta.Active)
			c.setNodeState(3-node, meta.Draining)
			eventually(t, "the shard moves", func() bool { return slices.Equal(c.replicasOf(1), []uint64{node}) })
			eventually(t, "the old replica is removed", func() bool { return c.nodes[2-node].shard(1) == nil })
			eventually(t, "its data is deleted", func() bool {
				stored, err := c.nodes[2-node].store.Engine.Group(1).Meta()
				return err == nil && stored.Conf == nil
			})
			g, err := c.get("key")
			require.NoError(t, err)
			require.Equal(t, "value", string(g.GetValue()))
		}
		to(2)
		old := c.nodes[joiner].shard(1)
		term := old.Raft.Status().Term
		to(1)
		require.Equal(t, uint64(layout.RetiredTerm), old.Record.Load().Term)
		require.Zero(t, old.Record.Load().ServedTerm)
		require.True(t, old.Retired())
		_, err = c.kv(joiner).Get(testContext(t), &kvdv1.GetRequest{
			NamespaceId: 1, Key: []byte("key"), Consistency: kvdv1.Consistency_CONSISTENCY_STALE,
		})
		requireReason(t, err, kvdv1.ErrorDetail_REASON_NO_REPLICA)
		meta, err := c.nodes[joiner].store.Engine.Group(1).Meta()
		require.NoError(t, err)
		require.Zero(t, meta)
		log, err := c.nodes[joiner].store.Engine.OpenLog(1)
		require.NoError(t, err)
		require.Equal(t, log.Truncated, log.Last)
		require.GreaterOrEqual(t, log.Hard.GetTerm(), term, "removal must preserve the term")
		route := c.nodes[joiner].access.Topology.Route(1, 1)
		require.Nil(t, route.GetLocal())
		require.Equal(t, []uint64{1}, route.GetVoters(), "the former member must route to the new one")
		to(2)
		again := c.nodes[joiner].shard(1)
		require.Greater(t, again.Record.Slot(), old.Record.Slot())
		require.GreaterOrEqual(t, again.Raft.Status().Term, term)
	})
}

// setNodeState changes a node's state in the registry.
func (c *testCluster) setNodeState(id uint64, to kvdv1.NodeState) {
	c.t.Helper()
	eventually(c.t, "the meta group commits the state change", func() bool {
		for _, n := range c.nodes {
			if n != nil && n.store.Host.Group(0).Status().Leading {
				ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
				_, err := n.cluster.Meta.ProposeNode(ctx, meta.StateChange(id, to))
				cancel()
				return err == nil
			}
		}
		return false
	})
}

// Draining completes even if the preferred target node is unreachable.
func TestDrainWithUnreachableNode(t *testing.T) {
	testutil.Slow(t)
	virtual(t, func(t *testing.T) {
		c := startAlone(t, 8)
		for range 4 {
			require.NoError(t, c.start(c.grow(c.nodes[0].Address())))
		}
		within(t, time.Minute, "placement converges", func() bool {
			replicas := 0
			for _, n := range c.nodes {
				for _, sh := range n.localShards() {
					st := sh.Raft.Status()
					if len(st.Conf.GetVoters()) != 3 || len(st.Conf.GetVotersOutgoing())+len(st.Conf.GetLearners()) > 0 {
						return false
					}
					replicas++
				}
			}
			for number := uint32(1); number <= 8; number++ {
				if m := c.nodes[0].cluster.ShardMap; !meta.Settled(m.Desired(number), m.Observed(number)) {
					return false
				}
			}
			return replicas == 24 && len(c.nodes[4].localShards()) > 2 && len(c.voters()) > 2
		})
		c.leadMeta(0)
		c.stopNode(4)
		c.setNodeState(2, meta.Draining)
		// A move to the stopped node may have to wait for meta.LearnerTimeout.
		within(t, 3*time.Minute, "the drained node has no replicas", func() bool {
			return len(c.nodes[1].localShards()) == 0
		})
	})
}

// Evicted values remain readable over gRPC.
func TestReadEvictedValues(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := startCluster(t, 1, 2, func(cfg *Config) { cfg.ArenaBytes = 1 << 20 })
	ctx := testContext(t)
	c.leaderOf(1)
	c.leaderOf(2)
	kv := c.kv(0)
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
	st, err := kvdv1.NewClusterClient(c.conns[0]).Status(ctx, &kvdv1.StatusRequest{})
	require.NoError(t, err)
	require.LessOrEqual(t, st.GetArena().GetRegisteredBytes(), uint64(1<<20))
	resident, all := uint64(0), uint64(0)
	for _, s := range st.GetShards()[1:] {
		resident, all = resident+s.GetResidentKeys(), all+s.GetKeys()
	}
	require.EqualValues(t, keys, all)
	require.Less(t, resident, all)
}

// recreateReplica sends the request by which a leader replaces a replica with an empty one.
func recreateReplica(ctx context.Context, from, to *Node, shard uint32, term uint64) error {
	_, err := to.store.Replicas.Replica(ctx, &kvdv1.ReplicaRequest{
		From:          from.cluster.Members.Self(),
		ToIncarnation: to.cluster.Members.Self().GetIncarnation(),
		Shard:         shard,
		Term:          term,
		ConfigId:      1,
		Create:        true,
	})
	return err
}

// requireResident checks that the arena has the stored version of key, and returns its value.
func requireResident(t *testing.T, r *replica.Replica, key string) string {
	v, ok, err := r.Store.Get(1, []byte(key))
	require.NoError(t, err)
	require.True(t, ok)
	loc, resident := r.Space(1).Lookup([]byte(key))
	require.True(t, resident)
	require.Equal(t, v.Version, loc.Version)
	return string(v.Data)
}

func (n *Node) shard(number uint32) *replica.Replica { return n.store.Replicas.Get(number) }
func (n *Node) localShards() []*replica.Replica      { return n.store.Replicas.All() }
