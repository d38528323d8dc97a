package cloud

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A subject is a running store. Its functions take keys in the store, and are safe for concurrent use.
// Only url is required, and a read-only store needs put and remove.
type subject struct {
	url string
	// put and remove change the store as another program would. By default they use the driver.
	put      func(key string, data []byte, a layout.Attributes) error
	remove   func(key string) error
	readOnly bool
	// attributes has one of each kind that the store keeps.
	attributes layout.Attributes

	// versioned says that the store keeps noncurrent versions. expire removes those of a key.
	versioned bool
	expire    func(key string) error
	// commits says that a version names the commit that has it, so reading it needs no FindVersion.
	commits bool
	// archive makes an object unreadable until it is restored.
	archive func(key string) error

	// otherClass is a storage class that is not the bucket's default, and whose objects can be read at once.
	otherClass string
	// folders returns the folders below a directory, in a store where they outlive their objects.
	folders func(dir string) ([]string, error)
	// wrongRegionURL is like url, with a region that is not the bucket's.
	wrongRegionURL string

	// These are like url, with a bucket that does not exist, credentials that the store rejects, and an
	// endpoint where nothing listens. No error may contain the constant secret.
	missingURL, deniedURL, unreachableURL string

	// variant says that another subject has the same driver and lists keys in the same way. The
	// test of paging, which is the slowest, is then left to that subject under -short.
	variant bool

	// defects names the tests that the server cannot pass, each with the reason.
	defects map[string]string
}

// conform checks that a driver and its store behave as package origin requires.
func conform(t *testing.T, s subject) {
	tests := []struct {
		name    string
		applies bool
		run     func(*testing.T, fixture)
	}{
		{name: "listing", applies: true, run: testListing},
		{name: "paging", applies: true, run: testPaging},
		{name: "ranges", applies: true, run: testRanges},
		{name: "names", applies: true, run: testNames},
		{name: "changes", applies: true, run: testChanges},
		{name: "history", applies: true, run: testHistory},
		{name: "expiry", applies: s.expire != nil, run: testExpiry},
		{name: "attributes", applies: true, run: testAttributes},
		{name: "absent", applies: true, run: testAbsent},
		{name: "canceled", applies: true, run: testCanceled},
		{name: "archived", applies: s.archive != nil, run: testArchived},
		{name: "missing", applies: s.missingURL != "", run: testFault(s.missingURL, origin.ErrMisconfigured)},
		{name: "denied", applies: s.deniedURL != "", run: testFault(s.deniedURL, origin.ErrDenied)},
		{name: "unreachable", applies: s.unreachableURL != "", run: testUnreachable},
		{name: "read-only", applies: s.readOnly, run: testReadOnly},
		{name: "writes", applies: !s.readOnly, run: testWrites},
		{name: "abort", applies: !s.readOnly, run: testAbort},
		{name: "copy", applies: !s.readOnly, run: testCopy},
		{name: "append", applies: !s.readOnly, run: testAppend},
		{name: "conditions", applies: !s.readOnly, run: testConditions},
		{name: "overtaken", applies: !s.readOnly, run: testOvertaken},
		{name: "refused-creations", applies: !s.readOnly, run: testRefusedCreations},
		{name: "storage-class", applies: s.otherClass != "", run: testStorageClass},
		{name: "folders", applies: s.folders != nil, run: testFolders},
		{name: "region", applies: s.wrongRegionURL != "", run: testRegion},
		{name: "written-attributes", applies: !s.readOnly, run: testWrittenAttributes},
	}
	for _, test := range tests {
		if !test.applies || s.cannotPass(t, test.name) {
			continue
		}
		t.Run(test.name, func(t *testing.T) {
			test.run(t, newFixture(t, s, test.name))
		})
	}
}

// cannotPass reports whether a test is to be left out. It is not skipped, because a skip means that the machine
// lacks something, and fails the full tier.
func (s subject) cannotPass(t *testing.T, test string) bool {
	reason, ok := s.defects[test]
	if ok {
		t.Logf("leaving out %s: %s", test, reason)
	}
	return ok
}

// A fixture is the directory of a subject that belongs to one test. Its keys are relative to that.
type fixture struct {
	subject
	t   *testing.T
	dir string
}

func newFixture(t *testing.T, s subject, dir string) fixture {
	if s.put != nil {
		return fixture{s, t, dir}
	}
	writer := openWritableAt(t, s.url, "")
	always := func(origin.Object, string) error { return nil }
	s.put = func(key string, data []byte, a layout.Attributes) error {
		_, err := writer.Put(t.Context(), origin.Write{
			Key:         key,
			ID:          fmt.Sprint(rand.Uint64()),
			Approve:     always,
			ContentType: a.ContentType,
			Metadata:    a.Metadata,
			Headers:     a.Headers,
		}, data)
		return err
	}
	s.remove = func(key string) error { return writer.Delete(t.Context(), origin.Write{Key: key, Approve: always}) }
	return fixture{s, t, dir}
}

func (f fixture) open() *origin.Origin         { return open(f.t, f.url, f.dir) }
func (f fixture) openWritable() *origin.Origin { return openWritableAt(f.t, f.url, f.dir) }
func (f fixture) absolute(key string) string   { return f.dir + "/" + key }

func (f fixture) put(key string, data []byte) {
	require.NoError(f.t, f.subject.put(f.absolute(key), data, layout.Attributes{}))
}

func (f fixture) remove(key string) { require.NoError(f.t, f.subject.remove(f.absolute(key))) }

// fill creates objects that contain their keys.
func (f fixture) fill(keys []string) {
	var group errgroup.Group
	group.SetLimit(8)
	for _, key := range keys {
		group.Go(func() error { return f.subject.put(f.absolute(key), []byte(key), layout.Attributes{}) })
	}
	require.NoError(f.t, group.Wait())
}

// listed returns a key's entry in a listing, which is what a revision records.
func (f fixture) listed(o *origin.Origin, key string) origin.Object {
	for obj, err := range o.List(f.t.Context(), key, "") {
		require.NoError(f.t, err)
		if obj.Key == key {
			return obj
		}
	}
	require.FailNow(f.t, "not listed", key)
	return origin.Object{}
}

// read returns the whole of one version.
func (f fixture) read(o *origin.Origin, obj origin.Object) (string, error) {
	data := make([]byte, obj.Size)
	err := o.ReadAt(f.t.Context(), obj, data, 0)
	return string(data), err
}

// readNoncurrent is like read for a version that has been replaced or deleted.
func (f fixture) readNoncurrent(o *origin.Origin, obj origin.Object) (string, error) {
	obj, err := o.FindVersion(f.t.Context(), obj)
	if err != nil {
		return "", err
	}
	return f.read(o, obj)
}

func randomBytes(n int) []byte {
	data := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	return data
}

// keysOf returns the keys in a listing of objects that fill has created.
func keysOf(t *testing.T, listing iter.Seq2[origin.Object, error]) (keys []string) {
	for obj, err := range listing {
		require.NoError(t, err)
		require.NoError(t, obj.Err)
		require.Equal(t, strings.HasSuffix(obj.Key, "/"), obj.IsDir, obj.Key)
		if !obj.IsDir {
			require.EqualValues(t, len(obj.Key), obj.Size, obj.Key)
		}
		keys = append(keys, obj.Key)
	}
	return keys
}

// selectKeys is the model of a listing.
func selectKeys(keys []string, q origin.Query) (selected []string) {
	for _, key := range keys {
		rest, ok := strings.CutPrefix(key, q.Prefix)
		if dir, _, nested := strings.Cut(rest, "/"); nested && q.Shallow {
			key = q.Prefix + dir + "/"
		}
		if ok && key > q.After {
			selected = append(selected, key)
		}
	}
	slices.Sort(selected)
	return slices.Compact(selected)
}

// checkListings compares every kind of listing with the model.
func checkListings(t *testing.T, o *origin.Origin, keys []string, prefix string, afters ...string) {
	ctx := t.Context()
	for _, shallow := range []bool{false, true} {
		q := origin.Query{Prefix: prefix, Shallow: shallow}
		scanned := keysOf(t, o.Scan(ctx, prefix, shallow))
		slices.Sort(scanned)
		require.Equal(t, selectKeys(keys, q), scanned, "scan %+v", q)
		list := o.List
		if shallow {
			list = o.ListDir
		}
		for _, q.After = range afters {
			require.Equal(t, selectKeys(keys, q), keysOf(t, list(ctx, prefix, q.After)), "list %+v", q)
		}
	}
}

func testListing(t *testing.T, f fixture) {
	// '-' and '.' sort before '/', and '0' after it, so byte order differs from that of a tree walk.
	keys := []string{"B", "a-/x", "a.txt", "a/b/c", "a/b0", "a/c", "a0", "b", "é"}
	f.fill(keys)
	require.NoError(t, f.subject.put(f.dir+"2/outside", nil, layout.Attributes{}))
	o := f.open()
	require.NoError(t, o.Check(t.Context()))
	for _, prefix := range []string{"", "a", "a/", "a/b", "a/b/c", "b/", "none/"} {
		checkListings(t, o, keys, prefix, "", "a", "a.txt", "a/", "a/b/c", "a0", "z")
	}
}

func testPaging(t *testing.T, f fixture) {
	if f.variant {
		testutil.Slow(t)
	}
	var keys []string
	for i := range listPageSize + 50 {
		if i%10 == 9 { // the last entry of the first page is a subdirectory
			keys = append(keys, fmt.Sprintf("%04d/a", i), fmt.Sprintf("%04d/b", i))
		} else {
			keys = append(keys, fmt.Sprintf("%04d", i))
		}
	}
	f.fill(keys)
	// After the first listing, the origin has learned whether it can leave After to the store.
	checkListings(t, f.open(), keys, "", "", "0009/", "0019/a", "1040")
}

func testRanges(t *testing.T, f fixture) {
	ctx := t.Context()
	const chunk = layout.ChunkSize
	data := randomBytes(2*chunk + 3)
	f.put("large", data)
	f.put("empty", nil)
	o := f.open()
	obj := f.listed(o, "large")
	for _, r := range [][2]int{{0, 1}, {0, len(data)}, {1, chunk}, {chunk - 1, 2}, {len(data) - 1, 1}} {
		got := make([]byte, r[1])
		require.NoError(t, o.ReadAt(ctx, obj, got, int64(r[0])), r)
		require.True(t, bytes.Equal(data[r[0]:][:r[1]], got), r)
	}
	for key, want := range map[string][]byte{"large": data, "empty": nil} {
		listed := f.listed(o, key)
		require.NotEmpty(t, listed.Version, key)
		check := func(got origin.Object) {
			require.Equal(t, []any{key, int64(len(want)), listed.Version}, []any{got.Key, got.Size, got.Version})
			require.WithinDuration(t, listed.ModTime, got.ModTime, time.Second) // headers have whole seconds
		}
		described, err := o.Stat(ctx, key)
		require.NoError(t, err)
		check(described)
		for _, n := range []int{1, len(data) + 1} {
			described, got, err := o.ReadFirst(ctx, key, n, allocate)
			require.NoError(t, err)
			check(described)
			require.True(t, bytes.Equal(want[:min(n, len(want))], got), key)
		}
	}
}

var awkwardKeys = []string{
	" a b ", "%2F%2e%2e", "a+b&c=d?e#f", "a..b/..c", "a__0x2f__b", "a:b;c,d@e$f", "ü<>\"'", "e\u0301", "\u00e9", "😀/[*]",
}

func testNames(t *testing.T, f fixture) {
	run := func(name string, keys ...string) {
		if f.cannotPass(t, "names/"+name) {
			return
		}
		t.Run(name, func(t *testing.T) {
			f := fixture{f.subject, t, f.absolute(name)}
			f.fill(keys)
			o := f.open()
			checkListings(t, o, keys, "", "")
			for _, key := range keys {
				obj := f.listed(o, key)
				got, err := f.read(o, obj)
				require.NoError(t, err)
				require.Equal(t, key, got)
				described, err := o.Stat(t.Context(), key)
				require.NoError(t, err)
				require.Equal(t, obj.Version, described.Version)
			}
		})
	}
	run("escaped", awkwardKeys...)
	run("backslash", `a\b`)
	run("not-xml", "a\x7f\uFFFE")
	run("long", strings.Repeat(strings.Repeat("x", 200)+"/", 3)+"y")
}

// changeAll creates objects, and then replaces or deletes them. It returns the first versions, which
// have the constant content.
func (f fixture) changeAll(o *origin.Origin) (old []origin.Object) {
	overwrites := map[string][]string{
		"same size": {"abcdefghij"},
		"shorter":   {"a"},
		"emptied":   {""},
		"a+b ü/c":   {"second", "the third"},
		"deleted":   nil,
	}
	f.put("deleted2", []byte(content)) // it has another key as its prefix, and keeps the origin from being empty
	for key := range overwrites {
		require.NoError(f.t, f.subject.put(f.absolute(key), []byte(content), f.attributes))
		old = append(old, f.listed(o, key))
	}
	for key, versions := range overwrites {
		for _, data := range versions {
			f.put(key, []byte(data))
		}
		if versions == nil {
			f.remove(key)
		}
	}
	return old
}

func testChanges(t *testing.T, f fixture) {
	o := f.open()
	for _, obj := range f.changeAll(o) {
		for _, offset := range []int64{0, obj.Size - 1} {
			got := make([]byte, 1)
			err := o.ReadAt(t.Context(), obj, got, offset)
			if f.commits {
				require.NoError(t, err, obj.Key)
				require.Equal(t, content[offset], got[0], obj.Key)
			} else {
				require.ErrorIs(t, err, origin.ErrChanged, obj.Key)
			}
		}
		current, err := o.Stat(t.Context(), obj.Key)
		if obj.Key == "deleted" {
			require.ErrorIs(t, err, origin.ErrNotFound)
			continue
		}
		require.NoError(t, err)
		require.NotEqual(t, obj.Version, current.Version, obj.Key)
	}
	for _, version := range []string{"7777", "no such version", "\"\r\n"} {
		_, err := f.read(o, origin.Object{Key: "shorter", Size: 1, Version: version})
		require.ErrorIs(t, err, origin.ErrChanged, version)
	}
	require.Nil(t, o.Fault())
}

func testHistory(t *testing.T, f fixture) {
	ctx := t.Context()
	o := f.open()
	old := f.changeAll(o)
	keeps, err := o.KeepsVersions(ctx, "")
	require.NoError(t, err)
	require.Equal(t, f.versioned, keeps)
	for _, obj := range old {
		got, err := f.readNoncurrent(o, obj)
		if !f.versioned {
			require.ErrorIs(t, err, origin.ErrChanged, obj.Key)
			continue
		}
		require.NoError(t, err, obj.Key)
		require.Equal(t, content, got)

		found, err := o.FindVersion(ctx, obj)
		require.NoError(t, err)
		part := make([]byte, 3)
		require.NoError(t, o.ReadAt(ctx, found, part, 7))
		require.Equal(t, content[7:], string(part))
		described, err := o.StatVersion(ctx, found)
		require.NoError(t, err)
		require.Equal(t, []any{obj.Key, obj.Size, obj.Version}, []any{described.Key, described.Size, described.Version})
		f.requireAttributes(described)
	}
	_, err = f.readNoncurrent(o, origin.Object{Key: "shorter", Size: 1, Version: "7777"})
	require.ErrorIs(t, err, origin.ErrChanged)
}

func testExpiry(t *testing.T, f fixture) {
	o := f.open()
	for _, obj := range f.changeAll(o) {
		found, err := o.FindVersion(t.Context(), obj)
		require.NoError(t, err)
		require.NoError(t, f.expire(f.absolute(obj.Key)))
		_, err = f.read(o, found)
		require.ErrorIs(t, err, origin.ErrChanged, obj.Key)
		_, err = o.StatVersion(t.Context(), found)
		require.ErrorIs(t, err, origin.ErrChanged, obj.Key)
		_, err = f.readNoncurrent(o, obj)
		require.ErrorIs(t, err, origin.ErrChanged, obj.Key)
	}
}

func testAttributes(t *testing.T, f fixture) {
	require.NoError(t, f.subject.put(f.absolute("key"), []byte(content), f.attributes))
	f.checkAttributes(f.open(), "key")
}

// checkAttributes checks an object that has the constant content and the subject's attributes.
func (f fixture) checkAttributes(o *origin.Origin, key string) {
	obj, err := o.Stat(f.t.Context(), key)
	require.NoError(f.t, err)
	f.requireAttributes(obj)
	read, data, err := o.ReadFirst(f.t.Context(), key, 100, allocate)
	require.NoError(f.t, err)
	require.Equal(f.t, content, string(data), "a content encoding must not be decoded")
	require.True(f.t, read.Partial || read.Attributes == obj.Attributes)
}

// requireAttributes allows for more attributes than the subject's, such as a default content type.
func (f fixture) requireAttributes(obj origin.Object) {
	require.False(f.t, obj.Partial)
	got, err := layout.DecodeAttributes([]byte(obj.Attributes))
	require.NoError(f.t, err)
	if f.attributes.ContentType != "" {
		require.Equal(f.t, f.attributes.ContentType, got.ContentType)
	}
	require.True(f.t, maps.Equal(f.attributes.Metadata, got.Metadata), "metadata: %v", got.Metadata)
	for name, want := range f.attributes.Headers {
		require.Equal(f.t, want, got.Headers[name], name)
	}
}

func testAbsent(t *testing.T, f fixture) {
	ctx := t.Context()
	f.put("dir/file", []byte(content))
	o := f.open()
	for key, want := range map[string]error{
		"none":       origin.ErrNotFound,
		"dir":        origin.ErrNotFound,
		"dir/file/x": origin.ErrNotFound,
		"../absent":  origin.ErrInvalidKey,
		"dir//file":  origin.ErrInvalidKey,
	} {
		_, err := o.Stat(ctx, key)
		assert.ErrorIs(t, err, want, key)
		_, _, err = o.ReadFirst(ctx, key, 1, allocate)
		assert.ErrorIs(t, err, want, key)
	}
	require.Nil(t, o.Fault())
	misspelled := open(t, f.url, f.dir[:len(f.dir)-1])
	require.ErrorIs(t, misspelled.Check(ctx), origin.ErrMisconfigured)
}

func testCanceled(t *testing.T, f fixture) {
	f.put("key", []byte(content))
	o := f.open()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, err := o.Stat(ctx, "key")
	require.ErrorIs(t, err, context.Canceled)
	require.False(t, origin.IsFault(err))
}

func testArchived(t *testing.T, f fixture) {
	f.put("key", []byte(content))
	require.NoError(t, f.archive(f.absolute("key")))
	o := f.open()
	require.NoError(t, o.Check(t.Context()))
	_, err := f.read(o, f.listed(o, "key"))
	require.ErrorIs(t, err, origin.ErrArchived)
	require.False(t, origin.IsFault(err), "other objects and nodes are not affected")
}

// testFault returns a test that a store's URL gives errors of one class.
func testFault(url string, want error) func(*testing.T, fixture) {
	return func(t *testing.T, f fixture) {
		f.put("key", []byte(content))
		o := open(t, url, f.dir)
		errs := []error{o.Check(t.Context())}
		if errors.Is(want, origin.ErrDenied) { // some stores do not tell a missing bucket from a missing key
			_, statErr := o.Stat(t.Context(), "key")
			_, _, readErr := o.ReadFirst(t.Context(), "key", 1, allocate)
			errs = append(errs, statErr, readErr)
		}
		for _, err := range errs {
			require.ErrorIs(t, err, want)
			require.NotContains(t, err.Error(), secret)
		}
	}
}

// testUnreachable calls the driver, because an Origin would retry for seconds.
func testUnreachable(t *testing.T, f fixture) {
	store, err := NewStore(f.unreachableURL, Messages{})
	require.NoError(t, err)
	d, err := store.Open(f.dir)
	require.NoError(t, err)
	defer d.Close()
	_, statErr := d.Stat(t.Context(), "key")
	_, _, readErr := d.Read(t.Context(), origin.Range{Key: "key", Length: 1})
	_, listErr := d.List(t.Context(), origin.Query{})
	for _, err := range []error{statErr, readErr, listErr} {
		require.ErrorIs(t, err, origin.ErrUnavailable)
		require.NotContains(t, err.Error(), secret)
	}
}
