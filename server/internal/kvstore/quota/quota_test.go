package quota

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/proposal"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// fixture is the Manager of node 1, the only voter of shard 1. It also answers for node 2, which
// leads the meta group and shard 2. It must be used in a bubble.
type fixture struct {
	*Manager
	raft.Transport
	grpc.ClientConnInterface

	t      *testing.T
	shard  *replica.Replica
	meta   *engine.Group
	remote int // bytes of namespace 1 in shard 2, or hung
	// remoteChunks is the size of its chunks there.
	remoteChunks int64
	available    int64 // the disk space of each node
}

const hung = -1

func (f *fixture) Invoke(ctx context.Context, _ string, req, resp any, _ ...grpc.CallOption) error {
	if f.remote == hung {
		<-ctx.Done()
		return ctx.Err()
	}
	if !slices.Equal(req.(*kvdv1.ExchangeUsageRequest).GetExcludeShards(), []uint32{1}) {
		f.t.Error("the request must exclude the local shard, which would otherwise count twice")
	}
	resp.(*kvdv1.ExchangeUsageResponse).AvailableBytes = f.available
	remote := map[uint32]int64{1: int64(f.remote)}
	resp.(*kvdv1.ExchangeUsageResponse).Others = &kvdv1.StoredBytes{
		Physical: remote, Chunks: map[uint32]int64{1: f.remoteChunks},
	}
	return nil
}

func newFixture(t *testing.T) *fixture {
	f, log := &fixture{t: t, available: 1 << 40}, slog.New(slog.DiscardHandler)
	e, err := engine.Open(engine.Config{Dir: "data", FS: vfs.NewMem(), CacheBytes: 1 << 20, DisableWALPrefill: true})
	require.NoError(t, err)
	a, err := arena.New(arena.Config{HashSeed: 1, BootID: 1, Shards: 1, Slots: 64, LimitBytes: 16 << 20})
	require.NoError(t, err)
	host, err := raft.NewHost(raft.Config{NodeID: 1, Log: replica.NewLogStore(e), Transport: f, Logger: log})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, errors.Join(host.Close(), a.Close(), e.Close())) })
	b := e.Group(1).NewBatch()
	require.NoError(t, b.SetMeta(engine.Meta{Applied: 1, AppliedTerm: 1, Conf: &raftpb.ConfState{Voters: []uint64{1}}}))
	require.NoError(t, b.Commit())
	record, err := a.NewRecord(1, 1, 0)
	require.NoError(t, err)
	// NumShards is 1 so that the shard accepts every key.
	f.meta, f.shard = e.Group(0), &replica.Replica{Shard: fsm.NewShard(fsm.ShardConfig{
		Number:    1,
		HashSeed:  1,
		NumShards: 1,
		Store:     e.Group(1),
		Arena:     a,
		Record:    record,
		OnChange:  func() {},
	})}
	f.shard.Raft, err = host.AddGroup(raft.GroupConfig{ID: 1, StateMachine: f.shard.StateMachine})
	require.NoError(t, err)
	host.Start()
	testutil.Eventually(t, "leadership", func() bool { return f.shard.ServedTerm() != 0 })
	f.Manager = New(Config{
		NodeID:     1,
		Namespaces: meta.NewNamespaces(a),
		Arena:      a,
		Life:       lifecycle.New(log),
		Clock:      clock.System,
		Replicas:   f,
		Meta:       f,
		Dialer:     f,
		Remover:    f,
		Disk:       f,
	})
	return f
}

func (f *fixture) All() []*replica.Replica { return []*replica.Replica{f.shard} }

func (f *fixture) Available() uint64 { return uint64(f.available) }

func (f *fixture) MetaLeader() raft.NodeID { return 2 }

func (f *fixture) ConnTo(uint64) grpc.ClientConnInterface { return f }

func (f *fixture) Remove(_ context.Context, _ *replica.Replica, op *kvdv1.ExpireOp) error {
	return f.submit(&kvdv1.Command{Op: &kvdv1.Command_Expire{Expire: op}})
}

func (f *fixture) submit(cmd *kvdv1.Command) error {
	_, _, err := proposal.Submit(f.t.Context(), f.cfg.Life, 1, f.shard.Raft, cmd)
	return err
}

func (f *fixture) apply(op *kvdv1.NamespaceOp) {
	b := f.meta.NewBatch()
	defer b.Discard()
	cmd := &kvdv1.Command{Op: &kvdv1.Command_Namespace{Namespace: op}}
	_, err := meta.State{Namespaces: f.cfg.Namespaces, Tokens: meta.NewTokens(nil)}.ApplyCommand(b, 0, cmd)
	require.NoError(f.t, err)
}

func (f *fixture) create(ns *kvdv1.NamespaceInfo) {
	f.apply(&kvdv1.NamespaceOp{Create: ns})
}

// fill writes the keys n-1 down to 0, so that the oldest key sorts last. Each uses 100 bytes.
func (f *fixture) fill(namespace uint32, n int) {
	for i := n - 1; i >= 0; i-- {
		op := &kvdv1.PutOp{NamespaceId: namespace, Key: fmt.Appendf(nil, "%02d", i), Value: make([]byte, 98)}
		require.NoError(f.t, f.submit(&kvdv1.Command{Op: &kvdv1.Command_Put{Put: op}}))
	}
}

func TestCheck(t *testing.T) {
	const exceeded = kvdv1.ErrorDetail_REASON_QUOTA_EXCEEDED
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		f.create(&kvdv1.NamespaceInfo{StorageQuotaBytes: 1000})
		f.fill(1, 4)
		for name, tc := range map[string]struct {
			origin         string
			remote         int
			size, replaced int64
			want           kvdv1.ErrorDetail_Reason
		}{
			"exact fit":            {remote: 500, size: 100},
			"one byte over":        {remote: 500, size: 101, want: exceeded},
			"overwrite fits":       {remote: 500, size: 200, replaced: 100},
			"no growth over quota": {remote: 5000, size: 100, replaced: 100},
			"hung peer":            {remote: hung, size: 600},
			"cache namespace":      {origin: "o", size: 5000},
			"can never fit":        {size: 1001, want: exceeded},
		} {
			f.remote = tc.remote
			require.NoError(t, f.Reconcile(t.Context()), name)
			ns := &kvdv1.NamespaceInfo{Id: 1, StorageQuotaBytes: 1000, Origin: tc.origin}
			require.Equal(t, tc.want, rpcerr.ReasonOf(f.Check(ns, tc.size, tc.replaced)), name)
		}
	})
}

func TestChunksWithoutManifestAreLimited(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		ns := &kvdv1.NamespaceInfo{Id: 1, StorageQuotaBytes: 1000}
		f.create(&kvdv1.NamespaceInfo{StorageQuotaBytes: 1000})
		f.remoteChunks = chunkHeadroom
		require.NoError(t, f.Reconcile(t.Context()))
		require.Equal(t, kvdv1.ErrorDetail_REASON_QUOTA_EXCEEDED, rpcerr.ReasonOf(f.CheckChunk(ns, 1001)))
		ids := [][]byte{bytes.Repeat([]byte{1}, 16), bytes.Repeat([]byte{2}, 16)}
		for _, id := range ids {
			require.NoError(t, f.CheckChunk(ns, 500))
			op := &kvdv1.PutOp{NamespaceId: 1, Key: layout.ChunkKey(layout.ValueID(id), 0), Value: make([]byte, 500)}
			require.NoError(t, f.submit(&kvdv1.Command{Op: &kvdv1.Command_Put{Put: op}}))
		}
		require.Equal(t, kvdv1.ErrorDetail_REASON_GARBAGE_LIMIT, rpcerr.ReasonOf(f.CheckChunk(ns, 500)))

		require.NoError(t, f.submit(&kvdv1.Command{Op: &kvdv1.Command_Sweep{Sweep: &kvdv1.SweepOp{Released: ids}}}))
		require.NoError(t, f.CheckChunk(ns, 500))

		f.available = chunkHeadroom / 2
		require.NoError(t, f.Reconcile(t.Context()))
		require.Equal(t, kvdv1.ErrorDetail_REASON_GARBAGE_LIMIT, rpcerr.ReasonOf(f.CheckChunk(ns, 500)), "small disks")
	})
}

func TestAggregator(t *testing.T) {
	var l aggregator
	start := time.Unix(0, 0)
	exchange := func(at time.Duration, shard uint32, bytes int64, exclude ...uint32) int64 {
		leading := map[uint32]*kvdv1.StoredBytes{shard: {Physical: map[uint32]int64{7: bytes}}}
		return l.exchange(&kvdv1.ExchangeUsageRequest{Leading: leading, ExcludeShards: exclude},
			start.Add(at)).GetPhysical()[7]
	}
	require.Zero(t, exchange(0, 1, 100, 1))
	require.EqualValues(t, 100, exchange(0, 2, 20, 2))
	require.EqualValues(t, 20, exchange(0, 3, 3, 1, 3))
	require.EqualValues(t, 23, exchange(Interval, 1, 500, 1))
	require.EqualValues(t, 503, exchange(Interval, 2, 20, 2), "a report replaces the shard's previous one")
	require.EqualValues(t, 500, exchange(reportTTL+Interval, 2, 20, 2), "a shard without reports counts as empty")
}

func TestSpaceOfMajority(t *testing.T) {
	var a aggregator
	exchange := func(at time.Duration, node uint64, available int64, shards ...uint32) int64 {
		req := &kvdv1.ExchangeUsageRequest{NodeId: node, AvailableBytes: available, ExcludeShards: shards}
		return a.exchangeSpace(req, time.Unix(0, 0).Add(at))
	}
	require.EqualValues(t, 500, exchange(0, 1, 1000, 1, 2), "a node's replicas share its disk")
	require.EqualValues(t, 300, exchange(Interval, 2, 600, 1, 2))
	require.EqualValues(t, 300, exchange(Interval, 3, 0, 1, 2), "a majority does without the full node")
	require.EqualValues(t, 70, exchange(Interval, 4, 70, 3), "the fullest shard decides")
	require.Zero(t, exchange(reportTTL+Interval, 2, 600, 1, 2), "without node 1, a majority needs the full node")
}
