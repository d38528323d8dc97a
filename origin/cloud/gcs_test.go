package cloud

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"hash/crc32"
	"io"
	"maps"
	"mime"
	"mime/multipart"
	"net/http"
	"net/http/httptest"
	"path"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestGCS(t *testing.T) {
	s := subject{
		url:        "gs://bucket",
		otherClass: "NEARLINE",
		folders:    gcsFolders(t, "gs://bucket"),
		missingURL: "gs://none",
		attributes: objectAttributes(map[string]string{
			layout.StorageClass:  "NEARLINE",
			layout.Encryption:    "aws:kms",
			layout.EncryptionKey: "projects/p/cryptoKeys/k",
		}),
	}
	t.Run("default", func(t *testing.T) {
		g := startGCS(t)
		conform(t, s)
		for name := range g.objects {
			require.NotContains(t, name, origin.UploadDir)
		}
	})
	t.Run("versioned and paid", func(t *testing.T) {
		testutil.Slow(t)
		g := startGCS(t)
		g.noncurrent = map[string][]fakeObject{}
		g.requesterPays = true
		require.ErrorContains(t, open(t, s.url, "").Check(t.Context()), "user_project")
		s.url += "?user_project=p"
		s.folders = nil
		s.missingURL += "?user_project=p"
		s.deniedURL = "gs://bucket?user_project=other"
		s.versioned = true
		s.expire = g.expire
		s.variant = true
		conform(t, s)
	})
}

// putParts uploads n parts, and returns them with their concatenation.
func putParts(t *testing.T, o *origin.Origin, w origin.Write, n int) (origin.Upload, []origin.Part, []byte) {
	upload, err := o.CreateUpload(t.Context(), w)
	require.NoError(t, err)
	var parts []origin.Part
	var whole []byte
	for i := range n {
		data := fmt.Appendln(nil, i)
		part, err := o.PutPart(t.Context(), upload, origin.Part{Number: i + 1, Offset: int64(len(whole))}, data)
		require.NoError(t, err)
		parts = append(parts, part)
		whole = append(whole, data...)
	}
	return upload, parts, whole
}

func TestGCSDeletesNoParts(t *testing.T) {
	for _, n := range []int{1, 32, 33, 102, 1060} {
		bucket := startGCS(t)
		o := openWritable(t, "gs://bucket")
		w := origin.Write{Key: "key", ID: "id", PartsDeleted: func() { t.Error("needless warning") }}
		upload, parts, want := putParts(t, o, w, n)
		require.NoError(t, o.Assemble(t.Context(), upload, parts))
		require.NotContains(t, bucket.objects, "key")

		before := bucket.composes
		_, err := openWritable(t, "gs://bucket").Complete(t.Context(), w, upload, parts)
		require.NoError(t, err)
		assert.Equal(t, 1, bucket.composes-before, "later files wait for one compose")
		assert.Zero(t, bucket.deletes)
		assert.Equal(t, want, readAll(t, o, "key"))
		assert.Len(t, bucket.objects, 1)
	}
}

func TestGCSLosesResponseToCompose(t *testing.T) {
	for lost := 1; lost <= 3; lost++ {
		bucket := startGCS(t)
		bucket.lostCompose = lost
		o := openWritable(t, "gs://bucket")
		w := origin.Write{Key: "key", ID: "id"}
		upload, parts, want := putParts(t, o, w, 2*maxComposeSources+1)
		_, err := o.Complete(t.Context(), w, upload, parts)
		require.NoError(t, err)
		assert.Equal(t, 3, bucket.composes)
		assert.Equal(t, want, readAll(t, o, "key"))
		assert.Len(t, bucket.objects, 1)
	}
}

func TestGCSKeepsSources(t *testing.T) {
	bucket := startGCS(t)
	bucket.keepsSources = true
	bucket.noncurrent = map[string][]fakeObject{}
	o := openWritable(t, "gs://bucket")
	warned := false
	w := origin.Write{Key: "key", ID: "id", PartsDeleted: func() { warned = true }}
	upload, parts, want := putParts(t, o, w, 102)
	require.NoError(t, o.Assemble(t.Context(), upload, parts))
	assert.Len(t, bucket.objects, maxComposeSources)
	_, err := o.Complete(t.Context(), w, upload, parts)
	require.NoError(t, err)
	assert.True(t, warned)
	assert.Equal(t, want, readAll(t, o, "key"))
	assert.Len(t, bucket.objects, 1)
	assert.Empty(t, bucket.noncurrent)
}

// fakeGCS is one bucket behind the part of the JSON API that the driver uses.
type fakeGCS struct {
	requesterPays bool // requests must name the project "p"
	keepsSources  bool // deleteSourceObjects is ignored
	lostCompose   int  // the number of the compose that fails after it has taken effect
	defaultClass  string

	mu                sync.Mutex
	objects           map[string]fakeObject
	noncurrent        map[string][]fakeObject // nil unless the bucket keeps versions
	folders           map[string]bool         // which outlive their objects, as in a hierarchical bucket
	generation        int
	composes, deletes int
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
	g := &fakeGCS{defaultClass: "STANDARD", objects: map[string]fakeObject{}, folders: map[string]bool{}}
	mux := http.NewServeMux()
	mux.HandleFunc("GET /storage/v1/b/bucket", func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintf(w, `{"versioning": {"enabled": %t}}`, g.noncurrent != nil)
	})
	mux.HandleFunc("GET /storage/v1/b/bucket/o", g.list)
	mux.HandleFunc("GET /storage/v1/b/bucket/folders", g.listFolders)
	mux.HandleFunc("/storage/v1/b/bucket/o/{name}", g.object)
	mux.HandleFunc("POST /storage/v1/b/bucket/o/{name}/compose", g.compose)
	mux.HandleFunc("POST /upload/storage/v1/b/bucket/o", g.insert)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		g.mu.Lock()
		defer g.mu.Unlock()
		switch project := r.URL.Query().Get("userProject"); {
		case !g.requesterPays, project == "p":
			mux.ServeHTTP(w, r)
		case project == "":
			http.Error(w, `{"error": {"message": "This is a requester pays bucket."}}`, http.StatusBadRequest)
		default:
			http.Error(w, secret, http.StatusForbidden)
		}
	}))
	t.Cleanup(server.Close)
	useEndpoint(t, server)
	return g
}

func (g *fakeGCS) holds(r *http.Request, name string) bool {
	want := r.URL.Query().Get("ifGenerationMatch")
	return want == "" || want == cmp.Or(g.objects[name].Generation, "0")
}

// find returns a generation of an object, or the current one if that is empty.
func (g *fakeGCS) find(name, generation string) (fakeObject, bool) {
	for _, obj := range g.noncurrent[name] {
		if obj.Generation == generation {
			return obj, true
		}
	}
	obj, ok := g.objects[name]
	return obj, ok && (generation == "" || generation == obj.Generation)
}

// retire removes the current version of an object, if it has one.
func (g *fakeGCS) retire(name string) {
	if obj, ok := g.objects[name]; ok && g.noncurrent != nil {
		g.noncurrent[name] = append(g.noncurrent[name], obj)
	}
	delete(g.objects, name)
}

func (g *fakeGCS) expire(name string) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	delete(g.noncurrent, name)
	return nil
}

func (g *fakeGCS) list(w http.ResponseWriter, r *http.Request) {
	query := r.URL.Query()
	names := slices.Collect(maps.Keys(g.objects))
	names = slices.DeleteFunc(names, func(name string) bool { return name < query.Get("startOffset") })
	names = selectKeys(names, origin.Query{
		Prefix:  query.Get("prefix"),
		After:   query.Get("pageToken"),
		Shallow: query.Has("delimiter"),
	})
	page := map[string]any{"kind": "storage#objects"}
	if limit, _ := strconv.Atoi(query.Get("maxResults")); len(names) > limit {
		names = names[:limit]
		page["nextPageToken"] = names[limit-1]
	}
	var items []fakeObject
	var prefixes []string
	for _, name := range names {
		if obj, ok := g.objects[name]; ok {
			items = append(items, obj)
		} else {
			prefixes = append(prefixes, name)
		}
	}
	page["items"] = items
	page["prefixes"] = prefixes
	_ = json.NewEncoder(w).Encode(page)
}

func (g *fakeGCS) listFolders(w http.ResponseWriter, r *http.Request) {
	var page struct{ Items []gcsSource }
	for name := range g.folders {
		if strings.HasPrefix(name, r.URL.Query().Get("prefix")) {
			page.Items = append(page.Items, gcsSource{Name: name})
		}
	}
	_ = json.NewEncoder(w).Encode(page)
}

func (g *fakeGCS) object(w http.ResponseWriter, r *http.Request) {
	obj, ok := g.find(r.PathValue("name"), r.URL.Query().Get("generation"))
	switch {
	case !ok:
		w.WriteHeader(http.StatusNotFound)
	case !g.holds(r, obj.Name):
		w.WriteHeader(http.StatusPreconditionFailed)
	case r.Method == http.MethodDelete:
		g.deletes++
		if r.URL.Query().Has("generation") {
			delete(g.objects, obj.Name)
		} else {
			g.retire(obj.Name)
		}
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
	for dir := path.Dir(resource.Name); dir != "."; dir = path.Dir(dir) {
		g.folders[dir+"/"] = true
	}
	resource.StorageClass = cmp.Or(resource.StorageClass, g.defaultClass)
	g.generation++
	obj := fakeObject{resource.Name, strconv.Itoa(len(data)), strconv.Itoa(g.generation), "", resource.gcsAttributes, data}
	if key := r.URL.Query().Get("kmsKeyName"); key != "" {
		obj.KMSKeyName = key + "/cryptoKeyVersions/1"
	}
	g.retire(obj.Name)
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
		Destination         gcsResource
		SourceObjects       []gcsSource
		DeleteSourceObjects bool
	}
	if json.NewDecoder(r.Body).Decode(&request) != nil || len(request.SourceObjects) > maxComposeSources {
		w.WriteHeader(http.StatusBadRequest)
		return
	}
	var data []byte
	for _, source := range request.SourceObjects {
		obj, ok := g.find(source.Name, source.Generation)
		if !ok {
			w.WriteHeader(http.StatusNotFound)
			return
		}
		if class := cmp.Or(request.Destination.StorageClass, g.defaultClass); obj.StorageClass != class {
			w.WriteHeader(http.StatusBadRequest)
			fmt.Fprintf(w, `{"error": {"message": "Cannot compose object with destination storage class %s from source `+
				`components that have different storage classes (%s)."}}`, class, obj.StorageClass)
			return
		}
		data = append(data, obj.data...)
	}
	if request.DeleteSourceObjects && !g.keepsSources && g.holds(r, request.Destination.Name) {
		for _, source := range request.SourceObjects {
			delete(g.objects, source.Name)
		}
	}
	g.composes++
	if g.composes == g.lostCompose {
		w.WriteHeader(http.StatusInternalServerError)
	}
	g.store(w, r, request.Destination, data)
}
