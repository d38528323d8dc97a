package checkpoint_test

import (
	"bytes"
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// slowCopy is how long the bucket of delayCopies takes to begin a copy. A discard has to wait for that, so it is
// less than a call's timeout.
const slowCopy = 3 * time.Second

func (w *waveFixture) delayCopies() {
	w.route.Store(new(func(r s3test.Request) {
		if r.Op == s3test.OpCreateUpload {
			time.Sleep(slowCopy)
		}
	}))
}

// interrupt cancels a call while it waits for the bucket's copy.
func interrupt(ctx context.Context, t *testing.T, call func(context.Context) error) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	require.ErrorIs(t, call(ctx), context.DeadlineExceeded)
}

func TestRepeatedTransferOutlastsItsSource(t *testing.T) {
	for name, transfer := range map[string]func(
		*core.Client, context.Context, *core.Client, core.Tree, core.TreeOptions,
	) (int64, error){
		"copy":   (*core.Client).CopyTree,
		"rename": (*core.Client).RenameTree,
	} {
		call := func(ctx context.Context, c *core.Client) error {
			_, err := transfer(c, ctx, c, core.Tree{Source: "step/", Target: "best/"}, core.TreeOptions{})
			return err
		}
		value := servertest.RandomValue(largeFile)

		t.Run(name+" with a slow bucket", func(t *testing.T) {
			withWaves(t, func(w *waveFixture) {
				w.bucket.Put("step/shard", value)
				w.bucket.Put("step/.metadata", []byte("done"))
				w.delayCopies()
				interrupt(w.ctx, w.T, func(ctx context.Context) error { return call(ctx, w.job) })
				require.NoError(w, call(w.ctx, w.job))
				w.bucket.Put("step/shard", []byte("theirs"))
				w.flush()
				assert.Equal(w, "done", string(w.bucket.Contents("best/.metadata")))
				assert.True(w, bytes.Equal(value, w.bucket.Contents("best/shard")))
			})
		})

		t.Run(name+" behind a change of the target", func(t *testing.T) {
			withWaves(t, func(w *waveFixture) {
				w.bucket.Put("step/shard", value)
				w.bucket.Put("step/.metadata", []byte("done"))
				release := w.holdUploads()
				w.put("best/shard")
				interrupt(w.ctx, w.T, func(ctx context.Context) error { return call(ctx, w.job) })
				w.put("unrelated")
				require.NoError(w, call(w.ctx, w.job))
				w.bucket.Put("step/shard", []byte("theirs"))
				release()
				w.flush()
				assert.Equal(w, "done", string(w.bucket.Contents("best/.metadata")))
				assert.True(w, bytes.Equal(value, w.bucket.Contents("best/shard")))
			})
		})
	}
}

// A program that finds the target of an interrupted copy may take it for complete.
func TestInterruptedCopyWithoutItsSourceHoldsBackAMarker(t *testing.T) {
	withWaves(t, func(w *waveFixture) {
		w.bucket.Put("a", servertest.RandomValue(largeFile))
		w.delayCopies()
		interrupt(w.ctx, w.T, func(ctx context.Context) error {
			_, err := w.job.Copy(ctx, []byte("a"), []byte("b"))
			return err
		})
		w.put("done")
		w.put("b")
		w.bucket.Put("a", []byte("theirs"))
		require.ErrorIs(w, w.job.Flush(w.ctx, nil, nil), kvd.ErrOriginConflict)
		assert.Empty(w, w.bucket.Keys("done"))

		w.route.Store(nil)
		require.NoError(w, w.job.Resolve(w.ctx, []byte("b"), core.Discard))
		w.flush()
		assert.NotEmpty(w, w.bucket.Contents("b"))
	})
}

func TestRenameCanBeRepeatedAfterItsSourceWasReplaced(t *testing.T) {
	withWaves(t, func(w *waveFixture) {
		w.bucket.Put("a", servertest.RandomValue(largeFile))
		var replace sync.Once
		w.route.Store(new(func(r s3test.Request) {
			if r.Op == s3test.OpCreateUpload {
				replace.Do(func() { w.bucket.Put("a", []byte("theirs")) })
			}
		}))
		_, err := w.job.Rename(w.ctx, []byte("a"), []byte("b"))
		require.ErrorIs(w, err, kvd.ErrOutcomeUnknown)
		assert.Equal(w, "theirs", string(w.bucket.Contents("a")))

		_, err = w.job.Rename(w.ctx, []byte("a"), []byte("b"))
		require.NoError(w, err)
		w.flush()
		assert.Equal(w, "theirs", string(w.bucket.Contents("b")))
		assert.Empty(w, w.bucket.Uploads())
	})
}

func TestRenameKeepsTheSourceOfADiscardedCopy(t *testing.T) {
	withWaves(t, func(w *waveFixture) {
		value := servertest.RandomValue(largeFile)
		w.bucket.Put("a", value)
		w.delayCopies()
		time.AfterFunc(time.Second, func() { assert.NoError(w, w.job.Resolve(w.ctx, []byte("b"), core.Discard)) })
		_, err := w.job.Rename(w.ctx, []byte("a"), []byte("b"))
		assert.ErrorIs(w, err, kvd.ErrOutcomeUnknown)
		time.Sleep(2 * slowCopy)
		assert.True(w, bytes.Equal(value, w.bucket.Contents("a")))
		assert.Empty(w, w.bucket.Keys("b"))
	})
}

func TestWriteDuringACopyIsNeitherUndoneNorAnError(t *testing.T) {
	withWaves(t, func(w *waveFixture) {
		w.bucket.Put("a", servertest.RandomValue(largeFile))
		release := w.holdUploads()
		w.put("b") // the copy has to wait for this change
		time.AfterFunc(time.Second, func() {
			_, err := w.job.Put(w.ctx, []byte("b"), []byte("later"))
			assert.NoError(w, err)
		})
		_, err := w.job.Copy(w.ctx, []byte("a"), []byte("b"))
		assert.NoError(w, err)
		release()
		w.flush()
		assert.Equal(w, "later", string(w.bucket.Contents("b")))
	})
}

func TestAwaitingACopyNeedsTheRightToWriteBack(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		w := servertest.StartWritableWithConfig(t, 1, 0, func(cfg *server.Config) {
			cfg.Stores = append(cfg.Stores, new(s3test.Memory).Store("lab", nil))
		})
		_, err := w.Admin.CreateNamespace(w.Ctx, admin.NamespaceSpec{Name: "lab", Origin: servertest.BucketURL})
		require.NoError(t, err)
		token, _ := w.Grant("lab") // covers only tags and evictions, because the namespace is not writable
		_, err = kvdv1.NewServerCopyClient(w.Conns[0]).Await(
			servertest.WithToken(w.Ctx, token),
			&kvdv1.ServerCopyRequest{NamespaceId: w.Nodes[0].Cluster.Namespaces.ByName("lab").GetId(), Version: 1})
		require.Equal(t, kvdv1.ErrorDetail_REASON_DENIED, rpcerr.ReasonOf(err), "%v", err)
	})
}

// A mount's client caches listings, but the steps of a rename trust the rename's own listing.
func TestRenameOfADirectoryDisregardsCachedListings(t *testing.T) {
	withWaves(t, func(w *waveFixture) {
		w.put("step/file")
		w.flush()
		mount := w.job.CacheListings(time.Minute)
		for _, err := range mount.List(w.ctx, []byte("step/")) {
			require.NoError(w, err)
		}
		w.bucket.Put("step/file", []byte("theirs"))
		_, err := mount.RenameTree(w.ctx, mount, core.Tree{Source: "step/", Target: "best/"}, core.TreeOptions{})
		require.NoError(w, err)
		w.flush()
		assert.Equal(w, "theirs", string(w.bucket.Contents("best/file")))
		assert.Empty(w, w.bucket.Keys("step/"))
	})
}
