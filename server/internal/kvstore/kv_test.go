package kvstore_test

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// Every rejected KV request returns an error with a reason code that clients can act on.
func TestReasons(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 4, func(cfg *server.Config) {
			servertest.UseFakeDisk(cfg, 1<<40)
			cfg.MaxInlineBytes = 1000
			cfg.Clock = manualNowClock{clock.System, clock.NewManual(time.Now())} // disables disk checks
		})
		ctx := servertest.Context(t)
		key := []byte("key")
		_, err := c.Put("key", "value", nil)
		require.NoError(t, err)
		shard := c.ShardOf(key)
		leader := c.LeaderOf(shard)
		follower := (leader + 1) % 3
		at := c.KVClient(leader)
		step := func(name string, f func()) { // t.Run is unavailable in virtual time
			t.Log(name)
			f()
		}

		step("not leader", func() {
			kv := c.KVClient(follower)
			_, err := kv.Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: key})
			require.EqualValues(t, leader+1,
				servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_LEADER).GetLeaderNode())
			_, err = kv.Delete(ctx, &kvdv1.DeleteRequest{NamespaceId: 1, Key: key})
			require.EqualValues(t, leader+1,
				servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_LEADER).GetLeaderNode())
			for _, consistency := range []kvdv1.Consistency{0, kvdv1.Consistency_CONSISTENCY_LINEARIZABLE, 77} {
				_, err = kv.Get(ctx, &kvdv1.GetRequest{NamespaceId: 1, Key: key, Consistency: consistency})
				d := servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_LEADER)
				require.EqualValues(t, leader+1, d.GetLeaderNode())
				page, err := kv.List(ctx, &kvdv1.ListRequest{NamespaceId: 1, Shards: []uint32{shard}, Consistency: consistency})
				require.NoError(t, err)
				require.EqualValues(t, leader+1, page.GetErrors()[shard].GetDetail().GetLeaderNode())
				require.Empty(t, page.GetItems())
			}
			_, err = kv.OpenWriter(ctx, &kvdv1.OpenWriterRequest{Shard: shard})
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_LEADER)
			_, err = kvdv1.NewClusterClient(c.Conns[follower]).TransferLeader(ctx,
				&kvdv1.TransferLeaderRequest{Shard: shard, ToNode: 1})
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_LEADER)
		})
		step("unknown namespace", func() {
			for _, i := range []int{leader, follower} {
				_, err := c.KVClient(i).Get(ctx, &kvdv1.GetRequest{NamespaceId: 99, Key: key})
				servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE)
				_, err = c.KVClient(i).Put(ctx, &kvdv1.PutRequest{Key: key})
				servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE)
				_, err = c.KVClient(i).List(ctx, &kvdv1.ListRequest{NamespaceId: 99, Shards: []uint32{shard}})
				servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE)
			}
		})
		step("invalid", func() {
			for _, k := range [][]byte{nil, make([]byte, layout.MaxKeySize+1)} {
				_, err := at.Get(ctx, &kvdv1.GetRequest{NamespaceId: 1, Key: k})
				servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_KEY)
				_, err = at.Delete(ctx, &kvdv1.DeleteRequest{NamespaceId: 1, Key: k})
				servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_KEY)
			}
			_, err := at.Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: key, Value: make([]byte, 1001)})
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_VALUE_TOO_LARGE)
			for _, shards := range [][]uint32{nil, {1, 1}} {
				_, err = at.List(ctx, &kvdv1.ListRequest{NamespaceId: 1, Shards: shards})
				servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
			}
			both := &kvdv1.Precondition{IfAbsent: true, IfVersion: 1}
			_, err = at.Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: key, Precondition: both})
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
			_, err = at.Delete(ctx, &kvdv1.DeleteRequest{
				NamespaceId: 1, Key: key, Precondition: &kvdv1.Precondition{IfAbsent: true},
			})
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
			_, err = at.Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: key, Writer: &kvdv1.WriterStamp{WriterId: 5}})
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
		})
		step("no replica", func() {
			for _, number := range []uint32{0, 5, math.MaxUint32} {
				_, err := at.List(ctx, &kvdv1.ListRequest{NamespaceId: 1, Shards: []uint32{number}})
				servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NO_REPLICA)
				_, err = at.OpenWriter(ctx, &kvdv1.OpenWriterRequest{Shard: number})
				servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NO_REPLICA)
			}
			_, err := kvdv1.NewClusterClient(c.Conns[0]).TransferLeader(ctx,
				&kvdv1.TransferLeaderRequest{Shard: 5, ToNode: 1})
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NO_REPLICA)
		})
		step("read only", func() {
			for _, n := range c.Nodes { // fill every disk, or leadership would move to a node with space
				defer fillDisk(t, n)()
			}
			_, err := at.Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: key})
			require.NotZero(t, servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_READ_ONLY).GetRetryAfterMs())
			_, err = at.Delete(ctx, &kvdv1.DeleteRequest{NamespaceId: 1, Key: key})
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_READ_ONLY)
			g, err := at.Get(ctx, &kvdv1.GetRequest{NamespaceId: 1, Key: key})
			require.NoError(t, err, "reads must still succeed")
			require.Equal(t, "value", string(g.GetValue()))
		})
		step("read-only follower", func() {
			defer fillDisk(t, c.Nodes[follower])()
			at := kvdv1.NewKVClient(c.Conns[follower])
			_, err := at.Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: key})
			require.Equal(t, c.Nodes[leader].Cluster.Members.NodeID(),
				servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_LEADER).GetLeaderNode())
			_, err = at.OpenWriter(ctx, &kvdv1.OpenWriterRequest{Shard: shard})
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_LEADER)
		})
		step("starting", func() {
			n := c.Nodes[leader]
			n.Life.Set(lifecycle.Hosting)
			defer n.Life.Set(lifecycle.Serving)
			_, err := at.Get(ctx, &kvdv1.GetRequest{NamespaceId: 1, Key: key})
			require.NotZero(t, servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_READY).GetRetryAfterMs())
			_, err = at.List(ctx, &kvdv1.ListRequest{NamespaceId: 1, Shards: []uint32{1}})
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_READY)
			_, err = at.OpenWriter(ctx, &kvdv1.OpenWriterRequest{Shard: 1})
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_READY)
			cl := kvdv1.NewClusterClient(c.Conns[leader])
			_, err = cl.CreateNamespace(ctx, &kvdv1.CreateNamespaceRequest{Name: "x"})
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_READY)
			_, err = cl.ListNamespaces(ctx, &kvdv1.ListNamespacesRequest{})
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_READY)
			_, err = cl.TransferLeader(ctx, &kvdv1.TransferLeaderRequest{Shard: 1})
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_READY)
			st, err := cl.Status(ctx, &kvdv1.StatusRequest{})
			require.NoError(t, err, "Status must work during startup")
			require.NotEmpty(t, st.GetClusterId())
			require.Empty(t, st.GetShards())
		})
		step("stale", func() {
			kv := c.KVClient(follower)
			_, err := at.Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: key, Value: []byte("newest")})
			require.NoError(t, err)
			testutil.Eventually(t, "the follower to catch up", func() bool {
				g, err := kv.Get(ctx, &kvdv1.GetRequest{NamespaceId: 1, Key: key, Consistency: kvdv1.Consistency_CONSISTENCY_STALE})
				require.NoError(t, err)
				return string(g.GetValue()) == "newest"
			})
		})
		step("leadership transfer ends the served term", func() {
			r := c.Nodes[leader].Store.Replicas.Get(shard)
			require.NoError(t, r.Raft.TransferLeader(ctx, raft.NodeID(follower+1)))
			require.Zero(t, r.ServedTerm())
			require.Equal(t, follower, c.LeaderOf(shard))
		})
	})
}

// An expired key is immediately invisible to reads and preconditions. A log entry removes it later.
func TestExpiryAndPages(t *testing.T) {
	t.Parallel()
	manual := clock.NewManual(time.Unix(1_700_000_000, 0))
	c := servertest.Start(t, 1, 1, func(cfg *server.Config) { cfg.Clock = manualNowClock{clock.System, manual} })
	ctx := servertest.Context(t)
	kv := c.KVClient(0)
	c.LeaderOf(1)
	for i := range 25 {
		req := &kvdv1.PutRequest{NamespaceId: 1, Key: fmt.Appendf(nil, "key-%02d", i), Value: []byte("value")}
		if i%5 != 0 {
			req.TtlMs = 1000
		}
		_, err := kv.Put(ctx, req)
		require.NoError(t, err)
	}
	pages := func() (keys []string) {
		var after []byte
		for {
			r, err := kv.List(ctx, &kvdv1.ListRequest{
				NamespaceId: 1,
				Shards:      []uint32{1},
				Prefix:      []byte("key-"),
				Limit:       4,
				StartAfter:  after,
			})
			require.NoError(t, err)
			for _, it := range r.GetItems() {
				require.EqualValues(t, 5, it.GetSize())
				keys = append(keys, string(it.GetKey()))
			}
			if !r.GetMore() {
				return keys
			}
			require.Greater(t, string(r.GetLastKey()), string(after), "every page must advance, even if it is empty")
			after = r.GetLastKey()
		}
	}
	require.Len(t, pages(), 25)
	manual.Advance(time.Second) // background expiry is disabled, so nothing is removed yet
	require.Equal(t, []string{"key-00", "key-05", "key-10", "key-15", "key-20"}, pages())
	g, err := kv.Get(ctx, &kvdv1.GetRequest{NamespaceId: 1, Key: []byte("key-01")})
	require.NoError(t, err)
	require.False(t, g.GetFound())
	w, err := kv.Delete(ctx, &kvdv1.DeleteRequest{NamespaceId: 1, Key: []byte("key-01")})
	require.NoError(t, err)
	require.Equal(t, notFound, w.GetOutcome())
	w, err = kv.Put(ctx, &kvdv1.PutRequest{
		NamespaceId: 1, Key: []byte("key-02"), Value: []byte("value"),
		Precondition: &kvdv1.Precondition{IfAbsent: true},
	})
	require.NoError(t, err)
	require.Equal(t, applied, w.GetOutcome())
	n := c.Nodes[0]
	n.Store.KV.Expire(ctx)
	meta, err := n.Replica(1).Store.Meta()
	require.NoError(t, err)
	require.EqualValues(t, 6, meta.Keys)
	require.Equal(t, []string{"key-00", "key-02", "key-05", "key-10", "key-15", "key-20"}, pages())
	l, err := kv.List(ctx, &kvdv1.ListRequest{NamespaceId: 1, Shards: []uint32{1}, Limit: math.MaxUint32})
	require.NoError(t, err)
	require.Len(t, l.GetItems(), 6)

	// The deduplication state of an idle writer expires too.
	o, err := kv.OpenWriter(ctx, &kvdv1.OpenWriterRequest{Shard: 1})
	require.NoError(t, err)
	stamp := &kvdv1.WriterStamp{WriterId: o.GetWriterId(), OpenedAt: o.GetOpenedAt(), Sequence: 1}
	stamped := &kvdv1.PutRequest{NamespaceId: 1, Key: []byte("key"), Writer: stamp}
	_, err = kv.Put(ctx, stamped)
	require.NoError(t, err)
	s := n.Replica(1)
	manual.Advance(time.Hour - time.Millisecond)
	n.Store.KV.Expire(ctx)
	require.Equal(t, 1, s.NumWriters())
	manual.Advance(time.Millisecond)
	n.Store.KV.Expire(ctx)
	require.Zero(t, s.NumWriters())
	w, err = kv.Put(ctx, stamped)
	require.NoError(t, err)
	require.Equal(t, gone, w.GetOutcome())
}

// manualNowClock is a clock whose timers are real but whose Now is set by the test. It also
// disables periodic maintenance.
type manualNowClock struct {
	clock.Clock
	now *clock.Manual
}

func (c manualNowClock) Now() time.Time { return c.now.Now() }
func (c manualNowClock) NewTicker(d time.Duration) clock.Ticker {
	if d == server.MaintenanceInterval {
		return c.now.NewTicker(1 << 60) // never fires
	}
	return c.Clock.NewTicker(d)
}

// The largest value fits within the gRPC message limit for Put.
func TestLargeValues(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	nodes := 3
	if testutil.Race {
		nodes = 1 // replicating the largest value takes seconds under the race detector
	}
	c := servertest.Start(t, nodes, 1,
		func(cfg *server.Config) {
			cfg.MaxInlineBytes, cfg.TickInterval = server.MaxInlineLimit, 100*time.Millisecond
		})
	value := bytes.Repeat([]byte("x"), server.MaxInlineLimit)
	_, err := c.Put("key", string(value), nil)
	require.NoError(t, err)
	testutil.Eventually(t, "the leader to list the key", func() bool { // a large entry may trigger an election
		r, err := c.KVClient(c.LeaderOf(1)).List(servertest.Context(t),
			&kvdv1.ListRequest{NamespaceId: 1, Shards: []uint32{1}},
			grpc.MaxCallRecvMsgSize(peer.MaxMessageBytes))
		return err == nil && len(r.GetItems()) > 0
	})
	for i, n := range c.Nodes {
		testutil.Eventually(t, fmt.Sprintf("node %d to store the value", i+1), func() bool {
			v, ok, err := n.Replica(1).Store.Get(1, []byte("key"))
			return err == nil && ok && bytes.Equal(v.Data, value)
		})
	}
}

const (
	applied  = kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED
	conflict = kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT
	notFound = kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_FOUND
	gone     = kvdv1.WriteOutcome_WRITE_OUTCOME_WRITER_EXPIRED
)

// Only a successful get counts as a fallback to gRPC in the metrics, because a rejected one is
// retried elsewhere.
func TestFallbackGets(t *testing.T) {
	t.Parallel()
	c := servertest.Start(t, 1, 1)
	_, err := c.Put("key", "value", nil)
	require.NoError(t, err)
	n := c.Nodes[0]
	get := func(namespace uint32, reason string) error {
		_, err := c.KVClient(0).Get(context.Background(), &kvdv1.GetRequest{
			NamespaceId: namespace, Key: []byte("key"), Fallback: reason,
		})
		return err
	}
	require.NoError(t, get(1, "torn"))
	require.NoError(t, get(1, "torn"))
	require.NoError(t, get(1, ""))
	require.NoError(t, get(1, "No!"))
	require.Error(t, get(99, "torn"))
	require.EqualValues(t, 2, servertest.Metric(t, n, "kvd_fallback_gets_total", "torn"))
	require.EqualValues(t, 1, servertest.Metric(t, n, "kvd_fallback_gets_total", "other"))
	require.EqualValues(t, 3, servertest.Metric(t, n, "kvd_fallback_gets_total", ""))
}
