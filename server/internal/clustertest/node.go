package clustertest

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/test/framework/memfs"
)

// A Node has the dependencies of a component. It also implements grpc.ServiceRegistrar, peer.Dialer
// and the components' Members interfaces.
type Node struct {
	ID       uint64
	Life     *lifecycle.State
	Logger   *slog.Logger
	Router   *router.Router
	Meta     *meta.Client
	Catalogs *catalog.Store
	// Unresponsive makes the RPCs to this node hang.
	Unresponsive atomic.Bool

	cluster  *Cluster
	handlers sync.Map // full method name -> handler
}

type handler func(ctx context.Context, req proto.Message) (any, error)

// StartNode starts a node, which must not be running. It stops when the test ends.
func (c *Cluster) StartNode(id uint64) *Node {
	logger := slog.New(slog.NewTextHandler(c.t.Output(), nil)).With("node", id)
	n := &Node{ID: id, Life: lifecycle.New(logger), Logger: logger, cluster: c}
	n.Router = &router.Router{NodeID: id, Shards: c, Dialer: n}
	n.Meta = &meta.Client{
		Group:      metaGroup{Cluster: c, node: id},
		Machine:    c.machine,
		Store:      c.Meta.Store,
		Namespaces: c.Meta.Namespaces,
		Tokens:     c.Meta.Tokens,
		Registry:   c.Meta.Registry,
		Router:     n.Router,
		// The registry lists no servers, so none has to answer.
		HelloAll: func(context.Context) map[uint64]*kvdv1.HelloResponse { return nil },
		Life:     n.Life,
		Clock:    clock.System,
		Logger:   logger,
	}
	n.Life.EntryFormat = n.Meta.EntryFormat
	local := &router.Router{NodeID: id, Shards: soleVoter(id)}
	n.Catalogs = &catalog.Store{
		Collections: n.Meta,
		Local:       c.Shard,
		Router:      local,
		Chunks:      chunks.NewReader(chunks.Config{NodeID: id, Replicas: c.Shard, Router: local}),
		Archive:     noArchive{},
		BlobTTL:     time.Minute,
		Mirror: catalog.OpenMirror(catalog.MirrorConfig{
			FS:         memfs.New(),
			Namespaces: c.Meta.Namespaces,
			Members:    n,
			Dialer:     n,
			Logger:     logger,
		}),
	}
	c.t.Cleanup(n.Kill)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.nodes[id] = n
	return n
}

// running returns a node, or nil if it is not running.
func (c *Cluster) running(id uint64) *Node {
	c.mu.Lock()
	defer c.mu.Unlock()
	if n := c.nodes[id]; n != nil && n.Life.Context().Err() == nil {
		return n
	}
	return nil
}

// Kill cancels the node's tasks and waits for them. It does not cause an election.
func (n *Node) Kill() {
	n.Life.Cancel()
	n.Life.Wait()
}

// Address returns a name for the node.
func (n *Node) Address() string { return fmt.Sprint("node-", n.ID) }

// Connected reports whether a node is running.
func (n *Node) Connected(id uint64) bool { return n.cluster.running(id) != nil }

// LivePeers returns the other nodes that are running.
func (n *Node) LivePeers() []uint64 {
	return slices.DeleteFunc(n.cluster.Voters(0), func(id uint64) bool { return id == n.ID || !n.Connected(id) })
}

// RegisterService makes the node serve the unary methods of a service.
func (n *Node) RegisterService(desc *grpc.ServiceDesc, service any) {
	for _, method := range desc.Methods {
		var h handler = func(ctx context.Context, req proto.Message) (any, error) {
			decode := func(dst any) error {
				proto.Merge(dst.(proto.Message), req)
				return nil
			}
			return method.Handler(service, ctx, decode, nil)
		}
		n.handlers.Store("/"+desc.ServiceName+"/"+method.MethodName, h)
	}
}

// ConnTo returns a connection that calls the handlers of another node directly.
func (n *Node) ConnTo(id uint64) grpc.ClientConnInterface {
	other := n.cluster.running(id)
	if other == nil {
		return peer.FailedConn{Err: status.Errorf(codes.Unavailable, "node %d is not running", id)}
	}
	return conn{other}
}

type conn struct{ peer *Node }

func (c conn) Invoke(ctx context.Context, method string, req, resp any, _ ...grpc.CallOption) error {
	if c.peer.Unresponsive.Load() {
		<-ctx.Done()
		return status.FromContextError(ctx.Err()).Err()
	}
	h, ok := c.peer.handlers.Load(method)
	if !ok {
		return status.Errorf(codes.Unimplemented, "%s is not registered", method)
	}
	result, err := h.(handler)(ctx, req.(proto.Message))
	if err != nil {
		return status.Convert(err).Err()
	}
	proto.Merge(resp.(proto.Message), result.(proto.Message))
	return nil
}

func (conn) NewStream(context.Context, *grpc.StreamDesc, string, ...grpc.CallOption) (grpc.ClientStream, error) {
	return nil, status.Error(codes.Unimplemented, "clustertest has no streams")
}

// soleVoter makes a node the only replica of every shard.
type soleVoter uint64

func (v soleVoter) Voters(uint32) []uint64 { return []uint64{uint64(v)} }

type noArchive struct{}

func (noArchive) OpenIndex(uint32, uint64) index.File { return nil }
