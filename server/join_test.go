package server

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/test/testutil"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/server/internal/datadir"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
)

// A node alone is a cluster, and grows: each node gets the next id, learns group 0 and
// in the end votes there, and starts again as who it is with nothing told.
func TestClusterGrows(t *testing.T) {
	t.Parallel()
	c := startAlone(t, 4)
	require.Equal(t, uint64(1), c.nodes[0].id())
	_, err := c.put("key", "value", nil)
	require.NoError(t, err)
	for i := 1; i < 4; i++ {
		by := c.grow(c.nodes[i-1].Address()) // any member lets others in
		require.NoError(t, c.start(by))
		require.Equal(t, uint64(i+1), c.nodes[by].id())
		require.Equal(t, c.nodes[0].ClusterID(), c.nodes[by].ClusterID())
		_, err := os.Stat(filepath.Join(c.cfgs[by].DataDir, joinFile))
		require.ErrorIs(t, err, os.ErrNotExist)
	}
	eventually(t, "all are active, three vote", func() bool {
		for _, m := range c.members(3).GetMembers() {
			if m.GetNode().GetState() != meta.Active {
				return false
			}
		}
		return len(c.voters()) == 3
	})
	require.Equal(t, "host-3", c.members(0).GetMembers()[2].GetNode().GetHost())
	// What group 0 decides reaches all, and sessions are told of everyone.
	cluster := kvdv1.NewClusterClient(c.conns[3])
	_, err = cluster.CreateNamespace(testContext(t), &kvdv1.CreateNamespaceRequest{Name: "late"})
	require.NoError(t, err)
	for _, n := range c.nodes {
		members, _ := n.members()
		require.Len(t, members, 4)
		require.NoError(t, n.awaitNamespace(testContext(t), "late"))
	}
	g, err := c.get("key")
	require.NoError(t, err)
	require.Equal(t, "value", string(g.GetValue()))

	// Again, with nothing told, and with what was told before.
	c.stopNode(2)
	c.cfgs[2].Join = nil
	require.NoError(t, c.start(2))
	require.Equal(t, uint64(3), c.nodes[2].id())
	c.stopNode(3)
	require.NoError(t, c.start(3))
	require.Equal(t, uint64(4), c.nodes[3].id())

	// The one that was first is one of many.
	c.stopNode(0)
	c.cfgs[0].Bootstrap = false
	eventually(t, "the others decide without it", func() bool {
		_, err := kvdv1.NewClusterClient(c.conns[1]).CreateNamespace(testContext(t), &kvdv1.CreateNamespaceRequest{Name: "without"})
		return err == nil || rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_ALREADY_EXISTS
	})
	require.NoError(t, c.start(0))
	require.NoError(t, c.nodes[0].awaitNamespace(testContext(t), "without"))
}

// A cluster whose nodes were all named at its bootstrap grows too.
func TestStaticClusterGrows(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3, 2)
	require.False(t, c.nodes[0].registry.Written())
	by := c.grow(c.nodes[1].Address(), c.nodes[2].Address())
	require.NoError(t, c.start(by))
	require.Equal(t, uint64(4), c.nodes[by].id())
	eventually(t, "it is active", func() bool { return c.members(by).GetMembers()[3].GetNode().GetState() == meta.Active })
	require.Len(t, c.voters(), 3)
	for i, m := range c.members(0).GetMembers()[:3] {
		require.Equal(t, c.cfgs[i].ListenAddr, m.GetNode().GetAddress())
	}
	c.stopNode(0)
	require.NoError(t, c.start(0))
	require.NotNil(t, c.nodes[0].directory().find(4))
}

// A node that moves to another address tells the cluster.
func TestJoinedNodeMoves(t *testing.T) {
	t.Parallel()
	c := startAlone(t, 1)
	by := c.grow(c.nodes[0].Address())
	require.NoError(t, c.start(by))
	eventually(t, "it is active", func() bool { return c.members(0).GetMembers()[1].GetNode().GetState() == meta.Active })
	c.stopNode(by)
	moved := freeAddrs(t, 1)[0]
	c.cfgs[by].ListenAddr, c.cfgs[by].Zone = moved, "elsewhere"
	require.NoError(t, c.start(by))
	eventually(t, "the cluster knows", func() bool {
		n := c.members(0).GetMembers()[1].GetNode()
		return n.GetAddress() == moved && n.GetZone() == "elsewhere"
	})
	cluster := kvdv1.NewClusterClient(c.conns[0])
	_, err := cluster.CreateNamespace(testContext(t), &kvdv1.CreateNamespaceRequest{Name: "after"})
	require.NoError(t, err)
	require.NoError(t, c.nodes[by].awaitNamespace(testContext(t), "after"))
}

// What can not join says why, and changes nothing here or there.
func TestJoinIsRefused(t *testing.T) {
	t.Parallel()
	c := startAlone(t, 1)
	other := startAlone(t, 1)
	known := map[string][]string{"two.test": {"127.0.0.1"}}
	lookup := func(_ context.Context, host string) ([]string, error) {
		if a := known[host]; len(a) > 0 {
			return a, nil
		}
		return nil, errors.New("no such host")
	}
	for name, x := range map[string]struct {
		change func(cfg *Config)
		is     error
		says   string
	}{
		"a name of nothing":  {func(cfg *Config) { cfg.Join, cfg.Lookup = []string{"nowhere.test"}, lookup }, ErrRefused, "nowhere.test resolves to nothing"},
		"nobody there":       {func(cfg *Config) { cfg.Join = freeAddrs(t, 1) }, ErrRefused, "nobody at"},
		"an id of its own":   {func(cfg *Config) { cfg.NodeID = 1 }, ErrRefused, "given its id by the cluster"},
		"both ways":          {func(cfg *Config) { cfg.Bootstrap = true }, ErrConfig, "not both"},
		"peers as well":      {func(cfg *Config) { cfg.NodeID, cfg.Peers = 1, []PeerConfig{{1, "127.0.0.1:1"}} }, ErrConfig, "give one of them"},
		"no port":            {func(cfg *Config) { cfg.Join = []string{"a:b:c"} }, ErrConfig, "want HOST or HOST:PORT"},
		"another's address":  {func(cfg *Config) { cfg.AdvertiseAddr = other.nodes[0].Address() }, ErrRefused, "another node answers at"},
		"an unknown address": {func(cfg *Config) { cfg.AdvertiseAddr = freeAddrs(t, 1)[0] }, ErrRefused, "does not reach the new node"},
		"a long zone":        {func(cfg *Config) { cfg.Zone = string(make([]byte, 300)) }, ErrConfig, "zone of 300 bytes"},
		"no gossip key": {func(cfg *Config) {
			cfg.Gossip = GossipConfig{Listen: "127.0.1.1:0", KeyFile: filepath.Join(cfg.DataDir, "nofile")}
		}, ErrConfig, "nofile"},
		"gossip in use": {func(cfg *Config) { cfg.Gossip.Listen = c.nodes[0].Address() }, ErrConfig, "gossip-listen"},
		"transport in use": {func(cfg *Config) {
			cfg.Providers = []rdma.Provider{tcp.Provider{ListenAddr: c.nodes[0].Address()}}
		}, ErrConfig, "transport tcp"},
		"nothing said": {func(cfg *Config) { cfg.Join = nil }, ErrRefused, "--join to come into one"},
	} {
		by := c.grow(c.nodes[0].Address())
		c.cfgs[by].BootstrapTimeout = 3 * time.Second // it writes and syncs first
		x.change(&c.cfgs[by])
		err := c.start(by)
		require.ErrorIs(t, err, x.is, name)
		require.ErrorContains(t, err, x.says, name)
		_, err = os.Stat(filepath.Join(c.cfgs[by].DataDir, datadir.IdentityFile))
		require.ErrorIs(t, err, os.ErrNotExist, name)
		require.False(t, c.nodes[0].registry.Written(), name)
	}
	// A name that stands for a node.
	by := c.grow("two.test:" + portOf(c.nodes[0].Address()))
	c.cfgs[by].Lookup = lookup
	require.NoError(t, c.start(by))
	require.Equal(t, uint64(2), c.nodes[by].id())

	// A directory of another cluster, told to join this one.
	c.stopNode(by)
	c.cfgs[by].Join = []string{other.nodes[0].Address()}
	err := c.start(by)
	require.ErrorIs(t, err, ErrRefused)
	require.ErrorContains(t, err, "correct the addresses to join or the directory")
	// One address that another cluster has by now is no reason, where others are right.
	c.cfgs[by].Join = []string{other.nodes[0].Address(), c.nodes[0].Address()}
	require.NoError(t, c.start(by))
	c.stopNode(by)

	// A wiped node under its old id, and a copy of its directory.
	wiped := c.cfgs[by]
	c.cfgs[by].Join = []string{c.nodes[0].Address()}
	require.NoError(t, c.start(by))
	wiped.DataDir, wiped.Join, wiped.NodeID = t.TempDir(), []string{c.nodes[0].Address()}, 2
	wiped.ListenAddr = freeAddrs(t, 1)[0]
	_, err = Start(testContext(t), wiped)
	require.ErrorIs(t, err, ErrRefused)
	require.ErrorContains(t, err, "a voter that forgets may vote twice")
}

func portOf(addr string) string {
	_, port, _ := splitJoin(addr)
	return port
}

// A join that was cut off after it had its id costs none: the next start has the same.
func TestJoinGoesOnAfterCrash(t *testing.T) {
	t.Parallel()
	c := startAlone(t, 1)
	by := c.grow(c.nodes[0].Address())
	d, err := datadir.Open(c.cfgs[by].DataDir)
	require.NoError(t, err)
	inc, err := joiningAs(d)
	require.NoError(t, err)
	require.NoError(t, d.Close())
	r, err := c.nodes[0].proposeNode(testContext(t), joinOp(inc, c.cfgs[by].ListenAddr))
	require.NoError(t, err)
	require.Equal(t, uint64(2), r.Node.GetNodeId())
	require.NoError(t, c.start(by))
	require.Equal(t, uint64(2), c.nodes[by].id())

	// One whose id was burnt meanwhile is told so.
	again := c.grow(c.nodes[0].Address())
	d, err = datadir.Open(c.cfgs[again].DataDir)
	require.NoError(t, err)
	inc, err = joiningAs(d)
	require.NoError(t, err)
	require.NoError(t, d.Close())
	for _, op := range []*kvdv1.NodeOp{joinOp(inc, "127.0.0.1:1"), meta.StateChange(3, meta.Decommissioning), meta.StateChange(3, meta.Removed)} {
		_, err = c.nodes[0].proposeNode(testContext(t), op)
		require.NoError(t, err)
	}
	err = c.start(again)
	require.ErrorIs(t, err, ErrRefused)
	require.ErrorContains(t, err, "its id is never used again")
}

// A copy of a directory that holds no more than the wish to join, started beside the original
// at an address of its own, is told at once that the original runs, and is not given its id.
func TestCopyOfJoiningDirectory(t *testing.T) {
	t.Parallel()
	c := startAlone(t, 1)
	by, twin := c.grow(c.nodes[0].Address()), c.grow(c.nodes[0].Address())
	d, err := datadir.Open(c.cfgs[by].DataDir)
	require.NoError(t, err)
	inc, err := joiningAs(d)
	require.NoError(t, errors.Join(err, d.Close()))
	require.NoError(t, os.WriteFile(filepath.Join(c.cfgs[twin].DataDir, joinFile), fmt.Appendf(nil, "%016x\n", inc), 0o600))
	require.NoError(t, c.start(by))
	err = c.start(twin)
	require.ErrorIs(t, err, ErrRefused)
	require.ErrorContains(t, err, "node 2 runs already (it answers at "+c.nodes[by].Address()+"): the directory of the one at "+c.cfgs[twin].ListenAddr+" is a copy, or the other process must be stopped first")
	require.NoFileExists(t, filepath.Join(c.cfgs[twin].DataDir, datadir.IdentityFile))
	require.Len(t, c.members(0).GetMembers(), 2)
}

// A node starts although another answers where it looks for one that it knows: first one
// that waits to be let in somewhere, then one that was, in the place of the other, which is
// dead.
func TestStartWhereAnotherAnswers(t *testing.T) {
	t.Parallel()
	c := startAlone(t, 1)
	by := c.grow(c.nodes[0].Address())
	require.NoError(t, c.start(by))
	eventually(t, "it is active", func() bool { return c.members(0).GetMembers()[1].GetNode().GetState() == meta.Active })
	c.stopNode(by)

	anew := c.grow(freeAddrs(t, 1)[0])
	c.cfgs[anew].ListenAddr = c.cfgs[by].ListenAddr
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() {
		_, err := Start(ctx, c.cfgs[anew])
		ended <- err
	}()
	eventually(t, "another answers", func() bool {
		r, err := c.nodes[0].hello(testContext(t), PeerConfig{NodeID: 2, Address: c.cfgs[by].ListenAddr})
		return err != nil && !errors.Is(err, ErrRefused) && r != nil && r.GetSelf().GetNodeId() == 0
	})
	c.stopNode(0)
	require.NoError(t, c.start(0), "nobody has an id there")
	cancel()
	require.Error(t, <-ended)

	// One that is of the cluster moves there.
	lost := c.cfgs[by].ListenAddr
	c.cfgs[anew].ListenAddr, c.cfgs[anew].Join = freeAddrs(t, 1)[0], []string{c.nodes[0].Address()}
	require.NoError(t, c.start(anew))
	require.Equal(t, uint64(3), c.nodes[anew].id())
	c.stopNode(anew)
	c.cfgs[anew].ListenAddr = lost
	require.NoError(t, c.start(anew))
	c.stopNode(0)
	require.NoError(t, c.start(0), "node 3 answers in the place of node 2")
	eventually(t, "it is active", func() bool { return c.members(0).GetMembers()[2].GetNode().GetState() == meta.Active })
}

// Nodes that are started together all come in, whoever finds whom half started.
func TestNodesJoinTogether(t *testing.T) {
	t.Parallel()
	for range 3 {
		c := startAlone(t, 1)
		errs := make(chan error)
		for range 4 {
			c.grow(c.nodes[0].Address())
		}
		for i := 1; i < len(c.cfgs); i++ {
			go func() { errs <- c.start(i) }()
		}
		for range len(c.cfgs) - 1 {
			require.NoError(t, <-errs)
		}
		require.Len(t, c.members(0).GetMembers(), len(c.cfgs))
		c.stop()
	}
}

// Who has no id yet is no mistake in the configuration; who has another is one.
func TestHelloOfAnother(t *testing.T) {
	t.Parallel()
	c := startAlone(t, 1)
	by := c.grow(freeAddrs(t, 1)[0]) // there is nobody
	c.cfgs[by].ListenAddr = freeAddrs(t, 1)[0]
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() {
		_, err := Start(ctx, c.cfgs[by])
		ended <- err
	}()
	starting := PeerConfig{NodeID: 3, Address: c.cfgs[by].ListenAddr}
	eventually(t, "it answers", func() bool {
		r, err := c.nodes[0].hello(testContext(t), starting)
		require.Error(t, err)
		require.NotErrorIs(t, err, ErrRefused)
		return r != nil
	})
	_, err := c.nodes[0].hello(testContext(t), PeerConfig{NodeID: 3, Address: c.nodes[0].Address()})
	require.ErrorIs(t, err, ErrRefused)
	require.ErrorContains(t, err, "says that it is node 1")
	cancel()
	require.Error(t, <-ended)
}

// A new node at the address of a lost one is told what to do before it has an id, and
// comes in when that was done.
func TestJoinAtAddressOfLostNode(t *testing.T) {
	t.Parallel()
	c := startAlone(t, 1)
	by := c.grow(c.nodes[0].Address())
	require.NoError(t, c.start(by))
	eventually(t, "it is active", func() bool { return c.members(0).GetMembers()[1].GetNode().GetState() == meta.Active })
	c.stopNode(by)
	anew := c.grow(c.nodes[0].Address())
	c.cfgs[anew].ListenAddr = c.cfgs[by].ListenAddr
	for range 2 {
		err := c.start(anew)
		require.ErrorIs(t, err, ErrRefused)
		require.ErrorContains(t, err, "kvctl decommission 2")
	}
	require.Len(t, c.members(0).GetMembers(), 2, "no id was spent")
	for _, to := range []kvdv1.NodeState{meta.Decommissioning, meta.Removed} {
		_, err := c.nodes[0].proposeNode(testContext(t), meta.StateChange(2, to))
		require.NoError(t, err)
	}
	require.NoError(t, c.start(anew))
	require.Equal(t, uint64(3), c.nodes[anew].id())
}

// A node that has left is refused by everyone, at its start and in every stream.
func TestGoneNodeIsRefused(t *testing.T) {
	t.Parallel()
	c := startAlone(t, 1)
	by := c.grow(c.nodes[0].Address())
	require.NoError(t, c.start(by))
	eventually(t, "it is active", func() bool { return c.members(0).GetMembers()[1].GetNode().GetState() == meta.Active })
	from := c.nodes[by].self()
	c.stopNode(by)
	for _, to := range []kvdv1.NodeState{meta.Decommissioning, meta.Removed} {
		_, err := c.nodes[0].proposeNode(testContext(t), meta.StateChange(2, to))
		require.NoError(t, err)
	}
	err := c.nodes[0].checkPeer(from, c.nodes[0].identity.Load().Incarnation())
	require.ErrorContains(t, err, "its id is never used again")
	err = c.start(by)
	require.ErrorIs(t, err, ErrRefused)
	require.ErrorContains(t, err, "its id is never used again")
	eventually(t, "group 0 forgets it", func() bool {
		return len(c.nodes[0].host.Group(0).Status().Conf.GetLearners()) == 0
	})
}

// With TLS a node joins by a certificate of the nodes' CA for its own host, and without,
// where there are tokens, by the peers' secret. Who has not that is refused.
func TestJoinIsGuarded(t *testing.T) {
	t.Parallel()
	nodes, others := testutil.NewCA(t, "nodes"), testutil.NewCA(t, "others")
	root := secretFile(t, tokenOf(meta.RootTokenID, "root"))
	secure := func(ca *testutil.CA, host string) func(cfg *Config) {
		return func(cfg *Config) {
			cfg.TLS, cfg.Auth = tlsFiles(t, ca, t.TempDir(), host), AuthConfig{Mode: AuthTokens, RootTokenFile: root}
		}
	}
	secret := func(s string) func(cfg *Config) {
		return func(cfg *Config) {
			cfg.Auth = AuthConfig{Mode: AuthTokens, RootTokenFile: root, PeerSecretFile: secretFile(t, s)}
		}
	}
	type try struct {
		change func(cfg *Config)
		says   string // "": it may
	}
	for what, x := range map[string]struct {
		first func(cfg *Config)
		tries map[string]try
	}{
		"TLS": {secure(nodes, "127.0.0.1"), map[string]try{
			"another CA":   {secure(others, "127.0.0.1"), "nobody at"},
			"another host": {secure(nodes, "client.example"), "not valid for the host of any node"},
			"no TLS":       {func(*Config) {}, "nobody at"},
			"as it should": {secure(nodes, "127.0.0.1"), ""},
		}},
		"secret": {secret(peerSecret), map[string]try{
			"no secret":      {func(*Config) {}, "has not the secret"},
			"another secret": {secret(peerSecret + "x"), "has not the secret"},
			"as it should":   {secret(peerSecret), ""},
		}},
	} {
		t.Run(what, func(t *testing.T) {
			c := newTestCluster(t, testConfigs(t, 1, 1))
			c.cfgs[0].NodeID, c.cfgs[0].Peers = 0, nil
			x.first(&c.cfgs[0])
			require.NoError(t, c.start(0))
			for what, try := range x.tries {
				by := c.grow(c.nodes[0].Address())
				try.change(&c.cfgs[by])
				if try.says == "" {
					require.NoError(t, c.start(by), what)
					continue
				}
				c.cfgs[by].BootstrapTimeout = 4 * time.Second
				err := c.start(by)
				require.ErrorIs(t, err, ErrRefused, what)
				require.ErrorContains(t, err, try.says, what)
			}
			require.Len(t, c.nodes[0].registry.Nodes(), 2, "who was refused got no id")
		})
	}
}

// A node was given its id and died before it had group 0. It comes back at another address, as
// a pod does.
func TestJoinElsewhereAfterCrash(t *testing.T) {
	t.Parallel()
	c := startAlone(t, 1)
	by := c.grow(c.nodes[0].Address())
	d, err := datadir.Open(c.cfgs[by].DataDir)
	require.NoError(t, err)
	inc, err := joiningAs(d)
	require.NoError(t, errors.Join(err, d.Close()))
	r, err := c.nodes[0].proposeNode(testContext(t), joinOp(inc, freeAddrs(t, 1)[0]))
	require.NoError(t, err)
	require.Equal(t, uint64(2), r.Node.GetNodeId())
	require.NoError(t, c.start(by))
	require.Equal(t, uint64(2), c.nodes[by].id())
}

// Nodes of a cluster that grew start again at other addresses at the same time, as after a
// power cut with new leases. Group 0 has no quorum to record where they are; --join tells them.
func TestNodesMoveTogether(t *testing.T) {
	t.Parallel()
	for name, moved := range map[string][]int{"two of three": {1, 2}, "all": {0, 1, 2}} {
		t.Run(name, func(t *testing.T) {
			c := startAlone(t, 1)
			for range 2 {
				require.NoError(t, c.start(c.grow(c.nodes[0].Address())))
			}
			within(t, time.Minute, "three vote", func() bool { return len(c.voters()) == 3 })
			_, err := c.put("key", "value", nil)
			require.NoError(t, err)
			c.stop()
			for _, i := range moved {
				c.cfgs[i].ListenAddr = freeAddrs(t, 1)[0]
			}
			var now []string
			for _, cfg := range c.cfgs {
				now = append(now, cfg.ListenAddr)
			}
			var starts errgroup.Group
			for i := range c.cfgs {
				c.cfgs[i].Bootstrap, c.cfgs[i].Join = false, now
				starts.Go(func() error { return c.start(i) })
			}
			require.NoError(t, starts.Wait())
			within(t, time.Minute, "it is recorded where they are", func() bool {
				for i, n := range c.nodes {
					if n.registry.Find(uint64(i+1)).GetAddress() != now[i] {
						return false
					}
				}
				return true
			})
			g, err := c.get("key")
			require.NoError(t, err)
			require.Equal(t, "value", string(g.GetValue()))
		})
	}
}
