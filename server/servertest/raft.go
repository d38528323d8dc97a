package servertest

import (
	"context"
	"fmt"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// ShardOf returns the shard that a key belongs to.
func (c *Cluster) ShardOf(key []byte) uint32 {
	m := c.Nodes[0].Cluster.Members.Spec()
	return layout.HashKey(m.GetHashSeed(), key).Shard(m.GetShards())
}

// KeyOf returns a key that belongs to the given shard.
func (c *Cluster) KeyOf(number, shards uint32) string {
	for i := 0; ; i++ {
		key := fmt.Sprintf("key-%d", i)
		if layout.HashKey(c.Nodes[0].Cluster.Members.Spec().GetHashSeed(), []byte(key)).Shard(shards) == number {
			return key
		}
	}
}

// LeaderOf waits until all running replicas of a shard agree on its leader and returns its index.
func (c *Cluster) LeaderOf(shard uint32) (leader int) {
	c.T.Helper()
	hasReplica := func(n *Node) bool { return n != nil && n.Replica(shard) != nil }
	testutil.Eventually(c.T, "all nodes agree on the leader", func() bool {
		leader = -1
		for i, n := range c.Nodes {
			if hasReplica(n) && n.Replica(shard).ServedTerm() != 0 {
				leader = i
			}
		}
		if leader < 0 {
			return false
		}
		for _, n := range c.Nodes {
			if hasReplica(n) && n.Store.Host.Group(raft.GroupID(shard)).Status().Leader != raft.NodeID(leader+1) {
				return false
			}
		}
		return true
	})
	return leader
}

// RotateLeaders makes the node at index (shard+offset) mod n lead each shard.
func (c *Cluster) RotateLeaders(shards uint32, offset int) {
	for shard := uint32(1); shard <= shards; shard++ {
		want := (int(shard) + offset) % len(c.Nodes)
		testutil.Eventually(c.T, "the leadership to move", func() bool {
			leader := c.LeaderOf(shard)
			if leader != want {
				to := raft.NodeID(c.Nodes[want].Cluster.Members.NodeID())
				_ = c.Nodes[leader].Replica(shard).Raft.TransferLeader(Context(c.T), to)
			}
			return leader == want
		})
	}
}

// ReplicasOf returns the sorted voters of a shard, or nil if it has no leader or is being moved.
func (c *Cluster) ReplicasOf(number uint32) []uint64 {
	for _, n := range c.Nodes {
		if n == nil {
			continue
		}
		if sh := n.Replica(number); sh != nil && sh.ServedTerm() != 0 {
			st := sh.Raft.Status()
			if len(st.Conf.GetVotersOutgoing()) == 0 && len(st.Conf.GetLearners()) == 0 {
				return slices.Sorted(slices.Values(st.Conf.GetVoters()))
			}
		}
	}
	return nil
}

// AllShards reports whether no shard is being moved and want(voters) is true for every shard.
func (c *Cluster) AllShards(shards uint32, want func(voters []uint64) bool) bool {
	for number := uint32(1); number <= shards; number++ {
		if at := c.ReplicasOf(number); at == nil || !want(at) {
			return false
		}
	}
	return true
}

// Stall blocks a shard from applying entries until the returned function is called.
func (c *Cluster) Stall(node int, shard uint32) (resume func()) {
	sh := c.Nodes[node].Replica(shard)
	resume = sh.Pause()
	c.T.Cleanup(resume)
	return resume
}

// MetaLeader waits for a leader of the meta group and returns it.
func (c *Cluster) MetaLeader() *Node {
	c.T.Helper()
	var i int
	testutil.Eventually(c.T, "the meta group has a leader", func() bool {
		i = slices.IndexFunc(c.Nodes, func(n *Node) bool { return n != nil && n.Cluster.Meta.Group.Status().Leading })
		return i >= 0
	})
	return c.Nodes[i]
}

// LeadMeta makes the node at index i the leader of the meta group.
func (c *Cluster) LeadMeta(i int) {
	c.T.Helper()
	testutil.Eventually(c.T, "the node leads the meta group", func() bool {
		n := c.MetaLeader()
		if n != c.Nodes[i] {
			_ = n.Store.Host.Group(0).TransferLeader(Context(c.T), raft.NodeID(c.Nodes[i].Cluster.Members.NodeID()))
		}
		return n == c.Nodes[i]
	})
}

// MetaVoters returns the voters of the meta group.
func (c *Cluster) MetaVoters() (ids []uint64) {
	for _, m := range c.Members(0).GetMembers() {
		if m.GetVoter() {
			ids = append(ids, m.GetNode().GetNodeId())
		}
	}
	return ids
}

// AwaitMetaVoters waits until the meta group has the given number of voters, and returns c.
func (c *Cluster) AwaitMetaVoters(count int) *Cluster {
	c.T.Helper()
	testutil.Eventually(c.T, fmt.Sprintf("the meta group has %d voters", count), func() bool {
		return len(c.MetaVoters()) == count
	})
	return c
}

// Members lists the members through the node at index i, retrying during elections.
func (c *Cluster) Members(i int) (r *kvdv1.MembersResponse) {
	c.T.Helper()
	testutil.Eventually(c.T, "the Members RPC succeeds", func() bool {
		var err error
		r, err = kvdv1.NewClusterClient(c.Conns[i]).Members(Context(c.T), &kvdv1.MembersRequest{})
		return err == nil
	})
	return r
}

// SetNodeState changes a node's state in the registry.
func (c *Cluster) SetNodeState(id uint64, to kvdv1.NodeState) {
	c.T.Helper()
	testutil.Eventually(c.T, "the meta group commits the state change", func() bool {
		for _, n := range c.Nodes {
			if n != nil && n.Store.Host.Group(0).Status().Leading {
				ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
				_, err := n.Cluster.Meta.ProposeNode(ctx, meta.StateChange(id, to))
				cancel()
				return err == nil
			}
		}
		return false
	})
}

// AwaitSchedulerRounds waits until the replica scheduler has run n more times.
func (c *Cluster) AwaitSchedulerRounds(n int) {
	c.T.Helper()
	for range n {
		now := time.Now()
		testutil.Eventually(c.T, "the scheduler runs", func() bool {
			return c.MetaLeader().Cluster.Controller.LastRound().After(now)
		})
	}
}
