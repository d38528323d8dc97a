package clienttest

import (
	"context"
	"fmt"
	"log/slog"
	"time"

	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/memnet"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// Push sends a topology update to the node's sessions.
func (n *Node) Push(t *kvdv1.Topology) {
	n.Cluster.Mu.Lock()
	defer n.Cluster.Mu.Unlock()
	for _, l := range n.Cluster.listeners[n] {
		l <- t
	}
}

// RouteLocked returns the node's view of a shard.
func (n *Node) RouteLocked(s uint32) *kvdv1.Route {
	rec := n.ReadRecord(s)
	r := &kvdv1.Route{
		Shard:          s,
		LeaderNode:     n.Cluster.Leader[s],
		ConfigId:       rec.ConfigID,
		Voters:         n.Cluster.Voters,
		VotersOutgoing: n.Cluster.Outgoing,
		Local:          &kvdv1.LocalReplica{Slot: s, Record: layout.AppendRecord(nil, rec)},
	}
	if n.Real != nil {
		n.Real.describe(s, r.Local)
	}
	if t := n.Tables[s]; t != nil {
		r.Local.Table = &kvdv1.IndexTable{
			LayoutGen: rec.LayoutGen,
			TableId:   t.T.ID,
			Region:    t.T.Place.Region,
			Offset:    t.T.Place.Offset,
			Buckets:   t.T.Buckets,
			Overflow:  t.T.Overflow,
		}
	}
	return r
}

func (n *Node) MemberList() []*kvdv1.Member {
	n.Cluster.Mu.Lock()
	defer n.Cluster.Mu.Unlock()
	return n.membersLocked()
}

func (n *Node) membersLocked() (list []*kvdv1.Member) {
	for _, m := range n.Cluster.Nodes {
		if n.Cluster.Removed[m.ID] {
			continue
		}
		list = append(list, &kvdv1.Member{NodeId: m.ID, Address: m.Addr})
	}
	return list
}

// PushRoute makes a node push its current route for shard 1.
func (c *Cluster) PushRoute(node uint64) {
	n := c.Nodes[node-1]
	var r *kvdv1.Route
	c.Locked(func() { r = n.RouteLocked(1) })
	n.Push(&kvdv1.Topology{Routes: []*kvdv1.Route{r}})
}

// Locked calls do with the state of all nodes locked.
func (c *Cluster) Locked(do func()) {
	c.Mu.Lock()
	defer c.Mu.Unlock()
	do()
}

// Partition stops replication to a node. Clients can still read from it.
func (c *Cluster) Partition(id uint64) { c.Locked(func() { c.Nodes[id-1].Partitioned = true }) }

// KeysInShard returns n keys that belong to shard s.
func (c *Cluster) KeysInShard(s uint32, n int) []string {
	var keys []string
	for i := 0; len(keys) < n; i++ {
		if k := fmt.Sprintf("key-%d", i); c.shardOf(k) == s {
			keys = append(keys, k)
		}
	}
	return keys
}

// Network carries gRPC for all tests that do not use real transports, so that they can run in
// virtual time.
var Network memnet.Network

// Intercept returns server options that call the given function before every RPC and stream.
func Intercept(check func(context.Context) error) []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.UnaryInterceptor(func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, h grpc.UnaryHandler) (any, error) {
			if err := check(ctx); err != nil {
				return nil, err
			}
			return h(ctx, req)
		}),
		grpc.StreamInterceptor(func(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo, h grpc.StreamHandler) error {
			if err := check(s.Context()); err != nil {
				return err
			}
			return h(srv, s)
		}),
	}
}

func (c *Cluster) Endpoints() (list []string) {
	for _, n := range c.Nodes {
		list = append(list, n.Addr)
	}
	return list
}

func (n *Node) PlaceOf(s uint32, key string) layout.Place {
	number, i, ok := n.Find(s, layout.HashKey(n.Cluster.Seed, []byte(key)), key)
	if !ok {
		panic("no such key")
	}
	return n.Bucket(n.Tables[s].T, number).Slots[i].Place()
}

// ConnConfig returns the configuration for connecting to the cluster through its first node.
func (c *Cluster) ConnConfig() conn.Config {
	cfg := conn.Config{
		Endpoints: []string{c.Nodes[0].Addr}, ConnectTimeout: testutil.WaitTimeout, Logger: slog.New(slog.DiscardHandler),
	}
	if !c.Sockets {
		cfg.Dialer = Network.Dial
		cfg.ConnectTimeout = 2 * time.Second
	}
	return cfg
}

func (c *Cluster) ObjectAt(id uint64, key string) []byte {
	n := c.Nodes[id-1]
	number, i, ok := n.Find(1, layout.HashKey(c.Seed, []byte(key)), key)
	if !ok {
		panic("no such key")
	}
	return n.Region[n.Bucket(n.Tables[1].T, number).Slots[i].Place().Offset:]
}
