package server

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/testutil"
)

// testCluster runs several nodes in this process. Its methods identify a node by its index, which
// is normally the node ID minus 1.
type testCluster struct {
	t    testing.TB
	cfgs []Config
	// Only the test's goroutine modifies the nodes and conns fields. Other goroutines must hold mu
	// to read them.
	mu    sync.RWMutex
	nodes []*Node
	conns []*grpc.ClientConn
}

func testLogger(t testing.TB) *slog.Logger {
	if testing.Verbose() {
		return slog.New(slog.NewTextHandler(t.Output(), &slog.HandlerOptions{Level: slog.LevelInfo}))
	}
	return slog.New(slog.DiscardHandler)
}

// testTick returns the Raft tick interval of test clusters. The interval is long enough that a
// real-time test can stall for 800 ms without causing an election.
func testTick() time.Duration { return 80 * time.Millisecond }

// testConfig returns the settings that all test nodes share, for the node at index i.
func testConfig(t testing.TB, i int, shards uint32) Config {
	cfg := Config{
		DataDir:          t.TempDir(),
		ListenAddr:       freeAddrs(t, 1)[0],
		Shards:           shards,
		TickInterval:     testTick(),
		ArenaBytes:       64 << 20,
		MinFreeDisk:      1,
		LogReserveBytes:  1,
		BootstrapTimeout: 20 * time.Second,
		Logger:           testLogger(t).With("node", i+1),
	}
	if _, benchmark := t.(*testing.B); !benchmark {
		cfg.FS = noSyncFS{fsutil.Private}
	}
	if virtualNet != nil {
		cfg.Listen, cfg.Dial = virtualNet.Listen, virtualNet.Dial
	}
	return cfg
}

// testConfigs returns the configurations of the founding nodes of a cluster.
func testConfigs(t testing.TB, nodes int, shards uint32) []Config {
	cfgs, seeds := make([]Config, nodes), make([]string, nodes)
	for i := range cfgs {
		cfg := testConfig(t, i, shards)
		cfg.Join, cfg.BootstrapExpect = seeds, nodes
		cfgs[i], seeds[i] = cfg, cfg.ListenAddr
	}
	return cfgs
}

// founderID returns the ID that a node configured by testConfigs will get.
func founderID(cfg *Config) uint64 { return uint64(slices.Index(cfg.Join, cfg.ListenAddr) + 1) }

func newTestCluster(t testing.TB, cfgs []Config) *testCluster {
	c := &testCluster{t: t, cfgs: cfgs, nodes: make([]*Node, len(cfgs)), conns: make([]*grpc.ClientConn, len(cfgs))}
	t.Cleanup(c.stop)
	t.Cleanup(c.logStateIfFailed)
	return c
}

// logStateIfFailed logs each node's Raft status and registry if the test failed.
func (c *testCluster) logStateIfFailed() {
	for i, n := range c.nodes {
		if !c.t.Failed() || n == nil {
			continue
		}
		c.t.Logf("node %d: meta group: %+v", i+1, n.cluster.Meta.Group.Status())
		for _, r := range n.cluster.Registry.Nodes() {
			c.t.Logf("node %d: registry record %v", i+1, r)
		}
		for _, sh := range n.localShards() {
			c.t.Logf("node %d: shard %d: %+v", i+1, sh.Number, sh.Raft.Status())
		}
	}
}

func startCluster(t testing.TB, nodes int, shards uint32, change ...func(*Config)) *testCluster {
	c := newTestCluster(t, testConfigs(t, nodes, shards))
	for i := range c.cfgs {
		c.cfgs[i].DisableBalancing = true // keep the scheduler from moving leaders during the test
		for _, f := range change {
			f(&c.cfgs[i])
		}
	}
	var starts errgroup.Group
	for i := range nodes {
		starts.Go(func() error { return c.start(i) })
	}
	require.NoError(t, starts.Wait())
	c.metaLeader()
	return c
}

// startAlone starts a single-node cluster that other nodes can join.
func startAlone(t testing.TB, shards uint32) *testCluster {
	c := newTestCluster(t, testConfigs(t, 1, shards))
	require.NoError(t, c.start(0))
	c.metaLeader()
	return c
}

// grow configures another node that will join through the given addresses and returns its index.
func (c *testCluster) grow(join ...string) int {
	i := len(c.cfgs)
	cfg := testConfig(c.t, i, c.cfgs[0].Shards)
	cfg.DisableBalancing, cfg.ReplaceAfter = c.cfgs[0].DisableBalancing, c.cfgs[0].ReplaceAfter
	cfg.Join, cfg.Host, cfg.DuplicateTimeout = join, fmt.Sprintf("host-%d", i+1), c.cfgs[0].DuplicateTimeout
	c.mu.Lock()
	defer c.mu.Unlock()
	c.cfgs, c.nodes, c.conns = append(c.cfgs, cfg), append(c.nodes, nil), append(c.conns, nil)
	return i
}

// startAll starts the nodes at the given indexes concurrently and returns their errors.
func (c *testCluster) startAll(nodes ...int) map[int]error {
	type result struct {
		i   int
		err error
	}
	results := make(chan result)
	for _, i := range nodes {
		go func() { results <- result{i, c.start(i)} }()
	}
	errs := map[int]error{}
	for range nodes {
		r := <-results
		errs[r.i] = r.err
	}
	return errs
}

func (c *testCluster) start(i int) error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	n, err := Start(ctx, c.cfgs[i])
	if err != nil {
		return err
	}
	conn, err := grpc.NewClient("passthrough:///"+n.Address(),
		grpc.WithPerRPCCredentials(compat.Header{}),
		grpc.WithContextDialer(testDial), grpc.WithTransportCredentials(insecure.NewCredentials()))
	c.mu.Lock()
	c.nodes[i], c.conns[i] = n, conn
	c.mu.Unlock()
	return err
}

func (c *testCluster) stopNode(i int) {
	if c.nodes[i] == nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	c.mu.Lock()
	n := c.nodes[i]
	c.nodes[i] = nil
	c.mu.Unlock()
	require.NoError(c.t, n.Stop(ctx))
	require.NoError(c.t, c.conns[i].Close())
}

func (c *testCluster) stop() {
	for i := range c.nodes {
		c.stopNode(i)
	}
}

func (c *testCluster) kv(i int) kvdv1.KVClient { return kvdv1.NewKVClient(c.conns[i]) }

func (c *testCluster) cluster(i int) kvdv1.ClusterClient { return kvdv1.NewClusterClient(c.conns[i]) }

// leaderKV returns a client whose unary RPCs reach the current leader of the shard. Use it instead
// of kv(leaderOf(shard)), which fails after an election.
func (c *testCluster) leaderKV() kvdv1.KVClient { return kvdv1.NewKVClient(leaderConn{c: c}) }

// leaderConn is a connection for unary RPCs that follows leader changes.
type leaderConn struct {
	grpc.ClientConnInterface
	c *testCluster
}

func (l leaderConn) Invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	return l.c.onLeader(func(conn *grpc.ClientConn) error { return conn.Invoke(ctx, method, req, resp, opts...) })
}

// onLeader calls f on each running node in turn until one of them handles the request.
func (c *testCluster) onLeader(f func(*grpc.ClientConn) error) error {
	err := errors.New("no node is running")
	for i, deadline := 0, time.Now().Add(testutil.WaitTimeout); time.Now().Before(deadline); i++ {
		c.mu.RLock()
		i %= len(c.nodes)
		up, conn, last := c.nodes[i] != nil, c.conns[i], i == len(c.nodes)-1
		c.mu.RUnlock()
		if up {
			err = f(conn)
			// Canceled means that stopNode closed the connection.
			if code := status.Code(err); code != codes.Unavailable && code != codes.Canceled &&
				rpcerr.ReasonOf(err) != kvdv1.ErrorDetail_REASON_NO_REPLICA {
				break
			}
		}
		if last {
			<-time.After(10 * time.Millisecond)
		}
	}
	return err
}

func (c *testCluster) leader(_ []byte, f func(kvdv1.KVClient) error) error {
	return c.onLeader(func(conn *grpc.ClientConn) error { return f(kvdv1.NewKVClient(conn)) })
}

func (c *testCluster) put(key, value string, p *kvdv1.Precondition) (*kvdv1.WriteResponse, error) {
	var r *kvdv1.WriteResponse
	err := c.leader([]byte(key), func(kv kvdv1.KVClient) (err error) {
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		r, err = kv.Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: []byte(key), Value: []byte(value), Precondition: p})
		if p == nil && status.Code(err) == codes.Unknown {
			// An election interrupted the put. Repeating it is harmless.
			return status.Error(codes.Unavailable, err.Error())
		}
		return err
	})
	return r, err
}

func (c *testCluster) get(key string) (*kvdv1.GetResponse, error) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	return c.leaderKV().Get(ctx, &kvdv1.GetRequest{NamespaceId: 1, Key: []byte(key)})
}

// requireReason asserts that err has the given reason and the matching gRPC code.
func requireReason(t testing.TB, err error, want kvdv1.ErrorDetail_Reason, what ...any) *kvdv1.ErrorDetail {
	t.Helper()
	require.Error(t, err, what...)
	require.Equal(t, want, rpcerr.ReasonOf(err), "%v: %v", what, err)
	require.Equal(t, rpcerr.Code(want), status.Code(err), "%v: %v", what, err)
	return rpcerr.DetailOf(err)
}

func (c *testCluster) shardOf(key []byte) uint32 {
	m := c.nodes[0].cluster.Members.Spec()
	return layout.HashKey(m.GetHashSeed(), key).Shard(m.GetShards())
}

// keyOf returns a key that belongs to the given shard.
func (c *testCluster) keyOf(number, shards uint32) string {
	for i := 0; ; i++ {
		key := fmt.Sprintf("key-%d", i)
		if layout.HashKey(c.nodes[0].cluster.Members.Spec().GetHashSeed(), []byte(key)).Shard(shards) == number {
			return key
		}
	}
}

// leaderOf waits until all running replicas of a shard agree on its leader and returns its index.
func (c *testCluster) leaderOf(shard uint32) (leader int) {
	c.t.Helper()
	hasReplica := func(n *Node) bool { return n != nil && n.shard(shard) != nil }
	eventually(c.t, "all nodes agree on the leader", func() bool {
		leader = -1
		for i, n := range c.nodes {
			if hasReplica(n) && n.shard(shard).ServedTerm() != 0 {
				leader = i
			}
		}
		if leader < 0 {
			return false
		}
		for _, n := range c.nodes {
			if hasReplica(n) && n.store.Host.Group(raft.GroupID(shard)).Status().Leader != raft.NodeID(leader+1) {
				return false
			}
		}
		return true
	})
	return leader
}

// metaLeader waits for a leader of the meta group and returns it.
func (c *testCluster) metaLeader() *Node {
	c.t.Helper()
	var i int
	eventually(c.t, "the meta group has a leader", func() bool {
		i = slices.IndexFunc(c.nodes, func(n *Node) bool { return n != nil && n.cluster.Meta.Group.Status().Leading })
		return i >= 0
	})
	return c.nodes[i]
}

// leadMeta makes the node at index i the leader of the meta group.
func (c *testCluster) leadMeta(i int) {
	c.t.Helper()
	eventually(c.t, "the node leads the meta group", func() bool {
		n := c.metaLeader()
		if n != c.nodes[i] {
			_ = n.store.Host.Group(0).TransferLeader(testContext(c.t), raft.NodeID(c.nodes[i].cluster.Members.NodeID()))
		}
		return n == c.nodes[i]
	})
}

// members lists the members through the node at index i, retrying during elections.
func (c *testCluster) members(i int) (r *kvdv1.MembersResponse) {
	c.t.Helper()
	eventually(c.t, "the Members RPC succeeds", func() bool {
		var err error
		r, err = kvdv1.NewClusterClient(c.conns[i]).Members(testContext(c.t), &kvdv1.MembersRequest{})
		return err == nil
	})
	return r
}

func (c *testCluster) member(id uint64) *kvdv1.MemberStatus {
	for i, n := range c.nodes {
		if n != nil {
			for _, m := range c.members(i).GetMembers() {
				if m.GetNode().GetNodeId() == id {
					return m
				}
			}
		}
	}
	return nil
}

// voters returns the voters of the meta group.
func (c *testCluster) voters() (ids []uint64) {
	for _, m := range c.members(0).GetMembers() {
		if m.GetVoter() {
			ids = append(ids, m.GetNode().GetNodeId())
		}
	}
	return ids
}

// replicasOf returns the sorted voters of a shard, or nil if it has no leader or is being moved.
func (c *testCluster) replicasOf(number uint32) []uint64 {
	for _, n := range c.nodes {
		if n == nil {
			continue
		}
		if sh := n.shard(number); sh != nil && sh.ServedTerm() != 0 {
			st := sh.Raft.Status()
			if len(st.Conf.GetVotersOutgoing()) == 0 && len(st.Conf.GetLearners()) == 0 {
				return slices.Sorted(slices.Values(st.Conf.GetVoters()))
			}
		}
	}
	return nil
}

// spread reports whether no shard is being moved and want(voters) is true for every shard.
func (c *testCluster) spread(shards uint32, want func(voters []uint64) bool) bool {
	for number := uint32(1); number <= shards; number++ {
		if at := c.replicasOf(number); at == nil || !want(at) {
			return false
		}
	}
	return true
}

func testContext(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	t.Cleanup(cancel)
	return ctx
}

var eventually = testutil.Eventually

// within polls f until it returns true, like the eventually helper, but with timeout d.
func within(t testing.TB, d time.Duration, what string, f func() bool) {
	t.Helper()
	require.Eventually(t, f, d, 20*time.Millisecond, what)
}

func TestOneNode(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 1, 4)
		for i := range 100 {
			key, value := fmt.Sprintf("key-%d", i), fmt.Sprintf("value-%d", i)
			r, err := c.put(key, value, nil)
			require.NoError(t, err)
			require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, r.GetOutcome())
			g, err := c.get(key)
			require.NoError(t, err)
			require.Equal(t, value, string(g.GetValue()))
			require.NotNil(t, g.GetLocation())
		}
		c.stopNode(0)
		require.NoError(t, c.start(0))
		for i := range 100 {
			g, err := c.get(fmt.Sprintf("key-%d", i))
			require.NoError(t, err)
			require.Equal(t, fmt.Sprintf("value-%d", i), string(g.GetValue()))
			require.NotNil(t, g.GetLocation(), "after a restart the arena is reloaded from disk")
		}
	})
}

func TestThreeNodes(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 3, 8)
		big := bytes.Repeat([]byte("x"), 300_000)
		for i := range 50 {
			_, err := c.put(fmt.Sprintf("key-%d", i), string(big[:i*5000]), nil)
			require.NoError(t, err)
		}
		// Every replica that keeps a value in memory publishes the same version.
		for i := range 50 {
			key := []byte(fmt.Sprintf("key-%d", i))
			g, err := c.get(string(key))
			require.NoError(t, err)
			require.Len(t, g.GetValue(), i*5000)
			shard := layout.HashKey(c.nodes[0].cluster.Members.Spec().GetHashSeed(), key).Shard(8)
			for _, n := range c.nodes {
				sh := n.shard(shard)
				ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
				require.NoError(t, sh.WaitApplied(ctx, g.GetVersion()))
				cancel()
				loc, resident := sh.Space(1).Lookup(key)
				require.Equal(t, sh.KeepsInMemory(len(g.GetValue())), resident)
				if resident {
					require.Equal(t, g.GetVersion(), loc.Version)
				}
				require.GreaterOrEqual(t, sh.Record.Load().Applied, g.GetVersion())
			}
		}
	})
}

func joinOp(incarnation uint64, addr string) *kvdv1.NodeOp {
	return &kvdv1.NodeOp{Change: &kvdv1.NodeOp_Join{Join: &kvdv1.NodeRecord{Incarnation: incarnation, Address: addr}}}
}

// counted returns the sum of all series of the named counter or gauge. If the label argument is not
// empty, only the series whose first label has that value are included.
func counted(t testing.TB, n *Node, name, label string) (sum float64) {
	families, err := n.metrics.registry.Gather()
	require.NoError(t, err)
	for _, f := range families {
		if f.GetName() != name {
			continue
		}
		for _, m := range f.GetMetric() {
			if l := m.GetLabel(); label == "" || (len(l) > 0 && l[0].GetValue() == label) {
				sum += m.GetCounter().GetValue() + m.GetGauge().GetValue()
			}
		}
	}
	return sum
}
