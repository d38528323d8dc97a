package index

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/storage/layout"
)

const testBase = "s3://bucket/"

// samples returns sorted entries that resemble ImageNet in S3.
func samples(n int) []Entry {
	rng := rand.New(rand.NewPCG(1, 2))
	entries := make([]Entry, n)
	for i := range entries {
		class := 1440764 + 977*(i/1300)
		entries[i] = Entry{
			Key:     fmt.Sprintf("train/n%08d/n%08d_%05d.JPEG", class, class, 7*(i%1300)),
			Size:    20_000 + rng.Int64N(200_000),
			ModTime: 1_700_000_000_000 + 1000*rng.Int64N(3600),
			Version: fmt.Sprintf("%016x%016x", rng.Uint64(), rng.Uint64()),
		}
	}
	return entries
}

func encode(t testing.TB, entries []Entry) []byte {
	var buf bytes.Buffer
	w := NewWriter(&buf, testBase)
	for _, e := range entries {
		require.NoError(t, w.Add(e))
	}
	require.NoError(t, w.Close())
	require.EqualValues(t, buf.Len(), w.Size())
	require.Equal(t, summarize(entries), w.Summary())
	return buf.Bytes()
}

func summarize(entries []Entry) (total Summary) {
	for _, e := range entries {
		total = total.Add(e.summary(hashURL(testBase)))
	}
	return total
}

type countingFile struct {
	File
	calls, bytes int
}

func (s *countingFile) Read(ctx context.Context, reads []Read) error {
	s.calls++
	for _, r := range reads {
		s.bytes += len(r.Dst)
	}
	return s.File.Read(ctx, reads)
}

func fileOf(data []byte) *countingFile {
	return &countingFile{File: Section(io.NewSectionReader(bytes.NewReader(data), 0, int64(len(data))))}
}

func viewOf(file File) View { return NewView(NewReader(file, NewCache(1<<20))) }

// checkView compares every way of reading v with the entries that it should have.
func checkView(t *testing.T, v View, want []Entry) {
	t.Helper()
	got, err := collect(v.All(t.Context()))
	require.NoError(t, err)
	require.True(t, slices.Equal(want, got), "got %d entries, want %d", len(got), len(want))
	array, err := v.Array(t.Context())
	require.NoError(t, err)
	require.Equal(t, summarize(want), array.Summary)

	var keys []string
	var positions []int64
	for _, i := range rand.Perm(len(want)) {
		keys = append(keys, want[i].Key, want[i].Key+"\x01")
		positions = append(positions, int64(i))
	}
	byKey, err := v.Find(t.Context(), keys)
	require.NoError(t, err)
	byPosition, err := array.At(t.Context(), positions)
	require.NoError(t, err)
	for i, position := range positions {
		if byPosition[i] != want[position] || byKey[2*i] != want[position] || byKey[2*i+1] != (Entry{}) {
			t.Fatalf("position %d: got %v and %v, want %v", position, byPosition[i], byKey[2*i:2*i+2], want[position])
		}
	}
	_, err = array.At(t.Context(), []int64{int64(len(want))})
	require.Error(t, err)
}

func TestRoundTrip(t *testing.T) {
	var long []Entry // two records fill a block, so the tree is deep
	for i := range 70 {
		long = append(long, Entry{Key: fmt.Sprintf("%02d", i) + strings.Repeat("k", 3000)})
		checkView(t, viewOf(fileOf(encode(t, long))), long)
	}
	var versions []Entry
	for i, version := range []string{"", "a", "ab", "abc", "AB", "0123-17", "17000000000000001", "\xff\x00"} {
		versions = append(versions, Entry{Key: fmt.Sprint(i), Version: version, ModTime: int64(3 - i)})
	}
	var tiny []Entry // as many restart points as a leaf can have
	for i := range 2000 {
		tiny = append(tiny, Entry{Key: string(rune('0' + i))})
	}
	for _, entries := range [][]Entry{nil, versions, tiny, samples(20_000)} {
		checkView(t, viewOf(fileOf(encode(t, entries))), entries)
	}
}

func TestMarkersHaveNoPositions(t *testing.T) {
	objects := samples(3000)
	all := slices.Clone(objects)
	for i, e := range objects {
		// A few markers among the objects, and a run that fills several leaves.
		count := map[int]int{0: 1, 17: 2, 1500: 2000, len(objects) - 1: 1}[i]
		for j := range count {
			all = append(all, Entry{Key: fmt.Sprintf("%s.%d/", e.Key, j), Version: "v"})
		}
	}
	all = append(all, Entry{Key: "empty/"})
	slices.SortFunc(all, func(a, b Entry) int { return strings.Compare(a.Key, b.Key) })
	v := viewOf(fileOf(encode(t, all)))

	array, err := v.Array(t.Context())
	require.NoError(t, err)
	require.EqualValues(t, len(objects), array.Summary.Objects)
	require.NotEqual(t, summarize(objects).Hash, array.Summary.Hash, "a marker makes another revision")
	var positions []int64
	for i := range objects {
		positions = append(positions, int64(i))
	}
	byPosition, err := array.At(t.Context(), positions)
	require.NoError(t, err)
	require.Equal(t, objects, byPosition)

	listed, err := collect(v.All(t.Context()))
	require.NoError(t, err)
	require.Equal(t, objects, listed)
	listed, err = collect(v.WithMarkers().After("a").All(t.Context()))
	require.NoError(t, err)
	require.Equal(t, all, listed)
	for change, err := range Diff(t.Context(), viewOf(fileOf(encode(t, objects))), v) {
		t.Fatal(change, err)
	}
}

func TestSkippedNames(t *testing.T) {
	objects := samples(3 * maxCompared)
	early := SkippedEntry("a", objects[100].Key, "why")
	late := SkippedEntry("b", objects[len(objects)-100].Key, "why not")
	all := append(slices.Clone(objects), early, late)
	slices.SortFunc(all, func(a, b Entry) int { return strings.Compare(a.Key, b.Key) })
	v := viewOf(fileOf(encode(t, all)))

	listed, err := collect(v.WithMarkers().All(t.Context()))
	require.NoError(t, err)
	require.Equal(t, objects, listed)
	array, err := v.Array(t.Context())
	require.NoError(t, err)
	byPosition, err := array.At(t.Context(), []int64{100, 101, int64(len(objects) - 1)})
	require.NoError(t, err)
	require.Equal(t, []Entry{objects[100], objects[101], objects[len(objects)-1]}, byPosition)

	for name, test := range map[string]struct {
		view  View
		count int64
		first Entry
	}{
		"whole index":     {view: v, count: 2, first: early},
		"after the first": {view: v.After(objects[101].Key), count: 1, first: late},
		"between the two": {view: v.After(objects[101].Key).Before(late.Name()), count: 0, first: Entry{}},
	} {
		t.Run(name, func(t *testing.T) {
			array, err := test.view.Array(t.Context())
			require.NoError(t, err)
			require.Equal(t, test.count, array.Summary.Skipped)
			first, err := test.view.FirstSkipped(t.Context())
			require.NoError(t, err)
			require.Equal(t, test.first, first)
		})
	}
}

func TestWriterRejectsInvalidEntries(t *testing.T) {
	w := NewWriter(io.Discard, testBase)
	require.NoError(t, w.Add(Entry{Key: "b"}))
	require.Error(t, w.Add(Entry{Key: "a"}))
	require.Error(t, w.Add(Entry{Key: "b"}))
	require.NoError(t, w.Add(Entry{Key: "c", Size: math.MaxInt64}))
	long := strings.Repeat("x", maxFieldSize+1)
	for name, e := range map[string]Entry{
		"encoding":   {Key: "\xff"},
		"key":        {Key: long},
		"version":    {Key: "d", Version: long},
		"size":       {Key: "d", Size: -1},
		"total size": {Key: "d", Size: 1},
	} {
		require.ErrorIs(t, w.Add(e), ErrInvalidEntry, name)
	}
}

func TestLargestEntries(t *testing.T) {
	var entries []Entry
	for i := range 16 {
		field := strings.Repeat(string(rune('g'+i)), maxFieldSize)
		modTime := []int64{math.MinInt64, math.MaxInt64}[i%2]
		entries = append(entries, Entry{Key: field, Version: field, Size: math.MaxInt64 / 16, ModTime: modTime})
	}
	checkView(t, viewOf(fileOf(encode(t, entries))), entries)
}

// tail is a file of which only the bytes from an offset on exist.
type tail struct {
	offset int64
	data   []byte
}

func (t tail) ReadAt(p []byte, offset int64) (int, error) {
	return bytes.NewReader(t.data).ReadAt(p, offset-t.offset)
}

// The test writes only the end of a huge index. A reference that is never followed stands for the rest.
func TestOffsetsAndPositionsBeyond32Bits(t *testing.T) {
	const omittedBytes, omittedObjects = 1 << 40, 1 << 35
	var buf bytes.Buffer
	w := NewWriter(&buf, testBase)
	w.size = omittedBytes
	w.levels = append(w.levels, &blockBuilder{})
	w.levels[1].addChild(child{extent{length: 1}, "a", Summary{Objects: omittedObjects, Bytes: 1 << 60}})
	entries := samples(20_000)
	for _, e := range entries {
		require.NoError(t, w.Add(e))
	}
	require.NoError(t, w.Close())

	v := viewOf(Section(io.NewSectionReader(tail{omittedBytes, buf.Bytes()}, 0, w.Size())))
	checkView(t, v.After(entries[0].Key), entries[1:])
	array, err := v.Array(t.Context())
	require.NoError(t, err)
	require.EqualValues(t, omittedObjects+len(entries), array.Summary.Objects)
}

func TestBlockOfAnotherIndexIsDetected(t *testing.T) {
	entries := samples(400)
	data := encode(t, entries)
	entries[0].Version = entries[1].Version
	copy(data, encode(t, entries)[:2*blockSize])
	_, err := viewOf(fileOf(data)).Find(t.Context(), []string{entries[0].Key})
	require.ErrorIs(t, err, ErrDamaged)
}

func TestBytesPerKey(t *testing.T) {
	const n = 20_000
	perKey := float64(len(encode(t, samples(n)))) / n
	t.Logf("%.1f bytes per key", perKey)
	require.Less(t, perKey, 40.0)
}

func TestReadsAreFew(t *testing.T) {
	entries := samples(40_000)
	file := fileOf(encode(t, entries))
	v := viewOf(file)
	array, err := v.Prefix("train/").Array(t.Context())
	require.NoError(t, err)
	require.Less(t, file.bytes, 6*blockSize, "a summary reads only the edges of the tree")

	file.calls = 0
	_, err = array.At(t.Context(), []int64{39_000, 5, 20_000, 11_000, 30_000})
	require.NoError(t, err)
	require.LessOrEqual(t, file.calls, 2, "a batch reads once per level")

	file.bytes = 0
	directories, err := collect(v.Directory(t.Context(), "train/", "/"))
	require.NoError(t, err)
	require.Len(t, directories, 31)
	require.Equal(t, entries[1300], directories[1])
	require.Less(t, file.bytes, 2*len(directories)*blockSize)
}

func TestViewIsARange(t *testing.T) {
	var entries []Entry
	for _, key := range []string{"a", "a/a", "a/b/2", "a/b0", "d/1"} {
		entries = append(entries, Entry{Key: key, Version: "1"})
	}
	v := viewOf(fileOf(encode(t, entries))).Prefix("a/")
	checkView(t, v, entries[1:4])
	checkView(t, v.Prefix("a/b"), entries[2:4])
	checkView(t, v.After("a/b/2"), entries[3:4])
	checkView(t, v.Before("a/b/2"), entries[1:2])
	checkView(t, v.Prefix("d/"), nil)
	checkView(t, View{}, nil)
	for key, covered := range map[string]bool{"": false, "a": false, "a/": true, "a/c/9": true, "d/1": false} {
		require.Equal(t, covered, v.Covers(key), key)
	}
}

func TestDiff(t *testing.T) {
	before := samples(40_000)
	after := slices.Clone(before)
	after[10].ModTime++
	after[11].Version = layout.JoinVersion(after[11].Version, "commit")
	after[30_000].Version = layout.JoinVersion(after[30_000].Version, "commit")
	after[20_000].Version = "new"
	added := Entry{Key: "val/1"}
	after = append(after[1:], added)
	file := fileOf(encode(t, after))
	require.Equal(t, summarize(before[1:100]), summarize(after[:99]))
	var got []Change
	for c, err := range Diff(t.Context(), viewOf(fileOf(encode(t, before))), viewOf(file)) {
		require.NoError(t, err)
		got = append(got, c)
	}
	require.Equal(t, []Change{{Old: before[0]}, {before[20_000], after[19_999]}, {New: added}}, got)
	require.Less(t, file.bytes, 8*len(after), "equal ranges are skipped")
}

func TestSorter(t *testing.T) {
	entries := samples(3000)
	for _, limit := range []int{1000, 100_000, 1 << 30} { // two merge passes, one and none
		f, err := os.Create(filepath.Join(t.TempDir(), "scratch"))
		require.NoError(t, err)
		s := NewSorter(f, testBase, limit)
		for _, i := range rand.Perm(len(entries) + 100) {
			require.NoError(t, s.Add(entries[i%len(entries)]))
			require.Less(t, s.memory, limit)
		}
		sorted, err := s.Finish(t.Context())
		require.NoError(t, err)
		got, err := io.ReadAll(sorted)
		require.NoError(t, err)
		require.True(t, bytes.Equal(encode(t, entries), got), "limit %d", limit)
		require.NoError(t, f.Close())
	}
}

func TestCacheEvictsLeavesFirst(t *testing.T) {
	c := NewCache(3)
	for offset, level := range []int{1, 0, 0, 0} {
		c.add(blockID{offset: int64(offset)}, &block{level: level, memory: 1}, residentLeaf)
	}
	require.NotNil(t, c.get(blockID{offset: 0}))
	require.Nil(t, c.get(blockID{offset: 1}))
	require.Len(t, c.blocks, 3)
}

func TestCacheGrowsOnlyWhereThatHelps(t *testing.T) {
	entries := samples(20_000)
	data := encode(t, entries)
	keys := make([]string, len(entries))
	for i, e := range entries {
		keys[i] = e.Key
	}
	findAll := func(v View) {
		_, err := v.Find(t.Context(), keys)
		require.NoError(t, err)
	}
	leafBytes := func(c *Cache) int { return c.used[passingLeaf] + c.used[residentLeaf] }

	large := NewCache(2 * len(data))
	file := fileOf(data)
	v := NewView(NewReader(file, large))
	_, err := collect(v.All(t.Context()))
	require.NoError(t, err)
	require.Less(t, leafBytes(large), len(data)/10, "after a scan")
	findAll(v)
	calls := file.calls
	findAll(v)
	require.Equal(t, calls, file.calls, "an index that fits is read once")

	small := NewCache(len(data) / 2)
	findAll(NewView(NewReader(fileOf(data), small)))
	require.Less(t, leafBytes(small), len(data)/10, "after lookups in an index that does not fit")
}

func TestDamageIsDetected(t *testing.T) {
	data := encode(t, samples(400))
	for i := len(data) - 1; i >= 0; i -= 13 {
		flipped := bytes.Clone(data)
		flipped[i] ^= 0x10
		for _, damaged := range [][]byte{flipped, data[:i], data[i+1:]} {
			_, err := collect(viewOf(fileOf(damaged)).All(t.Context()))
			require.ErrorIs(t, err, ErrDamaged, "offset %d", i)
		}
	}
}

// A scan must not yield the error of a malformed entry once its caller has stopped.
func TestScanStopsBeforeMalformedEntry(t *testing.T) {
	entries := samples(3)
	var leaf blockBuilder
	for _, e := range entries {
		leaf.addEntry(e, 0)
	}
	leaf.buf = leaf.buf[:len(leaf.buf)-1]
	root := leaf.finish(0)
	v := viewOf(fileOf(slices.Concat(root, encodeFooter(footer{root: extent{0, len(root), xxh3.Hash(root)}}))))

	for e, err := range v.All(t.Context()) {
		require.NoError(t, err)
		if e.Key == entries[1].Key {
			break
		}
	}
	_, err := collect(v.All(t.Context()))
	require.ErrorIs(t, err, ErrDamaged)
}

// FuzzReader reads an index whose root, which can be a leaf, has arbitrary contents but a valid checksum.
func FuzzReader(f *testing.F) {
	var leaf, root blockBuilder
	for _, e := range samples(2*restartInterval + 1) {
		leaf.addEntry(e, 0)
	}
	encoded := leaf.finish(0)
	root.addChild(child{extent{0, len(encoded), xxh3.Hash(encoded)}, leaf.first, leaf.summary})
	f.Add(encoded, root.finish(1), leaf.last)
	f.Add([]byte{}, encoded, "train/")
	f.Fuzz(func(t *testing.T, leaf, root []byte, key string) {
		end := encodeFooter(footer{root: extent{int64(len(leaf)), len(root), xxh3.Hash(root)}})
		data := slices.Concat(leaf, root, end)

		check := func(_ any, err error) {
			if err != nil {
				require.ErrorIs(t, err, ErrDamaged)
			}
		}
		v := viewOf(fileOf(data))
		check(collect(v.All(t.Context())))
		check(collect(v.Directory(t.Context(), key, "/")))
		check(v.Find(t.Context(), []string{key}))
		array, err := v.Array(t.Context())
		check(array, err)
		if array.Summary.Objects > 0 {
			check(array.At(t.Context(), []int64{0, array.Summary.Objects - 1}))
		}
	})
}

// BenchmarkFind looks up random keys in an index that is cached, in batches of 256.
func BenchmarkFind(b *testing.B) {
	for _, n := range []int{20_000, 2_000_000} {
		b.Run(fmt.Sprint(n), func(b *testing.B) {
			entries := samples(n)
			v := NewView(NewReader(fileOf(encode(b, entries)), NewCache(128<<20)))
			keys := make([]string, 1<<18)
			for i := range keys {
				keys[i] = strings.Clone(entries[rand.N(n)].Key)
			}
			_, err := v.Find(b.Context(), keys)
			require.NoError(b, err)
			for i := 0; b.Loop(); i += 256 {
				_, _ = v.Find(b.Context(), keys[i%len(keys):][:256])
			}
			b.ReportMetric(float64(b.Elapsed())/float64(256*b.N), "ns/key")
		})
	}
}
