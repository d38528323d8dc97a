package server

import (
	"context"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/testutil"
)

// refusingDriver fails the requests that change an origin while an error is set.
type refusingDriver struct {
	origin.Driver
	refusal *atomic.Pointer[error]
	parts   *atomic.Int64
	broken  *atomic.Bool // on this node only
}

func (d refusingDriver) refuse() error {
	if d.broken.Load() {
		return origin.ErrDenied
	}
	if err := d.refusal.Load(); err != nil {
		return origin.Answered(*err)
	}
	return nil
}

func (d refusingDriver) Put(ctx context.Context, w origin.Write, data *origin.Payload) (string, error) {
	if err := d.refuse(); err != nil {
		return "", err
	}
	return d.Driver.Put(ctx, w, data)
}

func (d refusingDriver) PutPart(
	ctx context.Context, u origin.Upload, p origin.Part, data *origin.Payload,
) (string, error) {
	if err := d.refuse(); err != nil {
		return "", err
	}
	d.parts.Add(1)
	return d.Driver.PutPart(ctx, u, p, data)
}

func (d refusingDriver) CopyPart(
	ctx context.Context, u origin.Upload, p origin.Part, source origin.Range,
) (string, error) {
	if err := d.refuse(); err != nil {
		return "", err
	}
	return d.Driver.CopyPart(ctx, u, p, source)
}

// writableFixture adds the namespace "runs", which writes back to the directory of a cacheFixture.
// Its cluster requires tokens, so nodes must authenticate what they ask of each other.
type writableFixture struct {
	*cacheFixture
	runs    *core.Client
	refusal atomic.Pointer[error]
	parts   atomic.Int64
	broken  [12]atomic.Bool // by node
}

// writableRoot is the root token of a writableFixture, which its SDK clients hold.
var writableRoot = tokenOf("root", "writable")

func newWritableFixture(t *testing.T, nodes int, dirtyLimit uint64, change ...func(*origin.Store)) *writableFixture {
	return startWritable(t, nodes, dirtyLimit, func(cfg *Config) {
		for _, f := range change {
			f(&cfg.Stores[len(cfg.Stores)-1])
		}
	})
}

// startWritable is like newWritableFixture, but can change all of a node's configuration.
func startWritable(t *testing.T, nodes int, dirtyLimit uint64, change func(*Config)) *writableFixture {
	w := &writableFixture{}
	auth := AuthConfig{
		Mode:           AuthTokens,
		RootTokenFile:  secretFile(t, writableRoot),
		PeerSecretFile: secretFile(t, peerSecret),
		AllowPlaintext: true,
	}
	w.cacheFixture = newCacheFixture(t, nodes, func(cfg *Config) {
		cfg.Auth = auth
		broken := &w.broken[max(founderID(cfg), 1)-1]
		cfg.Stores = append(cfg.Stores, origin.Store{URL: "s3://writable/", Open: func(path string) (origin.Driver, error) {
			dir, err := origin.DirStore(w.dir).Open(path)
			return refusingDriver{dir, &w.refusal, &w.parts, broken}, err
		}})
		change(cfg)
	})
	_, err := w.admin.CreateNamespace(w.ctx,
		admin.NamespaceSpec{Name: "runs", Origin: "s3://writable", Writable: true, DirtyLimit: dirtyLimit})
	require.NoError(t, err)
	w.runs = w.dial("runs")
	return w
}

func withWritable(t *testing.T, nodes int, dirtyLimit uint64, f func(*testing.T, *writableFixture)) {
	virtual(t, func(t *testing.T) { f(t, newWritableFixture(t, nodes, dirtyLimit)) })
}

func (w *writableFixture) store(key string, value []byte, opts ...core.WriteOption) uint64 {
	version, err := w.runs.Put(w.ctx, []byte(key), value, opts...)
	require.NoError(w.t, err)
	return version
}

func (w *writableFixture) remove(keys ...string) {
	for _, key := range keys {
		_, err := w.runs.Delete(w.ctx, []byte(key))
		require.NoError(w.t, err)
	}
}

func (w *writableFixture) flush() { require.NoError(w.t, w.runs.Flush(w.ctx, nil, nil)) }

func (w *writableFixture) requireValue(key string, want []byte) {
	v, err := w.runs.Get(w.ctx, []byte(key))
	require.NoError(w.t, err)
	require.True(w.t, string(want) == string(v.Data), "%s has other contents", key)
}

func (w *writableFixture) info(key string) kvd.Info {
	info, err := w.runs.Stat(w.ctx, []byte(key))
	require.NoError(w.t, err)
	return info
}

// names lists the namespace. Dirty keys end in an asterisk.
func (w *writableFixture) names(prefix string, opts ...core.ListOption) (names []string) {
	for item, err := range w.runs.List(w.ctx, []byte(prefix), append(opts, core.KeysOnly())...) {
		require.NoError(w.t, err)
		name := string(item.Key)
		if item.Dirty {
			name += "*"
		}
		names = append(names, name)
	}
	return names
}

func (w *writableFixture) requireOrigin(want map[string][]byte) {
	got := 0
	require.NoError(w.t, fs.WalkDir(os.DirFS(w.dir), ".", func(path string, d fs.DirEntry, err error) error {
		if path == origin.MarkDir {
			return fs.SkipDir
		}
		if err != nil || d.IsDir() {
			return err
		}
		data, err := os.ReadFile(filepath.Join(w.dir, path))
		require.Contains(w.t, want, path)
		require.True(w.t, string(want[path]) == string(data), "%s has other contents in the origin", path)
		got++
		return err
	}))
	require.Len(w.t, want, got)
}

// record returns the manifest under a write-back key, and whether the key has a record at all.
func (w *writableFixture) record(key string) (m layout.Manifest, found bool) {
	ns := w.nodes[0].cluster.Namespaces.ByName("runs")
	stored := layout.WriteBackKey(ns.GetId(), []byte(key))
	resp, err := w.nodes[w.leaderOf(w.shardOf(stored))].store.KV.ReadRecord(w.ctx,
		&kvdv1.GetRequest{NamespaceId: ns.GetId(), Key: stored})
	require.NoError(w.t, err)
	m, _ = layout.DecodeManifest(resp.GetManifest())
	return m, resp.GetFound()
}

// This test runs in real time, so that its reads are one-sided.
func TestWriteBack(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	w := newWritableFixture(t, 3, 0)
	require.True(t, w.runs.WritesBack())
	large := randomValue(17 << 20)
	w.store("step-1/model.tmp", large)
	_, err := w.runs.Rename(w.ctx, []byte("step-1/model.tmp"), []byte("step-1/model"))
	require.NoError(t, err)
	blob, err := w.runs.CreateMultipart(w.ctx, []byte("step-1/parts"))
	require.NoError(t, err)
	part, err := blob.PutPart(w.ctx, 1, []byte("part"))
	require.NoError(t, err)
	open, err := w.runs.ListMultiparts(w.ctx, []byte("step-1/"))
	require.NoError(t, err)
	require.Equal(t, "step-1/parts", string(open[0].Key))
	_, err = w.runs.Multipart([]byte("step-1/parts"), blob.ID()).Complete(w.ctx, []kvd.Part{part})
	require.NoError(t, err)
	w.store("empty/", nil)
	w.store("latest", []byte("1"))
	w.flush()
	w.requireOrigin(map[string][]byte{"step-1/model": large, "step-1/parts": []byte("part"), "latest": []byte("1")})
	require.EqualValues(t, 3+1, w.parts.Load(), "the model has three parts, and the rename sent none")
	require.Equal(t, []string{"empty/", "latest", "step-1/model", "step-1/parts"}, w.names(""))

	// Eviction changes where a value is read from, and nothing else. A listing changes nothing.
	w.requireValue("latest", []byte("1"))
	before := w.info("latest")
	require.False(t, before.Dirty)
	reader, err := w.runs.Open(w.ctx, []byte("step-1/model"))
	require.NoError(t, err)
	defer reader.Close()
	_, err = w.admin.UpdateNamespace(w.ctx, "runs", admin.NamespaceUpdate{DirtyLimit: new(uint64(1 << 20))})
	require.NoError(t, err)
	w.store("pushes-out", large[:2<<20])
	within(t, 20*time.Second, "eviction", func() bool {
		m, _ := w.record("latest")
		return m.Cached()
	})
	_, err = w.runs.Listing(w.ctx, nil)
	require.NoError(t, err)
	after := w.info("latest")
	after.Digest = before.Digest
	require.Equal(t, before, after)
	w.requireValue("latest", []byte("1"))
	w.requireValue("step-1/model", large)
	read, err := io.ReadAll(reader)
	require.NoError(t, err)
	require.True(t, string(large) == string(read))

	w.store("latest", []byte("22"), core.IfVersion(before.Version))
	w.remove("step-1/model", "step-1/parts", "pushes-out", "empty/")
	w.flush()
	w.requireOrigin(map[string][]byte{"latest": []byte("22")})
}

func TestWritesOverlayTheOrigin(t *testing.T) {
	for _, listed := range []bool{false, true} {
		withWritable(t, 1, 0, func(t *testing.T, w *writableFixture) {
			for _, key := range []string{"gone/a", "gone/deep/b", "half/a", "half/b", "kept", "replaced"} {
				w.write(key, 10)
			}
			revision := ""
			if listed {
				listing, err := w.runs.Listing(w.ctx, nil)
				require.NoError(t, err)
				revision = listing.Revision()
			}
			w.refusal.Store(&origin.ErrUnavailable)
			_, err := w.runs.Put(w.ctx, []byte("replaced"), nil, core.IfAbsent())
			require.ErrorIs(t, err, kvd.ErrConflict)
			w.store("replaced", []byte("new"), core.IfVersion(w.info("replaced").Version))
			w.store("new/a", []byte("a"), core.IfAbsent())
			w.remove("gone/a", "gone/deep/b", "half/a")
			_, err = w.runs.Delete(w.ctx, []byte("never"))
			require.ErrorIs(t, err, kvd.ErrNotFound)
			_, err = w.runs.Append(w.ctx, []byte("half/b"), []byte("+"))
			require.NoError(t, err)

			require.True(t, w.info("replaced").Dirty)
			require.Equal(t, []string{"half/b*", "kept", "new/a*", "replaced*"}, w.names(""))
			require.Equal(t, []string{"half/", "kept", "new/", "replaced*"}, w.names("", core.Delimiter([]byte("/"))))
			require.Equal(t, []string{"half/b*"}, w.names("", core.Limit(1)))
			require.Equal(t, []string{"replaced*"}, w.names("", core.StartAfter([]byte("new/a"))))
			results := w.runs.GetMany(w.ctx, core.Items([]byte("replaced"), []byte("gone/a"), []byte("kept"), nil),
				make([]byte, 13))
			require.Equal(t, "new", string(results[0].Value.Data))
			require.ErrorIs(t, results[1].Err, kvd.ErrNotFound)
			require.Equal(t, randomValue(10), results[2].Value.Data)
			require.ErrorIs(t, results[3].Err, kvd.ErrInvalid)
			if listed {
				view, err := w.runs.At(w.ctx, revision)
				require.NoError(t, err)
				_, err = view.Get(w.ctx, []byte("gone/a"))
				require.NoError(t, err)
				_, err = view.Put(w.ctx, []byte("k"), nil)
				require.ErrorIs(t, err, kvd.ErrInvalid)
			}

			w.refusal.Store(nil)
			w.flush()
			w.remove("kept")
			w.flush()
			w.requireOrigin(map[string][]byte{
				"half/b": append(randomValue(10), '+'), "new/a": []byte("a"), "replaced": []byte("new"),
			})

			// Outside changes to clean keys show.
			w.write("replaced", 20)
			w.write("gone/a", 30)
			w.requireValue("replaced", randomValue(20))
			require.Equal(t, []string{"gone/a", "half/b", "new/a", "replaced"}, w.names(""))
			_, found := w.record("new/a")
			require.True(t, found, "a value that the listing confirms stays replicated")
			w.store("replaced", []byte("again"))
			w.flush()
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
	virtual(t, func(t *testing.T) {
		w := newWritableFixture(t, 1, 0, func(s *origin.Store) {
			open := s.Open
			s.Open = func(path string) (origin.Driver, error) {
				d, err := open(path)
				return hidingDriver{d}, err
			}
		})
		for _, key := range []string{"kept", "p/deleted", "p/hidden"} {
			w.store(key, []byte(key))
		}
		w.flush()
		require.NoError(t, os.Remove(filepath.Join(w.dir, "p/deleted")))
		listing, err := w.runs.Listing(w.ctx, nil)
		require.NoError(t, err)
		view, err := w.runs.At(w.ctx, listing.Revision())
		require.NoError(t, err)
		_, err = view.Get(w.ctx, []byte("p/hidden"))
		require.ErrorIs(t, err, kvd.ErrNotFound, "a revision has only what the origin lists")
		w.requireValue("p/hidden", []byte("p/hidden"))
		require.Equal(t, []string{"kept", "p/hidden"}, w.names(""))
	})
}

func TestManyWriteBackKeys(t *testing.T) {
	withWritable(t, 1, 0, func(t *testing.T, w *writableFixture) {
		w.refusal.Store(&origin.ErrDenied)
		w.store("blocker", nil)
		var entries []kvd.Entry
		want := []string{"blocker*"}
		for i := range 1100 {
			key := fmt.Sprintf("k/%04d", i)
			entries = append(entries, kvd.Entry{Key: []byte(key)})
			want = append(want, key+"*")
			if i%333 == 0 {
				want = append(want, string(w.write(key+"-theirs", 1)))
			}
		}
		for _, r := range w.runs.PutMany(w.ctx, entries) {
			require.NoError(t, r.Err)
		}
		require.Equal(t, want, w.names(""))
		require.Equal(t, want[1:], w.names("k/", core.Delimiter([]byte("/"))))
	})
}

func TestInvalidWritesToAnOrigin(t *testing.T) {
	withWritable(t, 1, 0, func(t *testing.T, w *writableFixture) {
		for _, key := range []string{"../up", "a//b", "/", "marker/", strings.Repeat("k", 2000), origin.UploadDir + "/k"} {
			_, err := w.runs.Put(w.ctx, []byte(key), []byte("x"))
			require.ErrorIs(t, err, kvd.ErrInvalid, key)
		}
		_, err := w.runs.Put(w.ctx, []byte("k"), nil, core.TTL(time.Hour))
		require.ErrorIs(t, err, kvd.ErrInvalid)
		_, err = w.dial("default").Put(w.ctx, layout.WriteBackKey(1, []byte("k")), nil)
		require.ErrorIs(t, err, kvd.ErrInvalid)
		_, err = w.admin.CreateNamespace(w.ctx, admin.NamespaceSpec{Name: "other", Writable: true})
		require.ErrorIs(t, err, kvd.ErrInvalid)
		w.refusal.Store(&origin.ErrDenied)
		require.NoError(t, w.admin.ForceDropNamespace(w.ctx, "runs"))
		_, err = w.admin.CreateNamespace(w.ctx, admin.NamespaceSpec{Origin: "s3://writable", Writable: true})
		require.ErrorIs(t, err, kvd.ErrOriginDenied)
	})
}

func TestBlockedUploadsLoseNothing(t *testing.T) {
	withWritable(t, 3, 1<<20, func(t *testing.T, w *writableFixture) {
		value := randomValue(600 << 10)
		w.store("done/k", nil)
		w.flush()
		w.refusal.Store(&origin.ErrUnavailable)
		w.store("a", value)
		w.store("b", value)
		_, err := w.runs.Put(w.ctx, []byte("c"), value)
		require.ErrorIs(t, err, kvd.ErrDirtyLimit)
		require.ErrorContains(t, err, "s3://writable/")
		_, err = w.runs.Put(w.ctx, []byte("c"), randomValue(2<<20))
		require.ErrorIs(t, err, kvd.ErrDirtyLimit)
		require.NoError(t, w.runs.Flush(w.ctx, []byte("done/"), nil))
		brief, cancel := context.WithTimeout(w.ctx, 10*time.Second)
		defer cancel()
		require.ErrorIs(t, w.runs.Flush(brief, nil, nil), kvd.ErrOriginUnavailable)

		for cause, want := range map[error]error{
			origin.ErrDenied: kvd.ErrOriginDenied, origin.ErrFull: kvd.ErrOriginFull,
		} {
			w.refusal.Store(&cause)
			require.ErrorIs(t, w.runs.Flush(w.ctx, nil, nil), want)
		}
		require.ErrorIs(t, w.admin.DropNamespace(w.ctx, "runs"), kvd.ErrConflict)
		backlogs, err := w.admin.Backlogs(w.ctx)
		require.NoError(t, err)
		require.EqualValues(t, 2*len(value), backlogs["runs"].Bytes)
		require.Equal(t, "a", backlogs["runs"].BlockedKey)
		leader := w.leaderOf(w.runs.ShardOf([]byte("a")))

		// The next leader continues, and a write that waits at the limit succeeds then.
		w.stopNode(leader)
		w.refusal.Store(nil)
		w.store("c", value)
		w.flush()
		w.requireOrigin(map[string][]byte{"done/k": nil, "a": value, "b": value, "c": value})

		require.NoError(t, w.start(leader))
		w.refusal.Store(&origin.ErrDenied)
		w.store("lost", randomValue(2<<20))
		id := w.nodes[0].cluster.Namespaces.ByName("runs").GetId()
		require.NoError(t, w.admin.ForceDropNamespace(w.ctx, "runs"))
		within(t, 3*time.Minute, "the queue and its pieces to be deleted", func() bool {
			return !slices.ContainsFunc(w.nodes[leader].store.Replicas.All(), func(r *replica.Replica) bool {
				return r.Usage(id) != fsm.Usage{}
			})
		})
	})
}

func TestOutsideChangesBlockConditionalWrites(t *testing.T) {
	withWritable(t, 3, 0, func(t *testing.T, w *writableFixture) {
		w.refusal.Store(&origin.ErrUnavailable)
		for _, key := range []string{"ours", "theirs"} {
			w.write(key, 10)
			w.requireValue(key, randomValue(10))
			seen := w.info(key).Version
			w.store(key, []byte("written"), core.IfVersion(seen))
			w.write(key, 20) // before the upload
		}
		w.refusal.Store(nil)
		w.store("marker", nil)
		require.ErrorIs(t, w.runs.Flush(w.ctx, nil, nil), kvd.ErrOriginConflict)
		_, err := w.runs.Listing(w.ctx, nil)
		require.ErrorIs(t, err, kvd.ErrOriginConflict)
		w.requireValue("ours", []byte("written"))

		require.ErrorIs(t, w.runs.Resolve(w.ctx, []byte("clean"), core.Discard), kvd.ErrNotFound)
		require.NoError(t, w.runs.Resolve(w.ctx, []byte("ours"), core.Overwrite))
		require.ErrorIs(t, w.runs.Flush(w.ctx, nil, nil), kvd.ErrOriginConflict)
		require.NoError(t, w.runs.Resolve(w.ctx, []byte("theirs"), core.Discard))
		w.flush()
		w.requireValue("theirs", randomValue(20))

		w.store("ours/below-a-file", nil)
		require.ErrorIs(t, w.runs.Flush(w.ctx, nil, nil), kvd.ErrOriginConflict)
		require.NoError(t, w.runs.Resolve(w.ctx, []byte("ours/below-a-file"), core.Discard))
		w.flush()
		w.requireOrigin(map[string][]byte{"ours": []byte("written"), "theirs": randomValue(20), "marker": nil})
	})
}

// A write that is acknowledged after the flushes is reported by the nodes that leave no quorum.
func TestLeaveReportsStrandedWrites(t *testing.T) {
	withWritable(t, 3, 0, func(t *testing.T, w *writableFixture) {
		w.refusal.Store(&origin.ErrUnavailable)
		w.store("late", []byte("weights"))
		time.Sleep(time.Second) // for the followers to apply it
		require.Empty(t, w.nodes[0].Leave(w.ctx))
		for _, n := range w.nodes[1:] {
			stranded := n.Leave(w.ctx)
			require.Len(t, stranded, 1)
			require.EqualValues(t, 1, stranded[0].GetChanges())
		}
	})
}

func TestOrdinaryOutsideChangesNeedNoOperator(t *testing.T) {
	withWritable(t, 3, 0, func(t *testing.T, w *writableFixture) {
		for _, key := range []string{"replaced", "renamed", "expired", "log"} {
			w.store(key, []byte("first"))
		}
		w.flush()
		w.write("replaced", 10)
		w.write("renamed", 10)
		require.NoError(t, os.Remove(filepath.Join(w.dir, "expired")))
		require.NoError(t, os.Remove(filepath.Join(w.dir, "log")))

		w.store("replaced", []byte("second"))
		w.store("expired", []byte("second"))
		_, err := w.runs.Append(w.ctx, []byte("log"), []byte(" second"))
		require.NoError(t, err)
		_, err = w.runs.Rename(w.ctx, []byte("renamed"), []byte("moved"))
		require.NoError(t, err)
		w.flush()
		w.requireOrigin(map[string][]byte{
			"replaced": []byte("second"),
			"expired":  []byte("second"),
			"log":      []byte(" second"),
			"moved":    randomValue(10),
		})
		b, err := w.runs.Backlog(w.ctx)
		require.NoError(t, err)
		require.EqualValues(t, 1, b.Replaced)
		require.Equal(t, "replaced", b.LastReplaced)
	})
}

func TestSharedBytesAreDirtyOnce(t *testing.T) {
	const size = 3 << 20
	withWritable(t, 1, 2*size, func(t *testing.T, w *writableFixture) {
		w.refusal.Store(&origin.ErrUnavailable)
		log := randomValue(size)
		w.store("0", log)
		for i := range 10 {
			_, err := w.runs.Append(w.ctx, fmt.Append(nil, i), []byte("line"))
			require.NoError(t, err)
			log = append(log, "line"...)
			_, err = w.runs.Rename(w.ctx, fmt.Append(nil, i), fmt.Append(nil, i+1))
			require.NoError(t, err)
		}
		b, err := w.runs.Backlog(w.ctx)
		require.NoError(t, err)
		require.InEpsilon(t, size, b.Bytes, 0.01)
		w.refusal.Store(nil)
		w.flush()
		w.requireOrigin(map[string][]byte{"10": log})
	})
}

func TestLeaderThatCannotWriteHandsOver(t *testing.T) {
	testutil.Slow(t)
	withWritable(t, 3, 0, func(t *testing.T, w *writableFixture) {
		w.broken[w.leaderOf(w.runs.ShardOf([]byte("k")))].Store(true)
		w.store("k", []byte("value"))
		require.ErrorIs(t, w.runs.Flush(w.ctx, nil, nil), kvd.ErrOriginDenied)
		within(t, time.Minute, "another node to upload", func() bool { return !w.info("k").Dirty })
		w.requireOrigin(map[string][]byte{"k": []byte("value")})
	})
}

func TestUploadsNeedTheMark(t *testing.T) {
	withWritable(t, 3, 0, func(t *testing.T, w *writableFixture) {
		marks, err := filepath.Glob(filepath.Join(w.dir, origin.MarkDir, "*"))
		require.NoError(t, err)
		require.Len(t, marks, 1)
		require.NoError(t, os.Remove(marks[0]))
		time.Sleep(10 * time.Second) // the nodes have just seen it
		w.store("k", []byte("value"))
		require.ErrorContains(t, w.runs.Flush(w.ctx, nil, nil), filepath.Base(marks[0]))
		w.requireOrigin(nil)
		require.NoError(t, os.WriteFile(marks[0], nil, 0o600))
		w.flush()
		w.requireOrigin(map[string][]byte{"k": []byte("value")})
	})
}

func TestRotationLeavesNoTombstones(t *testing.T) {
	testutil.Slow(t)
	withWritable(t, 1, 0, func(t *testing.T, w *writableFixture) {
		var entries []kvd.Entry
		var keys [][]byte
		for i := range 1000 {
			keys = append(keys, fmt.Appendf(nil, "step-%d/", i))
			entries = append(entries, kvd.Entry{Key: keys[i]})
		}
		for _, r := range slices.Concat(w.runs.PutMany(w.ctx, entries), w.runs.DeleteMany(w.ctx, keys)) {
			require.NoError(t, r.Err)
		}
		old := string(w.write("old", 10))
		w.remove(old) // its owner has cached the description now
		w.flush()
		time.Sleep(70 * time.Second)
		for _, key := range []string{"step-0/", old} {
			_, found := w.record(key)
			require.False(t, found)
			_, err := w.runs.Stat(w.ctx, []byte(key))
			require.ErrorIs(t, err, kvd.ErrNotFound)
		}
	})
}

func TestBackupOmitsWriteBackKeys(t *testing.T) {
	withWritable(t, 1, 0, func(t *testing.T, w *writableFixture) {
		w.store("small", []byte("x"))
		w.store("large", randomValue(2<<20))
		w.flush()
		_, err := w.runs.Listing(w.ctx, nil)
		require.NoError(t, err)
		backup := kvdv1.NewBackupClient(w.conns[0])
		var keys int
		for shard := range uint32(cacheShards) {
			export, err := backup.OpenExport(as(w.ctx, writableRoot), &kvdv1.OpenExportRequest{Shard: shard + 1})
			require.NoError(t, err)
			page, err := backup.ReadExport(as(w.ctx, writableRoot), &kvdv1.ReadExportRequest{ExportId: export.GetExportId()})
			require.NoError(t, err)
			require.Len(t, page.GetItems(), int(export.GetShard().GetKeys()))
			keys += len(page.GetItems())
		}
		require.Equal(t, 3, keys, "the catalog, its head and one index")
	})
}

func TestListingOmitsDirectoriesThatAnUploadLeavesEmpty(t *testing.T) {
	withWritable(t, 1, 0, func(t *testing.T, w *writableFixture) {
		release := w.holdUploads()
		w.store("run/deleted/model", nil)
		w.store("run/nested/shards/0", nil)
		w.store("run/saved/model", nil)
		w.remove("run/deleted/model", "run/nested/shards/0")
		// The uploads have made the first three directories, and another program the last.
		for _, name := range []string{"deleted", "nested", "saved", "theirs"} {
			require.NoError(t, os.MkdirAll(filepath.Join(w.dir, "run", name), 0o700))
		}
		require.Equal(t, []string{"run/saved/model*", "run/theirs/"}, w.names("run/"))
		require.Equal(t, []string{"run/saved/", "run/theirs/"}, w.names("run/", core.Delimiter([]byte("/"))))

		release()
		require.Equal(t, []string{"run/saved/model", "run/theirs/"}, w.names("run/"))
	})
}

func TestWrittenMarkerOutlastsItsFiles(t *testing.T) {
	withWritable(t, 1, 0, func(t *testing.T, w *writableFixture) {
		// An earlier cluster has written the marker, so only the origin knows of it.
		dir, err := origin.DirStore(w.dir).Open("")
		require.NoError(t, err)
		_, err = dir.Put(w.ctx, origin.Write{Key: "run/"}, nil)
		require.NoError(t, err)

		w.store("run/model", nil)
		w.remove("run/model")
		w.flush()
		require.Equal(t, []string{"run/"}, w.names("run/"))
	})
}
