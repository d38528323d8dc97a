package server_test

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/simnic"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// hookedProvider calls a function before it opens a device.
type hookedProvider struct {
	rdma.Provider
	beforeOpen func()
}

func (p hookedProvider) NewTarget(cfg rdma.TargetConfig) (rdma.Target, error) {
	p.beforeOpen()
	return p.Provider.NewTarget(cfg)
}

func TestStartFencesBeforeOpeningDevices(t *testing.T) {
	fabric, err := simnic.New(simnic.Config{})
	require.NoError(t, err)
	t.Cleanup(fabric.Close)
	c := servertest.New(t, servertest.FounderConfigs(t, 1, 1))
	cfg := &c.Configs[0]
	ownerFile := filepath.Join(cfg.DataDir, "RUNNING")
	require.NoError(t, os.WriteFile(ownerFile, []byte("{}"), 0o600))
	start, opened := time.Now(), false
	cfg.Providers = []rdma.Provider{hookedProvider{fabric.Host("node"), func() {
		opened = true
		_, err := datadir.Open(cfg.DataDir)
		require.ErrorIs(t, err, server.ErrLocked)
		require.GreaterOrEqual(t, time.Since(start), server.FenceDelay)
		owner, err := os.ReadFile(ownerFile)
		require.NoError(t, err)
		require.Contains(t, string(owner), strconv.Itoa(os.Getpid()))
	}}}
	require.NoError(t, c.StartNode(0))
	require.True(t, opened)
	c.Stop()
	require.NoFileExists(t, ownerFile)
	dir, err := datadir.Open(cfg.DataDir)
	require.NoError(t, err)
	require.NoError(t, dir.Close())
}

// A node that cannot start must not become a member.
func TestStartFailsBeforeJoining(t *testing.T) {
	t.Parallel()
	c := servertest.StartAlone(t, 1)
	used := c.Nodes[0].Address()
	for _, tc := range []struct {
		change   func(*server.Config)
		want     error
		mentions string
	}{
		{
			change:   func(cfg *server.Config) { cfg.DataDir = c.Configs[0].DataDir },
			want:     server.ErrLocked,
			mentions: c.Configs[0].DataDir,
		},
		{change: func(cfg *server.Config) { cfg.DataDir = os.DevNull }, want: server.ErrDataDir, mentions: os.DevNull},
		{change: func(cfg *server.Config) { cfg.ListenAddr = used }, want: server.ErrConfig, mentions: used},
		{change: func(cfg *server.Config) { cfg.Gossip.Listen = used }, want: server.ErrConfig, mentions: "--gossip-listen"},
		{
			change:   func(cfg *server.Config) { cfg.Providers = []rdma.Provider{tcp.Provider{ListenAddr: used}} },
			want:     server.ErrConfig,
			mentions: "tcp",
		},
	} {
		i := c.AddNode(used)
		dir := c.Configs[i].DataDir
		tc.change(&c.Configs[i])
		err := c.StartNode(i)
		require.ErrorIs(t, err, tc.want)
		require.ErrorContains(t, err, tc.mentions)
		require.NoFileExists(t, filepath.Join(dir, datadir.IdentityFile))
		require.Nil(t, c.Nodes[0].Cluster.Members.Node(2))
	}
}

func TestStartRejectsLostFiles(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		for _, lost := range [][]string{{"state"}, {"log"}, {"log", "state"}, {datadir.IdentityFile}} {
			c := servertest.StartAlone(t, 2)
			c.RequireWritable()
			require.True(t, c.Nodes[0].Cluster.Members.Identity().Opened)
			c.Stop()
			for _, name := range lost {
				require.NoError(t, os.RemoveAll(filepath.Join(c.Configs[0].DataDir, name)))
			}
			require.ErrorIs(t, c.StartNode(0), server.ErrDataDir, "%v", lost)
		}
	})
}

// By default gRPC waits two minutes for a handshake, longer than systemd waits for a service to
// stop.
func TestStopWithStalledHandshake(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.StartAlone(t, 1)
		conn, err := servertest.Dial(t.Context(), c.Nodes[0].Address())
		require.NoError(t, err)
		defer func() { require.NoError(t, conn.Close()) }()
		synctest.Wait()
		start := time.Now()
		c.Stop()
		require.Less(t, time.Since(start), 30*time.Second)
	})
}

// Stop finishes writes in flight before it transfers leadership: none is lost or left ambiguous.
func TestStopDuringWrites(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 4)
		key := []byte("key")
		_, err := c.Put("key", "", nil)
		require.NoError(t, err)
		leader := c.LeaderOf(c.ShardOf(key))
		n := c.Nodes[leader]
		// An open health watch must not block Stop.
		watch, err := healthpb.NewHealthClient(c.Conns[leader]).Watch(servertest.Context(t), &healthpb.HealthCheckRequest{})
		require.NoError(t, err)
		_, err = watch.Recv()
		require.NoError(t, err)
		var written atomic.Int64
		var writers errgroup.Group
		warmedUp := make(chan struct{})
		kv := c.KVClient(leader)
		for w := range 4 {
			writers.Go(func() error {
				for i := 0; ; i++ {
					request := &kvdv1.PutRequest{NamespaceId: 1, Key: key, Value: fmt.Appendf(nil, "%d/%d", w, i)}
					var receiver peer.Peer
					_, err := kv.Put(context.Background(), request, grpc.Peer(&receiver))
					if err == nil {
						if written.Add(1) == 50 {
							close(warmedUp)
						}
						continue
					}
					// A request that found no connection has no receiver, and only a node adds details.
					unanswered := receiver.Addr != nil && len(status.Convert(err).Details()) == 0
					if status.Code(err) != codes.Unavailable || unanswered {
						return fmt.Errorf("put %d: %w", i, err)
					}
					return nil
				}
			})
		}
		<-warmedUp
		began := time.Now()
		require.NoError(t, n.Stop(servertest.Context(t)))
		require.Less(t, time.Since(began), 2*time.Second)
		require.NoError(t, writers.Wait())
		// This closes the writers' connection, and checks that Stop is idempotent.
		c.StopNode(leader)
		g, err := c.Get("key")
		require.NoError(t, err)

		require.GreaterOrEqual(t, g.GetVersion(), uint64(written.Load()))
	})
}

// Stop must return even if an RPC handler is waiting for a failed Raft host to remove a group.
func TestStopAfterFailureDuringReplicaRemoval(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := servertest.Start(t, 2, 4) // with one replica per shard, node 2 has shards 2 and 4
	n := c.Nodes[1]
	testutil.Eventually(t, "node 2 leads its shards", func() bool {
		return n.Replica(2).ServedTerm() != 0 && n.Replica(4).ServedTerm() != 0
	})
	// A command from a newer version fails the Raft host, as a log write error would. It goes straight
	// to the group, because proposal.Submit would refuse it.
	newer, err := proto.Marshal(&kvdv1.Command{Format: 1000})
	require.NoError(t, err)
	ctx, cancel := context.WithTimeout(context.Background(), testutil.WaitTimeout)
	defer cancel()
	_, _, err = n.Replica(2).Raft.Propose(ctx, newer)
	require.Error(t, err)
	select {
	case err := <-n.Fatal():
		require.Error(t, err)
	case <-ctx.Done():
		require.Fail(t, "the node did not fail")
	}

	conn := c.Nodes[0].Cluster.Peers.ConnTo(2)
	rpcErr := make(chan error, 1)
	go func() {
		_, err := kvdv1.NewPeerClient(conn).Replica(ctx, &kvdv1.ReplicaRequest{
			From:          c.Nodes[0].Cluster.Members.Self(),
			ToIncarnation: c.Nodes[0].Cluster.Members.Node(2).GetIncarnation(),
			Shard:         4,
			Term:          1000,
			ConfigId:      1000,
			Create:        true,
		})
		rpcErr <- err
	}()
	testutil.Eventually(t, "the removal begins", func() bool { return n.Replica(4) == nil })

	c.Nodes[1] = nil
	ended := make(chan error, 1)
	go func() {
		stop, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		defer cancel()
		ended <- n.Stop(stop)
	}()
	select {
	case <-ended:
		require.Error(t, <-rpcErr)
		require.NoError(t, c.Conns[1].Close())
	case <-time.After(testutil.WaitTimeout / 2):
		require.Fail(t, "Stop did not return")
	}
}
