package cloud

import (
	"bytes"
	"crypto/tls"
	"encoding/base64"
	"encoding/xml"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

var azureTestKey = base64.StdEncoding.EncodeToString([]byte(secret))

// fakeAzure is a container with what Azurite lacks: versions, and the directories and order of a Data
// Lake. It follows Microsoft's documentation, and has not been compared with the service.
type fakeAzure struct {
	*httptest.Server
	versioned bool
	dataLake  bool

	mu      sync.Mutex
	blobs   map[string][]*fakeBlob // oldest first
	written int
	last    *http.Request
}

type fakeBlob struct {
	id         string
	data       []byte
	attributes layout.Attributes
	current    bool
	archived   bool
}

var fakeBlobTime = time.Unix(1_700_000_000, 0).UTC()

// start serves the container "container" of the account "account", and makes that the default.
func (f *fakeAzure) start(t *testing.T) *fakeAzure {
	isolate(t)
	f.blobs = map[string][]*fakeBlob{}
	f.Server = httptest.NewTLSServer(f)
	t.Cleanup(f.Close)
	transport := http.DefaultTransport.(*http.Transport)
	original := transport.TLSClientConfig
	transport.TLSClientConfig = &tls.Config{RootCAs: f.Client().Transport.(*http.Transport).TLSClientConfig.RootCAs}
	t.Cleanup(func() { transport.TLSClientConfig = original })
	t.Setenv("AZURE_STORAGE_CONNECTION_STRING", "AccountName=account;AccountKey="+azureTestKey+";BlobEndpoint="+f.URL)
	return f
}

// update applies a change to the versions of a key.
func (f *fakeAzure) update(key string, change func([]*fakeBlob) []*fakeBlob) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.blobs[key] = change(f.blobs[key])
	return nil
}

func (f *fakeAzure) retire(versions []*fakeBlob) []*fakeBlob {
	if !f.versioned {
		return nil
	}
	for _, b := range versions {
		b.current = false
	}
	return versions
}

func (f *fakeAzure) put(key string, data []byte, a layout.Attributes) error {
	return f.update(key, func(versions []*fakeBlob) []*fakeBlob {
		f.written++
		id := fmt.Sprintf("2026-01-01T00:00:00.%07dZ", f.written)
		return append(f.retire(versions), &fakeBlob{id: id, data: data, attributes: a, current: true})
	})
}

func (f *fakeAzure) subject() subject {
	return subject{
		url:    "az://container",
		put:    f.put,
		remove: func(key string) error { return f.update(key, f.retire) },
		archive: func(key string) error {
			return f.update(key, func(versions []*fakeBlob) []*fakeBlob {
				versions[len(versions)-1].archived = true
				return versions
			})
		},
		readOnly:       true,
		versioned:      f.versioned,
		attributes:     objectAttributes(nil),
		missingURL:     "az://none",
		deniedURL:      "az://container?anonymous=true",
		unreachableURL: "az://container?endpoint=http://127.0.0.1:1",
	}
}

func (f *fakeAzure) lastRequest() *http.Request {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.last
}

func (f *fakeAzure) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.last = r
	fail := func(status int, code string) {
		w.Header().Set("X-Ms-Error-Code", code)
		w.WriteHeader(status)
	}
	query := r.URL.Query()
	container, key, _ := strings.Cut(r.URL.Path[1:], "/")
	i := slices.IndexFunc(f.blobs[key], func(b *fakeBlob) bool {
		return b.id == query.Get("versionid") || (b.current && !query.Has("versionid"))
	})
	switch {
	case !query.Has("sig") && r.Header.Get("Authorization") == "":
		fail(http.StatusConflict, "PublicAccessNotPermitted")
	case container != "container":
		fail(http.StatusNotFound, "ContainerNotFound")
	case f.dataLake && query.Get("include") == "versions":
		fail(http.StatusBadRequest, "InvalidQueryParameterValue")
	case query.Get("comp") == "list":
		f.list(w, query)
	case i < 0:
		fail(http.StatusNotFound, "BlobNotFound")
	case f.blobs[key][i].archived && r.Method == http.MethodGet:
		fail(http.StatusConflict, "BlobArchived")
	default:
		b := f.blobs[key][i]
		w.Header().Set("ETag", `"0x`+b.id+`"`)
		w.Header().Set("Content-Type", b.attributes.ContentType)
		w.Header().Set("Content-Length", strconv.Itoa(len(b.data)))
		for name, value := range b.attributes.Headers {
			w.Header().Set(name, value)
		}
		for name, value := range b.attributes.Metadata {
			w.Header().Set("X-Ms-Meta-"+name, value)
		}
		if r.Method == http.MethodGet {
			w.Header().Del("Content-Length")
		}
		r.Header.Set("Range", r.Header.Get("X-Ms-Range"))
		http.ServeContent(w, r, "", fakeBlobTime, bytes.NewReader(b.data))
	}
}

func (f *fakeAzure) compare(a, b string) int {
	if f.dataLake {
		return strings.Compare(strings.ReplaceAll(a, "/", "\x00"), strings.ReplaceAll(b, "/", "\x00"))
	}
	return strings.Compare(a, b)
}

func fakeName(name string) string {
	if strings.Contains(name, "\uFFFE") {
		return `<Name Encoded="true">` + url.PathEscape(name) + "</Name>"
	}
	var escaped strings.Builder
	_ = xml.EscapeText(&escaped, []byte(name))
	return "<Name>" + escaped.String() + "</Name>"
}

func (f *fakeAzure) describe(key string, b *fakeBlob) string {
	var version, resourceType, metadata string
	if f.versioned {
		version = "<VersionId>" + b.id + "</VersionId>"
	}
	if f.dataLake {
		resourceType = "<ResourceType>file</ResourceType>"
	}
	for name, value := range b.attributes.Metadata {
		metadata += fmt.Sprintf("<%s>%s</%[1]s>", name, value)
	}
	return fmt.Sprintf("<Blob>%s%s<Properties><Last-Modified>%s</Last-Modified><Etag>0x%s</Etag>%s"+
		"<Content-Length>%d</Content-Length></Properties><Metadata>%s</Metadata></Blob>",
		fakeName(key), version, fakeBlobTime.Format(http.TimeFormat), b.id, resourceType, len(b.data), metadata)
}

func (f *fakeAzure) list(w http.ResponseWriter, query url.Values) {
	var entries []string
	for _, key := range slices.SortedFunc(maps.Keys(f.blobs), f.compare) {
		rest, ok := strings.CutPrefix(key, query.Get("prefix"))
		dir, _, nested := strings.Cut(rest, "/")
		for _, b := range f.blobs[key] {
			switch {
			case !ok, !b.current && query.Get("include") != "versions":
			case f.compare(key, query.Get("startFrom")) < 0:
			case nested && query.Has("delimiter"):
				entries = append(entries, "<BlobPrefix>"+fakeName(query.Get("prefix")+dir+"/")+"</BlobPrefix>")
			default:
				entries = append(entries, f.describe(key, b))
			}
		}
	}
	entries = slices.Compact(entries)
	limit, _ := strconv.Atoi(query.Get("maxresults"))
	start, _ := strconv.Atoi(query.Get("marker"))
	marker := ""
	if start+limit < len(entries) {
		marker = strconv.Itoa(start + limit)
	}
	fmt.Fprintf(w, "\uFEFF%s<EnumerationResults><Blobs>%s</Blobs><NextMarker>%s</NextMarker></EnumerationResults>",
		xml.Header, strings.Join(entries[start:min(start+limit, len(entries))], ""), marker)
}

func TestAzureConformance(t *testing.T) {
	testutil.Slow(t)
	t.Run("versioned", func(t *testing.T) {
		f := (&fakeAzure{versioned: true}).start(t)
		s := f.subject()
		s.expire = func(key string) error {
			return f.update(key, func(versions []*fakeBlob) []*fakeBlob {
				return slices.DeleteFunc(versions, func(b *fakeBlob) bool { return !b.current })
			})
		}
		conform(t, s)
	})
	t.Run("data lake", func(t *testing.T) { conform(t, (&fakeAzure{dataLake: true}).start(t).subject()) })
}

func TestAzureDataLakeLosesNoKeys(t *testing.T) {
	f := (&fakeAzure{dataLake: true}).start(t)
	keys := []string{"z-1", "z/1"}
	for i := range listPageSize + 50 { // whose pages appear to be sorted
		keys = append(keys, fmt.Sprintf("%04d", i))
	}
	for _, key := range keys {
		require.NoError(t, f.put(key, []byte(key), layout.Attributes{}))
	}
	require.NoError(t, f.put("z", nil, layout.Attributes{Metadata: map[string]string{"hdi_isfolder": "true"}}))
	o := open(t, "az://container", "")
	checkListings(t, o, keys, "", "", "z-1")
	_, err := o.Stat(t.Context(), "z")
	require.ErrorIs(t, err, origin.ErrNotFound, "a directory is no object")
}

// A node that has not listed the container cannot know that it is a Data Lake.
func TestRefusedSearchForVersionIsNoFault(t *testing.T) {
	(&fakeAzure{dataLake: true}).start(t)
	_, err := open(t, "az://container", "").FindVersion(t.Context(), origin.Object{Key: "key", Version: "old"})
	require.ErrorIs(t, err, origin.ErrChanged)
	require.False(t, origin.IsFault(err))
}

func TestAzureListingStartsAtKey(t *testing.T) {
	f := (&fakeAzure{}).start(t)
	c := openAzure(t, "az://container")
	for _, shallow := range []bool{false, true} {
		_, _, err := c.list(t.Context(), origin.Query{After: "a b+c", Shallow: shallow}, "", 1)
		require.NoError(t, err)
		require.Equal(t, "a b+c", f.lastRequest().URL.Query().Get("startFrom"))
	}
}

func TestAzureReadsLargeRange(t *testing.T) {
	f := (&fakeAzure{}).start(t)
	const size = maxListingBytes + 1
	require.NoError(t, f.put("key", make([]byte, size), layout.Attributes{}))
	d, err := openAzure(t, "az://container").get(t.Context(), origin.Range{Key: "key", Length: size})
	require.NoError(t, err)
	defer d.body.Close()
	n, err := io.Copy(io.Discard, d.body)
	require.NoError(t, err)
	require.EqualValues(t, size, n)
}

func TestAzureBehindFaultyProxy(t *testing.T) {
	isolate(t)
	for _, test := range []struct {
		status int
		body   string
		want   error
	}{
		{status: http.StatusOK, body: "", want: origin.ErrUnavailable},
		{status: http.StatusOK, body: "<html>Log in</html>", want: origin.ErrUnavailable},
		{status: http.StatusForbidden, body: strings.Repeat("x", 2*maxErrorBytes), want: origin.ErrDenied},
		{status: http.StatusServiceUnavailable, body: "", want: origin.ErrOverloaded},
	} {
		var requests atomic.Int32
		proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			requests.Add(1)
			w.WriteHeader(test.status)
			_, _ = io.WriteString(w, test.body)
		}))
		t.Cleanup(proxy.Close)
		c := openAzure(t, "az://container?account_name=account&anonymous=true&endpoint="+proxy.URL)
		for _, shallow := range []bool{false, true} {
			_, _, err := c.list(t.Context(), origin.Query{Shallow: shallow}, "", 1)
			require.ErrorIs(t, err, test.want)
			require.EqualValues(t, 1, requests.Swap(0), "the SDK does not retry")
		}
	}
}

func openAzure(t *testing.T, url string) *azureContainer {
	store, err := NewStore(url, Messages{})
	require.NoError(t, err)
	d, err := store.Open("")
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, d.Close()) })
	return d.(readOnlyBucket).api.(*azureContainer)
}

func TestAzureSpellings(t *testing.T) {
	const usual = "https://account.blob.core.windows.net/container"
	const government = "https://account.blob.core.usgovcloudapi.net/container"
	const other = "AccountName=other;BlobEndpoint=https://elsewhere;SharedAccessSignature=sig=x"
	for _, test := range []struct{ url, connection, want string }{
		{url: "az://container/a?account_name=account", connection: "", want: usual},
		{url: "abfs://container@account.dfs.core.windows.net/a", connection: "", want: usual},
		{url: "abfss://container@account.blob.core.windows.net/a/", connection: other, want: usual},
		{url: "az://container/a", connection: "AccountName=account;EndpointSuffix=core.windows.net", want: usual},
		{
			url:        "az://container/a",
			connection: "BlobEndpoint=https://account.blob.core.windows.net/;SharedAccessSignature=sig=x",
			want:       usual,
		},
		{url: "az://container/a", connection: other, want: "https://elsewhere/container"},
		{url: "abfss://container@account.dfs.core.usgovcloudapi.net/a", connection: "", want: government},
	} {
		isolate(t)
		t.Setenv("AZURE_STORAGE_CONNECTION_STRING", test.connection)
		store, err := NewStore(test.url, Messages{})
		require.NoError(t, err, test.url)
		d, err := store.Open("")
		require.NoError(t, err, test.url)
		b := d.(readOnlyBucket).bucket
		container := b.api.(*azureContainer)
		require.Equal(t, test.want, container.address, test.url)
		require.Equal(t, "a/", b.prefix, test.url)
		if test.connection == other && test.want == usual {
			require.IsType(t, &azureIdentity{}, container.credential, "another account's secret is not sent")
		}
	}
}

// DefaultAzureCredential runs a stand-in for the Azure CLI, whose tokens it does not cache.
func TestAzureDefaultCredential(t *testing.T) {
	f := (&fakeAzure{}).start(t)
	require.NoError(t, f.put("key", []byte(content), layout.Attributes{}))
	t.Setenv("AZURE_STORAGE_CONNECTION_STRING", "")
	t.Setenv("AZURE_TOKEN_CREDENTIALS", "AzureCLICredential")
	dir := t.TempDir()
	t.Setenv("PATH", dir)
	url := "abfs://container@account.dfs.core.windows.net?endpoint=" + f.URL
	err := open(t, url, "").Check(t.Context())
	require.ErrorIs(t, err, origin.ErrDenied)
	require.ErrorContains(t, err, "az login")

	script := fmt.Sprintf("#!/bin/sh\necho \"$*\" >>%s/calls\necho '{\"accessToken\": \"%s\", \"expires_on\": %d}'\n",
		dir, secret, time.Now().Add(time.Hour).Unix())
	require.NoError(t, os.WriteFile(filepath.Join(dir, "az"), []byte(script), 0o700))
	o := open(t, url, "")
	require.NoError(t, o.Check(t.Context()))
	requireContent(t, o, "key", content)
	require.Equal(t, "Bearer "+secret, f.lastRequest().Header.Get("Authorization"))
	calls, err := os.ReadFile(filepath.Join(dir, "calls"))
	require.NoError(t, err)
	require.Equal(t, 1, strings.Count(string(calls), "https://storage.azure.com"), "%s", calls)
}
