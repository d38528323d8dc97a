package server

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// counted adds up a counter over its labels.
func counted(t testing.TB, n *Node, name, label string) (sum float64) {
	families, err := n.metrics.registry.Gather()
	require.NoError(t, err)
	for _, f := range families {
		if f.GetName() != name {
			continue
		}
		for _, m := range f.GetMetric() {
			if l := m.GetLabel(); label == "" || len(l) > 0 && l[0].GetValue() == label {
				sum += m.GetCounter().GetValue() + m.GetGauge().GetValue()
			}
		}
	}
	return sum
}

// fakePeer speaks to a node as if it were another node of the cluster.
type fakePeer struct {
	t      *testing.T
	c      *testCluster
	as, to int // indexes of nodes
}

func (f fakePeer) identity() *kvdv1.Identity { return f.c.nodes[f.as].self() }

func (f fakePeer) incarnation() uint64 { return f.c.nodes[f.to].identity.Load().Incarnation() }

func (f fakePeer) client() kvdv1.PeerClient { return kvdv1.NewPeerClient(f.c.conns[f.to]) }

func (f fakePeer) snapMessage(index uint64) *raftpb.Message {
	return &raftpb.Message{
		Type: raftpb.MessageType_MsgSnap.Enum(), From: proto.Uint64(uint64(f.as + 1)), To: proto.Uint64(uint64(f.to + 1)), Term: proto.Uint64(1),
		Snapshot: &raftpb.Snapshot{Metadata: &raftpb.SnapshotMetadata{
			Index: proto.Uint64(index), Term: proto.Uint64(1), ConfState: &raftpb.ConfState{Voters: []uint64{1, 2, 3}},
		}},
	}
}

// A message stream of somebody who is not that peer, or with what no peer sends there,
// ends with a reason; the node goes on.
func TestRaftStreamIsRefused(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3, 1)
	f := fakePeer{t: t, c: c, as: 0, to: 1}
	open := func(from *kvdv1.Identity, incarnation uint64, messages ...*kvdv1.GroupMessage) error {
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		s, err := f.client().Raft(ctx)
		require.NoError(t, err)
		_ = s.Send(&kvdv1.RaftBatch{From: from, ToIncarnation: incarnation})
		if len(messages) > 0 {
			_ = s.Send(&kvdv1.RaftBatch{Messages: messages})
		}
		_, err = s.CloseAndRecv()
		return err
	}
	require.NoError(t, open(f.identity(), f.incarnation()), "the control: a proper peer")
	wrong := func(change func(*kvdv1.Identity)) *kvdv1.Identity {
		id := f.identity()
		change(id)
		return id
	}
	for what, id := range map[string]*kvdv1.Identity{
		"nobody":      nil,
		"cluster":     wrong(func(id *kvdv1.Identity) { id.ClusterId = "other" }),
		"incarnation": wrong(func(id *kvdv1.Identity) { id.Incarnation++ }),
		"node":        wrong(func(id *kvdv1.Identity) { id.NodeId = 9 }),
	} {
		requireReason(t, open(id, f.incarnation()), kvdv1.ErrorDetail_REASON_WRONG_CLUSTER, what)
	}
	requireReason(t, open(f.identity(), f.incarnation()+1), kvdv1.ErrorDetail_REASON_WRONG_CLUSTER)

	message := func(group uint64, m *raftpb.Message) *kvdv1.GroupMessage {
		b, err := proto.Marshal(m)
		require.NoError(t, err)
		return &kvdv1.GroupMessage{Group: group, Message: b}
	}
	of := func(kind raftpb.MessageType, from, to uint64) *raftpb.Message {
		return &raftpb.Message{Type: kind.Enum(), From: &from, To: &to, Term: proto.Uint64(1)}
	}
	for what, m := range map[string]*kvdv1.GroupMessage{
		"garbage":      {Group: 1, Message: []byte{0xff}},
		"nothing":      nil,
		"snapshot":     message(1, f.snapMessage(99)),
		"from another": message(1, of(raftpb.MessageType_MsgHeartbeat, 3, 2)),
		"to another":   message(1, of(raftpb.MessageType_MsgHeartbeat, 1, 3)),
	} {
		require.Equal(t, codes.InvalidArgument, status.Code(open(f.identity(), f.incarnation(), m)), what)
	}
	// What is no business of a peer is dropped by the groups.
	for _, kind := range []raftpb.MessageType{raftpb.MessageType_MsgHup, raftpb.MessageType_MsgBeat, raftpb.MessageType_MsgProp, raftpb.MessageType_MsgStorageApply, raftpb.MessageType_MsgUnreachable, 99} {
		require.NoError(t, open(f.identity(), f.incarnation(), message(1, of(kind, 1, 2)), message(1<<40, of(kind, 1, 2)), message(0, of(kind, 1, 2))))
	}
	_, err := c.put("key", "value", nil)
	require.NoError(t, err)
	for _, n := range c.nodes {
		require.Empty(t, n.life.Fatal())
	}
}

// A node that stops hands its shards over and answers what it was asked before. No
// put is lost, and none has an unknown outcome.
func TestStopHandsOver(t *testing.T) {
	c := startCluster(t, 3, 4)
	key := []byte("key")
	_, err := c.put("key", "", nil)
	require.NoError(t, err)
	leader := c.leaderOf(c.shardOf(key))
	n := c.nodes[leader]
	// A stream that never ends by itself must not hold it up.
	watch, err := healthpb.NewHealthClient(c.conns[leader]).Watch(testContext(t), &healthpb.HealthCheckRequest{})
	require.NoError(t, err)
	_, err = watch.Recv()
	require.NoError(t, err)
	var stopping atomic.Bool
	var written atomic.Int64
	var writers errgroup.Group
	kv := c.kv(leader)
	for w := range 4 {
		writers.Go(func() error {
			for i := 0; ; i++ {
				early := !stopping.Load()
				_, err := kv.Put(context.Background(), &kvdv1.PutRequest{NamespaceId: 1, Key: key, Value: fmt.Appendf(nil, "%d/%d", w, i)})
				if err == nil {
					written.Add(1)
					continue
				}
				if status.Code(err) != codes.Unavailable || early && len(status.Convert(err).Details()) == 0 {
					return fmt.Errorf("put %d: %w", i, err)
				}
				return nil
			}
		})
	}
	eventually(t, "puts", func() bool { return written.Load() > 50 })
	stopping.Store(true)
	began := time.Now()
	c.stopNode(leader)
	took := time.Since(began)
	require.NoError(t, writers.Wait())
	requirePrompt(t, took)
	t.Logf("stopped in %v", took)
	require.NoError(t, n.Stop(context.Background()), "again")
	g, err := c.get("key")
	require.NoError(t, err)

	require.GreaterOrEqual(t, g.GetVersion(), uint64(written.Load()))
}

// requirePrompt allows for a busy machine: on a quiet one a stop takes half a second.
func requirePrompt(t testing.TB, took time.Duration) {
	limit := 10 * time.Second
	if raceEnabled {
		limit *= 2
	}
	require.Less(t, took, limit)
}
