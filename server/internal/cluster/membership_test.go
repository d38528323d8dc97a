package cluster_test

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
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// addNodes joins more nodes through the first one and waits until they are active.
func addNodes(c *servertest.Cluster, count int) *servertest.Cluster {
	c.T.Helper()
	for range count {
		i := c.AddNode(c.Nodes[0].Address())
		require.NoError(c.T, c.StartNode(i))
		testutil.Eventually(c.T, "the new node is active", func() bool {
			return c.Nodes[0].Cluster.Members.Node(c.Nodes[i].Cluster.Members.NodeID()).GetState() == meta.Active
		})
	}
	return c
}

// awaitAddresses waits until every node's registry has the current address of every node.
func awaitAddresses(c *servertest.Cluster) {
	c.T.Helper()
	for _, n := range c.Nodes {
		for _, other := range c.Nodes {
			testutil.Eventually(c.T, "the address is registered", func() bool {
				return n.Cluster.Registry.Find(other.Cluster.Members.NodeID()).GetAddress() == other.Address()
			})
		}
	}
}

// openIdleStream opens a Raft stream that sends only its handshake, like a process that hangs.
func openIdleStream(c *servertest.Cluster, ctx context.Context, from *kvdv1.Identity, to int) {
	m := c.Nodes[to].Cluster.Members
	testutil.Eventually(c.T, "the old stream ends", func() bool { return !m.Connected(from.GetNodeId()) })
	s, err := kvdv1.NewPeerClient(c.Conns[to]).Raft(ctx)
	require.NoError(c.T, err)
	require.NoError(c.T, s.Send(&kvdv1.RaftBatch{From: from, ToIncarnation: m.Self().GetIncarnation()}))
	testutil.Eventually(c.T, "the stream is accepted", func() bool { return m.Connected(from.GetNodeId()) })
}

// blockInbound makes n reject Raft streams until its phase is set back to Serving.
func blockInbound(c *servertest.Cluster, n *servertest.Node) {
	n.Life.Set(lifecycle.Starting)
	for _, other := range c.Nodes {
		other.Cluster.Peers.Forget(n.Address())
		testutil.Eventually(c.T, "the stream ends", func() bool {
			return !n.Cluster.Members.Connected(other.Cluster.Members.NodeID())
		})
	}
}

func TestJoinSingleNodeCluster(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.StartAlone(t, 4)
		c.RequireWritable()
		for i := range 3 {
			c.MustStart(c.AddNode(c.Nodes[i].Address())) // a node can join through any member
		}
		testutil.Eventually(t, "all nodes are active", func() bool { return c.Nodes[3].Cluster.Registry.Eligible() == 4 })
		c.AwaitMetaVoters(3)
		require.Equal(t, "host-3", memberStatus(c, 3).GetNode().GetHost())
		c.ReplicateNamespace(3, "joined")
		c.RequireReadable()

		// A member restarts with or without its original flags.
		c.Configs[0].BootstrapExpect, c.Configs[2].Join = 0, nil
		for _, i := range []int{2, 3, 0} {
			c.StopNode(i)
			c.ReplicateNamespace(1, fmt.Sprint("without-", i))
			c.MustStart(i)
		}
		c.ReplicateNamespace(0, "restarted")
		for i := range c.Nodes {
			st, err := c.ClusterClient(i).Status(servertest.Context(t), &kvdv1.StatusRequest{})
			require.NoError(t, err)
			require.EqualValues(t, i+1, st.GetNodeId())
			require.Equal(t, c.Nodes[0].ClusterID(), st.GetClusterId())
			require.Len(t, st.GetMembers(), 4)
		}
	})
}

func TestJoinRaisesReplication(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		const shards = 2
		c := servertest.Start(t, 2, shards)
		testutil.Eventually(t, "each shard has one replica", func() bool {
			return c.AllShards(shards, func(voters []uint64) bool { return len(voters) == 1 })
		})
		addNodes(c, 1)
		testutil.Eventually(t, "replication reaches its target", func() bool {
			return c.AllShards(shards, func(voters []uint64) bool { return len(voters) == 3 })
		})
		awaitAddresses(addNodes(c, 1).AwaitMetaVoters(3))
		c.Stop()
		c.MustStart(0)
		require.NotNil(t, c.Nodes[0].Cluster.Members.Node(4))
	})
}

func TestJoinConcurrently(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		for range 3 {
			c := servertest.StartAlone(t, 1)
			for range 4 {
				c.AddNode(c.Nodes[0].Address())
			}
			c.MustStart(1, 2, 3, 4)
			require.Len(t, c.Members(0).GetMembers(), 5)
			c.Stop()
		}
	})
}

// A node crashes after it was assigned an ID and restarts at another address, as a pod does.
func TestJoinResumesAtNewAddress(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.StartAlone(t, 1)
		i := c.AddNode(c.Nodes[0].Address())
		require.NoError(t, os.WriteFile(filepath.Join(c.Configs[i].DataDir, "joining"), []byte("77"), 0o600))
		_, err := c.Nodes[0].Cluster.Meta.ProposeNode(servertest.Context(t), &kvdv1.NodeOp{
			Change: &kvdv1.NodeOp_Join{Join: &kvdv1.NodeRecord{Incarnation: 77, Address: servertest.FreeAddrs(t, 1)[0]}},
		})
		require.NoError(t, err)
		c.MustStart(i)
		require.EqualValues(t, 2, c.Nodes[i].Cluster.Members.NodeID())
	})
}

func TestJoinRequiresPeerCredentials(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		nodeCA, otherCA := testutil.NewCA(t, "nodes"), testutil.NewCA(t, "others")
		root := servertest.SecretFile(t, servertest.TokenOf(meta.RootTokenID, "root"))
		cert := func(ca *testutil.CA, host string) server.Config {
			return server.Config{TLS: servertest.TLSFiles(t, ca, t.TempDir(), host),
				Auth: server.AuthConfig{Mode: server.AuthTokens, RootTokenFile: root}}
		}
		secret := func(s string) server.Config {
			return server.Config{Auth: server.AuthConfig{
				Mode:           server.AuthTokens,
				RootTokenFile:  root,
				PeerSecretFile: servertest.SecretFile(t, s),
				AllowPlaintext: true,
			}}
		}
		for _, tc := range []struct {
			valid   server.Config
			invalid []server.Config
		}{
			{cert(nodeCA, "127.0.0.1"), []server.Config{cert(otherCA, "127.0.0.1"), {}}},
			{secret(servertest.PeerSecret), []server.Config{secret(servertest.PeerSecret + "x"), {}}},
		} {
			c := servertest.New(t, servertest.FounderConfigs(t, 1, 1))
			start := func(i int, with server.Config) error {
				c.Configs[i].TLS, c.Configs[i].Auth, c.Configs[i].BootstrapTimeout = with.TLS, with.Auth, 4*time.Second
				return c.StartNode(i)
			}
			require.NoError(t, start(0, tc.valid))
			for _, with := range tc.invalid {
				require.ErrorIs(t, start(c.AddNode(c.Nodes[0].Address()), with), server.ErrRefused)
			}
			// A certificate for another host is rejected before the node contacts the cluster.
			require.ErrorIs(t, start(c.AddNode(c.Nodes[0].Address()), cert(nodeCA, "client.example")), server.ErrConfig)
			require.NoError(t, start(c.AddNode(c.Nodes[0].Address()), tc.valid))
			require.Len(t, c.Nodes[0].Cluster.Registry.Nodes(), 2, "rejected nodes get no ID")
		}
	})
}

func TestAddressChange(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 1)
		for i, addr := range []string{servertest.FreeAddrs(t, 1)[0], c.Configs[1].ListenAddr} {
			c.StopNode(1)
			c.Configs[1].ListenAddr = addr
			c.MustStart(1)
			awaitAddresses(c)
			got, _ := c.Nodes[0].Cluster.Members.AddressOf(2)
			require.Equal(t, addr, got)
			c.LeadMeta(0)
			c.ReplicateNamespace(0, fmt.Sprint("moved-", i))
			c.Configs[1].Join, c.Configs[1].BootstrapExpect = nil, 0 // returning to the old address needs no --join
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
			servertest.Virtual(t, func(t *testing.T) {
				c := addNodes(servertest.StartAlone(t, 1), 2).AwaitMetaVoters(3)
				c.RequireWritable()
				streams, endStreams := context.WithCancel(t.Context())
				defer endStreams()
				for _, i := range tc.restart {
					self := c.Nodes[i].Cluster.Members.Self()
					c.StopNode(i)
					if tc.staleStreams {
						openIdleStream(c, streams, self, 0)
					}
				}
				time.AfterFunc(2*time.Second, endStreams)
				for _, i := range tc.move {
					c.Configs[i].ListenAddr = servertest.FreeAddrs(t, 1)[0]
				}
				seeds := []string{c.Configs[0].ListenAddr}
				if c.Nodes[0] == nil {
					seeds = append(seeds, c.Configs[1].ListenAddr, c.Configs[2].ListenAddr)
				}
				for _, i := range tc.restart {
					c.Configs[i].Join = seeds
				}
				c.MustStart(tc.restart...)
				awaitAddresses(c)
				c.RequireReadable()
			})
		})
	}
}

func TestFailureDomainsSurviveRestart(t *testing.T) {
	for name, i := range map[string]int{"initial node": 0, "joined node": 1} {
		t.Run(name, func(t *testing.T) {
			servertest.Virtual(t, func(t *testing.T) {
				c := addNodes(servertest.StartAlone(t, 1), i)
				for _, step := range []struct {
					flags            server.Config
					want             [3]string
					inherits, change bool
				}{
					{
						flags:    server.Config{Zone: "a", Rack: "r", Host: "h"},
						want:     [3]string{"a", "r", "h"},
						inherits: false,
						change:   true,
					},
					{flags: server.Config{}, want: [3]string{"a", "r", "h"}, inherits: true, change: false},
					{flags: server.Config{Zone: "b", Host: "g"}, want: [3]string{"b", "r", "g"}, inherits: true, change: true},
					{flags: server.Config{NoRack: true}, want: [3]string{"b", "", "g"}, inherits: true, change: true},
					{flags: server.Config{NoZone: true}, want: [3]string{"", "", "g"}, inherits: false, change: true},
					{flags: server.Config{}, want: [3]string{"", "", "g"}, inherits: false, change: false},
				} {
					c.StopNode(i)
					cfg, f, log := &c.Configs[i], step.flags, &servertest.LogBuffer{}
					cfg.Zone, cfg.Rack, cfg.Host, cfg.NoZone, cfg.NoRack = f.Zone, f.Rack, f.Host, f.NoZone, f.NoRack
					cfg.Logger = slog.New(slog.NewTextHandler(log, nil))
					c.MustStart(i)
					time.Sleep(5 * time.Second)
					r := memberStatus(c, uint64(i+1)).GetNode()
					require.Equal(t, step.want, [3]string{r.GetZone(), r.GetRack(), r.GetHost()})
					require.Equal(t, step.inherits, strings.Contains(log.String(), "--zone"))
					require.Equal(t, step.change, strings.Contains(log.String(), "old_zone="))
				}
			})
		})
	}
}

func TestInitialNodesSpreadAcrossZones(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.New(t, servertest.FounderConfigs(t, 4, 1))
		for i, zone := range []string{"a", "a", "b", "c"} {
			c.Configs[i].Zone = zone
		}
		c.MustStart(0, 1, 2, 3)
		testutil.Eventually(t, "the replicas span three zones", func() bool {
			voters := c.ReplicasOf(1)
			return len(voters) == 3 && slices.Equal(voters[1:], []uint64{3, 4})
		})
	})
}

func TestMetaGroupSurvivesAZone(t *testing.T) {
	testutil.Slow(t)
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 9, 1, func(cfg *server.Config) {
			cfg.Zone = fmt.Sprint("zone-", (servertest.FounderID(cfg)-1)/3)
		})
		time.Sleep(10 * time.Second)
		for i := range 3 {
			c.StopNode(i)
		}
		requireMetaCommits(c, 8)
	})
}

// After a partition, a node must accept a meta group leader that joined in the meantime.
func TestPartitionedNodeAcceptsNewMembers(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := addNodes(servertest.StartAlone(t, 1), 2).AwaitMetaVoters(3)
		c.LeadMeta(0)
		n := c.Nodes[2]
		blockInbound(c, n)
		addNodes(c, 2).AwaitMetaVoters(5).LeadMeta(3)
		require.Nil(t, n.Cluster.Registry.Find(4))
		n.Life.Set(lifecycle.Serving)
		testutil.Eventually(t, "the node catches up", func() bool { return n.Cluster.Registry.Find(4) != nil })
	})
}

// A removed node receives no more updates, including token revocations, so it must stop and stay
// down.
func TestRemovedNodeStops(t *testing.T) {
	for name, partitioned := range map[string]bool{"connected": false, "partitioned": true} {
		t.Run(name, func(t *testing.T) {
			servertest.Virtual(t, func(t *testing.T) {
				c := addNodes(servertest.StartAlone(t, 1), 3)
				n := c.Nodes[3]
				if partitioned {
					blockInbound(c, n)
				}
				_, err := c.ClusterClient(0).Decommission(servertest.Context(t), &kvdv1.DecommissionRequest{NodeId: 4})
				require.NoError(t, err)
				testutil.Eventually(t, "the node leaves the meta group", func() bool {
					return c.Nodes[0].Cluster.Registry.Find(4).GetState() == meta.Removed &&
						len(c.Nodes[0].Store.Host.Group(0).Status().Conf.GetLearners()) == 0
				})
				if partitioned {
					n.Life.Set(lifecycle.Serving)
					for _, other := range c.Nodes {
						n.Cluster.Peers.Forget(other.Address()) // a real partition also breaks the outbound streams
					}
				}
				testutil.Eventually(t, "the node fails", func() bool { return len(n.Fatal()) > 0 })
				require.ErrorIs(t, <-n.Fatal(), server.ErrRefused)
				c.Stop()
				require.ErrorIs(t, c.StartNode(3), server.ErrRefused, "the node remembers its removal")
			})
		})
	}
}

func TestMembersReportLastSeen(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 1)
		c.LeadMeta(1)
		time.Sleep(2 * time.Second)
		for _, m := range c.Members(1).GetMembers() {
			require.True(t, m.GetLive())
			require.NotNil(t, m.LastSeenAgoMs)
			require.LessOrEqual(t, m.GetLastSeenAgoMs(), uint64(400))
			require.EqualValues(t, compat.Protocol.Max, m.GetProtocol())
		}
		self := c.Nodes[0].Cluster.Members.Self()
		c.StopNode(0)
		for _, connected := range []bool{false, true} {
			if connected {
				openIdleStream(c, t.Context(), self, 1)
			}
			time.Sleep(time.Second)
			m := memberStatus(c, 1)
			require.Equal(t, connected, m.GetLive())
			require.GreaterOrEqual(t, m.GetLastSeenAgoMs(), uint64(1000))
			require.Nil(t, m.Protocol)
		}
	})
}
