package server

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

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// asBucket makes a store pass for a bucket with a prefix of 24 bytes.
func asBucket(s *origin.Store) {
	s.Locate = func(string) origin.Location {
		return origin.Location{Bucket: "bucket", Prefix: strings.Repeat("p", 23) + "/"}
	}
}

func (w *writableFixture) queueUsage() fsm.Usage {
	shard := w.runs.ShardOf([]byte("k"))
	node := w.nodes[w.leaderOf(shard)]
	return node.store.Replicas.Get(shard).Usage(node.cluster.Namespaces.ByName("runs").GetId())
}

func (w *writableFixture) healthCodes() (codes []health.Code) {
	report, err := w.admin.Report(w.ctx)
	require.NoError(w.t, err)
	for _, r := range health.Check(report, health.DefaultLimits).Reasons {
		if r.Level == health.Degraded {
			codes = append(codes, r.Code)
		}
	}
	return codes
}

func TestWritesThatTheOriginWouldRejectAreRefused(t *testing.T) {
	virtual(t, func(t *testing.T) {
		w := newWritableFixture(t, 1, 0, asBucket)
		id := w.nodes[0].cluster.Namespaces.ByName("runs").GetId()
		root := as(w.ctx, writableRoot)
		blobs := kvdv1.NewBlobsClient(w.conns[0])
		longest := strings.Repeat(strings.Repeat("d", 99)+"/", 9) + strings.Repeat("f", 100)
		for _, key := range []string{strings.Repeat("k", 256), longest + "f"} {
			_, err := w.runs.Create(w.ctx, []byte(key))
			require.ErrorIs(t, err, kvd.ErrKeyTooLong)
			// The nodes do not rely on the SDK.
			stored := layout.WriteBackKey(id, []byte(key))
			_, err = kvdv1.NewKVClient(w.conns[0]).Put(root, &kvdv1.PutRequest{NamespaceId: id, Key: stored})
			require.Equal(t, kvdv1.ErrorDetail_REASON_INVALID_KEY, rpcerr.ReasonOf(err))
			_, err = blobs.Begin(root, &kvdv1.BeginBlobRequest{NamespaceId: id, Key: stored})
			require.Equal(t, kvdv1.ErrorDetail_REASON_INVALID_KEY, rpcerr.ReasonOf(err))
		}

		unsendable := core.Metadata(map[string]string{"two words": "x"})
		_, err := w.runs.Put(w.ctx, []byte("k"), nil, unsendable)
		require.ErrorIs(t, err, kvd.ErrInvalid)
		_, err = w.runs.CreateMultipart(w.ctx, []byte("k"), unsendable)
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
		_, err = kvdv1.NewKVClient(w.conns[0]).Put(root, commit)
		require.Equal(t, kvdv1.ErrorDetail_REASON_VALUE_TOO_LARGE, rpcerr.ReasonOf(err))

		// An object that the origin has can be deleted, even if kvd would not create its name.
		w.remove(string(w.write(longest+"f", 1)))
		w.store(longest, nil)
		w.flush()
		w.requireOrigin(map[string][]byte{longest: nil})
	})
}

func TestDeletedMarkIsRecreatedInABucket(t *testing.T) {
	virtual(t, func(t *testing.T) {
		w := newWritableFixture(t, 3, 0, asBucket)
		marks := filepath.Join(w.dir, origin.MarkDir)
		// No node has uploaded anything, and none keeps its memory.
		require.NoError(t, os.RemoveAll(marks))
		for i := range w.nodes {
			w.stopNode(i)
		}
		for i := range w.nodes {
			require.NoError(t, w.start(i))
		}
		w.store("a", nil)
		w.flush()

		w.stopNode(w.leaderOf(w.runs.ShardOf([]byte("a"))))
		require.NoError(t, os.RemoveAll(marks))
		time.Sleep(10 * time.Second) // the nodes have just seen it
		w.store("b", nil)
		w.flush()
		w.requireOrigin(map[string][]byte{"a": nil, "b": nil})
		require.DirExists(t, marks)
	})
}

func TestOpenBlobsAreBounded(t *testing.T) {
	withWritable(t, 1, 1<<20, func(t *testing.T, w *writableFixture) {
		const quota = 16 << 20
		_, err := w.admin.UpdateNamespace(w.ctx, "runs", admin.NamespaceUpdate{StorageQuota: new(uint64(quota))})
		require.NoError(t, err)
		chunk := randomValue(layout.ChunkSize)
		create := func(key string) *core.Writer {
			writer, err := w.runs.Create(w.ctx, []byte(key))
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
		require.GreaterOrEqual(t, w.queueUsage().OpenBytes, int64(len(ranks)*layout.RunChunks*len(chunk)))
		for _, rank := range ranks {
			require.NoError(t, rank.Close())
		}
		w.flush()

		// Parts count until their blob ends.
		multipart, err := w.runs.CreateMultipart(w.ctx, []byte("parts"))
		require.NoError(t, err)
		for _, number := range []int{1, 2, 2} {
			_, err := multipart.PutPart(w.ctx, number, chunk)
			require.NoError(t, err)
		}
		require.EqualValues(t, 2*len(chunk), w.queueUsage().OpenBytes)
		require.NoError(t, multipart.Abort(w.ctx))
		require.Zero(t, w.queueUsage().OpenBytes)

		// Endless files fail, one after the other.
		w.refusal.Store(&origin.ErrUnavailable)
		const buffered = layout.RunChunks * layout.ChunkSize // by a writer, before it asks for room
		errs := make([]error, 6)
		var wg sync.WaitGroup
		for i := range errs {
			writer := create("endless")
			wg.Go(func() {
				for errs[i] == nil && writer.Size() <= quota+buffered {
					_, errs[i] = writer.Write(chunk)
					if open := w.queueUsage().OpenBytes; open > quota {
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
		require.Zero(t, w.queueUsage().OpenBytes)
	})
}

func TestWritersDoNotWaitForDeferredLogs(t *testing.T) {
	withWritable(t, 1, 1<<20, func(t *testing.T, w *writableFixture) {
		w.store("log", []byte("first"), core.AsLog(true))
		w.flush()
		w.store("log", randomValue(2<<20), core.AsLog(true))
		time.Sleep(time.Second)
		require.True(t, w.info("log").Dirty)
		brief, cancel := context.WithTimeout(w.ctx, 5*time.Second)
		defer cancel()
		_, err := w.runs.Put(brief, []byte("checkpoint"), nil)
		require.NoError(t, err)
	})
}

func TestBlockedWritersAreTold(t *testing.T) {
	withWritable(t, 1, 1<<20, func(t *testing.T, w *writableFixture) {
		var log bytes.Buffer
		w.cfg.Logger = slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelWarn}))
		w.runs = w.dial("runs")
		w.refusal.Store(&origin.ErrDenied)
		w.store("a", nil)
		require.Empty(t, log.String())
		time.Sleep(time.Second)
		w.store("b", nil)
		w.store("c", randomValue(1<<20))
		require.Equal(t, 1, strings.Count(log.String(), "not reaching the bucket"))
		require.Contains(t, log.String(), "access denied")
		require.NotContains(t, w.healthCodes(), health.WritersWaiting)

		_, err := w.runs.Put(w.ctx, []byte("d"), nil)
		require.ErrorIs(t, err, kvd.ErrDirtyLimit)
		require.ErrorContains(t, err, "access denied")
		require.Equal(t, 1, strings.Count(log.String(), "waiting for room"))
		require.Equal(t, []health.Code{health.WritersWaiting, health.UploadBlocked}, w.healthCodes())

		w.refusal.Store(nil)
		time.Sleep(2 * time.Minute)
		log.Reset()
		w.store("d", nil)
		require.Empty(t, log.String())
		require.Empty(t, w.healthCodes())
	})
}

func TestPossibleLossIsReportedUntilAcknowledged(t *testing.T) {
	for _, nodes := range []int{1, 3} {
		withWritable(t, nodes, 0, func(t *testing.T, w *writableFixture) {
			w.refusal.Store(&origin.ErrUnavailable)
			w.store("k", []byte("value"))
			w.stop()
			w.refusal.Store(nil)
			survivor := w.cfgs[0].DataDir
			w.cfgs[0].DataDir = t.TempDir()
			_, err := Recover(w.ctx, []string{survivor}, w.cfgs[0].DataDir)
			require.NoError(t, err)
			w.mustStart(0)
			w.cfg.Endpoints = []string{w.nodes[0].Address()}
			w.runs = w.dial("runs")
			require.NoError(t, w.admin.Close())
			w.admin, err = admin.Dial(w.cfg.Config) // the fixture closes it
			require.NoError(t, err)
			if nodes == 1 { // the only replica has everything
				w.flush()
				return
			}

			err = w.runs.Flush(w.ctx, nil, nil)
			require.ErrorIs(t, err, kvd.ErrPossibleLoss)
			require.ErrorContains(t, err, "kvctl resolve "+w.runs.Origin()+" --acknowledge")
			require.ErrorIs(t, w.runs.Flush(w.ctx, []byte("other/"), nil), kvd.ErrPossibleLoss)
			require.Contains(t, w.healthCodes(), health.PossibleLoss)
			left := w.nodes[0].Flush(w.ctx, func(*kvdv1.Backlog) {})
			require.NotNil(t, left[0].GetLoss())
			require.Empty(t, w.nodes[0].cluster.Namespaces.ByName("data").GetPossibleLoss())

			require.NoError(t, w.runs.AcknowledgeLoss(w.ctx))
			w.flush()
			require.NotContains(t, w.healthCodes(), health.PossibleLoss)
		})
	}
}

func TestRestoreReportsAPossibleLoss(t *testing.T) {
	withWritable(t, 1, 0, func(t *testing.T, w *writableFixture) {
		backup := &kvdv1.ImportClusterRequest{
			Namespaces: []*kvdv1.NamespaceInfo{{Name: "restored", Origin: "s3://writable/", Writable: true}},
		}
		for range 2 { // a restore can be repeated
			_, err := w.nodes[0].cluster.Meta.Import(w.ctx, backup)
			require.NoError(t, err)
		}
		require.ErrorIs(t, w.dial("restored").Flush(w.ctx, nil, nil), kvd.ErrPossibleLoss)
		w.flush()
	})
}

func TestRestoreReportsAPossibleLossUnderURLsThatTheBackupLacks(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		imports := func(n *Node) bool { // only the leader does
			_, err := n.cluster.Meta.Import(u.ctx, &kvdv1.ImportClusterRequest{})
			return err == nil
		}
		require.True(t, slices.ContainsFunc(u.nodes, imports))

		job, err := u.job("out/a", false, admin.Grant{Namespace: u.url("out/a"), Read: true, Write: true})
		require.NoError(t, err)
		for _, c := range []*core.Client{job, u.mustOpen("out")} {
			require.ErrorIs(t, c.Flush(u.ctx, nil, nil), kvd.ErrPossibleLoss)
			require.NoError(t, c.AcknowledgeLoss(u.ctx))
			require.NoError(t, c.Flush(u.ctx, nil, nil))
		}

		require.NoError(t, u.define("later", "out/b", true))
		require.NoError(t, u.mustOpen("out/b").Flush(u.ctx, nil, nil), "the loss was acknowledged for all of out")
	})
}
