package checkpoint_test

import (
	"bytes"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func renameKey(w *servertest.WritableFixture, from, to string) {
	_, err := w.Runs.Rename(w.Ctx, []byte(from), []byte(to))
	require.NoError(w.T, err)
}

func TestTouchChangesOnlyTheTime(t *testing.T) {
	servertest.WithWritable(t, 3, 0, func(t *testing.T, w *servertest.WritableFixture) {
		values := map[string][]byte{
			"theirs": servertest.RandomValue(10), "inline": servertest.RandomValue(600 << 10),
			"large": servertest.RandomValue(2 << 20),
		}
		w.WriteFile("theirs", 10)
		w.Store("inline", values["inline"], core.ContentType("a/b"))
		w.Store("large", values["large"])
		w.Flush()
		w.Refusal.Store(&origin.ErrDenied)
		for key, value := range values {
			want := w.Stat(key)
			want.ModTime = time.UnixMilli(1e12)
			touched, err := w.Runs.Copy(w.Ctx, []byte(key), []byte(key), core.ModTime(want.ModTime))
			require.NoError(t, err)
			if key == "theirs" {
				want.Version = touched.Version
			}
			w.Flush()
			require.Equal(t, want, w.Stat(key))
			w.RequireValue(key, value)
		}
		require.Equal(t, []string{"inline", "large", "theirs"}, w.Names(""))

		w.WriteFile("theirs", 20)
		w.RequireValue("theirs", servertest.RandomValue(20))
	})
}

func TestReaderFollowsARenamedObject(t *testing.T) {
	servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
		const size = 3 << 20
		w.WriteFile("a", size)
		want := w.Stat("a")
		blockUploads(w, w.Runs)
		renameKey(w, "a", "c")
		require.True(t, w.Stat("c").Dirty)
		var readers [2]*core.Reader
		for i := range readers {
			r, err := w.Runs.Open(w.Ctx, []byte("c"))
			require.NoError(t, err)
			defer r.Close()
			readers[i] = r
		}
		require.NoError(t, w.Runs.Resolve(w.Ctx, []byte("taken"), core.Discard))
		w.Remove("taken/file")
		w.Flush()
		requireOrigin(w, map[string][]byte{"c": servertest.RandomValue(size)})
		require.Zero(t, w.Parts.Load())
		got := w.Stat("c")
		want.Version = readers[0].Info().Version
		want.CommitTime = readers[0].Info().CommitTime
		require.Equal(t, want, got)

		data, err := io.ReadAll(readers[0])
		require.NoError(t, err)
		require.True(t, bytes.Equal(servertest.RandomValue(size), data))
		var streamed bytes.Buffer
		_, err = readers[1].WriteTo(&streamed)
		require.NoError(t, err)
		require.True(t, bytes.Equal(data, streamed.Bytes()))
	})
}

func TestEmptyObjectKeepsItsETag(t *testing.T) {
	servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
		w.WriteFile("a", 0)
		etag := w.Stat("a").ETag
		renameKey(w, "a", "b")
		w.Flush()
		requireOrigin(w, map[string][]byte{"b": nil})
		require.Equal(t, etag, w.Stat("b").ETag)
	})
}

func TestRenameOfAnObjectThatIsGone(t *testing.T) {
	servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
		w.WriteFile("a", 10)
		w.Stat("a")
		require.NoError(t, os.Remove(filepath.Join(w.Dir, "a")))
		_, err := w.Runs.Rename(w.Ctx, []byte("a"), []byte("d"))
		require.ErrorIs(t, err, kvd.ErrNotFound)
	})
}

func TestRenameOfAnEvictedValueAsksTheOrigin(t *testing.T) {
	const size = 2 << 20
	for name, test := range map[string]struct{ cached, replaced bool }{
		"deleted":          {},
		"replaced":         {replaced: true},
		"deleted, cached":  {cached: true},
		"replaced, cached": {cached: true, replaced: true},
	} {
		t.Run(name, func(t *testing.T) {
			servertest.WithWritable(t, 1, 1<<20, func(t *testing.T, w *servertest.WritableFixture) {
				w.Store("a", servertest.RandomValue(size))
				w.Flush()
				servertest.Within(t, 20*time.Second, "eviction", func() bool {
					m, _ := w.Record("a")
					return m.Cached()
				})
				if test.cached {
					w.RequireValue("a", servertest.RandomValue(size))
				}
				require.NoError(t, os.Remove(filepath.Join(w.Dir, "a")))
				if test.replaced {
					w.WriteFile("a", 20)
				}
				_, err := w.Runs.Rename(w.Ctx, []byte("a"), []byte("b"))
				w.Flush()
				if test.replaced {
					require.NoError(t, err)
					requireOrigin(w, map[string][]byte{"b": servertest.RandomValue(20)})
				} else {
					require.ErrorIs(t, err, kvd.ErrNotFound)
				}
			})
		})
	}
}

// Values must be readable at every stage of their uploads, so the test makes its changes while those
// stop and go.
func TestCopiesInTheOriginMatchAModel(t *testing.T) {
	servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
		random := rand.New(rand.NewPCG(testutil.Seed(t), 0))
		const keys = 6
		model := map[string][]byte{}
		for i := range keys {
			size := i + i%2*layout.ChunkSize // the origin copies only large files
			model[string(w.WriteFile(fmt.Sprint(i), size))] = servertest.RandomValue(size)
		}
		for step := range 150 {
			from := fmt.Sprint(random.IntN(keys))
			to := fmt.Sprint(random.IntN(keys))
			if model[from] == nil || from == to {
				continue
			}
			switch random.IntN(12) {
			case 0:
				w.Refusal.Store(nil)
				time.Sleep(time.Duration(random.IntN(3000)) * time.Millisecond)
			case 1:
				w.Refusal.Store(&origin.ErrUnavailable)
			case 2:
				w.RequireValue(from, model[from])
			case 3:
				if step > 100 { // such values would soon displace the origin's
					_, err := w.Runs.Append(w.Ctx, []byte(from), []byte("+"))
					require.NoError(t, err)
					model[from] = append(bytes.Clone(model[from]), '+')
				}
			case 4, 5:
				if model[to] == nil || step > 100 {
					_, err := w.Runs.Copy(w.Ctx, []byte(from), []byte(to))
					require.NoError(t, err)
					model[to] = model[from]
				}
			default:
				if model[to] == nil || len(model) == keys {
					renameKey(w, from, to)
					model[to] = model[from]
					delete(model, from)
				}
			}
		}
		w.Refusal.Store(nil)
		w.Flush()
		requireOrigin(w, model)
		for key, value := range model {
			w.RequireValue(key, value)
		}
	})
}

func TestCopyKeepsItsETagAfterEviction(t *testing.T) {
	// The bucket cannot copy while uploads are held, so the cluster gets the bytes of a large file too.
	for _, size := range []int{10, largeFile} {
		servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
			w.WriteFile("a", size)
			etag := w.Stat("a").ETag
			requireETag := func(key string) {
				t.Helper()
				info := w.Stat(key)
				require.Equal(t, etag, info.ETag)
				require.Empty(t, info.GatewayETag)
				for item, err := range w.Runs.List(w.Ctx, []byte(key), core.KeysOnly()) {
					require.NoError(t, err)
					require.Equal(t, etag, item.ETag)
					require.Empty(t, item.GatewayETag)
				}
			}
			release := w.HoldUploads()
			renameKey(w, "a", "b")
			release()
			_, err := w.Admin.Evict(w.Ctx, "runs", admin.EvictOptions{})
			require.NoError(t, err)
			record, _ := w.Record("b")
			require.True(t, record.Cached())
			requireETag("b")

			renameKey(w, "b", "c")
			requireETag("c")
			w.Store("c", []byte("other contents"))
			require.NotEqual(t, etag, w.Stat("c").ETag)
		})
	}
}
