package server

import (
	"context"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/datadir"
)

func writeIdentity(t testing.TB, dir string, id *datadir.Identity) {
	d, err := datadir.Open(dir)
	require.NoError(t, err)
	require.NoError(t, d.SaveIdentity(id))
	require.NoError(t, d.Close())
}

func readIdentity(t testing.TB, dir string) *datadir.Identity {
	d, err := datadir.Open(dir)
	require.NoError(t, err)
	id, err := d.LoadIdentity()
	require.NoError(t, err)
	require.NoError(t, d.Close())
	return id
}

func prepareCluster(t testing.TB, nodes int) *testCluster {
	return newTestCluster(t, testConfigs(t, nodes, 2))
}

// A bootstrap that was cut off at any step goes on at the next start, to the cluster
// that was drawn first.
func TestBootstrapGoesOnAfterCrash(t *testing.T) {
	t.Parallel()
	type state struct{ there, leading, active bool }
	drawn, adopted := state{there: true, leading: true}, state{there: true}
	active := state{there: true, active: true}
	first := state{there: true, leading: true, active: true}
	for name, states := range map[string][3]state{
		"drawn":                          {drawn, {}, {}},
		"adopted by one":                 {drawn, adopted, {}},
		"adopted by all":                 {drawn, adopted, adopted},
		"active at the first":            {first, adopted, adopted},
		"active at two":                  {first, active, adopted},
		"wiped between adopt and active": {drawn, {}, adopted},
	} {
		t.Run(name, func(t *testing.T) {
			c := prepareCluster(t, 3)
			m := drawManifest(c.cfgs[0].withDefaults(), true)
			for i, s := range states {
				if s.there {
					writeIdentity(t, c.cfgs[i].DataDir, &datadir.Identity{Manifest: m, NodeID: uint64(i + 1), Active: s.active, Coordinator: s.leading})
				}
			}
			for i, err := range c.startAll(0, 1, 2) {
				require.NoError(t, err, "node %d", i+1)
			}
			for i, n := range c.nodes {
				id := n.identity.Load()
				require.True(t, proto.Equal(m, id.Manifest))
				require.True(t, id.Active)
				require.Equal(t, m.GetNodes()[i].GetIncarnation(), id.Incarnation())
			}
			_, err := c.put("key", "value", nil)
			require.NoError(t, err)
		})
	}
}

// The word is said once: later starts with it, and without it, find the same cluster.
func TestBootstrapIsDoneOnce(t *testing.T) {
	t.Parallel()
	c := prepareCluster(t, 2)
	require.Equal(t, map[int]error{0: nil, 1: nil}, c.startAll(0, 1))
	id := c.nodes[0].ClusterID()
	require.Equal(t, id, c.nodes[1].ClusterID())
	c.stop()
	c.cfgs[1].Bootstrap = true
	require.Equal(t, map[int]error{0: nil, 1: nil}, c.startAll(0, 1))
	c.stop()
	c.cfgs[0].Bootstrap, c.cfgs[1].Bootstrap = false, false
	require.Equal(t, map[int]error{0: nil, 1: nil}, c.startAll(0, 1))
	require.Equal(t, id, c.nodes[0].ClusterID())
	require.True(t, readIdentityOf(c.nodes[1]).Opened)
}

func readIdentityOf(n *Node) *datadir.Identity { return n.identity.Load() }

// A node that lost its directory is told so, whether or not it was told to bootstrap:
// under its old id it never comes back.
func TestWipedNodeIsRefused(t *testing.T) {
	t.Parallel()
	c := prepareCluster(t, 3)
	for i, err := range c.startAll(0, 1, 2) {
		require.NoError(t, err, "node %d", i+1)
	}
	for _, bootstrap := range []bool{false, true} {
		c.stopNode(1)
		c.cfgs[1].DataDir, c.cfgs[1].Bootstrap = t.TempDir(), bootstrap
		err := c.start(1)
		require.ErrorIs(t, err, ErrRefused)
		require.ErrorContains(t, err, "a voter that forgets may vote twice")
		require.ErrorContains(t, err, "leave node")
		_, err = os.Stat(filepath.Join(c.cfgs[1].DataDir, datadir.IdentityFile))
		require.ErrorIs(t, err, os.ErrNotExist, "nothing was written")
	}
	// Another incarnation of the same id: a directory of a cluster that was made anew.
	m := proto.Clone(c.nodes[0].identity.Load().Manifest).(*kvdv1.Manifest)
	m.Nodes[1].Incarnation++
	writeIdentity(t, c.cfgs[1].DataDir, &datadir.Identity{Manifest: m, NodeID: 2, Active: true})
	err := c.start(1)
	require.ErrorIs(t, err, ErrRefused)
	require.ErrorContains(t, err, "remembers incarnation")
	// Another cluster.
	m.ClusterId = strings.Repeat("ab", 16)
	writeIdentity(t, c.cfgs[1].DataDir, &datadir.Identity{Manifest: m, NodeID: 2, Active: true})
	err = c.start(1)
	require.ErrorIs(t, err, ErrRefused)
	require.ErrorContains(t, err, "correct the peers or the directory")
	// A node that was never a member.
	c.cfgs[1].DataDir, c.cfgs[1].NodeID = t.TempDir(), 9
	c.cfgs[1].Peers = append([]PeerConfig{{NodeID: 9, Address: c.cfgs[1].ListenAddr}}, c.cfgs[0].Peers[0], c.cfgs[0].Peers[2])
	err = c.start(1)
	require.ErrorIs(t, err, ErrRefused)
	require.ErrorContains(t, err, "is not one of its members")
	// A peer that is somebody else.
	c.cfgs[1].Peers[1].NodeID = 7
	err = c.start(1)
	require.ErrorIs(t, err, ErrRefused)
	require.ErrorContains(t, err, "was expected to be node 7")
	_, err = c.put("key", "value", nil)
	require.NoError(t, err, "the others go on")
}

// A node of another cluster at the address of a peer that is down keeps nobody from
// starting, as long as another peer knows who starts.
func TestStrangerAtAPeersAddress(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3, 1)
	c.stopNode(1)
	c.stopNode(2)
	stranger := testConfigs(t, 1, 1)
	stranger[0].ListenAddr, stranger[0].Peers[0].Address = c.cfgs[2].ListenAddr, c.cfgs[2].ListenAddr
	other := newTestCluster(t, stranger)
	require.NoError(t, other.start(0))
	require.NoError(t, c.start(1))
	c.leaderOf(1)
	_, err := c.put("key", "value", nil)
	require.NoError(t, err)
	// Where only the stranger answers, the peers or the directory may be wrong.
	c.stopNode(0)
	c.stopNode(1)
	err = c.start(1)
	require.ErrorIs(t, err, ErrRefused)
	require.ErrorContains(t, err, c.cfgs[2].ListenAddr)
}

func TestTwoBootstraps(t *testing.T) {
	t.Parallel()
	c := prepareCluster(t, 2)
	c.cfgs[1].Bootstrap = true
	c.cfgs[0].BootstrapTimeout, c.cfgs[1].BootstrapTimeout = 3*time.Second, 3*time.Second
	errs := c.startAll(0, 1)
	require.Error(t, errs[0])
	require.Error(t, errs[1])
	for i := range c.cfgs {
		if id := readIdentity(t, c.cfgs[i].DataDir); id != nil {
			require.False(t, id.Active, "nobody votes")
		}
	}
}

// A start that can not be right says why, and leaves the directory alone.
func TestStartIsRefused(t *testing.T) {
	t.Parallel()
	c := prepareCluster(t, 1)
	require.NoError(t, c.start(0))
	cfg, second := c.cfgs[0], c.cfgs[0]
	second.ListenAddr = "127.0.0.1:0"
	_, err := Start(context.Background(), second)
	require.ErrorIs(t, err, ErrLocked)
	require.ErrorContains(t, err, "stop it first")
	second.DataDir = t.TempDir()
	second.ListenAddr = cfg.ListenAddr
	_, err = Start(context.Background(), second)
	require.ErrorIs(t, err, ErrConfig)
	require.ErrorContains(t, err, "is another node running there?")
	c.stop()

	path := filepath.Join(cfg.DataDir, datadir.IdentityFile)
	file, err := os.ReadFile(path)
	require.NoError(t, err)
	for name, x := range map[string]struct {
		change func(cfg *Config)
		file   []byte
		is     error
		says   string
	}{
		"other node id":     {func(c *Config) { c.NodeID, c.Peers = 2, nil }, file, ErrRefused, "belongs to node 1"},
		"no bootstrap word": {func(c *Config) { c.DataDir, c.Bootstrap, c.Peers = t.TempDir(), false, nil }, file, ErrRefused, "--bootstrap"},
		"bad configuration": {func(c *Config) { c.NodeID = 0 }, file, ErrConfig, "node id 0"},
	} {
		cfg := cfg
		require.NoError(t, os.WriteFile(path, x.file, 0o600))
		if x.change != nil {
			x.change(&cfg)
		}
		_, err := Start(context.Background(), cfg)
		require.ErrorIs(t, err, x.is, name)
		require.ErrorContains(t, err, x.says, name)
		after, err := os.ReadFile(path)
		require.NoError(t, err)
		require.Equal(t, string(x.file), string(after), name)
	}
	require.NoError(t, os.WriteFile(path, file, 0o600))
	require.NoError(t, c.start(0), "the directory is as it was")
}

// A directory that lost its log, its state or both does not begin anew.
func TestLostStores(t *testing.T) {
	t.Parallel()
	for _, lost := range [][]string{{"state"}, {"log"}, {"log", "state"}} {
		c := prepareCluster(t, 1)
		require.NoError(t, c.start(0))
		_, err := c.put("key", "value", nil)
		require.NoError(t, err)
		c.stop()
		for _, name := range lost {
			require.NoError(t, os.RemoveAll(filepath.Join(c.cfgs[0].DataDir, name)))
		}
		err = c.start(0)
		require.ErrorIs(t, err, ErrDataDir, "%v", lost)
		require.ErrorContains(t, err, "has lost the", "%v", lost)
	}
}

// Who waits for a bootstrap that never comes says so in the end.
func TestBootstrapTimesOut(t *testing.T) {
	t.Parallel()
	for _, bootstrap := range []bool{true, false} {
		c := prepareCluster(t, 2)
		c.cfgs[0].Bootstrap, c.cfgs[0].BootstrapTimeout = bootstrap, 300*time.Millisecond
		err := c.start(0)
		require.ErrorIs(t, err, ErrRefused)
		if bootstrap {
			require.ErrorContains(t, err, "did not answer within")
		} else {
			require.ErrorContains(t, err, "no peer bootstrapped a cluster")
		}
	}
	// The start's own context ends it too.
	c := prepareCluster(t, 2)
	ctx, cancel := context.WithTimeout(context.Background(), 200*time.Millisecond)
	defer cancel()
	_, err := Start(ctx, c.cfgs[0])
	require.Error(t, err)
}

// What a stranger can say to a node before it has a cluster, and after.
func TestAdoptAndActivateAreGuarded(t *testing.T) {
	t.Parallel()
	c := prepareCluster(t, 1)
	require.NoError(t, c.start(0))
	n := c.nodes[0]
	m := n.identity.Load().Manifest
	ctx := context.Background()
	peer := kvdv1.NewPeerClient(c.conns[0])
	_, err := peer.Adopt(ctx, &kvdv1.AdoptRequest{Manifest: m, NodeId: 1})
	require.NoError(t, err, "the same again")
	_, err = peer.Activate(ctx, &kvdv1.ActivateRequest{ClusterId: m.GetClusterId()})
	require.NoError(t, err)
	other := proto.Clone(m).(*kvdv1.Manifest)
	other.HashSeed++
	for what, req := range map[string]*kvdv1.AdoptRequest{
		"nothing": {}, "other node": {Manifest: m, NodeId: 2}, "other content": {Manifest: other, NodeId: 1},
		"other format": {Manifest: &kvdv1.Manifest{Format: 9}, NodeId: 1},
	} {
		_, err := peer.Adopt(ctx, req)
		requireReason(t, err, kvdv1.ErrorDetail_REASON_WRONG_CLUSTER, what)
	}
	_, err = peer.Activate(ctx, &kvdv1.ActivateRequest{ClusterId: "x"})
	requireReason(t, err, kvdv1.ErrorDetail_REASON_WRONG_CLUSTER)
	h, err := peer.Hello(ctx, &kvdv1.HelloRequest{})
	require.NoError(t, err)
	require.True(t, h.GetActive())
	require.Zero(t, h.GetRecordedIncarnation())

	// An empty node takes no manifest that can not be one.
	dir, err := datadir.Open(t.TempDir())
	require.NoError(t, err)
	empty := &Node{cfg: Config{NodeID: 1}.withDefaults(), dir: dir, log: testLogger(t)}
	for what, spoil := range map[string]func(m *kvdv1.Manifest){
		"shards": func(m *kvdv1.Manifest) { m.Shards = 1 << 31 }, "cluster id": func(m *kvdv1.Manifest) { m.ClusterId = "ab" },
		"replication": func(m *kvdv1.Manifest) { m.Replication = 2 }, "nobody": func(m *kvdv1.Manifest) { m.Nodes = nil },
		"twice":  func(m *kvdv1.Manifest) { m.Nodes = append(m.Nodes, m.Nodes[0]) },
		"absent": func(m *kvdv1.Manifest) { m.Nodes[0].NodeId = 4 },
	} {
		bad := proto.Clone(m).(*kvdv1.Manifest)
		spoil(bad)
		_, err := empty.Adopt(ctx, &kvdv1.AdoptRequest{Manifest: bad, NodeId: 1})
		requireReason(t, err, kvdv1.ErrorDetail_REASON_WRONG_CLUSTER, what)
		require.Nil(t, empty.identity.Load(), what)
	}
	_, err = empty.Adopt(ctx, &kvdv1.AdoptRequest{Manifest: m, NodeId: 1})
	require.NoError(t, err)
}

// A peer that accepts and never answers does not hold up a start for long.
func TestDeafPeerAtStart(t *testing.T) {
	c := prepareCluster(t, 1)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer func() { require.NoError(t, l.Close()) }()
	require.NoError(t, c.start(0))
	c.stop()
	c.cfgs[0].Peers = append(c.cfgs[0].Peers, PeerConfig{NodeID: 2, Address: l.Addr().String()})
	began := time.Now()
	require.NoError(t, c.start(0))
	require.Less(t, time.Since(began), helloTimeout+10*time.Second)
}

// Nodes that are too few for the replicas that are wanted begin with fewer, and come to the
// wanted ones as others join. The operator is told at once.
func TestReplicationGrowsWithNamedNodes(t *testing.T) {
	t.Parallel()
	const shards = 2
	log := &syncBuffer{}
	c := startCluster(t, 2, shards, func(cfg *Config) {
		if cfg.NodeID == 1 {
			cfg.Logger = slog.New(slog.NewTextHandler(log, nil))
		}
	})
	require.Contains(t, log.String(), `replication=1 "wanted replication"=3`)
	require.Contains(t, log.String(), "too few for the replicas that are wanted of each shard, so there are fewer until more nodes join")
	require.Contains(t, log.String(), "nodes=2 wanted=3 possible=1")
	for _, n := range c.nodes {
		m := n.identity.Load().Manifest
		require.Equal(t, []uint32{1, 3}, []uint32{m.GetReplication(), m.GetTargetReplication()})
	}
	eventually(t, "one replica of each", func() bool {
		return c.spread(shards, func(v []uint64) bool { return len(v) == 1 })
	})
	require.NoError(t, c.start(c.grow(c.nodes[0].Address())))
	within(t, time.Minute, "three replicas of each", func() bool {
		return c.spread(shards, func(v []uint64) bool { return slices.Equal(v, []uint64{1, 2, 3}) })
	})
}

// A version that does not know that replication may grow would write down half of the
// manifest, so there it does not grow.
func TestReplicationBesideOldVersion(t *testing.T) {
	t.Parallel()
	for _, x := range []struct{ protocol, wanted uint32 }{{registryProtocol - 1, 0}, {registryProtocol, 3}} {
		c := prepareCluster(t, 2)
		c.cfgs[0].BootstrapTimeout = 4 * time.Second
		c.replaceBy(1, &kvdv1.HelloResponse{Self: &kvdv1.Identity{NodeId: 2}, Protocol: x.protocol}, func() {
			require.Error(t, c.start(0), "who answers does not adopt")
		})
		m := readIdentity(t, c.cfgs[0].DataDir).Manifest
		require.Equal(t, []uint32{1, x.wanted}, []uint32{m.GetReplication(), m.GetTargetReplication()})
	}
}

func TestDrawnReplication(t *testing.T) {
	for _, x := range []struct{ nodes, replication, has, wanted uint32 }{
		{1, 1, 1, 0}, {1, 3, 1, 3}, {1, 5, 1, 5}, {2, 1, 1, 0}, {2, 3, 1, 3}, {3, 3, 3, 0}, {3, 5, 3, 5}, {4, 3, 3, 0}, {4, 5, 3, 5}, {7, 7, 7, 0},
	} {
		cfg := testConfigs(t, int(x.nodes), 1)[0]
		cfg.Replication = x.replication
		m := drawManifest(cfg.withDefaults(), true)
		require.NoError(t, (&datadir.Identity{Manifest: m, NodeID: 1}).Validate())
		require.Equal(t, []uint32{x.has, x.wanted}, []uint32{m.GetReplication(), m.GetTargetReplication()}, "%+v", x)
	}
}
