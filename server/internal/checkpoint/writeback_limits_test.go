package checkpoint_test

import (
	"bytes"
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
)

// asBucket makes a store pass for a bucket with a prefix of 24 bytes.
func asBucket(s *origin.Store) {
	s.Locate = func(string) origin.Location {
		return origin.Location{Bucket: "bucket", Prefix: strings.Repeat("p", 23) + "/"}
	}
}

func queueUsage(w *servertest.WritableFixture) fsm.Usage {
	shard := w.Runs.ShardOf([]byte("k"))
	node := w.Nodes[w.LeaderOf(shard)]
	return node.Store.Replicas.Get(shard).Usage(node.Cluster.Namespaces.ByName("runs").GetId())
}

func healthCodes(w *servertest.WritableFixture) (codes []health.Code) {
	report, err := w.Admin.Report(w.Ctx)
	require.NoError(w.T, err)
	for _, r := range health.Check(report, health.DefaultLimits).Reasons {
		if r.Level == health.Degraded {
			codes = append(codes, r.Code)
		}
	}
	return codes
}

func TestWritesThatTheOriginWouldRejectAreRefused(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		w := servertest.StartWritable(t, 1, 0, asBucket)
		id := w.Nodes[0].Cluster.Namespaces.ByName("runs").GetId()
		root := servertest.WithToken(w.Ctx, servertest.RootToken)
		blobs := kvdv1.NewBlobsClient(w.Conns[0])
		longest := strings.Repeat(strings.Repeat("d", 99)+"/", 9) + strings.Repeat("f", 100)
		for _, key := range []string{strings.Repeat("k", 256), longest + "f"} {
			_, err := w.Runs.Create(w.Ctx, []byte(key))
			require.ErrorIs(t, err, kvd.ErrKeyTooLong)
			// The nodes do not rely on the SDK.
			stored := layout.WriteBackKey(id, []byte(key))
			_, err = kvdv1.NewKVClient(w.Conns[0]).Put(root, &kvdv1.PutRequest{NamespaceId: id, Key: stored})
			require.Equal(t, kvdv1.ErrorDetail_REASON_INVALID_KEY, rpcerr.ReasonOf(err))
			_, err = blobs.Begin(root, &kvdv1.BeginBlobRequest{NamespaceId: id, Key: stored})
			require.Equal(t, kvdv1.ErrorDetail_REASON_INVALID_KEY, rpcerr.ReasonOf(err))
		}

		unsendable := core.Metadata(map[string]string{"two words": "x"})
		_, err := w.Runs.Put(w.Ctx, []byte("k"), nil, unsendable)
		require.ErrorIs(t, err, kvd.ErrInvalid)
		_, err = w.Runs.CreateMultipart(w.Ctx, []byte("k"), unsendable)
		require.ErrorIs(t, err, kvd.ErrInvalid)

		key := layout.WriteBackKey(id, []byte("k"))
		begun, err := blobs.Begin(root, &kvdv1.BeginBlobRequest{NamespaceId: id, Key: key})
		require.NoError(t, err)
		huge := layout.Manifest{
			ID:        layout.ValueID(begun.GetId()),
			ChunkSize: layout.ChunkSize,
			Size:      layout.MaxWriteBackSize + 1,
		}
		commit := &kvdv1.PutRequest{NamespaceId: id, Key: key, Value: huge.Encode(), Manifest: true}
		_, err = kvdv1.NewKVClient(w.Conns[0]).Put(root, commit)
		require.Equal(t, kvdv1.ErrorDetail_REASON_VALUE_TOO_LARGE, rpcerr.ReasonOf(err))

		// An object that the origin has can be deleted, even if kvd would not create its name.
		w.Remove(string(w.WriteFile(longest+"f", 1)))
		w.Store(longest, nil)
		w.Flush()
		requireOrigin(w, map[string][]byte{longest: nil})
	})
}

func TestDeletedMarkIsRecreatedInABucket(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		w := servertest.StartWritable(t, 3, 0, asBucket)
		marks := filepath.Join(w.Dir, origin.MarkDir)
		// No node has uploaded anything, and none keeps its memory.
		require.NoError(t, os.RemoveAll(marks))
		for i := range w.Nodes {
			w.StopNode(i)
		}
		for i := range w.Nodes {
			require.NoError(t, w.StartNode(i))
		}
		w.Store("a", nil)
		w.Flush()

		w.StopNode(w.LeaderOf(w.Runs.ShardOf([]byte("a"))))
		require.NoError(t, os.RemoveAll(marks))
		time.Sleep(10 * time.Second) // the nodes have just seen it
		w.Store("b", nil)
		w.Flush()
		requireOrigin(w, map[string][]byte{"a": nil, "b": nil})
		require.DirExists(t, marks)
	})
}

func TestOpenBlobsAreBounded(t *testing.T) {
	servertest.WithWritable(t, 1, 1<<20, func(t *testing.T, w *servertest.WritableFixture) {
		const quota = 16 << 20
		_, err := w.Admin.UpdateNamespace(w.Ctx, "runs", admin.NamespaceUpdate{StorageQuota: new(uint64(quota))})
		require.NoError(t, err)
		chunk := servertest.RandomValue(layout.ChunkSize)
		create := func(key string) *core.Writer {
			writer, err := w.Runs.Create(w.Ctx, []byte(key))
			require.NoError(t, err)
			t.Cleanup(writer.Abort)
			return writer
		}

		// Ranks that close only after a barrier get past the dirty limit together.
		ranks := []*core.Writer{create("0"), create("1"), create("2")}
		for range layout.RunChunks {
			for _, rank := range ranks {
				_, err := rank.Write(chunk)
				require.NoError(t, err)
			}
		}
		require.GreaterOrEqual(t, queueUsage(w).OpenBytes, int64(len(ranks)*layout.RunChunks*len(chunk)))
		for _, rank := range ranks {
			require.NoError(t, rank.Close())
		}
		w.Flush()

		// Parts count until their blob ends.
		multipart, err := w.Runs.CreateMultipart(w.Ctx, []byte("parts"))
		require.NoError(t, err)
		for _, number := range []int{1, 2, 2} {
			_, err := multipart.PutPart(w.Ctx, number, chunk)
			require.NoError(t, err)
		}
		require.EqualValues(t, 2*len(chunk), queueUsage(w).OpenBytes)
		require.NoError(t, multipart.Abort(w.Ctx))
		require.Zero(t, queueUsage(w).OpenBytes)

		// Endless files fail, one after the other.
		w.Refusal.Store(&origin.ErrUnavailable)
		const buffered = layout.RunChunks * layout.ChunkSize // by a writer, before it asks for room
		errs := make([]error, 6)
		var wg sync.WaitGroup
		for i := range errs {
			writer := create("endless")
			wg.Go(func() {
				for errs[i] == nil && writer.Size() <= quota+buffered {
					_, errs[i] = writer.Write(chunk)
					if open := queueUsage(w).OpenBytes; open > quota {
						t.Errorf("open blobs have %d bytes", open)
					}
				}
			})
		}
		wg.Wait()
		for _, err := range errs {
			require.ErrorIs(t, err, kvd.ErrQuotaExceeded)
			require.ErrorContains(t, err, "--storage-quota")
		}
		require.Zero(t, queueUsage(w).OpenBytes)
	})
}

func TestWritersDoNotWaitForDeferredLogs(t *testing.T) {
	servertest.WithWritable(t, 1, 1<<20, func(t *testing.T, w *servertest.WritableFixture) {
		w.Store("log", []byte("first"), core.AsLog(true))
		w.Flush()
		w.Store("log", servertest.RandomValue(2<<20), core.AsLog(true))
		time.Sleep(time.Second)
		require.True(t, w.Stat("log").Dirty)
		brief, cancel := context.WithTimeout(w.Ctx, 5*time.Second)
		defer cancel()
		_, err := w.Runs.Put(brief, []byte("checkpoint"), nil)
		require.NoError(t, err)
	})
}

func TestBlockedWritersAreTold(t *testing.T) {
	servertest.WithWritable(t, 1, 1<<20, func(t *testing.T, w *servertest.WritableFixture) {
		var log bytes.Buffer
		w.ClientConfig.Logger = slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelWarn}))
		w.Runs = w.Dial("runs")
		w.Refusal.Store(&origin.ErrDenied)
		w.Store("a", nil)
		require.Empty(t, log.String())
		time.Sleep(time.Second)
		w.Store("b", nil)
		w.Store("c", servertest.RandomValue(1<<20))
		require.Equal(t, 1, strings.Count(log.String(), "not reaching the bucket"))
		require.Contains(t, log.String(), "access denied")
		require.NotContains(t, healthCodes(w), health.WritersWaiting)

		_, err := w.Runs.Put(w.Ctx, []byte("d"), nil)
		require.ErrorIs(t, err, kvd.ErrDirtyLimit)
		require.ErrorContains(t, err, "access denied")
		require.Equal(t, 1, strings.Count(log.String(), "waiting for room"))
		require.Equal(t, []health.Code{health.WritersWaiting, health.UploadBlocked}, healthCodes(w))

		w.Refusal.Store(nil)
		time.Sleep(2 * time.Minute)
		log.Reset()
		w.Store("d", nil)
		require.Empty(t, log.String())
		require.Empty(t, healthCodes(w))
	})
}

func TestPossibleLossIsReportedUntilAcknowledged(t *testing.T) {
	for _, nodes := range []int{1, 3} {
		servertest.WithWritable(t, nodes, 0, func(t *testing.T, w *servertest.WritableFixture) {
			w.Refusal.Store(&origin.ErrUnavailable)
			w.Store("k", []byte("value"))
			w.Stop()
			w.Refusal.Store(nil)
			survivor := w.Configs[0].DataDir
			w.Configs[0].DataDir = t.TempDir()
			_, err := server.Recover(w.Ctx, []string{survivor}, w.Configs[0].DataDir)
			require.NoError(t, err)
			w.MustStart(0)
			w.ClientConfig.Endpoints = []string{w.Nodes[0].Address()}
			w.Runs = w.Dial("runs")
			require.NoError(t, w.Admin.Close())
			w.Admin, err = admin.Dial(w.ClientConfig.Config) // the fixture closes it
			require.NoError(t, err)
			if nodes == 1 { // the only replica has everything
				w.Flush()
				return
			}

			err = w.Runs.Flush(w.Ctx, nil, nil)
			require.ErrorIs(t, err, kvd.ErrPossibleLoss)
			require.ErrorContains(t, err, "kvctl resolve "+w.Runs.Origin()+" --acknowledge")
			require.ErrorIs(t, w.Runs.Flush(w.Ctx, []byte("other/"), nil), kvd.ErrPossibleLoss)
			require.Contains(t, healthCodes(w), health.PossibleLoss)
			left := w.Nodes[0].Flush(w.Ctx, func(*kvdv1.Backlog) {})
			require.NotNil(t, left[0].GetLoss())
			require.Empty(t, w.Nodes[0].Cluster.Namespaces.ByName("data").GetPossibleLoss())

			require.NoError(t, w.Runs.AcknowledgeLoss(w.Ctx))
			w.Flush()
			require.NotContains(t, healthCodes(w), health.PossibleLoss)
		})
	}
}

func TestRestoreReportsAPossibleLoss(t *testing.T) {
	servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
		backup := &kvdv1.ImportClusterRequest{
			Namespaces: []*kvdv1.NamespaceInfo{{Name: "restored", Origin: "s3://writable/a/", Writable: true}},
		}
		_, err := w.Nodes[0].Cluster.Meta.Import(w.Ctx, backup)
		require.ErrorContains(t, err, "restore into an empty cluster")
		backup.Namespaces[0].Origin = "s3://aliases/"
		for range 2 { // a restore can be repeated
			_, err := w.Nodes[0].Cluster.Meta.Import(w.Ctx, backup)
			require.NoError(t, err)
		}
		require.ErrorIs(t, w.Dial("restored").Flush(w.Ctx, nil, nil), kvd.ErrPossibleLoss)
		w.Flush()
	})
}

func TestRestoreReportsAPossibleLossUnderURLsThatTheBackupLacks(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		imports := func(n *servertest.Node) bool { // only the leader does
			_, err := n.Cluster.Meta.Import(u.Ctx, &kvdv1.ImportClusterRequest{})
			return err == nil
		}
		require.True(t, slices.ContainsFunc(u.Nodes, imports))

		job, err := u.OpenAs("out/a", false, admin.Grant{Namespace: u.URL("out/a"), Read: true, Write: true})
		require.NoError(t, err)
		for _, c := range []*core.Client{job, u.MustOpen("out")} {
			require.ErrorIs(t, c.Flush(u.Ctx, nil, nil), kvd.ErrPossibleLoss)
			require.NoError(t, c.AcknowledgeLoss(u.Ctx))
			require.NoError(t, c.Flush(u.Ctx, nil, nil))
		}

		require.NoError(t, u.Define("later", "out/b", true))
		require.NoError(t, u.MustOpen("out/b").Flush(u.Ctx, nil, nil), "the loss was acknowledged for all of out")
	})
}
