package server

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/simnic"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/testutil"
)

// addNodes joins more nodes through the first one and waits until they are active.
func (c *testCluster) addNodes(count int) *testCluster {
	c.t.Helper()
	for range count {
		i := c.grow(c.nodes[0].Address())
		require.NoError(c.t, c.start(i))
		eventually(c.t, "the new node is active", func() bool {
			return c.nodes[0].cluster.Members.Node(c.nodes[i].cluster.Members.NodeID()).GetState() == meta.Active
		})
	}
	return c
}

func (c *testCluster) awaitMetaVoters(count int) *testCluster {
	c.t.Helper()
	eventually(c.t, fmt.Sprintf("the meta group has %d voters", count), func() bool { return len(c.voters()) == count })
	return c
}

func (c *testCluster) mustStart(nodes ...int) {
	c.t.Helper()
	for i, err := range c.startAll(nodes...) {
		require.NoError(c.t, err, "node %d", i+1)
	}
}

func (c *testCluster) requireWritable() {
	c.t.Helper()
	_, err := c.put("key", "value", nil)
	require.NoError(c.t, err)
}

// requireReadable reads the key that requireWritable wrote.
func (c *testCluster) requireReadable() {
	c.t.Helper()
	resp, err := c.get("key")
	require.NoError(c.t, err)
	require.Equal(c.t, "value", string(resp.GetValue()))
}

// replicateNamespace creates a namespace through node index i and waits for all running nodes to
// apply it.
func (c *testCluster) replicateNamespace(i int, name string) {
	c.t.Helper()
	eventually(c.t, "the namespace is created", func() bool {
		_, err := c.cluster(i).CreateNamespace(testContext(c.t), &kvdv1.CreateNamespaceRequest{Name: name})
		return err == nil || rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_ALREADY_EXISTS
	})
	for _, n := range c.nodes {
		eventually(c.t, "the namespace is replicated", func() bool {
			return n == nil || n.cluster.Namespaces.ByName(name) != nil
		})
	}
}

// awaitAddresses waits until every node's registry has the current address of every node.
func (c *testCluster) awaitAddresses() {
	c.t.Helper()
	for _, n := range c.nodes {
		for _, other := range c.nodes {
			eventually(c.t, "the address is registered", func() bool {
				return n.cluster.Registry.Find(other.cluster.Members.NodeID()).GetAddress() == other.Address()
			})
		}
	}
}

// openIdleStream opens a Raft stream that sends only its handshake, like a process that hangs.
func (c *testCluster) openIdleStream(ctx context.Context, from *kvdv1.Identity, to int) {
	m := c.nodes[to].cluster.Members
	eventually(c.t, "the old stream ends", func() bool { return !m.Connected(from.GetNodeId()) })
	s, err := kvdv1.NewPeerClient(c.conns[to]).Raft(ctx)
	require.NoError(c.t, err)
	require.NoError(c.t, s.Send(&kvdv1.RaftBatch{From: from, ToIncarnation: m.Self().GetIncarnation()}))
	eventually(c.t, "the stream is accepted", func() bool { return m.Connected(from.GetNodeId()) })
}

// blockInbound makes n reject Raft streams until its phase is set back to Serving.
func (c *testCluster) blockInbound(n *Node) {
	n.life.Set(lifecycle.Starting)
	for _, other := range c.nodes {
		other.cluster.Peers.Forget(n.Address())
		eventually(c.t, "the stream ends", func() bool {
			return !n.cluster.Members.Connected(other.cluster.Members.NodeID())
		})
	}
}

func TestJoinSingleNodeCluster(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startAlone(t, 4)
		c.requireWritable()
		for i := range 3 {
			c.mustStart(c.grow(c.nodes[i].Address())) // a node can join through any member
		}
		eventually(t, "all nodes are active", func() bool { return c.nodes[3].cluster.Registry.Eligible() == 4 })
		c.awaitMetaVoters(3)
		require.Equal(t, "host-3", c.member(3).GetNode().GetHost())
		c.replicateNamespace(3, "joined")
		c.requireReadable()

		// A member restarts with or without its original flags.
		c.cfgs[0].BootstrapExpect, c.cfgs[2].Join = 0, nil
		for _, i := range []int{2, 3, 0} {
			c.stopNode(i)
			c.replicateNamespace(1, fmt.Sprint("without-", i))
			c.mustStart(i)
		}
		c.replicateNamespace(0, "restarted")
		for i := range c.nodes {
			st, err := c.cluster(i).Status(testContext(t), &kvdv1.StatusRequest{})
			require.NoError(t, err)
			require.EqualValues(t, i+1, st.GetNodeId())
			require.Equal(t, c.nodes[0].ClusterID(), st.GetClusterId())
			require.Len(t, st.GetMembers(), 4)
		}
	})
}

func TestJoinRaisesReplication(t *testing.T) {
	virtual(t, func(t *testing.T) {
		const shards = 2
		c := startCluster(t, 2, shards)
		eventually(t, "each shard has one replica", func() bool {
			return c.spread(shards, func(voters []uint64) bool { return len(voters) == 1 })
		})
		c.addNodes(1)
		eventually(t, "replication reaches its target", func() bool {
			return c.spread(shards, func(voters []uint64) bool { return len(voters) == 3 })
		})
		c.addNodes(1).awaitMetaVoters(3).awaitAddresses()
		c.stop()
		c.mustStart(0)
		require.NotNil(t, c.nodes[0].cluster.Members.Node(4))
	})
}

func TestJoinConcurrently(t *testing.T) {
	virtual(t, func(t *testing.T) {
		for range 3 {
			c := startAlone(t, 1)
			for range 4 {
				c.grow(c.nodes[0].Address())
			}
			c.mustStart(1, 2, 3, 4)
			require.Len(t, c.members(0).GetMembers(), 5)
			c.stop()
		}
	})
}

// A node crashes after it was assigned an ID and restarts at another address, as a pod does.
func TestJoinResumesAtNewAddress(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startAlone(t, 1)
		i := c.grow(c.nodes[0].Address())
		require.NoError(t, os.WriteFile(filepath.Join(c.cfgs[i].DataDir, "joining"), []byte("77"), 0o600))
		_, err := c.nodes[0].cluster.Meta.ProposeNode(testContext(t), &kvdv1.NodeOp{
			Change: &kvdv1.NodeOp_Join{Join: &kvdv1.NodeRecord{Incarnation: 77, Address: freeAddrs(t, 1)[0]}},
		})
		require.NoError(t, err)
		c.mustStart(i)
		require.EqualValues(t, 2, c.nodes[i].cluster.Members.NodeID())
	})
}

func TestJoinRequiresPeerCredentials(t *testing.T) {
	virtual(t, func(t *testing.T) {
		nodeCA, otherCA := testutil.NewCA(t, "nodes"), testutil.NewCA(t, "others")
		root := secretFile(t, tokenOf(meta.RootTokenID, "root"))
		cert := func(ca *testutil.CA, host string) Config {
			return Config{TLS: tlsFiles(t, ca, t.TempDir(), host), Auth: AuthConfig{Mode: AuthTokens, RootTokenFile: root}}
		}
		secret := func(s string) Config {
			return Config{Auth: AuthConfig{
				Mode:           AuthTokens,
				RootTokenFile:  root,
				PeerSecretFile: secretFile(t, s),
				AllowPlaintext: true,
			}}
		}
		for _, tc := range []struct {
			valid   Config
			invalid []Config
		}{
			{cert(nodeCA, "127.0.0.1"), []Config{cert(otherCA, "127.0.0.1"), {}}},
			{secret(peerSecret), []Config{secret(peerSecret + "x"), {}}},
		} {
			c := newTestCluster(t, testConfigs(t, 1, 1))
			start := func(i int, with Config) error {
				c.cfgs[i].TLS, c.cfgs[i].Auth, c.cfgs[i].BootstrapTimeout = with.TLS, with.Auth, 4*time.Second
				return c.start(i)
			}
			require.NoError(t, start(0, tc.valid))
			for _, with := range tc.invalid {
				require.ErrorIs(t, start(c.grow(c.nodes[0].Address()), with), ErrRefused)
			}
			// A certificate for another host is rejected before the node contacts the cluster.
			require.ErrorIs(t, start(c.grow(c.nodes[0].Address()), cert(nodeCA, "client.example")), ErrConfig)
			require.NoError(t, start(c.grow(c.nodes[0].Address()), tc.valid))
			require.Len(t, c.nodes[0].cluster.Registry.Nodes(), 2, "rejected nodes get no ID")
		}
	})
}

func TestAddressChange(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 3, 1)
		for i, addr := range []string{freeAddrs(t, 1)[0], c.cfgs[1].ListenAddr} {
			c.stopNode(1)
			c.cfgs[1].ListenAddr = addr
			c.mustStart(1)
			c.awaitAddresses()
			got, _ := c.nodes[0].cluster.Members.AddressOf(2)
			require.Equal(t, addr, got)
			c.leadMeta(0)
			c.replicateNamespace(0, fmt.Sprint("moved-", i))
			c.cfgs[1].Join, c.cfgs[1].BootstrapExpect = nil, 0 // returning to the old address needs no --join
		}
	})
}

// When a majority of the nodes change address at once, the meta group cannot commit the new
// addresses until the nodes have found each other through their seeds.
func TestAddressChangeWithoutQuorum(t *testing.T) {
	testutil.Slow(t)
	for name, tc := range map[string]struct {
		restart, move []int
		staleStreams  bool
	}{
		"all move":            {restart: []int{0, 1, 2}, move: []int{0, 1, 2}, staleStreams: false},
		"two move":            {restart: []int{0, 1, 2}, move: []int{1, 2}, staleStreams: false},
		"seed keeps running":  {restart: []int{1, 2}, move: []int{1, 2}, staleStreams: false},
		"old streams persist": {restart: []int{1, 2}, move: []int{1, 2}, staleStreams: true},
	} {
		t.Run(name, func(t *testing.T) {
			virtual(t, func(t *testing.T) {
				c := startAlone(t, 1).addNodes(2).awaitMetaVoters(3)
				c.requireWritable()
				streams, endStreams := context.WithCancel(t.Context())
				defer endStreams()
				for _, i := range tc.restart {
					self := c.nodes[i].cluster.Members.Self()
					c.stopNode(i)
					if tc.staleStreams {
						c.openIdleStream(streams, self, 0)
					}
				}
				time.AfterFunc(2*time.Second, endStreams)
				for _, i := range tc.move {
					c.cfgs[i].ListenAddr = freeAddrs(t, 1)[0]
				}
				seeds := []string{c.cfgs[0].ListenAddr}
				if c.nodes[0] == nil {
					seeds = append(seeds, c.cfgs[1].ListenAddr, c.cfgs[2].ListenAddr)
				}
				for _, i := range tc.restart {
					c.cfgs[i].Join = seeds
				}
				c.mustStart(tc.restart...)
				c.awaitAddresses()
				c.requireReadable()
			})
		})
	}
}

func TestFailureDomainsSurviveRestart(t *testing.T) {
	for name, i := range map[string]int{"initial node": 0, "joined node": 1} {
		t.Run(name, func(t *testing.T) {
			virtual(t, func(t *testing.T) {
				c := startAlone(t, 1).addNodes(i)
				for _, step := range []struct {
					flags            Config
					want             [3]string
					inherits, change bool
				}{
					{flags: Config{Zone: "a", Rack: "r", Host: "h"}, want: [3]string{"a", "r", "h"}, inherits: false, change: true},
					{flags: Config{}, want: [3]string{"a", "r", "h"}, inherits: true, change: false},
					{flags: Config{Zone: "b", Host: "g"}, want: [3]string{"b", "r", "g"}, inherits: true, change: true},
					{flags: Config{NoRack: true}, want: [3]string{"b", "", "g"}, inherits: true, change: true},
					{flags: Config{NoZone: true}, want: [3]string{"", "", "g"}, inherits: false, change: true},
					{flags: Config{}, want: [3]string{"", "", "g"}, inherits: false, change: false},
				} {
					c.stopNode(i)
					cfg, f, log := &c.cfgs[i], step.flags, &syncBuffer{}
					cfg.Zone, cfg.Rack, cfg.Host, cfg.NoZone, cfg.NoRack = f.Zone, f.Rack, f.Host, f.NoZone, f.NoRack
					cfg.Logger = slog.New(slog.NewTextHandler(log, nil))
					c.mustStart(i)
					time.Sleep(5 * time.Second)
					r := c.member(uint64(i + 1)).GetNode()
					require.Equal(t, step.want, [3]string{r.GetZone(), r.GetRack(), r.GetHost()})
					require.Equal(t, step.inherits, strings.Contains(log.String(), "--zone"))
					require.Equal(t, step.change, strings.Contains(log.String(), "old_zone="))
				}
			})
		})
	}
}

func TestInitialNodesSpreadAcrossZones(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := newTestCluster(t, testConfigs(t, 4, 1))
		for i, zone := range []string{"a", "a", "b", "c"} {
			c.cfgs[i].Zone = zone
		}
		c.mustStart(0, 1, 2, 3)
		eventually(t, "the replicas span three zones", func() bool {
			voters := c.replicasOf(1)
			return len(voters) == 3 && slices.Equal(voters[1:], []uint64{3, 4})
		})
	})
}

func TestMetaGroupSurvivesAZone(t *testing.T) {
	testutil.Slow(t)
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 9, 1, func(cfg *Config) { cfg.Zone = fmt.Sprint("zone-", (founderID(cfg)-1)/3) })
		time.Sleep(10 * time.Second)
		for i := range 3 {
			c.stopNode(i)
		}
		c.requireMetaCommits(8)
	})
}

// After a partition, a node must accept a meta group leader that joined in the meantime.
func TestPartitionedNodeAcceptsNewMembers(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startAlone(t, 1).addNodes(2).awaitMetaVoters(3)
		c.leadMeta(0)
		n := c.nodes[2]
		c.blockInbound(n)
		c.addNodes(2).awaitMetaVoters(5).leadMeta(3)
		require.Nil(t, n.cluster.Registry.Find(4))
		n.life.Set(lifecycle.Serving)
		eventually(t, "the node catches up", func() bool { return n.cluster.Registry.Find(4) != nil })
	})
}

// A removed node receives no more updates, including token revocations, so it must stop and stay
// down.
func TestRemovedNodeStops(t *testing.T) {
	for name, partitioned := range map[string]bool{"connected": false, "partitioned": true} {
		t.Run(name, func(t *testing.T) {
			virtual(t, func(t *testing.T) {
				c := startAlone(t, 1).addNodes(3)
				n := c.nodes[3]
				if partitioned {
					c.blockInbound(n)
				}
				_, err := c.cluster(0).Decommission(testContext(t), &kvdv1.DecommissionRequest{NodeId: 4})
				require.NoError(t, err)
				eventually(t, "the node leaves the meta group", func() bool {
					return c.nodes[0].cluster.Registry.Find(4).GetState() == meta.Removed &&
						len(c.nodes[0].store.Host.Group(0).Status().Conf.GetLearners()) == 0
				})
				if partitioned {
					n.life.Set(lifecycle.Serving)
					for _, other := range c.nodes {
						n.cluster.Peers.Forget(other.Address()) // a real partition also breaks the outbound streams
					}
				}
				eventually(t, "the node fails", func() bool { return len(n.Fatal()) > 0 })
				require.ErrorIs(t, <-n.Fatal(), ErrRefused)
				c.stop()
				require.ErrorIs(t, c.start(3), ErrRefused, "the node remembers its removal")
			})
		})
	}
}

func TestMembersReportLastSeen(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 3, 1)
		c.leadMeta(1)
		time.Sleep(2 * time.Second)
		for _, m := range c.members(1).GetMembers() {
			require.True(t, m.GetLive())
			require.NotNil(t, m.LastSeenAgoMs)
			require.LessOrEqual(t, m.GetLastSeenAgoMs(), uint64(400))
			require.EqualValues(t, compat.Protocol.Max, m.GetProtocol())
		}
		self := c.nodes[0].cluster.Members.Self()
		c.stopNode(0)
		for _, connected := range []bool{false, true} {
			if connected {
				c.openIdleStream(t.Context(), self, 1)
			}
			time.Sleep(time.Second)
			m := c.member(1)
			require.Equal(t, connected, m.GetLive())
			require.GreaterOrEqual(t, m.GetLastSeenAgoMs(), uint64(1000))
			require.Nil(t, m.Protocol)
		}
	})
}

// A node that runs on a copied data directory revokes its clients' read access as soon as a peer
// reports that the original node is running too. Once the original stops, its peers reject the copy
// as outdated.
func TestDuplicateNodeRevokesReads(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	fabric, err := simnic.New(simnic.Config{})
	require.NoError(t, err)
	t.Cleanup(fabric.Close)
	c := startCluster(t, 3, 2)
	c.stop()
	cfg := c.cfgs[0]
	cfg.DataDir, cfg.ListenAddr = t.TempDir(), freeAddrs(t, 1)[0]
	cfg.DuplicateTimeout = time.Hour
	cfg.Providers = []rdma.Provider{fabric.Host("copy")}
	require.NoError(t, os.CopyFS(cfg.DataDir, os.DirFS(c.cfgs[0].DataDir)))
	duplicate := newTestCluster(t, []Config{cfg})
	duplicate.mustStart(0)
	conn := openSession(t, duplicate, "").connect(fabric.Host("client"))
	readRecord := func() error {
		_, err := read(conn, 0, 0, layout.RecordSize)
		return err
	}
	open := func() error {
		stream, err := kvdv1.NewAccessClient(duplicate.conns[0]).OpenSession(testContext(t),
			&kvdv1.OpenSessionRequest{LayoutVersion: layout.Version})
		require.NoError(t, err)
		_, err = stream.Recv()
		return err
	}
	require.NoError(t, readRecord(), "without peers the copy is undetectable")

	c.mustStart(0)
	c.mustStart(1, 2)
	eventually(t, "one-sided reads fail", func() bool { return readRecord() != nil })
	eventually(t, "sessions are rejected", func() bool {
		return rpcerr.ReasonOf(open()) == kvdv1.ErrorDetail_REASON_NOT_READY
	})
	c.requireWritable()
	require.Empty(t, c.nodes[0].Fatal())
	c.stopNode(0)
	eventually(t, "the copy fails", func() bool { return IsDamage(duplicate.nodes[0].life.Err()) })
	require.ErrorIs(t, duplicate.nodes[0].Stop(t.Context()), ErrRestart)
}
