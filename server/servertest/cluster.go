package servertest

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A Cluster is several nodes in this process, which stop when the test ends. Its methods identify a
// node by its index, which is normally the node ID minus 1.
type Cluster struct {
	T       testing.TB
	Configs []server.Config // a change takes effect when the node next starts

	// Only the test's goroutine may use Nodes and Conns while nodes start and stop. The methods that
	// follow a leader hold mu to read them, so that any goroutine may call those.
	mu    sync.RWMutex
	Nodes []*Node // nil for a node that is not running
	Conns []*grpc.ClientConn
}

// Start starts a cluster of servers, and waits until its meta group has a leader. It applies each
// function in change to each node's configuration. The scheduler moves no leaders.
func Start(t testing.TB, nodes int, shards uint32, change ...func(*server.Config)) *Cluster {
	c := New(t, FounderConfigs(t, nodes, shards))
	for i := range c.Configs {
		c.Configs[i].DisableBalancing = true // keep the scheduler from moving leaders during the test
		for _, f := range change {
			f(&c.Configs[i])
		}
	}
	var starts errgroup.Group
	for i := range nodes {
		starts.Go(func() error { return c.StartNode(i) })
	}
	require.NoError(t, starts.Wait())
	c.MetaLeader()
	return c
}

// StartAlone starts a single-node cluster that other nodes can join.
func StartAlone(t testing.TB, shards uint32) *Cluster {
	c := New(t, FounderConfigs(t, 1, shards))
	require.NoError(t, c.StartNode(0))
	c.MetaLeader()
	return c
}

// New returns a cluster whose nodes have not been started.
func New(t testing.TB, cfgs []server.Config) *Cluster {
	c := &Cluster{T: t, Configs: cfgs, Nodes: make([]*Node, len(cfgs)), Conns: make([]*grpc.ClientConn, len(cfgs))}
	t.Cleanup(c.Stop)
	t.Cleanup(c.logStateIfFailed)
	return c
}

// logStateIfFailed logs each node's Raft status and registry if the test failed.
func (c *Cluster) logStateIfFailed() {
	for i, n := range c.Nodes {
		if !c.T.Failed() || n == nil {
			continue
		}
		c.T.Logf("node %d: meta group: %+v", i+1, n.Cluster.Meta.Group.Status())
		for _, r := range n.Cluster.Registry.Nodes() {
			c.T.Logf("node %d: registry record %v", i+1, r)
		}
		for _, sh := range n.Replicas() {
			c.T.Logf("node %d: shard %d: %+v", i+1, sh.Number, sh.Raft.Status())
		}
	}
}

// AddNode configures another node that will join through the given addresses and returns its index.
func (c *Cluster) AddNode(join ...string) int {
	i := len(c.Configs)
	cfg := NodeConfig(c.T, i, c.Configs[0].Shards)
	cfg.Join = join
	cfg.Host = fmt.Sprintf("host-%d", i+1)
	cfg.DisableBalancing = c.Configs[0].DisableBalancing
	cfg.ReplaceAfter = c.Configs[0].ReplaceAfter
	cfg.DuplicateTimeout = c.Configs[0].DuplicateTimeout
	c.mu.Lock()
	defer c.mu.Unlock()
	c.Configs = append(c.Configs, cfg)
	c.Nodes = append(c.Nodes, nil)
	c.Conns = append(c.Conns, nil)
	return i
}

// StartNode starts the node at index i, which must not be running.
func (c *Cluster) StartNode(i int) error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	n, err := StartNode(ctx, c.Configs[i])
	if err != nil {
		return err
	}
	conn, err := grpc.NewClient("passthrough:///"+n.Address(),
		grpc.WithPerRPCCredentials(compat.Header{}),
		grpc.WithContextDialer(Dial), grpc.WithTransportCredentials(insecure.NewCredentials()))
	c.mu.Lock()
	c.Nodes[i], c.Conns[i] = n, conn
	c.mu.Unlock()
	return err
}

// StartNodes starts the nodes at the given indexes concurrently and returns their errors.
func (c *Cluster) StartNodes(nodes ...int) map[int]error {
	type result struct {
		i   int
		err error
	}
	results := make(chan result)
	for _, i := range nodes {
		go func() { results <- result{i, c.StartNode(i)} }()
	}
	errs := map[int]error{}
	for range nodes {
		r := <-results
		errs[r.i] = r.err
	}
	return errs
}

// MustStart is like StartNodes, but fails the test if a node does not start.
func (c *Cluster) MustStart(nodes ...int) {
	c.T.Helper()
	for i, err := range c.StartNodes(nodes...) {
		require.NoError(c.T, err, "node %d", i+1)
	}
}

// StopNode stops the node at index i gracefully, if it is running. Call [server.Node.Kill] first to
// simulate a crash.
func (c *Cluster) StopNode(i int) {
	if c.Nodes[i] == nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	c.mu.Lock()
	n := c.Nodes[i]
	c.Nodes[i] = nil
	c.mu.Unlock()
	require.NoError(c.T, n.Stop(ctx))
	require.NoError(c.T, c.Conns[i].Close())
}

// Stop stops all nodes, one after another.
func (c *Cluster) Stop() {
	for i := range c.Nodes {
		c.StopNode(i)
	}
}

// AddCacheNodes starts cache nodes with the stores and credentials of the first node, and returns
// their indexes once every node lists them. They join in order, which decides their partners.
func (c *Cluster) AddCacheNodes(count int, change ...func(*server.Config)) []int {
	c.T.Helper()
	added := c.ConfigureCacheNodes(count, change...)
	for _, i := range added {
		c.MustStart(i)
	}
	c.AwaitListed(added...)
	return added
}

// ConfigureCacheNodes is like AddCacheNodes, but does not start the nodes.
func (c *Cluster) ConfigureCacheNodes(count int, change ...func(*server.Config)) (added []int) {
	for range count {
		i := c.AddNode(c.Configs[0].Join...)
		cfg := &c.Configs[i]
		cfg.Role = kvdv1.Role_ROLE_CACHE
		cfg.Stores = c.Configs[0].Stores
		cfg.Auth = c.Configs[0].Auth
		for _, f := range change {
			f(cfg)
		}
		added = append(added, i)
	}
	return added
}

// AwaitListed waits until all running nodes list the given ones with their capacities.
func (c *Cluster) AwaitListed(nodes ...int) {
	c.T.Helper()
	for _, i := range nodes {
		id := c.Nodes[i].Cluster.Members.NodeID()
		for _, n := range c.Nodes {
			testutil.Eventually(c.T, "the node is listed", func() bool {
				if n == nil {
					return true
				}
				r := n.Cluster.Registry.Find(id)
				return r.GetCacheBytes() > 0
			})
		}
	}
}
