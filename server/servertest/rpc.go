package servertest

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/test/framework/testutil"
	"github.com/kvd-io/kvd/test/framework/writetest"
)

// KVClient returns a client of the key-value service of the node at index i.
func (c *Cluster) KVClient(i int) kvdv1.KVClient { return kvdv1.NewKVClient(c.Conns[i]) }

// ClusterClient returns a client of the cluster service of the node at index i.
func (c *Cluster) ClusterClient(i int) kvdv1.ClusterClient { return kvdv1.NewClusterClient(c.Conns[i]) }

// LeaderKV returns a client whose unary RPCs reach the current leader of the shard. Use it instead
// of KVClient(LeaderOf(shard)), which fails after an election.
func (c *Cluster) LeaderKV() kvdv1.KVClient { return kvdv1.NewKVClient(leaderConn{c: c}) }

// leaderConn is a connection for unary RPCs that follows leader changes.
type leaderConn struct {
	grpc.ClientConnInterface
	c *Cluster
}

func (l leaderConn) Invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	return l.c.onLeader(func(conn *grpc.ClientConn) error { return conn.Invoke(ctx, method, req, resp, opts...) })
}

// onLeader calls f on each running node in turn until one of them handles the request.
func (c *Cluster) onLeader(f func(*grpc.ClientConn) error) error {
	err := errors.New("no node is running")
	for i, deadline := 0, time.Now().Add(testutil.WaitTimeout); time.Now().Before(deadline); i++ {
		c.mu.RLock()
		i %= len(c.Nodes)
		up := c.Nodes[i] != nil
		conn := c.Conns[i]
		last := i == len(c.Nodes)-1
		c.mu.RUnlock()
		if up {
			err = f(conn)
			// Canceled means that StopNode closed the connection.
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

// Put writes a key of the default namespace through its leader. The precondition may be nil.
func (c *Cluster) Put(key, value string, p *kvdv1.Precondition) (*kvdv1.WriteResponse, error) {
	var r *kvdv1.WriteResponse
	err := c.onLeader(func(conn *grpc.ClientConn) (err error) {
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		req := &kvdv1.PutRequest{NamespaceId: 1, Key: []byte(key), Value: []byte(value), Precondition: p}
		r, err = kvdv1.NewKVClient(conn).Put(ctx, req)
		if p == nil && status.Code(err) == codes.Unknown {
			// An election interrupted the put. Repeating it is harmless.
			return status.Error(codes.Unavailable, err.Error())
		}
		return err
	})
	return r, err
}

// Get reads a key of the default namespace from its leader.
func (c *Cluster) Get(key string) (*kvdv1.GetResponse, error) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	return c.LeaderKV().Get(ctx, &kvdv1.GetRequest{NamespaceId: 1, Key: []byte(key)})
}

// RequireWritable checks that the cluster accepts a write.
func (c *Cluster) RequireWritable() {
	c.T.Helper()
	_, err := c.Put("key", "value", nil)
	require.NoError(c.T, err)
}

// RequireReadable reads the key that RequireWritable wrote.
func (c *Cluster) RequireReadable() {
	c.T.Helper()
	resp, err := c.Get("key")
	require.NoError(c.T, err)
	require.Equal(c.T, "value", string(resp.GetValue()))
}

// ReplicateNamespace creates a namespace through node index i and waits for all running nodes to
// apply it.
func (c *Cluster) ReplicateNamespace(i int, name string) {
	c.T.Helper()
	testutil.Eventually(c.T, "the namespace is created", func() bool {
		_, err := c.ClusterClient(i).CreateNamespace(Context(c.T), &kvdv1.CreateNamespaceRequest{Name: name})
		return err == nil || rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_ALREADY_EXISTS
	})
	for _, n := range c.Nodes {
		testutil.Eventually(c.T, "the namespace is replicated", func() bool {
			return n == nil || n.Cluster.Namespaces.ByName(name) != nil
		})
	}
}

// CountCalls runs f and returns the largest number of requests for a method that any node received meanwhile.
func (c *Cluster) CountCalls(method string, f func()) int {
	count := func(n *Node) (calls int) {
		families, err := n.Metrics.Gather()
		require.NoError(c.T, err)
		for _, family := range families {
			for _, m := range family.GetMetric() {
				for _, label := range m.GetLabel() {
					if family.GetName() == "kvd_rpc_total" && label.GetValue() == method {
						calls += int(m.GetCounter().GetValue())
					}
				}
			}
		}
		return calls
	}
	calls := make([]int, len(c.Nodes))
	for i, n := range c.Nodes {
		calls[i] -= count(n)
	}
	f()
	for i, n := range c.Nodes {
		calls[i] += count(n)
	}
	return slices.Max(calls)
}

// A WriteStream is the client side of a write stream.
type WriteStream struct {
	t      testing.TB
	Stream *writetest.Client
	Cancel context.CancelFunc
}

// OpenWriteStream opens a write stream to the node at index i.
func (c *Cluster) OpenWriteStream(i int) *WriteStream {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	c.T.Cleanup(cancel)
	s, err := writetest.Open(c.KVClient(i).Write(ctx))
	require.NoError(c.T, err)
	return &WriteStream{c.T, s, cancel}
}

// Send sends a put or a delete without a timeout.
func (w *WriteStream) Send(id uint64, req proto.Message) {
	w.SendWithTimeout(id, 0, req)
}

// SendWithTimeout sends a write with a timeout. If req is not a put or delete, the frame is empty.
func (w *WriteStream) SendWithTimeout(id uint64, timeout time.Duration, req proto.Message) {
	f := &kvdv1.WriteFrame{Id: id, TimeoutMs: uint32(timeout.Milliseconds())}
	switch req := req.(type) {
	case *kvdv1.PutRequest:
		f.Op = &kvdv1.WriteFrame_Put{Put: req}
	case *kvdv1.DeleteRequest:
		f.Op = &kvdv1.WriteFrame_Delete{Delete: req}
	}
	require.NoError(w.t, w.Stream.Send(f))
}

// Recv waits for the next result.
func (w *WriteStream) Recv() *kvdv1.WriteResult {
	w.t.Helper()
	r, err := w.Stream.Recv()
	require.NoError(w.t, err)
	return r
}
