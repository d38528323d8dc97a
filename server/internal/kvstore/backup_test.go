package kvstore_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/grpcapi"
	"github.com/kvd-io/kvd/server/internal/kvstore/kv"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func backupClient(c *servertest.Cluster, i int) kvdv1.BackupClient {
	return kvdv1.NewBackupClient(c.Conns[i])
}

func openExport(c *servertest.Cluster, i int, shard uint32) *kvdv1.OpenExportResponse {
	c.T.Helper()
	r, err := backupClient(c, i).OpenExport(servertest.Context(c.T), &kvdv1.OpenExportRequest{Shard: shard})
	require.NoError(c.T, err)
	return r
}

// readExport reads all pages of an export.
func readExport(c *servertest.Cluster, i int, id uint64) (items []*kvdv1.BackupItem, pages int) {
	c.T.Helper()
	req := &kvdv1.ReadExportRequest{ExportId: id}
	for {
		r, err := backupClient(c, i).ReadExport(servertest.Context(c.T), req)
		require.NoError(c.T, err)
		again, err := backupClient(c, i).ReadExport(servertest.Context(c.T), req)
		require.NoError(c.T, err)
		require.True(c.T, proto.Equal(r, again), "reading a page must be repeatable")
		pages++
		items = append(items, r.GetItems()...)
		if !r.GetMore() {
			return items, pages
		}
		last := r.GetItems()[len(r.GetItems())-1]
		req.AfterNamespace, req.AfterKey = last.GetNamespaceId(), last.GetKey()
	}
}

// A backup export contains exactly the writes acknowledged before it was opened. Only the leader
// can open one.
func TestExport(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 1)
		ctx := servertest.Context(t)
		value := strings.Repeat("v", 100_000)
		for i := range 30 {
			_, err := c.Put(fmt.Sprintf("key-%02d", i), value, nil)
			require.NoError(t, err)
		}
		leader := c.LeaderOf(1)
		_, err := backupClient(c, (leader+1)%3).OpenExport(ctx, &kvdv1.OpenExportRequest{Shard: 1})
		require.Equal(t, uint64(leader+1),
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_LEADER).GetLeaderNode())
		_, err = backupClient(c, leader).OpenExport(ctx, &kvdv1.OpenExportRequest{Shard: 2})
		servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NO_REPLICA)

		e := openExport(c, leader, 1)
		require.Equal(t, uint64(30), e.GetShard().GetKeys())
		require.Equal(t, uint64(30*(6+100_000)), e.GetShard().GetBytes())
		w, err := c.Put("key-07", "changed", nil)
		require.NoError(t, err)
		require.Less(t, e.GetShard().GetIndex(), w.GetVersion())
		_, err = c.Put("key-99", "new", nil)
		require.NoError(t, err)
		_, err = c.LeaderKV().Delete(ctx, &kvdv1.DeleteRequest{NamespaceId: 1, Key: []byte("key-00")})
		require.NoError(t, err)
		// An open backup export remains readable after its node loses leadership.
		require.NoError(t, c.Nodes[leader].Store.Host.Group(1).TransferLeader(ctx, raft.NodeID((leader+1)%3+1)))
		items, pages := readExport(c, leader, e.GetExportId())
		require.Len(t, items, 30)
		require.Equal(t, 3, pages, "30 values of 100 kB in pages of about 1 MiB")
		for i, it := range items {
			require.Equal(t, fmt.Sprintf("key-%02d", i), string(it.GetKey()))
			require.Equal(t, value, string(it.GetValue()))
		}
		_, err = backupClient(c, leader).CloseExport(ctx, &kvdv1.CloseExportRequest{ExportId: e.GetExportId()})
		require.NoError(t, err)
		for range 2 { // closing is idempotent
			_, err = backupClient(c, leader).CloseExport(ctx, &kvdv1.CloseExportRequest{ExportId: e.GetExportId()})
			require.NoError(t, err)
			_, err = backupClient(c, leader).ReadExport(ctx, &kvdv1.ReadExportRequest{ExportId: e.GetExportId()})
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_SESSION_CLOSED)
		}
	})
}

// A node limits the number of open backup exports. An export is closed when it becomes idle or the
// node stops.
func TestExportsAreBounded(t *testing.T) {
	t.Parallel()
	now := clock.NewManual(time.Now())
	c := servertest.Start(t, 1, 1, func(cfg *server.Config) { cfg.Clock = sweepClock{manualNowClock{clock.System, now}} })
	c.LeaderOf(1)
	for range grpcapi.MaxExports {
		openExport(c, 0, 1)
	}
	_, err := backupClient(c, 0).OpenExport(servertest.Context(t), &kvdv1.OpenExportRequest{Shard: 1})
	require.Positive(t, servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_EXHAUSTED).GetRetryAfterMs())
	now.Advance(grpcapi.ExportIdleTimeout + grpcapi.ExportIdleTimeout/8)
	testutil.Eventually(t, "the idle exports to be closed", func() bool {
		_, err := backupClient(c, 0).OpenExport(servertest.Context(t), &kvdv1.OpenExportRequest{Shard: 1})
		return err == nil
	})
	// Leave one export open, to check that stopping the node closes exports before the engine.
}

// sweepClock is a fake clock that lets the test control when idle backup exports are closed.
type sweepClock struct{ manualNowClock }

func (c sweepClock) NewTicker(d time.Duration) clock.Ticker {
	if d == grpcapi.ExportIdleTimeout/8 {
		return c.now.NewTicker(d)
	}
	return c.manualNowClock.NewTicker(d)
}

// Import writes only absent keys, so it is idempotent.
func TestImport(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 1)
		ctx := servertest.Context(t)
		_, err := c.Put("there", "before", nil)
		require.NoError(t, err)
		leader := c.LeaderOf(1)
		hour := time.Now().Add(time.Hour).UnixMilli()
		req := &kvdv1.ImportRequest{Items: []*kvdv1.BackupItem{
			{NamespaceId: 1, Key: []byte("there"), Value: []byte("other")},
			{NamespaceId: 1, Key: []byte("lives"), Value: []byte("x"), ExpiresUnixMs: hour},
			{NamespaceId: 1, Key: []byte("gone"), Value: []byte("x"), ExpiresUnixMs: 1},
		}}
		for i := range 500 {
			req.Items = append(req.Items, &kvdv1.BackupItem{
				NamespaceId: 1, Key: fmt.Appendf(nil, "k%d", i), Value: fmt.Appendf(nil, "v%d", i),
			})
		}
		_, err = backupClient(c, (leader+1)%3).Import(ctx, req)
		servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_LEADER)
		r, err := backupClient(c, leader).Import(ctx, req)
		require.NoError(t, err)
		require.Equal(t, []uint64{501, 0, 1, 1}, []uint64{
			r.GetApplied(), r.GetIdentical(), r.GetConflicting(), r.GetExpired(),
		})
		r, err = backupClient(c, leader).Import(ctx, req)
		require.NoError(t, err)
		require.Equal(t, []uint64{0, 501, 1, 1}, []uint64{
			r.GetApplied(), r.GetIdentical(), r.GetConflicting(), r.GetExpired(),
		})
		g, err := c.Get("lives")
		require.NoError(t, err)
		require.Equal(t, hour, g.GetExpiresUnixMs())
		g, err = c.Get("there")
		require.NoError(t, err)
		require.Equal(t, "before", string(g.GetValue()))

		// A single invalid item causes the whole request to be rejected.
		for _, tc := range []struct {
			item   *kvdv1.BackupItem
			reason kvdv1.ErrorDetail_Reason
		}{
			{&kvdv1.BackupItem{NamespaceId: 1, Value: []byte("v")}, kvdv1.ErrorDetail_REASON_INVALID_KEY},
			{&kvdv1.BackupItem{NamespaceId: 7, Key: []byte("k")}, kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE},
			{
				&kvdv1.BackupItem{
					NamespaceId: 1, Key: []byte("k"), Value: make([]byte, 1<<20+1),
				}, kvdv1.ErrorDetail_REASON_VALUE_TOO_LARGE,
			},
		} {
			_, err = backupClient(c, leader).Import(ctx, &kvdv1.ImportRequest{
				Items: []*kvdv1.BackupItem{{NamespaceId: 1, Key: []byte("not put")}, tc.item},
			})
			servertest.RequireReason(t, err, tc.reason)
		}
		_, err = backupClient(c, leader).Import(ctx, &kvdv1.ImportRequest{
			Items: make([]*kvdv1.BackupItem, kv.MaxImportItems+1),
		})
		servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
		g, err = c.Get("not put")
		require.NoError(t, err)
		require.False(t, g.GetFound())
	})
}

// ImportCluster restores namespaces and tokens idempotently, and creates nothing if any of them is
// invalid or conflicts.
func TestImportCluster(t *testing.T) {
	t.Parallel()
	c := servertest.Start(t, 1, 1)
	ctx := servertest.Context(t)
	testutil.Eventually(t, "a meta group leader", func() bool {
		_, err := backupClient(c, 0).OpenExport(ctx, &kvdv1.OpenExportRequest{})
		return status.Code(err) == codes.OK
	})
	req := &kvdv1.ImportClusterRequest{
		Namespaces: []*kvdv1.NamespaceInfo{
			{
				Id:                1,
				Name:              meta.DefaultNamespace,
				OneSided:          true,
				StorageQuotaBytes: 1 << 30,
			}, {Id: 2, Name: "fixed", Immutable: true, OneSided: true},
			{Id: 5, Name: "ttl", DefaultTtlMs: 500, MemoryQuotaBytes: 1 << 20, StorageQuotaBytes: 1 << 30, Evict: true},
		},
		Tokens: []*kvdv1.TokenRecord{
			{
				Info: &kvdv1.TokenInfo{
					Id: "0123456789abcdef", Name: "t", CreatedUnixMs: 5,
					Grants: []*kvdv1.Grant{{Namespace: "*", Read: true}},
				}, SecretSha256: make([]byte, 32),
			},
			{
				Info: &kvdv1.TokenInfo{
					Id: "0123456789abcde0", Name: "over", ExpiresUnixMs: 6,
				}, SecretSha256: make([]byte, 32),
			},
		},
	}
	for range 2 {
		r, err := backupClient(c, 0).ImportCluster(ctx, req)
		require.NoError(t, err)
		require.Len(t, r.GetNamespaces(), 3)
	}
	has := openExport(c, 0, 0).GetCluster()
	require.Equal(t, fmt.Sprint(req.Tokens[:1]), fmt.Sprint(has.GetTokens()))
	for i, ns := range has.GetNamespaces() {
		req.Namespaces[i].Id = uint32(i + 1) // the import assigns new, consecutive namespace IDs
		req.Namespaces[i].Restored = true
		require.True(t, proto.Equal(req.Namespaces[i], ns), ns)
	}
	require.Equal(t, c.Nodes[0].ClusterID(), has.GetClusterId())

	fresh := &kvdv1.NamespaceInfo{Name: "fresh"}
	for name, bad := range map[string]*kvdv1.ImportClusterRequest{
		"conflicting namespace": {Namespaces: []*kvdv1.NamespaceInfo{fresh, {Name: meta.DefaultNamespace}}},
		"conflicting token": {Namespaces: []*kvdv1.NamespaceInfo{fresh}, Tokens: []*kvdv1.TokenRecord{
			{Info: &kvdv1.TokenInfo{Id: "0123456789abcdef", Name: "u"}, SecretSha256: make([]byte, 32)},
		}},
		"invalid name": {Namespaces: []*kvdv1.NamespaceInfo{fresh, {Name: "/"}}},
		"missing secret hash": {Namespaces: []*kvdv1.NamespaceInfo{fresh}, Tokens: []*kvdv1.TokenRecord{
			{Info: &kvdv1.TokenInfo{Id: "0000000000000000", Name: "x"}},
		}},
		"without TLS": {Namespaces: []*kvdv1.NamespaceInfo{fresh, {Name: "secret", RequireTls: true}}},
	} {
		_, err := backupClient(c, 0).ImportCluster(ctx, bad)
		reason := rpcerr.ReasonOf(err)
		require.True(t, reason == kvdv1.ErrorDetail_REASON_ALREADY_EXISTS ||
			reason == kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT, "%s: %v", name, err)
		require.Len(t, openExport(c, 0, 0).GetCluster().GetNamespaces(), 3, name)
	}
}
