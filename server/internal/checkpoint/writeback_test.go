package checkpoint_test

import (
	"context"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/dirstore"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func requireOrigin(w *servertest.WritableFixture, want map[string][]byte) {
	got := 0
	require.NoError(w.T, fs.WalkDir(os.DirFS(w.Dir), ".", func(path string, d fs.DirEntry, err error) error {
		if path == origin.MarkDir {
			return fs.SkipDir
		}
		if err != nil || d.IsDir() {
			return err
		}
		data, err := os.ReadFile(filepath.Join(w.Dir, path))
		require.Contains(w.T, want, path)
		require.True(w.T, string(want[path]) == string(data), "%s has other contents in the origin", path)
		got++
		return err
	}))
	require.Len(w.T, want, got)
}

// This test runs in real time, so that its reads are one-sided.
func TestWriteBack(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	w := servertest.StartWritable(t, 3, 0)
	require.True(t, w.Runs.WritesBack())
	large := servertest.RandomValue(17 << 20)
	w.Store("step-1/model.tmp", large)
	_, err := w.Runs.Rename(w.Ctx, []byte("step-1/model.tmp"), []byte("step-1/model"))
	require.NoError(t, err)
	blob, err := w.Runs.CreateMultipart(w.Ctx, []byte("step-1/parts"))
	require.NoError(t, err)
	part, err := blob.PutPart(w.Ctx, 1, []byte("part"))
	require.NoError(t, err)
	open, err := w.Runs.ListMultiparts(w.Ctx, []byte("step-1/"))
	require.NoError(t, err)
	require.Equal(t, "step-1/parts", string(open[0].Key))
	_, err = w.Runs.Multipart([]byte("step-1/parts"), blob.ID()).Complete(w.Ctx, []kvd.Part{part})
	require.NoError(t, err)
	w.Store("empty/", nil)
	w.Store("latest", []byte("1"))
	w.Flush()
	requireOrigin(w, map[string][]byte{"step-1/model": large, "step-1/parts": []byte("part"), "latest": []byte("1")})
	require.EqualValues(t, 3+1, w.Parts.Load(), "the model has three parts, and the rename sent none")
	require.Equal(t, []string{"empty/", "latest", "step-1/model", "step-1/parts"}, w.Names(""))

	// Eviction changes where a value is read from, and nothing else. A listing changes nothing.
	w.RequireValue("latest", []byte("1"))
	before := w.Stat("latest")
	require.False(t, before.Dirty)
	reader, err := w.Runs.Open(w.Ctx, []byte("step-1/model"))
	require.NoError(t, err)
	defer reader.Close()
	_, err = w.Admin.UpdateNamespace(w.Ctx, "runs", admin.NamespaceUpdate{DirtyLimit: new(uint64(1 << 20))})
	require.NoError(t, err)
	w.Store("pushes-out", large[:2<<20])
	servertest.Within(t, 20*time.Second, "eviction", func() bool {
		m, _ := w.Record("latest")
		return m.Cached()
	})
	_, err = w.Runs.Listing(w.Ctx, nil)
	require.NoError(t, err)
	after := w.Stat("latest")
	after.Digest = before.Digest
	require.Equal(t, before, after)
	w.RequireValue("latest", []byte("1"))
	w.RequireValue("step-1/model", large)
	read, err := io.ReadAll(reader)
	require.NoError(t, err)
	require.True(t, string(large) == string(read))

	w.Store("latest", []byte("22"), core.IfVersion(before.Version))
	w.Remove("step-1/model", "step-1/parts", "pushes-out", "empty/")
	w.Flush()
	requireOrigin(w, map[string][]byte{"latest": []byte("22")})
}

func TestWritesOverlayTheOrigin(t *testing.T) {
	for _, listed := range []bool{false, true} {
		servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
			for _, key := range []string{"gone/a", "gone/deep/b", "half/a", "half/b", "kept", "replaced"} {
				w.WriteFile(key, 10)
			}
			revision := ""
			if listed {
				listing, err := w.Runs.Listing(w.Ctx, nil)
				require.NoError(t, err)
				revision = listing.Revision()
			}
			w.Refusal.Store(&origin.ErrUnavailable)
			_, err := w.Runs.Put(w.Ctx, []byte("replaced"), nil, core.IfAbsent())
			require.ErrorIs(t, err, kvd.ErrConflict)
			w.Store("replaced", []byte("new"), core.IfVersion(w.Stat("replaced").Version))
			w.Store("new/a", []byte("a"), core.IfAbsent())
			w.Remove("gone/a", "gone/deep/b", "half/a")
			_, err = w.Runs.Delete(w.Ctx, []byte("never"))
			require.ErrorIs(t, err, kvd.ErrNotFound)
			_, err = w.Runs.Append(w.Ctx, []byte("half/b"), []byte("+"))
			require.NoError(t, err)

			require.True(t, w.Stat("replaced").Dirty)
			require.Equal(t, []string{"half/b*", "kept", "new/a*", "replaced*"}, w.Names(""))
			require.Equal(t, []string{"half/", "kept", "new/", "replaced*"}, w.Names("", core.Delimiter([]byte("/"))))
			require.Equal(t, []string{"half/b*"}, w.Names("", core.Limit(1)))
			require.Equal(t, []string{"replaced*"}, w.Names("", core.StartAfter([]byte("new/a"))))
			results := w.Runs.GetMany(w.Ctx, core.Items([]byte("replaced"), []byte("gone/a"), []byte("kept"), nil),
				make([]byte, 13))
			require.Equal(t, "new", string(results[0].Value.Data))
			require.ErrorIs(t, results[1].Err, kvd.ErrNotFound)
			require.Equal(t, servertest.RandomValue(10), results[2].Value.Data)
			require.ErrorIs(t, results[3].Err, kvd.ErrInvalid)
			if listed {
				view, err := w.Runs.At(w.Ctx, revision)
				require.NoError(t, err)
				_, err = view.Get(w.Ctx, []byte("gone/a"))
				require.NoError(t, err)
				_, err = view.Put(w.Ctx, []byte("k"), nil)
				require.ErrorIs(t, err, kvd.ErrInvalid)
			}

			w.Refusal.Store(nil)
			w.Flush()
			w.Remove("kept")
			w.Flush()
			requireOrigin(w, map[string][]byte{
				"half/b": append(servertest.RandomValue(10), '+'), "new/a": []byte("a"), "replaced": []byte("new"),
			})

			// Outside changes to clean keys show.
			w.WriteFile("replaced", 20)
			w.WriteFile("gone/a", 30)
			w.RequireValue("replaced", servertest.RandomValue(20))
			require.Equal(t, []string{"gone/a", "half/b", "new/a", "replaced"}, w.Names(""))
			_, found := w.Record("new/a")
			require.True(t, found, "a value that the listing confirms stays replicated")
			w.Store("replaced", []byte("again"))
			w.Flush()
		})
	}
}

// hidingDriver omits the keys under "p/" from listings, as MinIO does if p is an object.
type hidingDriver struct{ origin.Driver }

func (d hidingDriver) List(ctx context.Context, q origin.Query) (origin.Page, error) {
	page, err := d.Driver.List(ctx, q)
	page.Objects = slices.DeleteFunc(page.Objects, func(o origin.Object) bool { return strings.HasPrefix(o.Key, "p/") })
	return page, err
}

func TestListingCannotHideAWrite(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		w := servertest.StartWritable(t, 1, 0, func(s *origin.Store) {
			open := s.Open
			s.Open = func(path string) (origin.Driver, error) {
				d, err := open(path)
				return hidingDriver{d}, err
			}
		})
		for _, key := range []string{"kept", "p/deleted", "p/hidden"} {
			w.Store(key, []byte(key))
		}
		w.Flush()
		require.NoError(t, os.Remove(filepath.Join(w.Dir, "p/deleted")))
		listing, err := w.Runs.Listing(w.Ctx, nil)
		require.NoError(t, err)
		view, err := w.Runs.At(w.Ctx, listing.Revision())
		require.NoError(t, err)
		_, err = view.Get(w.Ctx, []byte("p/hidden"))
		require.ErrorIs(t, err, kvd.ErrNotFound, "a revision has only what the origin lists")
		w.RequireValue("p/hidden", []byte("p/hidden"))
		require.Equal(t, []string{"kept", "p/hidden"}, w.Names(""))
	})
}

func TestManyWriteBackKeys(t *testing.T) {
	servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
		w.Refusal.Store(&origin.ErrDenied)
		w.Store("blocker", nil)
		var entries []kvd.Entry
		want := []string{"blocker*"}
		for i := range 1100 {
			key := fmt.Sprintf("k/%04d", i)
			entries = append(entries, kvd.Entry{Key: []byte(key)})
			want = append(want, key+"*")
			if i%333 == 0 {
				want = append(want, string(w.WriteFile(key+"-theirs", 1)))
			}
		}
		for _, r := range w.Runs.PutMany(w.Ctx, entries) {
			require.NoError(t, r.Err)
		}
		require.Equal(t, want, w.Names(""))
		require.Equal(t, want[1:], w.Names("k/", core.Delimiter([]byte("/"))))
	})
}

func TestInvalidWritesToAnOrigin(t *testing.T) {
	servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
		for _, key := range []string{"../up", "a//b", "/", "marker/", strings.Repeat("k", 2000), origin.UploadDir + "/k"} {
			_, err := w.Runs.Put(w.Ctx, []byte(key), []byte("x"))
			require.ErrorIs(t, err, kvd.ErrInvalid, key)
		}
		_, err := w.Runs.Put(w.Ctx, []byte("k"), nil, core.TTL(time.Hour))
		require.ErrorIs(t, err, kvd.ErrInvalid)
		_, err = w.Dial("default").Put(w.Ctx, layout.WriteBackKey(1, []byte("k")), nil)
		require.ErrorIs(t, err, kvd.ErrInvalid)
		_, err = w.Admin.CreateNamespace(w.Ctx, admin.NamespaceSpec{Name: "other", Writable: true})
		require.ErrorIs(t, err, kvd.ErrInvalid)
		w.Refusal.Store(&origin.ErrDenied)
		require.NoError(t, w.Admin.ForceDropNamespace(w.Ctx, "runs"))
		_, err = w.Admin.CreateNamespace(w.Ctx, admin.NamespaceSpec{Origin: "s3://writable", Writable: true})
		require.ErrorIs(t, err, kvd.ErrOriginDenied)
	})
}

func TestBlockedUploadsLoseNothing(t *testing.T) {
	servertest.WithWritable(t, 3, 1<<20, func(t *testing.T, w *servertest.WritableFixture) {
		value := servertest.RandomValue(600 << 10)
		w.Store("done/k", nil)
		w.Flush()
		w.Refusal.Store(&origin.ErrUnavailable)
		w.Store("a", value)
		w.Store("b", value)
		_, err := w.Runs.Put(w.Ctx, []byte("c"), value)
		require.ErrorIs(t, err, kvd.ErrDirtyLimit)
		require.ErrorContains(t, err, "s3://writable/")
		_, err = w.Runs.Put(w.Ctx, []byte("c"), servertest.RandomValue(2<<20))
		require.ErrorIs(t, err, kvd.ErrDirtyLimit)
		require.NoError(t, w.Runs.Flush(w.Ctx, []byte("done/"), nil))
		brief, cancel := context.WithTimeout(w.Ctx, 10*time.Second)
		defer cancel()
		require.ErrorIs(t, w.Runs.Flush(brief, nil, nil), kvd.ErrOriginUnavailable)

		for cause, want := range map[error]error{
			origin.ErrDenied: kvd.ErrOriginDenied, origin.ErrFull: kvd.ErrOriginFull,
		} {
			w.Refusal.Store(&cause)
			require.ErrorIs(t, w.Runs.Flush(w.Ctx, nil, nil), want)
		}
		require.ErrorIs(t, w.Admin.DropNamespace(w.Ctx, "runs"), kvd.ErrConflict)
		backlogs, err := w.Admin.Backlogs(w.Ctx)
		require.NoError(t, err)
		require.EqualValues(t, 2*len(value), backlogs["runs"].Bytes)
		require.Equal(t, "a", backlogs["runs"].BlockedKey)
		leader := w.LeaderOf(w.Runs.ShardOf([]byte("a")))

		// The next leader continues, and a write that waits at the limit succeeds then.
		w.StopNode(leader)
		w.Refusal.Store(nil)
		w.Store("c", value)
		w.Flush()
		requireOrigin(w, map[string][]byte{"done/k": nil, "a": value, "b": value, "c": value})

		require.NoError(t, w.StartNode(leader))
		w.Refusal.Store(&origin.ErrDenied)
		w.Store("lost", servertest.RandomValue(2<<20))
		id := w.Nodes[0].Cluster.Namespaces.ByName("runs").GetId()
		require.NoError(t, w.Admin.ForceDropNamespace(w.Ctx, "runs"))
		servertest.Within(t, 3*time.Minute, "the queue and its pieces to be deleted", func() bool {
			return !slices.ContainsFunc(w.Nodes[leader].Store.Replicas.All(), func(r *replica.Replica) bool {
				return r.Usage(id) != fsm.Usage{}
			})
		})
	})
}

func TestOutsideChangesBlockConditionalWrites(t *testing.T) {
	servertest.WithWritable(t, 3, 0, func(t *testing.T, w *servertest.WritableFixture) {
		w.Refusal.Store(&origin.ErrUnavailable)
		for _, key := range []string{"ours", "theirs"} {
			w.WriteFile(key, 10)
			w.RequireValue(key, servertest.RandomValue(10))
			seen := w.Stat(key).Version
			w.Store(key, []byte("written"), core.IfVersion(seen))
			w.WriteFile(key, 20) // before the upload
		}
		w.Refusal.Store(nil)
		w.Store("marker", nil)
		require.ErrorIs(t, w.Runs.Flush(w.Ctx, nil, nil), kvd.ErrOriginConflict)
		_, err := w.Runs.Listing(w.Ctx, nil)
		require.ErrorIs(t, err, kvd.ErrOriginConflict)
		w.RequireValue("ours", []byte("written"))

		require.ErrorIs(t, w.Runs.Resolve(w.Ctx, []byte("clean"), core.Discard), kvd.ErrNotFound)
		require.NoError(t, w.Runs.Resolve(w.Ctx, []byte("ours"), core.Overwrite))
		require.ErrorIs(t, w.Runs.Flush(w.Ctx, nil, nil), kvd.ErrOriginConflict)
		require.NoError(t, w.Runs.Resolve(w.Ctx, []byte("theirs"), core.Discard))
		w.Flush()
		w.RequireValue("theirs", servertest.RandomValue(20))

		w.Store("ours/below-a-file", nil)
		require.ErrorIs(t, w.Runs.Flush(w.Ctx, nil, nil), kvd.ErrOriginConflict)
		require.NoError(t, w.Runs.Resolve(w.Ctx, []byte("ours/below-a-file"), core.Discard))
		w.Flush()
		requireOrigin(w, map[string][]byte{"ours": []byte("written"), "theirs": servertest.RandomValue(20), "marker": nil})
	})
}

// A write that is acknowledged after the flushes is reported by the nodes that leave no quorum.
func TestLeaveReportsStrandedWrites(t *testing.T) {
	servertest.WithWritable(t, 3, 0, func(t *testing.T, w *servertest.WritableFixture) {
		w.Refusal.Store(&origin.ErrUnavailable)
		w.Store("late", []byte("weights"))
		time.Sleep(time.Second) // for the followers to apply it
		require.Empty(t, w.Nodes[0].Leave(w.Ctx))
		for _, n := range w.Nodes[1:] {
			stranded := n.Leave(w.Ctx)
			require.Len(t, stranded, 1)
			require.EqualValues(t, 1, stranded[0].GetChanges())
		}
	})
}

func TestOrdinaryOutsideChangesNeedNoOperator(t *testing.T) {
	servertest.WithWritable(t, 3, 0, func(t *testing.T, w *servertest.WritableFixture) {
		for _, key := range []string{"replaced", "renamed", "expired", "log"} {
			w.Store(key, []byte("first"))
		}
		w.Flush()
		w.WriteFile("replaced", 10)
		w.WriteFile("renamed", 10)
		require.NoError(t, os.Remove(filepath.Join(w.Dir, "expired")))
		require.NoError(t, os.Remove(filepath.Join(w.Dir, "log")))

		w.Store("replaced", []byte("second"))
		w.Store("expired", []byte("second"))
		_, err := w.Runs.Append(w.Ctx, []byte("log"), []byte(" second"))
		require.NoError(t, err)
		_, err = w.Runs.Rename(w.Ctx, []byte("renamed"), []byte("moved"))
		require.NoError(t, err)
		w.Flush()
		requireOrigin(w, map[string][]byte{
			"replaced": []byte("second"),
			"expired":  []byte("second"),
			"log":      []byte(" second"),
			"moved":    servertest.RandomValue(10),
		})
		b, err := w.Runs.Backlog(w.Ctx)
		require.NoError(t, err)
		require.EqualValues(t, 1, b.Replaced)
		require.Equal(t, "replaced", b.LastReplaced)
	})
}

func TestSharedBytesAreDirtyOnce(t *testing.T) {
	const size = 3 << 20
	servertest.WithWritable(t, 1, 2*size, func(t *testing.T, w *servertest.WritableFixture) {
		w.Refusal.Store(&origin.ErrUnavailable)
		log := servertest.RandomValue(size)
		w.Store("0", log)
		for i := range 10 {
			_, err := w.Runs.Append(w.Ctx, fmt.Append(nil, i), []byte("line"))
			require.NoError(t, err)
			log = append(log, "line"...)
			_, err = w.Runs.Rename(w.Ctx, fmt.Append(nil, i), fmt.Append(nil, i+1))
			require.NoError(t, err)
		}
		b, err := w.Runs.Backlog(w.Ctx)
		require.NoError(t, err)
		require.InEpsilon(t, size, b.Bytes, 0.01)
		w.Refusal.Store(nil)
		w.Flush()
		requireOrigin(w, map[string][]byte{"10": log})
	})
}

func TestLeaderThatCannotWriteHandsOver(t *testing.T) {
	testutil.Slow(t)
	servertest.WithWritable(t, 3, 0, func(t *testing.T, w *servertest.WritableFixture) {
		w.Broken[w.LeaderOf(w.Runs.ShardOf([]byte("k")))].Store(true)
		w.Store("k", []byte("value"))
		require.ErrorIs(t, w.Runs.Flush(w.Ctx, nil, nil), kvd.ErrOriginDenied)
		servertest.Within(t, time.Minute, "another node to upload", func() bool { return !w.Stat("k").Dirty })
		requireOrigin(w, map[string][]byte{"k": []byte("value")})
	})
}

func TestUploadsNeedTheMark(t *testing.T) {
	servertest.WithWritable(t, 3, 0, func(t *testing.T, w *servertest.WritableFixture) {
		marks, err := filepath.Glob(filepath.Join(w.Dir, origin.MarkDir, "*"))
		require.NoError(t, err)
		require.Len(t, marks, 1)
		require.NoError(t, os.Remove(marks[0]))
		time.Sleep(10 * time.Second) // the nodes have just seen it
		w.Store("k", []byte("value"))
		require.ErrorContains(t, w.Runs.Flush(w.Ctx, nil, nil), filepath.Base(marks[0]))
		requireOrigin(w, nil)
		require.NoError(t, os.WriteFile(marks[0], nil, 0o600))
		w.Flush()
		requireOrigin(w, map[string][]byte{"k": []byte("value")})
	})
}

func TestRotationLeavesNoTombstones(t *testing.T) {
	testutil.Slow(t)
	servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
		var entries []kvd.Entry
		var keys [][]byte
		for i := range 1000 {
			keys = append(keys, fmt.Appendf(nil, "step-%d/", i))
			entries = append(entries, kvd.Entry{Key: keys[i]})
		}
		for _, r := range slices.Concat(w.Runs.PutMany(w.Ctx, entries), w.Runs.DeleteMany(w.Ctx, keys)) {
			require.NoError(t, r.Err)
		}
		old := string(w.WriteFile("old", 10))
		w.Remove(old) // its owner has cached the description now
		w.Flush()
		time.Sleep(70 * time.Second)
		for _, key := range []string{"step-0/", old} {
			_, found := w.Record(key)
			require.False(t, found)
			_, err := w.Runs.Stat(w.Ctx, []byte(key))
			require.ErrorIs(t, err, kvd.ErrNotFound)
		}
	})
}

func TestBackupOmitsWriteBackKeys(t *testing.T) {
	servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
		w.Store("small", []byte("x"))
		w.Store("large", servertest.RandomValue(2<<20))
		w.Flush()
		_, err := w.Runs.Listing(w.Ctx, nil)
		require.NoError(t, err)
		backup := kvdv1.NewBackupClient(w.Conns[0])
		var keys int
		for shard := range uint32(servertest.CacheShards) {
			export, err := backup.OpenExport(servertest.WithToken(w.Ctx, servertest.RootToken),
				&kvdv1.OpenExportRequest{Shard: shard + 1})
			require.NoError(t, err)
			page, err := backup.ReadExport(servertest.WithToken(w.Ctx, servertest.RootToken),
				&kvdv1.ReadExportRequest{ExportId: export.GetExportId()})
			require.NoError(t, err)
			require.Len(t, page.GetItems(), int(export.GetShard().GetKeys()))
			keys += len(page.GetItems())
		}
		require.Equal(t, 3, keys, "the catalog, its head and one index")
	})
}

func TestListingOmitsDirectoriesThatAnUploadLeavesEmpty(t *testing.T) {
	servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
		release := w.HoldUploads()
		w.Store("run/deleted/model", nil)
		w.Store("run/nested/shards/0", nil)
		w.Store("run/saved/model", nil)
		w.Remove("run/deleted/model", "run/nested/shards/0")
		// The uploads have made the first three directories, and another program the last.
		for _, name := range []string{"deleted", "nested", "saved", "theirs"} {
			require.NoError(t, os.MkdirAll(filepath.Join(w.Dir, "run", name), 0o700))
		}
		require.Equal(t, []string{"run/saved/model*", "run/theirs/"}, w.Names("run/"))
		require.Equal(t, []string{"run/saved/", "run/theirs/"}, w.Names("run/", core.Delimiter([]byte("/"))))

		release()
		require.Equal(t, []string{"run/saved/model", "run/theirs/"}, w.Names("run/"))
	})
}

func TestWrittenMarkerOutlastsItsFiles(t *testing.T) {
	servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
		// An earlier cluster has written the marker, so only the origin knows of it.
		dir, err := dirstore.New(w.Dir).Open("")
		require.NoError(t, err)
		_, err = dir.Put(w.Ctx, origin.Write{Key: "run/"}, nil)
		require.NoError(t, err)

		w.Store("run/model", nil)
		w.Remove("run/model")
		w.Flush()
		require.Equal(t, []string{"run/"}, w.Names("run/"))
	})
}

func TestEvictKeepsOnlyDirtyValues(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		w := servertest.StartWritableWithConfig(t, 1, 0, func(*server.Config) {})
		w.Store("clean", []byte("uploaded"))
		w.Flush()
		release := w.HoldUploads()
		defer release()
		w.Store("dirty", []byte("waiting"))
		require.NotZero(t, queueUsage(w).CleanBytes)
		_, err := w.Admin.Evict(w.Ctx, "runs", admin.EvictOptions{})
		require.NoError(t, err)
		require.Zero(t, queueUsage(w).CleanBytes)
		w.RequireValue("dirty", []byte("waiting"))
	})
}
