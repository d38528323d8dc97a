package cloud

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/direct"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func openDirect(t *testing.T, url string, timeout time.Duration) *direct.Direct {
	return openRewriting(t, url, timeout, 0)
}

func openRewriting(t *testing.T, url string, timeout time.Duration, rewriteSize int64) *direct.Direct {
	store := storeAt(t, url)
	d, err := direct.Open(store, direct.Config{
		Timeout:     timeout,
		Window:      origin.PartSize(0) * 3 / 2, // so that some parts are spooled
		SpoolDir:    t.TempDir(),
		RewriteSize: rewriteSize,
		Changed:     func(string) {},
		Logger:      slog.New(slog.DiscardHandler),
	})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, d.Close()) })
	return d
}

func startDirect(t *testing.T, timeout time.Duration) (*direct.Direct, *s3test.Server, *s3test.Memory) {
	bucket := &s3test.Memory{}
	server := s3test.Start(map[string]s3test.Bucket{"bucket": bucket})
	t.Cleanup(server.Close)
	return openDirect(t, server.BucketURL("bucket"), timeout), server, bucket
}

func putDirect(ctx context.Context, d *direct.Direct, w origin.Write, data []byte) error {
	s := d.Create(ctx, w, direct.StreamOptions{})
	defer s.Abort()
	if _, err := s.Write(data); err != nil {
		return err
	}
	_, err := s.Commit()
	return err
}

func threeParts() []byte {
	data := make([]byte, 2*origin.PartSize(0)+100)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	return data
}

// requireOnly checks that a bucket has nothing but the object "key".
func requireOnly(t *testing.T, bucket *s3test.Memory, want []byte) {
	t.Helper()
	obj, ok := bucket.Get("key")
	require.True(t, ok && bytes.Equal(want, obj.Bytes()), "the object differs")
	testutil.Eventually(t, "nothing else is left", func() bool {
		objects := 0
		for range bucket.List("") {
			objects++
		}
		return objects == 1 && len(bucket.Uploads()) == 0
	})
}

func onlyIfAbsent(current origin.Object, _ string) error {
	if current.Version != "" {
		return origin.ErrConflict
	}
	return nil
}

func TestDirectWriteIDSaysWhenItWasTaken(t *testing.T) {
	d, server, _ := startDirect(t, time.Minute)
	driver := driverAt(t, server.BucketURL("bucket"))
	for key, data := range map[string][]byte{"small": []byte("1"), "large": threeParts()} {
		s := d.Create(t.Context(), origin.Write{Key: key}, direct.StreamOptions{})
		t.Cleanup(s.Abort)
		_, err := s.Write(data)
		require.NoError(t, err)
		beforeCommit := time.Now()
		_, err = s.Commit()
		require.NoError(t, err)

		_, writeID, err := driver.Inspect(t.Context(), key)
		require.NoError(t, err)
		written, ok := origin.DirectWriteTime(writeID)
		require.True(t, ok, key)
		require.Equal(t, key == "large", strings.HasSuffix(writeID, origin.StartSuffix), key)
		require.Equal(t, key == "large", written.Before(beforeCommit), key)
	}
}

func TestDirectRecognizesItsWrite(t *testing.T) {
	d, server, bucket := startDirect(t, time.Minute)
	server.SetFaults(s3test.Faults{Failure: s3test.LostResponse})
	require.NoError(t, putDirect(t.Context(), d, origin.Write{Key: "key", Approve: onlyIfAbsent}, []byte("1")))
	require.NoError(t, putDirect(t.Context(), d, origin.Write{Key: "other"}, nil))
	found, err := d.Delete(t.Context(), origin.Write{Key: "other"})
	require.NoError(t, err)
	require.True(t, found)
	requireOnly(t, bucket, []byte("1"))
}

func TestDirectReportsNoConflictIfItMayHaveWritten(t *testing.T) {
	d, server, bucket := startDirect(t, time.Minute)
	server.SetFaults(s3test.Faults{Failure: s3test.Late})
	overtaken := func(current origin.Object, id string) error {
		bucket.Put("key", []byte("theirs"))
		return onlyIfAbsent(current, id)
	}
	err := putDirect(t.Context(), d, origin.Write{Key: "key", Approve: overtaken, AtMostOnce: true}, []byte("ours"))
	require.ErrorIs(t, err, origin.ErrUncertain)
	require.NotErrorIs(t, err, origin.ErrConflict)
}

func TestLateDirectWriteKeepsANewerObject(t *testing.T) {
	d, server, bucket := startDirect(t, time.Second)
	server.SetFaults(s3test.Faults{Failure: s3test.Late})
	require.ErrorIs(t, putDirect(t.Context(), d, origin.Write{Key: "key"}, []byte("late")), origin.ErrUncertain)
	bucket.Put("key", []byte("newer"))
	server.SetFaults(s3test.Faults{})
	requireOnly(t, bucket, []byte("newer"))
}

func TestFailedDirectWriteLeavesTheOldObject(t *testing.T) {
	d, server, bucket := startDirect(t, time.Minute)
	bucket.Put("key", []byte("old"))
	data := threeParts()
	require.ErrorIs(t, putDirect(t.Context(), d, origin.Write{Key: "key", Approve: onlyIfAbsent}, data),
		origin.ErrConflict)
	server.SetFaults(s3test.Faults{Full: true})
	require.ErrorIs(t, putDirect(t.Context(), d, origin.Write{Key: "key"}, data), origin.ErrFull)
	requireOnly(t, bucket, []byte("old"))
}

func TestDirectRewind(t *testing.T) {
	data := threeParts()
	size := int64(len(data))
	// edit streams data, and then changes the byte at off.
	edit := func(d *direct.Direct, rewindable bool, off int64) error {
		s := d.Create(t.Context(), origin.Write{Key: "key"}, direct.StreamOptions{Rewindable: rewindable})
		defer s.Abort()
		_, err := s.Write(data)
		require.NoError(t, err)
		held, err := s.Rewind()
		require.NoError(t, err)
		if err := s.CopyRange(held, 0, off); err != nil {
			return err
		}
		data[off]++
		_, err = s.Write(data[off : off+1])
		require.NoError(t, err)
		require.NoError(t, s.CopyRange(held, off+1, size-off-1))
		_, err = s.Commit()
		return err
	}
	sent := origin.PartSize(0) + 1
	d, server, bucket := startDirect(t, time.Minute)
	for _, off := range []int64{5, size - 5} {
		require.NoError(t, edit(d, false, off))
		requireOnly(t, bucket, data)
	}
	require.ErrorIs(t, edit(d, false, sent), direct.ErrSent)
	requireOnly(t, bucket, data)
	require.NoError(t, edit(d, true, sent))
	requireOnly(t, bucket, data)

	url := server.BucketURL("bucket")
	for _, off := range []int64{5, sent} {
		require.NoError(t, edit(openRewriting(t, url, time.Minute, size), false, off))
		requireOnly(t, bucket, data)
	}
	require.ErrorIs(t, edit(openRewriting(t, url, time.Minute, size/2), false, sent), direct.ErrSent)
	requireOnly(t, bucket, data)

	dir := t.TempDir()
	require.NoError(t, edit(openDirect(t, "file://"+dir, time.Minute), false, sent))
	stored, err := os.ReadFile(filepath.Join(dir, "key"))
	require.NoError(t, err)
	require.True(t, bytes.Equal(data, stored))
	testutil.Eventually(t, "only the file is left", func() bool {
		entries, _ := os.ReadDir(dir)
		return len(entries) == 1
	})
}

func TestDirectCopiesItsTemporaryObject(t *testing.T) {
	data := threeParts()
	for _, noCopy := range []bool{false, true} {
		d, server, bucket := startDirect(t, time.Minute)
		server.SetFaults(s3test.Faults{NoCopy: noCopy})
		s := d.Create(t.Context(), origin.Write{Key: "key"}, direct.StreamOptions{Rewindable: true})
		_, err := s.Write(data)
		require.NoError(t, err)
		_, err = s.Commit()
		require.NoError(t, err)
		s.Abort()
		requireOnly(t, bucket, data)
		require.Equal(t, noCopy, server.Counts().Gets > 0)
	}
}

// noResponse stands for the status of a request whose connection is closed instead.
const noResponse = 0

// ownUnavailable stands for an HTTP 503 from the service itself. Other statuses could be a proxy's.
const ownUnavailable = 1

// failFirstChange returns a Direct whose first change of "key" is passed to before, and then fails.
func failFirstChange(t *testing.T, server *s3test.Server, status int, before func(*http.Request)) *direct.Direct {
	var failed atomic.Bool
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		visible := r.Method == http.MethodPut || r.Method == http.MethodDelete
		if r.URL.Query().Has("uploadId") {
			visible = r.Method == http.MethodPost
		}
		if !visible || r.URL.Path != "/bucket/key" || failed.Swap(true) {
			server.ServeHTTP(w, r)
			return
		}
		before(r)
		if status == noResponse {
			panic(http.ErrAbortHandler)
		}
		if status == ownUnavailable {
			w.Header().Set("X-Amz-Request-Id", "1")
			status = http.StatusServiceUnavailable
		}
		w.WriteHeader(status)
	}))
	t.Cleanup(proxy.Close)
	return openDirect(t, "s3://bucket?anonymous=true&endpoint="+proxy.URL, time.Minute)
}

// changeKey applies an operation to "key" at most once. A copy is large enough to complete an upload.
func changeKey(ctx context.Context, d *direct.Direct, bucket *s3test.Memory, op string) error {
	return change(ctx, d, bucket, op, origin.Write{Key: "key", AtMostOnce: true})
}

func change(ctx context.Context, d *direct.Direct, bucket *s3test.Memory, op string, w origin.Write) error {
	switch op {
	case "delete":
		_, err := d.Delete(ctx, w)
		return err
	case "copy":
		bucket.Put("source", make([]byte, 1<<20+1))
		source, err := d.Stat(ctx, "source")
		if err == nil {
			_, err = d.Copy(ctx, w, source)
		}
		return err
	case "large put": // exceeds the buffers of a connection
		return putDirect(ctx, d, w, make([]byte, 2*origin.PartSize(0)))
	}
	return putDirect(ctx, d, w, []byte("ours"))
}

func TestDirectChangeAppliesAtMostOnce(t *testing.T) {
	for _, c := range []struct {
		op         string
		old, newer string // empty if the key is absent
		status     int
	}{
		{op: "put", newer: "newer", status: noResponse},
		{op: "put", newer: "newer", status: http.StatusInternalServerError},
		{op: "put", newer: "newer", status: http.StatusServiceUnavailable},
		{op: "put", newer: "newer", status: ownUnavailable},
		{op: "put", status: noResponse},
		{op: "put", status: http.StatusServiceUnavailable},
		{op: "put", status: http.StatusGatewayTimeout},
		{op: "put", old: "old", newer: "newer", status: noResponse},
		{op: "put", old: "old", newer: "old", status: noResponse},
		{op: "put", old: "old", status: noResponse},
		{op: "copy", old: "old", newer: "newer", status: noResponse},
		{op: "delete", old: "old", newer: "newer", status: noResponse},
		{op: "delete", old: "old", newer: "old", status: http.StatusInternalServerError},
	} {
		rival, server, bucket := startDirect(t, time.Minute)
		set := func(value string) error {
			if value == "" {
				return changeKey(t.Context(), rival, bucket, "delete")
			}
			return putDirect(t.Context(), rival, origin.Write{Key: "key"}, []byte(value))
		}
		require.NoError(t, set(c.old))
		d := failFirstChange(t, server, c.status, func(r *http.Request) {
			server.ServeHTTP(httptest.NewRecorder(), r)
			assert.NoError(t, set(c.newer))
		})
		assert.ErrorIs(t, changeKey(t.Context(), d, bucket, c.op), origin.ErrUncertain, "%v", c)
		stored := ""
		if obj, ok := bucket.Get("key"); ok {
			stored = string(obj.Bytes())
		}
		assert.Equal(t, c.newer, stored, "%v", c)
	}
}

func TestDirectRetriesAChangeThatHadNoEffect(t *testing.T) {
	for _, c := range []struct {
		op     string
		exists bool
		status int
	}{
		{op: "put", exists: false, status: http.StatusInternalServerError},
		{op: "put", exists: false, status: ownUnavailable},
		{op: "put", exists: true, status: http.StatusServiceUnavailable},
		{op: "put", exists: true, status: noResponse},
		{op: "large put", exists: false, status: noResponse},
		{op: "copy", exists: false, status: noResponse},
		{op: "delete", exists: true, status: noResponse},
	} {
		_, server, bucket := startDirect(t, time.Minute)
		if c.exists {
			bucket.Put("key", []byte("old"))
		}
		d := failFirstChange(t, server, c.status, func(*http.Request) {})
		assert.NoError(t, changeKey(t.Context(), d, bucket, c.op), "%v", c)
		obj, exists := bucket.Get("key")
		assert.Equal(t, c.op != "delete", exists, "%v", c)
		assert.False(t, exists && string(obj.Bytes()) == "old", "%v", c)
	}
}

func TestDirectRepeatsAnUnconditionalChange(t *testing.T) {
	for _, op := range []string{"put", "delete"} {
		for _, rivalOp := range []string{"copy", "delete"} {
			rival, server, bucket := startDirect(t, time.Minute)
			bucket.Put("key", []byte("old"))
			d := failFirstChange(t, server, noResponse, func(r *http.Request) {
				server.ServeHTTP(httptest.NewRecorder(), r)
				assert.NoError(t, changeKey(t.Context(), rival, bucket, rivalOp))
			})
			require.NoError(t, change(t.Context(), d, bucket, op, origin.Write{Key: "key"}))
			obj, exists := bucket.Get("key")
			require.Equal(t, op == "put", exists)
			require.True(t, !exists || string(obj.Bytes()) == "ours")
		}
	}
}

func TestDirectReportsAConflictAfterALostRequest(t *testing.T) {
	_, server, bucket := startDirect(t, time.Minute)
	d := failFirstChange(t, server, noResponse, func(*http.Request) { bucket.Put("key", []byte("theirs")) })
	err := putDirect(t.Context(), d, origin.Write{Key: "key", Approve: onlyIfAbsent}, []byte("ours"))
	require.ErrorIs(t, err, origin.ErrConflict)
	require.NotErrorIs(t, err, origin.ErrUncertain)
	requireOnly(t, bucket, []byte("theirs"))
}

// promptFailures are those that the AWS SDKs retry, and that take no time.
var promptFailures = []s3test.Failure{
	s3test.Reset, s3test.Internal, s3test.BadGateway, s3test.GatewayTimeout, s3test.RequestTimeout,
	s3test.Unavailable, s3test.LostResponse, s3test.InternalAfter, s3test.GatewayTimeoutAfter,
}

func TestDirectSavesOutlastFailedRequests(t *testing.T) {
	const saves = 1000
	d, server, bucket := startDirect(t, time.Minute)
	server.SetFaults(s3test.Faults{Failures: promptFailures, Probability: 0.02, Seed: testutil.Seed(t)})
	var group errgroup.Group
	group.SetLimit(16)
	for i := range saves {
		key := fmt.Sprint(i)
		group.Go(func() error { return putDirect(t.Context(), d, origin.Write{Key: key}, []byte(key)) })
	}
	require.NoError(t, group.Wait())
	require.Positive(t, server.Counts().Failed)
	for i := range saves {
		obj, exists := bucket.Get(fmt.Sprint(i))
		require.True(t, exists)
		require.Equal(t, obj.Key, string(obj.Bytes()))
	}
}

func TestDirectOutwaitsAStalledRequest(t *testing.T) {
	testutil.Slow(t)
	const timeout = 4 * time.Second
	var held atomic.Bool
	released := make(chan struct{})
	url, bucket := startBehind(t, func(_ http.ResponseWriter, r *http.Request) bool {
		if r.Method == http.MethodPut && !held.Swap(true) {
			time.Sleep(timeout * 3 / 4)
			close(released)
		}
		return true
	})
	d := openDirect(t, url, timeout)
	require.NoError(t, putDirect(t.Context(), d, origin.Write{Key: "key"}, []byte("ours")))
	select {
	case <-released:
	default:
		t.Fatal("the first request could still undo a delete")
	}
	requireOnly(t, bucket, []byte("ours"))
}

func TestDirectTakesBlanksForProgress(t *testing.T) {
	testutil.Slow(t)
	const timeout = 4 * time.Second
	d, server, bucket := startDirect(t, timeout)
	server.SetFaults(s3test.Faults{CompletionBlanks: timeout * 3 / 2})
	require.NoError(t, changeKey(t.Context(), d, bucket, "copy"))
}

// The first conditional completion tests the bucket with others, which it must refuse.
func TestDirectSeesARefusalAfterBlanks(t *testing.T) {
	d, server, bucket := startDirect(t, time.Minute)
	server.SetFaults(s3test.Faults{CompletionBlanks: time.Millisecond})
	require.NoError(t, change(t.Context(), d, bucket, "large put", origin.Write{Key: "key", RequireCondition: true}))
}

func TestDirectCopyRepeatsOnlyTheFailedParts(t *testing.T) {
	const size = 14 << 30
	parts := size / origin.PartSize(size)
	d, server, bucket := startDirect(t, time.Minute)
	bucket.PutObject(s3test.Object{Key: "source", Size: size, ETag: "1"})
	server.SetFaults(s3test.Faults{Failure: s3test.Reset, Every: 200, EqualParts: true})
	_, err := d.Copy(t.Context(), origin.Write{Key: "key"}, origin.Object{Key: "source", Size: size, Version: "1"})
	require.NoError(t, err)
	counts := server.Counts()
	require.Greater(t, counts.Copies, parts)
	require.LessOrEqual(t, counts.Copies, parts+counts.Failed)
	copied, _ := bucket.Get("key")
	require.EqualValues(t, size, copied.Size)
}

// beginAppend returns a Stream that holds the contents of key and then data, and replaces only that version.
func beginAppend(t *testing.T, d *direct.Direct, key string, data []byte) *direct.Stream {
	old, err := d.Stat(t.Context(), key)
	require.NoError(t, err)
	unchanged := func(current origin.Object, _ string) error {
		if current.Version != old.Version {
			return origin.ErrConflict
		}
		return nil
	}
	s := d.Create(t.Context(), origin.Write{Key: key, Approve: unchanged, AtMostOnce: true}, direct.StreamOptions{})
	t.Cleanup(s.Abort)
	require.NoError(t, s.CopyRange(d.Open(old), 0, old.Size))
	_, err = s.Write(data)
	require.NoError(t, err)
	return s
}

func TestDirectAppendUsesAServerSideCopy(t *testing.T) {
	d, server, bucket := startDirect(t, time.Minute)
	want := threeParts()
	bucket.Put("key", slices.Clone(want))
	server.SetFaults(s3test.Faults{EqualParts: true, Failures: promptFailures, Probability: 0.1, Seed: testutil.Seed(t)})
	for range 5 {
		s := beginAppend(t, d, "key", []byte("line\n"))
		_, err := s.Commit()
		require.NoError(t, err)
		offset, digest := s.Digest()
		require.LessOrEqual(t, offset, int64(len(want)))
		want = append(want, "line\n"...)
		require.Equal(t, layout.Digest(want[offset:]), digest)
	}
	obj, _ := bucket.Get("key")
	require.True(t, bytes.Equal(want, obj.Bytes()))
	counts := server.Counts()
	require.Less(t, counts.Bytes+counts.BytesIn, int64(16<<10))
}

func TestDirectAppendHasAChecksum(t *testing.T) {
	_, server, bucket := startDirect(t, time.Minute)
	bucket.Put("key", make([]byte, 2*origin.PartSize(0)))
	var checksum atomic.Value
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/bucket/key" && r.URL.Query().Has("partNumber") && r.ContentLength > 0 {
			checksum.Store(r.Header.Get("Content-Md5"))
		}
		server.ServeHTTP(w, r)
	}))
	t.Cleanup(proxy.Close)
	d := openDirect(t, "s3://bucket?anonymous=true&endpoint="+proxy.URL, time.Minute)
	_, err := beginAppend(t, d, "key", []byte("abc")).Commit()
	require.NoError(t, err)
	require.Equal(t, "kAFQmDzST7DWlj99KOF/cg==", checksum.Load())
}

func TestDirectAppendInLimitedServices(t *testing.T) {
	for _, faults := range []s3test.Faults{{EqualParts: true}, {NoCopy: true}} {
		d, server, _ := startDirect(t, time.Minute)
		server.SetFaults(faults)
		testDirectAppend(t, d, "key")
	}
}

func testAppend(t *testing.T, f fixture) {
	testDirectAppend(t, openDirect(t, f.url, time.Minute), f.absolute("key"))
}

// testDirectAppend appends more than a part to a large object, and changes a byte of the original.
func testDirectAppend(t *testing.T, d *direct.Direct, key string) {
	old := append(threeParts(), 1) // its size is odd, so equal parts leave a rest
	added := old[7 : origin.PartSize(0)+1000]
	require.NoError(t, putDirect(t.Context(), d, origin.Write{Key: key}, old))
	overtaken := beginAppend(t, d, key, []byte("late"))

	s := beginAppend(t, d, key, added)
	want := slices.Concat(old, added)
	want[0]++
	held, err := s.Rewind()
	require.NoError(t, err)
	_, err = s.Write(want[:1])
	require.NoError(t, err)
	require.NoError(t, s.CopyRange(held, 1, int64(len(want)-1)))
	_, err = s.Commit()
	require.NoError(t, err)
	_, err = overtaken.Commit()
	require.ErrorIs(t, err, origin.ErrConflict)

	_, err = beginAppend(t, d, key, []byte("line")).Commit()
	require.NoError(t, err)
	want = append(want, "line"...)

	obj, err := d.Stat(t.Context(), key)
	require.NoError(t, err)
	got := make([]byte, obj.Size)
	require.NoError(t, d.Open(obj).ReadAt(t.Context(), got, 0))
	require.True(t, bytes.Equal(want, got))
}

func TestDirectPutTakesTwoRequests(t *testing.T) {
	server, _ := startWritableS3(t)
	var requests atomic.Int64
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		requests.Add(1)
		server.ServeHTTP(w, r)
	}))
	defer proxy.Close()
	for _, value := range []string{"new", "replacement"} {
		d := openDirect(t, "s3://bucket?anonymous=true&endpoint="+proxy.URL, time.Minute)
		require.NoError(t, putDirect(t.Context(), d, origin.Write{Key: "key"}, []byte(value)))
		require.EqualValues(t, 2, requests.Swap(0), value)
	}
}

func TestDirectVersionsInS3DependOnlyOnContents(t *testing.T) {
	d, _, bucket := startDirect(t, time.Minute)
	var versions [2]string
	for i := range versions {
		require.NoError(t, changeKey(t.Context(), d, bucket, "put"))
		obj, err := d.Stat(t.Context(), "key")
		require.NoError(t, err)
		versions[i] = obj.Version
		require.NoError(t, changeKey(t.Context(), d, bucket, "delete"))
	}
	require.Equal(t, versions[0], versions[1])
}
