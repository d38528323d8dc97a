package cloud

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"maps"
	"math/rand/v2"
	"mime"
	"mime/multipart"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/test/s3test"
	"github.com/kvd-io/kvd/storage/origin"
)

const oddKey = "run 1/a+b%é"

func randomBytes(n int) []byte {
	data := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	return data
}

func openWritable(t *testing.T, url string) *origin.Origin {
	store, err := NewStore("test", url)
	require.NoError(t, err)
	o, err := origin.OpenWritable([]origin.Store{store}, "test/runs", origin.NewMemory(0))
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, o.Close()) })
	return o
}

func startWritableS3(t *testing.T) (*s3test.Server, *s3test.Memory) {
	isolate(t)
	bucket := &s3test.Memory{}
	s := s3test.Start(map[string]s3test.Bucket{"bucket": bucket})
	t.Cleanup(s.Close)
	return s, bucket
}

func readAll(t *testing.T, o *origin.Origin, key string) []byte {
	_, data, err := o.ReadFirst(t.Context(), key, 1<<30, allocate)
	require.NoError(t, err)
	return data
}

func TestWritesToS3(t *testing.T) {
	for _, ignore := range []bool{false, true} {
		s, bucket := startWritableS3(t)
		s.SetFaults(s3test.Faults{IgnoreConditions: ignore})
		testWrites(t, s.BucketURL("bucket"))
		testCopy(t, s.BucketURL("bucket"))
		assert.Empty(t, bucket.Uploads())
		assert.Empty(t, slices.Collect(bucket.List("")))
	}
}

func TestWritesToGCS(t *testing.T) {
	bucket := startGCS(t)
	testWrites(t, "gs://bucket")
	testCopy(t, "gs://bucket")
	assert.Empty(t, bucket.objects)
}

func TestWritesToDirectory(t *testing.T) {
	for _, parameters := range []string{"", "?strict=true"} {
		dir := t.TempDir()
		testWrites(t, dir+parameters)
		testCopy(t, dir+parameters)
		left, err := fs.Glob(os.DirFS(dir), "runs/*")
		require.NoError(t, err)
		assert.Equal(t, []string{"runs/" + origin.StagingDir}, left)
		assert.NoError(t, os.Remove(filepath.Join(dir, left[0])), "no upload is left")
	}
}

// testCopy checks copies inside a store. It leaves the store empty.
func testCopy(t *testing.T, url string) {
	ctx := t.Context()
	o := openWritable(t, url)
	require.NoError(t, o.CheckWritable(ctx))
	data := randomBytes(17<<20 + 3)
	source, err := o.Put(ctx, origin.Write{Key: oddKey, ID: "source"}, data)
	require.NoError(t, err)
	source.Size = int64(len(data))

	w := origin.Write{Key: "copy", ID: "copy"}
	upload, err := o.CreateUpload(ctx, w)
	require.NoError(t, err)
	_, err = o.CopyParts(ctx, upload, origin.Object{Key: oddKey, Size: source.Size, Version: "7777"})
	require.ErrorIs(t, err, origin.ErrChanged)
	parts, err := o.CopyParts(ctx, upload, source)
	require.NoError(t, err)
	copied, err := o.Complete(ctx, w, upload, parts)
	require.NoError(t, err)
	assert.True(t, bytes.Equal(data, readAll(t, o, "copy")))
	current, writeID, err := o.Inspect(ctx, "copy")
	require.NoError(t, err)
	assert.Equal(t, []string{copied.Version, w.ID}, []string{current.Version, writeID})
	require.NoError(t, o.Delete(ctx, origin.Write{Key: source.Key, Replaces: source.Version}))
	require.NoError(t, o.Delete(ctx, origin.Write{Key: copied.Key, Replaces: copied.Version}))
}

// testWrites checks what every store must do. It leaves the store empty.
func testWrites(t *testing.T, url string) {
	ctx := t.Context()
	o := openWritable(t, url)
	other := openWritable(t, url)
	require.NoError(t, o.CheckWritable(ctx))

	const key = oddKey
	first := origin.Write{Key: key, ID: "first", ContentType: "text/plain", Metadata: map[string]string{"step": "1", "bad name": "\n"}}
	v1, err := o.Put(ctx, first, []byte("one"))
	require.NoError(t, err)
	again, err := other.Put(ctx, first, []byte("one"))
	require.NoError(t, err)
	assert.Equal(t, v1, again, "a repeated write is recognized")

	_, err = o.Put(ctx, origin.Write{Key: key, ID: "second"}, []byte("second"))
	conflict, ok := errors.AsType[*origin.ConflictError](err)
	require.True(t, ok, "%v", err)
	assert.Equal(t, v1.Version, conflict.Current.Version)
	assert.Equal(t, "first", conflict.WriteID)
	assert.Equal(t, "one", string(readAll(t, o, key)))

	data := randomBytes(6 << 20)
	second := origin.Write{Key: key, ID: "second", Replaces: v1.Version}
	upload, err := o.CreateUpload(ctx, second)
	require.NoError(t, err)
	tail, err := other.PutPart(ctx, upload, origin.Part{Number: 2, Offset: 5 << 20}, data[5<<20:])
	require.NoError(t, err)
	head, err := o.PutPart(ctx, upload, origin.Part{Number: 1}, data[:5<<20])
	require.NoError(t, err)
	keys, err := listKeys(ctx, o)
	require.NoError(t, err)
	assert.Equal(t, []string{key}, keys, "parts are invisible")
	v2, err := other.Complete(ctx, second, upload, []origin.Part{head, tail})
	require.NoError(t, err)
	again, err = o.Complete(ctx, second, upload, []origin.Part{head, tail})
	require.NoError(t, err)
	assert.Equal(t, v2, again)
	require.NoError(t, o.Abort(ctx, upload))
	assert.True(t, bytes.Equal(data, readAll(t, o, key)))

	aborted := origin.Write{Key: "aborted", ID: "fourth"}
	upload, err = o.CreateUpload(ctx, aborted)
	require.NoError(t, err)
	part, err := o.PutPart(ctx, upload, origin.Part{Number: 1}, data[:1])
	require.NoError(t, err)
	require.NoError(t, other.Abort(ctx, upload))
	_, err = o.Complete(ctx, aborted, upload, []origin.Part{part})
	require.ErrorIs(t, err, origin.ErrNoUpload)

	empty, err := o.Put(ctx, origin.Write{Key: "empty", ID: "fifth"}, nil)
	require.NoError(t, err)
	assert.Empty(t, readAll(t, o, "empty"))

	require.ErrorIs(t, o.Delete(ctx, origin.Write{Key: key, Replaces: v1.Version}), origin.ErrConflict)
	require.NoError(t, o.Delete(ctx, origin.Write{Key: key, Replaces: v2.Version}))
	require.NoError(t, o.Delete(ctx, origin.Write{Key: key, Replaces: v2.Version}))
	require.NoError(t, o.Delete(ctx, origin.Write{Key: "empty", Replaces: empty.Version}))
	_, err = o.Put(ctx, origin.Write{Key: key, ID: "sixth", Replaces: v2.Version}, nil)
	require.ErrorIs(t, err, origin.ErrConflict)
	keys, err = listKeys(ctx, o)
	require.NoError(t, err)
	assert.Empty(t, keys)
}

func TestWriteFaults(t *testing.T) {
	for name, c := range map[string]struct {
		faults  s3test.Faults
		want    error
		written bool // once the faults have ended
	}{
		"read-only":     {s3test.Faults{ReadOnly: true}, origin.ErrDenied, false},
		"full":          {s3test.Faults{Full: true}, origin.ErrFull, false},
		"lost response": {s3test.Faults{Failure: s3test.LostResponse}, origin.ErrUncertain, true},
		"late":          {s3test.Faults{Failure: s3test.Late}, origin.ErrUncertain, true},
		// The first request inspects the key, and the second writes it.
		"proxy's page": {s3test.Faults{Failure: s3test.Malformed, Every: 2}, origin.ErrUncertain, false},
	} {
		t.Run(name, func(t *testing.T) {
			s, bucket := startWritableS3(t)
			o := openWritable(t, s.BucketURL("bucket"))
			w := origin.Write{Key: "key", ID: "id"}
			s.SetFaults(c.faults)
			_, err := o.Put(t.Context(), w, []byte(content))
			require.ErrorIs(t, err, c.want)
			assert.Equal(t, c.want == origin.ErrUncertain, errors.Is(err, origin.ErrUncertain))
			assert.Nil(t, o.Fault(), "reads are not affected")

			s.SetFaults(s3test.Faults{})
			_, written := bucket.Get("runs/key")
			assert.Equal(t, c.written, written)
			obj, err := o.Put(t.Context(), w, []byte(content))
			require.NoError(t, err)
			assert.Equal(t, content, string(readAll(t, o, "key")))

			if c.want != origin.ErrFull {
				s.SetFaults(c.faults)
				require.ErrorIs(t, o.Delete(t.Context(), origin.Write{Key: "key", Replaces: obj.Version}), c.want)
			}
		})
	}
}

// The store's own error ends a request, whether or not it took effect, so the next one need not wait.
func TestWriteIsRepeatedAfterAnInternalError(t *testing.T) {
	for _, applied := range []bool{false, true} {
		s, _ := startWritableS3(t)
		var failed atomic.Bool
		failing := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.Method != http.MethodPut || failed.Swap(true) {
				s.ServeHTTP(w, r)
				return
			}
			if applied {
				s.ServeHTTP(httptest.NewRecorder(), r)
			}
			w.WriteHeader(http.StatusInternalServerError)
		}))
		defer failing.Close()
		o := openWritable(t, "s3://bucket?anonymous=true&endpoint="+failing.URL)
		_, err := o.Put(t.Context(), origin.Write{Key: "key", ID: "id"}, []byte(content))
		require.NoError(t, err)
		assert.Equal(t, content, string(readAll(t, o, "key")))
		assert.EqualValues(t, 1, s.Counts().Puts)
	}
}

func TestWriterBetweenInspectionAndWrite(t *testing.T) {
	s, bucket := startWritableS3(t)
	racing := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPut {
			bucket.Put("runs/key", []byte("theirs"))
		}
		s.ServeHTTP(w, r)
	}))
	defer racing.Close()
	o := openWritable(t, "s3://bucket?anonymous=true&endpoint="+racing.URL)
	_, err := o.Put(t.Context(), origin.Write{Key: "key", ID: "id"}, []byte("ours"))
	require.ErrorIs(t, err, origin.ErrConflict)
	assert.Equal(t, "theirs", string(readAll(t, o, "key")))
}

func TestMissingBucketIsNotADeletion(t *testing.T) {
	s, _ := startWritableS3(t)
	o := openWritable(t, s.BucketURL("missing"))
	require.ErrorIs(t, o.Delete(t.Context(), origin.Write{Key: "key", Replaces: "7"}), origin.ErrMisconfigured)
}

func TestCanceledWriteIsUncertain(t *testing.T) {
	s, _ := startWritableS3(t)
	o := openWritable(t, s.BucketURL("bucket"))
	s.SetFaults(s3test.Faults{Failure: s3test.Stall, Every: 2})
	ctx, cancel := context.WithCancel(t.Context())
	go func() {
		for s.Counts().Puts == 0 {
			time.Sleep(time.Millisecond)
		}
		cancel()
	}()
	_, err := o.Put(ctx, origin.Write{Key: "key", ID: "id"}, []byte(content))
	require.ErrorIs(t, err, origin.ErrUncertain)
	_, err = o.Put(ctx, origin.Write{Key: "key", ID: "id"}, []byte(content))
	require.ErrorIs(t, err, context.Canceled)
	assert.NotErrorIs(t, err, origin.ErrUncertain, "nothing was sent")
}

func TestDirectoryWrites(t *testing.T) {
	ctx := t.Context()
	dir := t.TempDir()
	runs := filepath.Join(dir, "runs")
	o := openWritable(t, dir)
	require.NoError(t, os.Mkdir(runs, 0o777))
	_, err := o.Put(ctx, origin.Write{Key: "a/b", ID: "1"}, nil)
	require.ErrorIs(t, err, origin.ErrMisconfigured, "an empty directory may be a mount point")
	require.NoError(t, o.CheckWritable(ctx))

	w := origin.Write{Key: "a/b", ID: "1"}
	_, err = o.Put(ctx, w, []byte("ours"))
	require.NoError(t, err)
	outside := t.TempDir()
	require.NoError(t, os.Symlink(outside, filepath.Join(runs, "link")))
	for _, key := range []string{"a", "a/b/c", "link/x", origin.StagingDir + "/x", strings.Repeat("x", 300)} {
		_, err = o.Put(ctx, origin.Write{Key: key, ID: "2"}, nil)
		require.ErrorIs(t, err, origin.ErrInvalidKey, key)
	}
	assert.NoFileExists(t, filepath.Join(outside, "x"))

	require.NoError(t, os.WriteFile(filepath.Join(runs, "a/b"), []byte("theirs"), 0o666))
	_, err = o.Put(ctx, w, []byte("ours"))
	require.ErrorIs(t, err, origin.ErrConflict, "a file that was overwritten in place is no longer ours")
}

func TestGCSComposesInLevels(t *testing.T) {
	bucket := startGCS(t)
	o := openWritable(t, "gs://bucket")
	w := origin.Write{Key: "key", ID: "id"}
	upload, err := o.CreateUpload(t.Context(), w)
	require.NoError(t, err)
	var parts []origin.Part
	var want []byte
	for i := range 2*maxComposeSources + 1 {
		part, err := o.PutPart(t.Context(), upload, origin.Part{Number: i + 1, Offset: int64(i)}, []byte{byte(i)})
		require.NoError(t, err)
		parts = append(parts, part)
		want = append(want, byte(i))
	}
	_, err = o.Complete(t.Context(), w, upload, parts)
	require.NoError(t, err)
	assert.Equal(t, want, readAll(t, o, "key"))
	assert.Len(t, bucket.objects, 1)
}

// fakeGCS is one bucket behind the part of the JSON API that the driver uses.
type fakeGCS struct {
	mu         sync.Mutex
	objects    map[string]fakeObject
	generation int
}

type fakeObject struct {
	Name       string `json:"name"`
	Size       string `json:"size"`
	Generation string `json:"generation"`
	KMSKeyName string `json:"kmsKeyName,omitempty"`
	gcsAttributes
	data []byte
}

func startGCS(t *testing.T) *fakeGCS {
	g := &fakeGCS{objects: map[string]fakeObject{}}
	mux := http.NewServeMux()
	mux.HandleFunc("GET /storage/v1/b/bucket/o", g.list)
	mux.HandleFunc("/storage/v1/b/bucket/o/{name}", g.object)
	mux.HandleFunc("POST /storage/v1/b/bucket/o/{name}/compose", g.compose)
	mux.HandleFunc("POST /upload/storage/v1/b/bucket/o", g.insert)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		g.mu.Lock()
		defer g.mu.Unlock()
		mux.ServeHTTP(w, r)
	}))
	t.Cleanup(server.Close)
	useEndpoint(t, server)
	return g
}

func (g *fakeGCS) holds(r *http.Request, name string) bool {
	want := r.URL.Query().Get("ifGenerationMatch")
	return want == "" || want == cmp.Or(g.objects[name].Generation, "0")
}

func (g *fakeGCS) list(w http.ResponseWriter, r *http.Request) {
	var items []fakeObject
	for _, name := range slices.Sorted(maps.Keys(g.objects)) {
		if strings.HasPrefix(name, r.URL.Query().Get("prefix")) {
			items = append(items, g.objects[name])
		}
	}
	_ = json.NewEncoder(w).Encode(map[string]any{"kind": "storage#objects", "items": items})
}

func (g *fakeGCS) object(w http.ResponseWriter, r *http.Request) {
	obj, ok := g.objects[r.PathValue("name")]
	switch {
	case !ok:
		w.WriteHeader(http.StatusNotFound)
	case !g.holds(r, obj.Name):
		w.WriteHeader(http.StatusPreconditionFailed)
	case r.Method == http.MethodDelete:
		delete(g.objects, obj.Name)
		w.WriteHeader(http.StatusNoContent)
	case r.URL.Query().Get("alt") == "media":
		w.Header().Set("X-Goog-Generation", obj.Generation)
		http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(obj.data))
	default:
		_ = json.NewEncoder(w).Encode(obj)
	}
}

func (g *fakeGCS) store(w http.ResponseWriter, r *http.Request, resource gcsResource, data []byte) {
	if !g.holds(r, resource.Name) {
		w.WriteHeader(http.StatusPreconditionFailed)
		return
	}
	g.generation++
	obj := fakeObject{resource.Name, strconv.Itoa(len(data)), strconv.Itoa(g.generation), "", resource.gcsAttributes, data}
	if key := r.URL.Query().Get("kmsKeyName"); key != "" {
		obj.KMSKeyName = key + "/cryptoKeyVersions/1"
	}
	g.objects[obj.Name] = obj
	_ = json.NewEncoder(w).Encode(obj)
}

func (g *fakeGCS) insert(w http.ResponseWriter, r *http.Request) {
	_, parameters, _ := mime.ParseMediaType(r.Header.Get("Content-Type"))
	reader := multipart.NewReader(r.Body, parameters["boundary"])
	var sections [2][]byte
	for i := range sections {
		if section, err := reader.NextPart(); err == nil {
			sections[i], _ = io.ReadAll(section)
		}
	}
	var resource gcsResource
	err := json.Unmarshal(sections[0], &resource)
	if err != nil || resource.CRC32C != encodeChecksum(crc32.Checksum(sections[1], castagnoli)) {
		http.Error(w, fmt.Sprint("invalid upload: ", err), http.StatusBadRequest)
		return
	}
	g.store(w, r, resource, sections[1])
}

func (g *fakeGCS) compose(w http.ResponseWriter, r *http.Request) {
	var request struct {
		Destination   gcsResource
		SourceObjects []gcsSource
	}
	if json.NewDecoder(r.Body).Decode(&request) != nil || len(request.SourceObjects) > maxComposeSources {
		w.WriteHeader(http.StatusBadRequest)
		return
	}
	var data []byte
	for _, source := range request.SourceObjects {
		obj, ok := g.objects[source.Name]
		if !ok || source.Generation != "" && source.Generation != obj.Generation {
			w.WriteHeader(http.StatusNotFound)
			return
		}
		data = append(data, obj.data...)
	}
	g.store(w, r, request.Destination, data)
}
