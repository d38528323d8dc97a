package server

import (
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/datadir"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
)

// otherVersion answers Hello, and nothing else, as a node of another version.
type otherVersion struct {
	kvdv1.UnimplementedPeerServer
	*kvdv1.HelloResponse
}

func (o otherVersion) Hello(context.Context, *kvdv1.HelloRequest) (*kvdv1.HelloResponse, error) {
	return o.HelloResponse, nil
}

// replaceBy has a node of another version answer in place of node i, until f returns.
func (c *testCluster) replaceBy(i int, hello *kvdv1.HelloResponse, f func()) {
	l, err := net.Listen("tcp", c.cfgs[i].ListenAddr)
	require.NoError(c.t, err)
	s := grpc.NewServer()
	kvdv1.RegisterPeerServer(s, otherVersion{HelloResponse: hello})
	served := make(chan error, 1)
	go func() { served <- s.Serve(l) }()
	defer func() {
		s.Stop()
		require.NoError(c.t, <-served)
	}()
	f()
}

// Nodes whose versions do not go together say so to each other, in the handshake of each
// kind of call; those of a version that did not tell yet are taken.
func TestProtocolsThatDoNotGoTogether(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3, 1)
	f := fakePeer{t: t, c: c, as: 0, to: 1}
	to := c.nodes[1]
	load := func(protocol, needs uint32) error {
		from := f.identity()
		from.Protocol, from.MinProtocol = protocol, needs
		_, err := to.GetReplicaStats(testContext(t), &kvdv1.GetReplicaStatsRequest{From: from, ToIncarnation: f.incarnation()})
		return err
	}
	stream := func(protocol, needs uint32) error {
		ctx, cancel := context.WithCancel(testContext(t))
		defer cancel()
		from := f.identity()
		from.Protocol, from.MinProtocol = protocol, needs
		s, err := f.client().Raft(ctx)
		require.NoError(t, err)
		_ = s.Send(&kvdv1.RaftBatch{From: from, ToIncarnation: f.incarnation()})
		_, err = s.CloseAndRecv()
		return err
	}
	for _, call := range []func(protocol, needs uint32) error{load, stream} {
		require.NoError(t, call(0, 0), "a version that does not tell")
		require.NoError(t, call(protocol+7, protocol), "a newer one")
		err := call(protocol+7, protocol+1)
		requireReason(t, err, kvdv1.ErrorDetail_REASON_PROTOCOL)
		require.ErrorContains(t, err, "node 1 needs protocol 3, and node 2 understands 2: start a newer kvd as node 2")
	}
	require.Equal(t, uint32(0), to.self().GetMinProtocol())
	require.Equal(t, uint32(protocol), to.self().GetProtocol())

	// Once the registry is used, who does not know it is of no use.
	for _, undo := range []bool{false, true} {
		_, err := c.cluster(0).Drain(testContext(t), &kvdv1.DrainRequest{NodeId: 3, LeadersOnly: !undo, Undo: undo})
		require.NoError(t, err)
	}
	eventually(t, "node 2 knows of the registry", func() bool { return to.directory().index > 0 })
	require.Equal(t, uint32(registryProtocol), to.self().GetMinProtocol())
}

func TestGoTogether(t *testing.T) {
	for _, x := range []struct {
		a, b  *kvdv1.Identity
		older uint64 // 0: they go together
	}{
		{&kvdv1.Identity{Protocol: 5, MinProtocol: 3}, &kvdv1.Identity{Protocol: 3, MinProtocol: 1}, 0},
		{&kvdv1.Identity{Protocol: 5, MinProtocol: 3}, &kvdv1.Identity{Protocol: 2, MinProtocol: 1}, 2},
		{&kvdv1.Identity{Protocol: 3, MinProtocol: 3}, &kvdv1.Identity{Protocol: 5, MinProtocol: 4}, 1},
		{&kvdv1.Identity{Protocol: 5, MinProtocol: 3}, &kvdv1.Identity{}, 0}, // it does not tell
	} {
		x.a.NodeId, x.b.NodeId = 1, 2
		for _, err := range []error{goTogether(x.a, x.b), goTogether(x.b, x.a)} {
			if x.older == 0 {
				require.NoError(t, err)
				continue
			}
			requireReason(t, err, kvdv1.ErrorDetail_REASON_PROTOCOL)
			require.ErrorContains(t, err, fmt.Sprintf("start a newer kvd as node %d", x.older))
		}
	}
}

// A node does not start beside peers that need more than it understands.
func TestPeersNeedANewerVersion(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3, 1)
	hello := &kvdv1.HelloResponse{Self: c.nodes[2].self(), Active: true, RecordedIncarnation: c.nodes[0].self().GetIncarnation()}
	c.stopNode(2)
	c.stopNode(0)
	hello.Self.Protocol, hello.Self.MinProtocol = protocol+1, protocol+1
	before, err := os.ReadFile(filepath.Join(c.cfgs[0].DataDir, datadir.IdentityFile))
	require.NoError(t, err)
	c.replaceBy(2, hello, func() {
		err := c.start(0)
		require.ErrorIs(t, err, ErrRefused)
		require.ErrorContains(t, err, "node 3 needs protocol 3, and node 1 understands 2: start a newer kvd as node 1")
	})
	after, err := os.ReadFile(filepath.Join(c.cfgs[0].DataDir, datadir.IdentityFile))
	require.NoError(t, err)
	require.Equal(t, string(before), string(after))
	require.NoError(t, c.start(2))
	require.NoError(t, c.start(0), "the directory is as it was")
}

// forgetWords is as if the process had started after the others were lost.
func (n *Node) forgetWords() {
	n.lastWords.mu.Lock()
	defer n.lastWords.mu.Unlock()
	n.lastWords.of = nil
}

// What older versions would stop at is not begun while one of them is there, and not while
// it is not known of one, or was known to be older when it was heard last. That one is down
// is no reason if it is known to understand it, or else it could never be replaced.
// Operators see of each node what it understands.
func TestRegistryWaitsForOldVersions(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3, 1)
	c.leadMeta(0)
	drain := func() error {
		_, err := c.cluster(0).Drain(testContext(t), &kvdv1.DrainRequest{NodeId: 3, LeadersOnly: true})
		return err
	}
	for _, m := range c.members(0).GetMembers() {
		require.Equal(t, uint32(protocol), m.GetProtocol())
	}
	hello := &kvdv1.HelloResponse{Self: c.nodes[2].self(), Active: true, Version: "v0"}
	hello.Self.Protocol = 0
	c.stopNode(2)
	c.replaceBy(2, hello, func() {
		// Until it is heard, what was there before counts.
		eventually(t, "node 3 is heard", func() bool { return c.members(0).GetMembers()[2].Protocol != nil })
		requireReason(t, drain(), kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
		require.ErrorContains(t, drain(), "runs a version that can not be in a cluster that grows (it understands protocol 0, and 1 is needed): run this version there first")
		third := c.members(0).GetMembers()[2]
		require.NotNil(t, third.Protocol)
		require.Zero(t, third.GetProtocol())
		require.Equal(t, "v0", third.GetNode().GetVersion())
		for _, n := range c.nodes[:2] {
			eventually(t, "it answers, so it matters though it is to leave", func() bool {
				return rpcerr.ReasonOf(n.allUnderstand(testContext(t), registryProtocol, "grow", 3)) == kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT
			})
		}
	})
	eventually(t, "nobody answers", func() bool { return c.members(0).GetMembers()[2].Protocol == nil })
	require.ErrorContains(t, drain(), "node 3 at "+c.cfgs[2].ListenAddr+" does not answer, and its version, when it last did, could not be in a cluster that grows (it understood protocol 0, and 1 is needed): start this version there. If it is lost, decommission it, or wait until it has been silent for 10m0s")
	for _, n := range c.nodes[:2] {
		n.forgetWords()
	}
	require.ErrorContains(t, drain(), "does not answer, and whether its version can be in a cluster that grows is not known: start it. If it is lost, decommission it")
	require.False(t, c.nodes[0].registry.Written())
	require.NoError(t, c.start(2))
	eventually(t, "it is heard by both", func() bool {
		return c.nodes[0].lastWords.get(3) != nil && c.nodes[1].lastWords.get(3) != nil
	})
	c.stopNode(2)
	eventually(t, "it is known of the one that is down", func() bool { return drain() == nil })
	require.True(t, c.nodes[0].registry.Written())
}

// A node was down when the registry was begun, so the format of its directory does not keep
// an older version off it. The others do: they take nothing of it, and say why.
func TestOldVersionComesBackTooLate(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3, 1)
	f := fakePeer{t: t, c: c, as: 2, to: 0}
	from, to := f.identity(), f.incarnation()
	from.Protocol, from.MinProtocol, from.BootId = 0, 0, from.GetBootId()+1
	c.stopNode(2)
	stream := func() error {
		ctx, cancel := context.WithTimeout(testContext(t), 2*time.Second)
		defer cancel()
		s, err := f.client().Raft(ctx)
		require.NoError(t, err)
		_ = s.Send(&kvdv1.RaftBatch{From: from, ToIncarnation: to})
		_ = s.CloseSend()
		return s.RecvMsg(&kvdv1.RaftAck{})
	}
	c.replaceBy(2, &kvdv1.HelloResponse{Self: from, Active: true}, func() {
		eventually(t, "before that it is taken", func() bool { return stream() == nil && c.nodes[0].lastWords.get(3).GetProtocol() == 0 })
	})
	c.nodes[0].forgetWords()
	c.nodes[1].forgetWords()
	c.nodes[0].lastWords.note(3, &kvdv1.HelloResponse{Protocol: protocol})
	c.nodes[1].lastWords.note(3, &kvdv1.HelloResponse{Protocol: protocol})
	eventually(t, "a leader is drained", func() bool {
		_, err := c.cluster(0).Drain(testContext(t), &kvdv1.DrainRequest{NodeId: 2, LeadersOnly: true})
		return err == nil
	})
	eventually(t, "node 1 knows of the registry", func() bool { return c.nodes[0].needs() == registryProtocol })
	c.replaceBy(2, &kvdv1.HelloResponse{Self: from, Active: true}, func() {
		eventually(t, "it is refused", func() bool { return rpcerr.ReasonOf(stream()) == kvdv1.ErrorDetail_REASON_PROTOCOL })
		require.ErrorContains(t, stream(), "node 1 needs protocol 1, and node 3 understands 0: start a newer kvd as node 3")
	})
	require.NoError(t, c.start(2), "this version is taken again")
	eventually(t, "it knows of the registry", func() bool { return c.nodes[2].registry.Written() })
}

// A list of replicas of a newer version is refused by its number, whatever it looks like.
func TestNewerReplicas(t *testing.T) {
	d := fsList{vfs.Default, t.TempDir()}
	require.NoError(t, d.saveReplicas(map[uint32]replicaState{1: replicaOpen}))
	_, err := d.loadReplicas()
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(filepath.Join(d.dir, replicasFile), []byte(`{"format": 2, "replicas": [1]}`), 0o600))
	_, err = d.loadReplicas()
	require.ErrorIs(t, err, ErrDataDir)
	require.ErrorContains(t, err, "replicas.json has format 2")
}
