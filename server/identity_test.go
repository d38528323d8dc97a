package server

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

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/testutil"
)

func (w *writableFixture) rename(from, to string) {
	_, err := w.runs.Rename(w.ctx, []byte(from), []byte(to))
	require.NoError(w.t, err)
}

// holdUploads keeps later changes in the queue until the returned function is called.
func (w *writableFixture) holdUploads() (release func()) {
	w.refusal.Store(&origin.ErrUnavailable)
	w.store("held", nil)
	return func() {
		w.refusal.Store(nil)
		w.remove("held")
		w.flush()
	}
}

func TestTouchChangesOnlyTheTime(t *testing.T) {
	withWritable(t, 3, 0, func(t *testing.T, w *writableFixture) {
		values := map[string][]byte{
			"theirs": randomValue(10), "inline": randomValue(600 << 10), "large": randomValue(2 << 20),
		}
		w.write("theirs", 10)
		w.store("inline", values["inline"], core.ContentType("a/b"))
		w.store("large", values["large"])
		w.flush()
		w.refusal.Store(&origin.ErrDenied)
		for key, value := range values {
			want := w.info(key)
			want.ModTime = time.UnixMilli(1e12)
			touched, err := w.runs.Copy(w.ctx, []byte(key), []byte(key), core.ModTime(want.ModTime))
			require.NoError(t, err)
			if key == "theirs" {
				want.Version = touched.Version
			}
			w.flush()
			require.Equal(t, want, w.info(key))
			w.requireValue(key, value)
		}
		require.Equal(t, []string{"inline", "large", "theirs"}, w.names(""))

		w.write("theirs", 20)
		w.requireValue("theirs", randomValue(20))
	})
}

func TestReaderFollowsARenamedObject(t *testing.T) {
	withWritable(t, 1, 0, func(t *testing.T, w *writableFixture) {
		const size = 3 << 20
		w.write("a", size)
		want := w.info("a")
		release := w.holdUploads()
		w.rename("a", "b")
		w.rename("b", "c")
		require.True(t, w.info("c").Dirty)
		var readers [2]*core.Reader
		for i := range readers {
			r, err := w.runs.Open(w.ctx, []byte("c"))
			require.NoError(t, err)
			defer r.Close()
			readers[i] = r
		}
		release()
		w.requireOrigin(map[string][]byte{"c": randomValue(size)})
		require.Zero(t, w.parts.Load())
		got := w.info("c")
		want.Version = readers[0].Info().Version
		require.Equal(t, want, got)

		data, err := io.ReadAll(readers[0])
		require.NoError(t, err)
		require.True(t, bytes.Equal(randomValue(size), data))
		var streamed bytes.Buffer
		_, err = readers[1].WriteTo(&streamed)
		require.NoError(t, err)
		require.True(t, bytes.Equal(data, streamed.Bytes()))
	})
}

func TestEmptyObjectKeepsItsETag(t *testing.T) {
	withWritable(t, 1, 0, func(t *testing.T, w *writableFixture) {
		w.write("a", 0)
		etag := w.info("a").ETag
		w.rename("a", "b")
		w.flush()
		w.requireOrigin(map[string][]byte{"b": nil})
		require.Equal(t, etag, w.info("b").ETag)
	})
}

func TestSourceChangesBeforeTheCopy(t *testing.T) {
	withWritable(t, 1, 0, func(t *testing.T, w *writableFixture) {
		w.write("a", 10)
		w.refusal.Store(&origin.ErrUnavailable)
		w.rename("a", "b")
		w.rename("b", "c")
		w.write("a", 20)
		w.refusal.Store(nil)
		_, err := w.runs.Get(w.ctx, []byte("c"))
		require.ErrorIs(t, err, kvd.ErrChanged)
		require.ErrorContains(t, w.runs.Flush(w.ctx, nil, nil), `"b" is a copy of "a"`)
		require.ErrorIs(t, w.runs.Resolve(w.ctx, []byte("b"), core.Overwrite), kvd.ErrInvalid)
		for _, key := range []string{"b", "c"} {
			require.ErrorIs(t, w.runs.Flush(w.ctx, nil, nil), kvd.ErrOriginConflict, key)
			require.NoError(t, w.runs.Resolve(w.ctx, []byte(key), core.Discard))
		}
		w.flush()
		w.requireOrigin(map[string][]byte{"a": randomValue(20)})

		// A change that has already happened fails the rename itself.
		w.info("a")
		require.NoError(t, os.Remove(filepath.Join(w.dir, "a")))
		_, err = w.runs.Rename(w.ctx, []byte("a"), []byte("d"))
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
			withWritable(t, 1, 1<<20, func(t *testing.T, w *writableFixture) {
				w.store("a", randomValue(size))
				w.flush()
				within(t, 20*time.Second, "eviction", func() bool {
					m, _ := w.record("a")
					return m.Cached()
				})
				if test.cached {
					w.requireValue("a", randomValue(size))
				}
				require.NoError(t, os.Remove(filepath.Join(w.dir, "a")))
				if test.replaced {
					w.write("a", 20)
				}
				_, err := w.runs.Rename(w.ctx, []byte("a"), []byte("b"))
				w.flush()
				if test.replaced {
					require.NoError(t, err)
					w.requireOrigin(map[string][]byte{"b": randomValue(20)})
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
	withWritable(t, 1, 0, func(t *testing.T, w *writableFixture) {
		random := rand.New(rand.NewPCG(testutil.Seed(t), 0))
		const keys = 6
		model := map[string][]byte{}
		for i := range keys {
			model[string(w.write(fmt.Sprint(i), i))] = randomValue(i)
		}
		for step := range 150 {
			from := fmt.Sprint(random.IntN(keys))
			to := fmt.Sprint(random.IntN(keys))
			if model[from] == nil || from == to {
				continue
			}
			switch random.IntN(12) {
			case 0:
				w.refusal.Store(nil)
				time.Sleep(time.Duration(random.IntN(3000)) * time.Millisecond)
			case 1:
				w.refusal.Store(&origin.ErrUnavailable)
			case 2:
				w.requireValue(from, model[from])
			case 3:
				if step > 100 { // such values would soon displace the origin's
					_, err := w.runs.Append(w.ctx, []byte(from), []byte("+"))
					require.NoError(t, err)
					model[from] = append(bytes.Clone(model[from]), '+')
				}
			case 4, 5:
				if model[to] == nil || step > 100 {
					_, err := w.runs.Copy(w.ctx, []byte(from), []byte(to))
					require.NoError(t, err)
					model[to] = model[from]
				}
			default:
				if model[to] == nil || len(model) == keys {
					w.rename(from, to)
					model[to] = model[from]
					delete(model, from)
				}
			}
		}
		w.refusal.Store(nil)
		w.flush()
		w.requireOrigin(model)
		for key, value := range model {
			w.requireValue(key, value)
		}
	})
}
