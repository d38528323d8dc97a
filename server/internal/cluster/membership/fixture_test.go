package membership

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/test/framework/memnet"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	testBootstrapTimeout = time.Minute
	testDuplicateTimeout = 4 * time.Second
)

// env connects Managers over an in-memory network. There is no Raft and no storage engine.
type env struct {
	t   *testing.T
	net memnet.Network
}

// run runs f as a subtest in virtual time.
func run(t *testing.T, name string, f func(*testing.T, *env)) {
	t.Run(name, func(t *testing.T) { testutil.Bubble(t, func(t *testing.T) { f(t, &env{t: t}) }) })
}

// node is a restartable Manager with its Peer service.
type node struct {
	*Manager
	env        *env
	config     Config
	path, addr string
	logs       *logBuffer
	gossip     *Gossip
	registrar  *Registrar
	previous   *datadir.Quarantine
	stop       func()
}

func (e *env) newNode(join ...string) *node {
	n := &node{
		env:  e,
		path: e.t.TempDir(),
		addr: e.net.FreeAddr(),
		stop: func() {},
		config: Config{
			Join:             join,
			Shards:           2,
			Replication:      3,
			Clock:            clock.System,
			BootstrapTimeout: testBootstrapTimeout,
			DuplicateTimeout: testDuplicateTimeout,
			Lookup: func(_ context.Context, host string) ([]string, error) {
				return map[string][]string{"seeds.test": {"127.0.0.1"}}[host], nil
			},
		},
	}
	e.t.Cleanup(func() { n.stop() })
	return n
}

// newCluster configures the founding nodes of a cluster.
func (e *env) newCluster(size int) (nodes []*node) {
	var seeds []string
	for range size {
		n := e.newNode()
		nodes, seeds = append(nodes, n), append(seeds, n.addr)
	}
	for _, n := range nodes {
		n.config.Join, n.config.BootstrapExpect = slices.Clone(seeds), size
	}
	return nodes
}

func (e *env) startCluster(size int) []*node { return e.start(e.newCluster(size)...) }

// start starts nodes concurrently and waits for their streams to connect.
func (e *env) start(nodes ...*node) []*node {
	e.t.Helper()
	var g errgroup.Group
	for _, n := range nodes {
		g.Go(n.start)
	}
	require.NoError(e.t, g.Wait())
	time.Sleep(3 * time.Second)
	return nodes
}

// listen stops the node if it is running, loads its directory and serves RPCs.
func (n *node) listen() error {
	n.stop()
	dir, err := datadir.Open(n.path)
	if err != nil {
		return err
	}
	n.logs = &logBuffer{}
	cfg := n.config
	cfg.BootID, cfg.Logger = RandomID(), slog.New(slog.NewTextHandler(n.logs, nil))
	cfg.Life = lifecycle.New(cfg.Logger)
	cfg.Transport = peer.Config{
		Dial: n.env.net.Dial, Logger: cfg.Logger, OnUnreachable: func(raft.NodeID) {},
	}
	n.Manager = New(cfg)
	n.SetAddress(n.addr)
	n.gossip = NewGossip(n.Manager, GossipConfig{})
	n.registrar = NewRegistrar(n.Manager, n.gossip, fakeMeta{n.Manager})
	server := grpc.NewServer(grpc.WaitForHandlers(true), grpc.ForceServerCodecV2(protoalias.Codec),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: time.Second, PermitWithoutStream: true}))
	kvdv1.RegisterPeerServer(server, service{Manager: n.Manager, registrar: n.registrar})
	n.stop = sync.OnceFunc(func() {
		cfg.Life.Cancel()
		server.Stop()
		n.transport.Close()
		cfg.Life.Wait()
		_ = dir.Close()
	})
	if err := n.Load(dir); err != nil {
		return err
	}
	l, err := n.env.net.Listen("tcp", n.addr)
	if err == nil {
		cfg.Life.Go(func(context.Context) { _ = server.Serve(l) })
	}
	return err
}

// start starts or restarts the node using the same sequence of calls as the real server.
func (n *node) start() error {
	ctx := n.env.t.Context()
	err := n.listen()
	if err == nil && n.Identity() == nil {
		err = n.Join(ctx, n.gossip, n.previous)
	}
	if err == nil {
		err = n.Verify(ctx)
	}
	if err != nil {
		n.stop()
		return err
	}
	n.cfg.Life.Set(lifecycle.Serving)
	n.ConnectPeers()
	return nil
}

// requireRefused asserts that starting the node fails with an ErrRefused that contains all the
// given strings, and that it leaves the identity file unchanged.
func (n *node) requireRefused(mentions ...string) {
	t, file := n.env.t, filepath.Join(n.path, datadir.IdentityFile)
	t.Helper()
	before, _ := os.ReadFile(file)
	err := n.start()
	require.ErrorIs(t, err, ErrRefused)
	for _, s := range mentions {
		require.ErrorContains(t, err, s)
	}
	after, _ := os.ReadFile(file)
	require.Equal(t, before, after)
}

// writeIdentity stops the node and replaces its identity.
func (n *node) writeIdentity(id *datadir.Identity) {
	n.stop()
	dir, err := datadir.Open(n.path)
	require.NoError(n.env.t, err)
	require.NoError(n.env.t, errors.Join(dir.SaveIdentity(id), dir.Close()))
}

// editRecord changes a member's entry in the node's copy of the registry, as a committed registry
// entry would.
func (n *node) editRecord(id uint64, edit func(*kvdv1.NodeRecord)) {
	nodes, index := n.Nodes()
	nodes = slices.Clone(nodes)
	nodes[id-1] = proto.CloneOf(nodes[id-1])
	edit(nodes[id-1])
	n.Update(index+1, nodes)
}

func markRemoved(r *kvdv1.NodeRecord) { r.State = meta.Removed }

// unimplemented nests UnimplementedPeerServer one level deeper. In the service struct, which embeds
// both this type and Manager, the methods of Manager then take precedence.
type unimplemented struct{ kvdv1.UnimplementedPeerServer }

type service struct {
	unimplemented
	*Manager
	registrar *Registrar
}

func (s service) Join(ctx context.Context, req *kvdv1.JoinRequest) (*kvdv1.JoinResponse, error) {
	return s.registrar.Join(ctx, req)
}

func (s service) Raft(stream kvdv1.Peer_RaftServer) error {
	return s.ServeStream(stream, func() peer.Handler { return nil })
}

// fakeMeta is a fake meta group whose leader is always the local node. It supports only joining and
// replacing nodes.
type fakeMeta struct{ m *Manager }

func (fakeMeta) EntryFormat() uint32 { return 0 }

func (fakeMeta) Barrier(context.Context) error { return nil }

func (fakeMeta) AtLeader(
	ctx context.Context, local func(context.Context) error, _ func(context.Context, grpc.ClientConnInterface) error,
) error {
	return local(ctx)
}

func (f fakeMeta) ProposeNode(_ context.Context, op *kvdv1.NodeOp) (meta.NodeResult, error) {
	nodes, index := f.m.Nodes()
	if c := op.GetStateChange(); c != nil {
		(&node{Manager: f.m}).editRecord(c.GetNodeId(), func(r *kvdv1.NodeRecord) {
			r.State, r.ReplacedBy = c.GetTo(), c.GetReplacedBy()
		})
		return meta.NodeResult{}, nil
	}
	r := op.GetJoin()
	for _, existing := range nodes {
		if existing.GetIncarnation() == r.GetIncarnation() {
			return meta.NodeResult{Node: existing}, nil
		}
	}
	r.NodeId, r.State = uint64(len(nodes)+1), meta.Active
	f.m.Update(index+1, append(slices.Clone(nodes), r))
	return meta.NodeResult{Node: r}, nil
}

type logBuffer struct {
	mu sync.Mutex
	b  strings.Builder
}

func (l *logBuffer) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.Write(p)
}

func (l *logBuffer) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.String()
}

func requireReason(t *testing.T, err error, want kvdv1.ErrorDetail_Reason) {
	t.Helper()
	require.Equal(t, want, rpcerr.ReasonOf(err), "%v", err)
}
