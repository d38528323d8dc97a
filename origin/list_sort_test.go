package origin

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

func pagesOf(objects []Object, size int) pageSeq {
	return func(yield func([]Object, error) bool) {
		for page := range slices.Chunk(objects, size) {
			if !yield(page, nil) {
				return
			}
		}
	}
}

func TestSortListing(t *testing.T) {
	rng := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	dir := t.TempDir()
	for round := range 30 {
		hasTempDir := round%3 > 0
		t.Setenv("TMPDIR", dir)
		if !hasTempDir {
			t.Setenv("TMPDIR", filepath.Join(dir, "missing"))
		}
		var want, listed []Object
		for i, key := range numberedKeys(rng.IntN(4 * blockEntries)) {
			obj := Object{Key: key, IsDir: true}
			if i%7 > 0 {
				obj = Object{Key: key, Size: int64(i), Version: fmt.Sprint(rng.Int()), ModTime: time.Unix(int64(i), 5).UTC()}
			}
			want = append(want, obj)
			listed = append(listed, obj)
			if obj.IsDir { // several pages can name a subdirectory
				listed = append(listed, obj)
			}
		}
		rng.Shuffle(len(listed), func(i, j int) { listed[i], listed[j] = listed[j], listed[i] })
		runSize := 1 + rng.IntN(3*blockEntries)
		l, err := sortListing("", pagesOf(listed, 1+rng.IntN(300)), runSize)
		require.NoError(t, err)
		require.Equal(t, hasTempDir && len(listed) >= runSize, l.file != nil)

		for _, after := range []string{"", fmt.Sprintf("%04d", rng.IntN(len(want)+1)), fmt.Sprintf("%04d", blockEntries-1)} {
			var got []Object
			for obj, err := range flatten(l.pages(l.blocks, after)) {
				require.NoError(t, err)
				got = append(got, obj)
			}
			require.Equal(t, following(want, after), got)
		}
		l.close()
	}
}

// A run that cannot be read must not pass for a shorter one.
func TestMergeReportsErrors(t *testing.T) {
	errRead := errors.New("read")
	for failing := range 3 {
		for _, key := range []string{"a", "z"} {
			runs := slices.Repeat([]objectSeq{objectsIn([]Object{{Key: "m"}})}, 3)
			runs[failing] = flatten(func(yield func([]Object, error) bool) {
				_ = yield([]Object{{Key: key}}, nil) && yield(nil, errRead)
			})
			_, err := firstKeys(merge(runs), -1)
			require.ErrorIs(t, err, errRead)
		}
	}
}

// descendingStore lists its keys in reverse order, and computes each page.
type descendingStore struct {
	Driver
	keys, requests int
}

func (*descendingStore) Close() error     { return nil }
func (*descendingStore) IsUnsorted() bool { return true }

func (s *descendingStore) List(context.Context, Query) (Page, error) { return s.page(s.keys), nil }

func (s *descendingStore) page(end int) (page Page) {
	const pageSize = 1000
	s.requests++
	for i := end - 1; i >= max(end-pageSize, 0); i-- {
		key := fmt.Sprintf("train/n%08d/n%08[1]d_%07d.JPEG", i/pageSize, i)
		page.Objects = append(page.Objects, Object{Key: key, Version: fmt.Sprintf("%032x", i), ModTime: time.Unix(1e9, 0)})
	}
	if end > pageSize {
		page.Next = func(context.Context) (Page, error) { return s.page(end - pageSize), nil }
	}
	return page
}

func listDescending(tb testing.TB, keys int) (requests int) {
	store := &descendingStore{keys: keys}
	o := newOrigin("s3://b/", Location{}, store, NewMemory(1<<20))
	defer o.Close()
	listed := 0
	last := ""
	for obj, err := range o.List(tb.Context(), "", "") {
		if err != nil || obj.Key <= last {
			tb.Fatalf("%q follows %q: %v", obj.Key, last, err)
		}
		last = obj.Key
		listed++
	}
	require.Equal(tb, keys, listed)
	return store.requests
}

func TestUnsortedStoreIsScannedOnce(t *testing.T) {
	require.Equal(t, 120, listDescending(t, 120_000))
}

// BenchmarkListUnsorted lists as many keys as ImageNet has.
func BenchmarkListUnsorted(b *testing.B) {
	for b.Loop() {
		b.ReportMetric(float64(listDescending(b, 1_280_000)), "requests")
	}
}
