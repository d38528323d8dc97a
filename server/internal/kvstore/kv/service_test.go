package kv

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/server/internal/shared/traffic"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

var admin = auth.Principal{Unrestricted: true}

// fixture is a Service with two single-voter shards, in memory and without a network.
type fixture struct {
	*Service
	t     *testing.T
	clock *hookClock
}

// hookClock calls onNow whenever the Service reads the time.
type hookClock struct {
	*clock.Manual
	onNow func()
}

func (c *hookClock) Now() time.Time {
	c.onNow()
	return c.Manual.Now()
}

// stub stands in for the network, the disk monitor and the meta group.
type stub struct {
	raft.Transport
	fsm.Applier
	auth.Namespaces
}

func (stub) Load(engine.Meta) error { return nil }
func (stub) ReadOnlyReason() string { return "" }
func (stub) Critical() bool         { return false }

func (stub) AwaitWritable(context.Context, uint32) error { return nil }

func (stub) CheckTimeline(*kvdv1.Timeline) error { return nil }

func (stub) CheckChange() error { return nil }

func (stub) Generation() uint64 { return 0 }

func (stub) NamespaceByID(_ context.Context, id uint32) (*kvdv1.NamespaceInfo, error) {
	return &kvdv1.NamespaceInfo{Id: id, Name: meta.DefaultNamespace}, nil
}

func newFixture(t *testing.T) *fixture {
	log, fs := slog.New(slog.DiscardHandler), vfs.NewMem()
	spec := &kvdv1.ClusterSpec{HashSeed: 1, Shards: 2, Replication: 1, Nodes: []*kvdv1.NodeRecord{{NodeId: 1}}}
	e, err := engine.Open(engine.Config{Dir: "data", FS: fs, CacheBytes: 1 << 20, DisableWALPrefill: true})
	require.NoError(t, err)
	a, err := arena.New(arena.Config{HashSeed: 1, BootID: 1, Shards: 2, Slots: 8, LimitBytes: 32 << 20})
	require.NoError(t, err)
	host, err := raft.NewHost(raft.Config{NodeID: 1, Log: replica.NewLogStore(e), Transport: stub{}, Logger: log})
	require.NoError(t, err)
	life := lifecycle.New(log)
	replicas, err := replica.Open(replica.Config{
		FS:       fs,
		Dir:      "data",
		OnChange: func() {},
		Life:     life,
		Clock:    clock.System,
		Logger:   log,
		Identity: &datadir.Identity{NodeID: 1, Spec: spec},
		Engine:   e,
		Arena:    a,
		Host:     host,
		Meta:     fsm.New(0, e.Group(0), stub{}),
	})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, errors.Join(host.Close(), replicas.Close(), a.Close(), e.Close())) })
	host.Start()
	life.Set(lifecycle.Ready)
	for _, r := range replicas.All() {
		testutil.Eventually(t, "a leader", func() bool { return r.ServedTerm() != 0 })
	}
	f := &fixture{t: t, clock: &hookClock{clock.NewManual(time.Unix(1, 0)), func() {}}}
	f.Service = New(Config{
		Shards:         NewShards(ShardsConfig{Spec: spec, Replicas: replicas, Disk: stub{}, Life: life, Clock: f.clock}),
		MaxInlineBytes: 1 << 20,
		Namespaces:     stub{},
		Limiter:        admission.NewLimiter(admission.DefaultLimits),
		Permits:        stub{},
		Logger:         log,
		Traffic:        traffic.NewCounters(),
	})
	return f
}

// fill writes n keys with the given TTL to a shard.
func (f *fixture) fill(shard uint32, n int, ttl time.Duration) {
	req, expiry := &kvdv1.ImportRequest{}, f.nowMs()+ttl.Milliseconds()
	for i := 0; len(req.Items) < n; i++ {
		if key := fmt.Append(nil, ttl, i); f.ShardOf(key) == shard {
			req.Items = append(req.Items, &kvdv1.BackupItem{NamespaceId: 1, Key: key, ExpiresUnixMs: expiry})
		}
	}
	_, err := f.Import(f.t.Context(), admin, req)
	require.NoError(f.t, err)
}

func (f *fixture) storedKeys(shard uint32) uint64 {
	m, err := f.replicas.Get(shard).Store.Meta()
	require.NoError(f.t, err)
	return m.Keys
}

func errOf[T any](_ T, err error) error { return err }

// Authorization and admission control apply to callers that bypass gRPC.
func TestDirectCallsAreChecked(t *testing.T) {
	f, ctx, key := newFixture(t), t.Context(), []byte("key")
	requireAll := func(p auth.Principal, want kvdv1.ErrorDetail_Reason) {
		for name, err := range map[string]error{
			"Get":        errOf(f.Get(ctx, p, &kvdv1.GetRequest{NamespaceId: 1, Key: key})),
			"List":       errOf(f.List(ctx, p, &kvdv1.ListRequest{NamespaceId: 1, Shards: []uint32{1}})),
			"Put":        errOf(f.Put(ctx, p, &kvdv1.PutRequest{NamespaceId: 1, Key: key})),
			"Delete":     errOf(f.Delete(ctx, p, &kvdv1.DeleteRequest{NamespaceId: 1, Key: key})),
			"OpenWriter": errOf(f.OpenWriter(ctx, p, &kvdv1.OpenWriterRequest{Shard: 1})),
			"Import":     errOf(f.Import(ctx, p, &kvdv1.ImportRequest{})),
		} {
			require.Equal(t, want, rpcerr.ReasonOf(err), "%s: %v", name, err)
		}
		require.Zero(t, f.cfg.Limiter.InUse())
	}
	requireAll(admin, kvdv1.ErrorDetail_REASON_UNSPECIFIED)
	requireAll(auth.FromContext(ctx), kvdv1.ErrorDetail_REASON_DENIED)
	require.Equal(t, kvdv1.ErrorDetail_REASON_DENIED, rpcerr.ReasonOf(errOf(f.Snapshot(ctx, auth.Principal{}, 1))))
	f.cfg.Limiter.SetLimits(admission.Cost{})
	requireAll(admin, kvdv1.ErrorDetail_REASON_EXHAUSTED)
	f.life.Set(lifecycle.Hosting)
	requireAll(admin, kvdv1.ErrorDetail_REASON_NOT_READY)
}

func TestGetIsChargedForItsValue(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	for key, size := range map[string]int{"small": 100, "large": 512 << 10} {
		_, err := f.Put(ctx, admin, &kvdv1.PutRequest{NamespaceId: 1, Key: []byte(key), Value: make([]byte, size)})
		require.NoError(t, err)
	}
	get := func(key string) error {
		return errOf(f.Get(ctx, admin, &kvdv1.GetRequest{NamespaceId: 1, Key: []byte(key)}))
	}
	release, err := f.cfg.Limiter.Acquire(admin.Account(), admission.Cost{
		Bytes: admission.DefaultLimits.Bytes - 64<<10,
	})
	require.NoError(t, err)
	require.NoError(t, get("small"))
	require.Equal(t, kvdv1.ErrorDetail_REASON_EXHAUSTED, rpcerr.ReasonOf(get("large")))
	require.Equal(t, kvdv1.ErrorDetail_REASON_EXHAUSTED, rpcerr.ReasonOf(get("not resident")))
	release()
	require.NoError(t, get("large"))
	require.Zero(t, f.cfg.Limiter.InUse())
}

func TestValidateRead(t *testing.T) {
	r := newFixture(t).replicas.Get(1)
	term, err := readBarrier(t.Context(), r, kvdv1.Consistency_CONSISTENCY_LINEARIZABLE)
	require.NoError(t, err)
	require.NotZero(t, term)
	require.NoError(t, validateRead(r, term))
	r.SetServing(0)
	require.Equal(t, kvdv1.ErrorDetail_REASON_NOT_LEADER, rpcerr.ReasonOf(validateRead(r, term)))
	require.NoError(t, validateRead(r, 0), "weaker reads do not require leadership")
	r.Retire()
	require.Equal(t, kvdv1.ErrorDetail_REASON_NO_REPLICA, rpcerr.ReasonOf(validateRead(r, 0)))
}

// A backlog of expired keys on one shard delays neither the other shards nor the next call to
// Expire.
func TestExpireIsFair(t *testing.T) {
	f := newFixture(t)
	f.fill(1, 4*expireBatchSize, time.Minute)
	f.fill(2, 1, time.Minute)
	f.clock.Advance(time.Minute)
	f.clock.onNow = func() { f.clock.Advance(ExpiryInterval) } // each batch is slow
	f.Expire(t.Context())
	require.EqualValues(t, 3*expireBatchSize, f.storedKeys(1))
	require.Zero(t, f.storedKeys(2))

	f.clock.onNow = func() {}
	f.Expire(t.Context())
	require.Zero(t, f.storedKeys(1), "one call must clear the backlog if time permits")
}

// hookContext calls onDone whenever its Done method is called, which happens just before an
// operation blocks.
type hookContext struct {
	context.Context
	onDone func()
}

func (c hookContext) Done() <-chan struct{} {
	c.onDone()
	return c.Context.Done()
}

// A linearizable read fails if the term in which the replica serves as leader changes while the
// read is in flight.
func TestReadsRecheckTerm(t *testing.T) {
	f, key := newFixture(t), []byte("key")
	r := f.replicas.Get(f.ShardOf(key))
	ctx := hookContext{t.Context(), func() { r.Record.SetServedTerm(r.ServedTerm() + 1) }}
	get := &kvdv1.GetRequest{NamespaceId: 1, Key: key}
	for name, err := range map[string]error{
		"Get":      errOf(f.Get(ctx, admin, get)),
		"List":     errOf(f.List(ctx, admin, &kvdv1.ListRequest{NamespaceId: 1, Shards: []uint32{r.Number}})),
		"Snapshot": errOf(f.Snapshot(ctx, admin, r.Number)),
	} {
		require.Equal(t, kvdv1.ErrorDetail_REASON_NOT_LEADER, rpcerr.ReasonOf(err), name)
	}
	require.NoError(t, errOf(f.Get(t.Context(), admin, get)))
}

func TestGetOmitsValue(t *testing.T) {
	f, key := newFixture(t), []byte("key")
	_, err := f.Put(t.Context(), admin, &kvdv1.PutRequest{NamespaceId: 1, Key: key, Value: []byte("value"), TtlMs: 1})
	require.NoError(t, err)
	req := &kvdv1.GetRequest{NamespaceId: 1, Key: key, OmitValue: true}
	resp, err := f.Get(t.Context(), admin, req)
	require.NoError(t, err)
	require.Empty(t, resp.GetValue())
	require.EqualValues(t, 5, resp.GetSize())

	f.clock.Advance(time.Second)
	resp, err = f.Get(t.Context(), admin, req)
	require.NoError(t, err)
	require.False(t, resp.GetFound())
}

func TestSlowWritesAreLogged(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		var log strings.Builder
		f.cfg.Logger = slog.New(slog.NewTextHandler(&log, nil))
		put := &kvdv1.PutRequest{NamespaceId: 1, Key: []byte("key")}
		require.NoError(t, errOf(f.Put(t.Context(), admin, put)))
		require.Empty(t, log.String())

		f.life.BeforeProposal = func(context.Context, proto.Message) { time.Sleep(2 * time.Second) }
		require.NoError(t, errOf(f.Put(t.Context(), admin, put)))
		require.Regexp(t, "slow write.*namespace=default.*phases.check=0s phases.raft=2", log.String())
	})
}
