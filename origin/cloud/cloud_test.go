package cloud

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// These tests cover responses that a working store does not give. conformance_test.go has the others.

const (
	secret  = "hunter2"
	content = "0123456789"
)

var object = origin.Object{Key: "key", Size: int64(len(content)), Version: "7"}

// isolate clears the credentials and endpoints that the test has set so far.
func isolate(t testing.TB) {
	for _, v := range os.Environ() {
		if name, _, _ := strings.Cut(v, "="); regexp.MustCompile(`^(AWS|AZURE|HF|HUGGING)_`).MatchString(name) {
			t.Setenv(name, "")
		}
	}
	t.Setenv("AWS_EC2_METADATA_DISABLED", "true")
}

func useEndpoint(t testing.TB, server *httptest.Server) {
	isolate(t)
	t.Setenv("AWS_ACCESS_KEY_ID", secret)
	t.Setenv("AWS_SECRET_ACCESS_KEY", secret)
	t.Setenv("AWS_ENDPOINT_URL", server.URL)
	t.Setenv("STORAGE_EMULATOR_HOST", server.Listener.Addr().String())
}

// fakeStores has the stores whose URLs NewStore does not know, by URL.
var fakeStores sync.Map

func storeAt(t *testing.T, url string) origin.Store {
	if store, ok := fakeStores.Load(url); ok {
		return store.(origin.Store)
	}
	store, err := NewStore(url, Messages{})
	require.NoError(t, err)
	return store
}

// open returns the origin at a path in the store at url.
func open(t *testing.T, url, path string) *origin.Origin {
	store := storeAt(t, url)
	o, err := origin.Open([]origin.Store{store}, store.URL+path, origin.NewMemory(0))
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, o.Close()) })
	return o
}

func openDriver(t testing.TB, scheme string) origin.Driver {
	store, err := NewStore(scheme+"://bucket", Messages{})
	require.NoError(t, err)
	d, err := store.Open("prefix")
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, d.Close()) })
	return d
}

func allocate(size int) []byte { return make([]byte, size) }

// forEachProvider runs the test function for S3 and for GCS, with an origin whose requests go to the
// given handler.
func forEachProvider(t *testing.T, name string, handler http.HandlerFunc, test func(*testing.T, *origin.Origin)) {
	for _, scheme := range []string{"s3", "gs"} {
		t.Run(name+"/"+scheme, func(t *testing.T) {
			server := httptest.NewServer(handler)
			defer server.Close()
			useEndpoint(t, server)
			test(t, open(t, scheme+"://bucket/prefix", ""))
		})
	}
}

// forEachDriver is like forEachProvider, but for single attempts.
func forEachDriver(t *testing.T, name string, handler http.HandlerFunc, test func(*testing.T, origin.Driver)) {
	forEachProvider(t, name, handler, func(t *testing.T, _ *origin.Origin) { test(t, openDriver(t, path.Base(t.Name()))) })
}

func reject(status int, code string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/redirected" {
			serve("7", content[2:6])(w, r)
			return
		}
		w.Header().Set("Location", "/redirected")
		w.WriteHeader(status)
		fmt.Fprintf(w, "<Error><Code>%s</Code><Message>%s</Message></Error>", code, secret)
	}
}

// serve returns a handler whose headers describe bytes 2 to 5 of the given object version,
// regardless of the body that it sends.
func serve(version, body string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("ETag", `"`+version+`"`)
		w.Header().Set("X-Goog-Generation", version)
		w.Header().Set("Content-Range", "bytes 2-5/10")
		w.Header().Set("Content-Length", "4")
		w.WriteHeader(http.StatusPartialContent)
		fmt.Fprint(w, body)
		w.(http.Flusher).Flush()
	}
}

func TestReadAt(t *testing.T) {
	for name, c := range map[string]struct {
		handler http.HandlerFunc
		want    error
	}{
		"conditional": {func(w http.ResponseWriter, r *http.Request) {
			assert.Equal(t, "bytes=2-5", r.Header.Get("Range"))
			assert.Contains(t, r.Header.Get("If-Match")+r.URL.Query().Get("ifGenerationMatch"), "7")
			serve("7", "2345")(w, r)
		}, nil},
		"denied":            {reject(403, "AccessDenied"), origin.ErrDenied},
		"deleted":           {reject(404, "NoSuchKey"), origin.ErrChanged},
		"replaced":          {reject(412, "PreconditionFailed"), origin.ErrChanged},
		"redirected":        {reject(307, "TemporaryRedirect"), origin.ErrMisconfigured},
		"condition ignored": {serve("8", "2345"), origin.ErrChanged},
		"range ignored": {func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("ETag", `"7"`)
			w.Header().Set("X-Goog-Generation", "7")
			fmt.Fprint(w, content)
		}, origin.ErrMisconfigured},
	} {
		forEachProvider(t, name, c.handler, func(t *testing.T, o *origin.Origin) {
			p := make([]byte, 4)
			err := o.ReadAt(t.Context(), object, p, 2)
			require.ErrorIs(t, err, c.want)
			require.NotContains(t, fmt.Sprint(err), secret)
			require.True(t, err != nil || string(p) == "2345")
		})
	}
}

func TestRetriedErrors(t *testing.T) {
	for name, c := range map[string]struct {
		handler    http.HandlerFunc
		overloaded bool
	}{
		"throttled":  {handler: reject(429, ""), overloaded: true},
		"overloaded": {handler: reject(503, "SlowDown"), overloaded: true},
		"failed":     {handler: reject(500, "InternalError"), overloaded: false},
		"truncated":  {handler: serve("7", "23"), overloaded: false},
	} {
		forEachDriver(t, name, c.handler, func(t *testing.T, d origin.Driver) {
			_, body, err := d.Read(t.Context(), origin.Range{Key: "key", Offset: 2, Length: 4})
			if err == nil {
				defer body.Close()
				_, err = io.ReadAll(body)
			}
			require.ErrorIs(t, err, origin.ErrUnavailable)
			require.Equal(t, c.overloaded, errors.Is(err, origin.ErrOverloaded))
			require.NotContains(t, err.Error(), secret)
		})
	}
}

// A misconfigured proxy can answer any request with status 200.
func TestListRejectsOtherResponses(t *testing.T) {
	for name, body := range map[string]string{"empty": "", "HTML": "<html><body>Login</body></html>"} {
		handler := func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte(body)) }
		forEachDriver(t, name, handler, func(t *testing.T, d origin.Driver) {
			_, err := d.List(t.Context(), origin.Query{})
			require.ErrorIs(t, err, origin.ErrUnavailable)
		})
	}
}

func TestNewStore(t *testing.T) {
	isolate(t)
	for _, u := range []string{
		"", "relative", "file://relative", "http://host/", "s3:x", "s3:///b", "s3://b:1", "s3://b/a/../c",
		"s3://id:hunter2@b",
		"s3://id:hunter2/x@b", "s3://b?secret=hunter2", "gs://b?key=hunter2", "s3://b?endpoint=http://id:hunter2@host",
		"s3://b?endpoint=host:9000", "s3://b?profile=missing", "s3://hunter2@b", "s3://b?sse=hunter2",
		"s3://b?sse=AES256&sse_kms_key_id=hunter2", "s3://b?requester_pays=true&anonymous=true",
		"hf://hunter2@org/name", "hf://org/name?token=hunter2", "hf://org/../name",
		"hf://?endpoint=http://id:hunter2@host",
		"az://c", "az://c?account_name=hunter2.example.com", "az://c?account_name=abc&sig=hunter2", "abfs://c@hunter2",
		"abfs://c:hunter2@abc.dfs.core.windows.net", "az://c?account_name=abc&endpoint=http://host",
	} {
		_, err := NewStore(u, Messages{})
		require.Error(t, err, u)
		require.NotContains(t, err.Error(), secret)
	}
	server := httptest.NewServer(serve("7", "2345"))
	defer server.Close()
	for parameter, want := range map[string]error{"": origin.ErrDenied, "&anonymous=true": nil} {
		o := open(t, "s3://bucket?endpoint="+server.URL+parameter, "")
		require.ErrorIs(t, o.ReadAt(t.Context(), object, make([]byte, 4), 2), want)
	}
}

func startS3(t *testing.T, keys ...string) *s3test.Server {
	isolate(t)
	bucket := &s3test.Memory{}
	for _, key := range keys {
		bucket.Put(key, []byte(key))
	}
	bucket.Put("empty/file", nil)
	s := s3test.Start(map[string]s3test.Bucket{
		"bucket": bucket, "unused": &s3test.Memory{}, "many": s3test.Generated{Count: 2500, Size: 300_000},
	})
	t.Cleanup(s.Close)
	return s
}

func listKeys(ctx context.Context, o *origin.Origin) (keys []string, err error) {
	for obj, err := range o.List(ctx, "", "") {
		if err != nil {
			return nil, err
		}
		keys = append(keys, obj.Key)
	}
	return keys, nil
}

func TestStoreOfManyBuckets(t *testing.T) {
	s := startS3(t, "train/a/1", "train2/1")
	endpoint := s.BucketURL("")
	for _, name := range []string{
		"bucket", "bucket/train", "bucket/train/", "bucket/empty", "unused",
	} {
		require.NoError(t, open(t, endpoint, name).Check(t.Context()), name)
	}
	for name, want := range map[string]string{
		"buckt": "does not exist", "bucket/trai": `no object with the prefix "trai/"`,
	} {
		require.ErrorContains(t, open(t, endpoint, name).Check(t.Context()), want)
	}
	for _, o := range []*origin.Origin{
		open(t, endpoint, "bucket/train"), open(t, s.BucketURL("bucket"), "train"),
	} {
		keys, err := listKeys(t.Context(), o)
		require.NoError(t, err)
		require.Equal(t, []string{"a/1"}, keys)
	}
	store, err := NewStore(endpoint, Messages{})
	require.NoError(t, err)
	for _, path := range []string{
		"", "arn:aws:s3:us-east-1:1:accesspoint/x", "b?endpoint=x", "host@b", "b/../c",
	} {
		_, err := origin.Open([]origin.Store{store}, store.URL+path, origin.NewMemory(0))
		require.ErrorIs(t, err, origin.ErrMisconfigured, path)
	}
}

func TestTransientFaults(t *testing.T) {
	// The cases mostly wait between retries, so they run at once.
	var running sync.WaitGroup
	defer running.Wait()
	want, _ := s3test.Generated{Count: 1, Size: 300_000}.Get("0000000000")
	for _, failure := range []s3test.Failure{
		s3test.Unavailable, s3test.Internal, s3test.Reset, s3test.Truncate, s3test.Malformed,
	} {
		s := startS3(t)
		o := open(t, s.BucketURL("many"), "")
		s.SetFaults(s3test.Faults{Failure: failure, Every: 2, Unordered: true})
		check := func(t *testing.T) {
			for range 2 {
				_, data, err := o.ReadFirst(t.Context(), want.Key, 1<<20, allocate)
				require.NoError(t, err)
				require.True(t, bytes.Equal(want.Bytes(), data))
			}
			keys, err := listKeys(t.Context(), o)
			require.NoError(t, err)
			require.True(t, slices.IsSorted(keys))
			require.Len(t, keys, 2500)
			require.Len(t, slices.Compact(keys), 2500)
		}
		running.Go(func() { t.Run(string(failure), check) })
	}
}

func TestIncompleteListings(t *testing.T) {
	s := startS3(t)
	store, err := NewStore(s.BucketURL("many"), Messages{})
	require.NoError(t, err)
	d, err := store.Open("")
	require.NoError(t, err)
	defer d.Close()
	for element, want := range map[string]error{
		"LastModified": nil, "Name": nil, "IsTruncated": nil,
		"Key": origin.ErrUnavailable, "Size": origin.ErrUnavailable, "ETag": origin.ErrUnavailable,
		"NextContinuationToken": origin.ErrUnavailable,
	} {
		s.SetFaults(s3test.Faults{Omit: []string{element}})
		page, err := d.List(t.Context(), origin.Query{})
		require.ErrorIs(t, err, want, element)
		require.Equal(t, err == nil, page.Next != nil, element)
	}
}

func TestCursorDetectsCycles(t *testing.T) {
	var at cursor
	var err error
	for i := 0; i < 100 && err == nil; i++ {
		at, err = at.advance(fmt.Sprint(min(i, 10+i%7)))
	}
	require.ErrorContains(t, err, "repeats")
}

func TestChangedCredentials(t *testing.T) {
	s := startS3(t, "key")
	file := filepath.Join(t.TempDir(), "credentials")
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", file)
	rotate := func(id string) {
		require.NoError(t,
			os.WriteFile(file, []byte("[default]\naws_access_key_id="+id+"\naws_secret_access_key=x\n"), 0o600))
		s.SetFaults(s3test.Faults{AccessKey: id})
	}
	rotate("OLD")
	o := open(t, "s3://bucket?endpoint="+s.URL, "")
	_, err := o.Stat(t.Context(), "key")
	require.NoError(t, err)
	rotate("NEW")
	require.Eventually(t, func() bool {
		_, err := o.Stat(t.Context(), "key")
		return err == nil
	}, 30*time.Second, 50*time.Millisecond)
}

func TestBucketInAnotherRegion(t *testing.T) {
	var misdirected atomic.Int64
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.Contains(r.Header.Get("Authorization"), "/eu-west-1/") {
			serve("7", "2345")(w, r)
			return
		}
		misdirected.Add(1)
		w.Header().Set("X-Amz-Bucket-Region", "eu-west-1")
		reject(301, "PermanentRedirect")(w, r)
	}))
	defer server.Close()
	useEndpoint(t, server)
	o := open(t, "s3://", "bucket")
	for range 2 {
		require.NoError(t, o.ReadAt(t.Context(), object, make([]byte, 4), 2))
	}
	require.EqualValues(t, 1, misdirected.Load())
}

// FuzzResponse checks that no response makes a driver panic, return an error of no class, or accept
// an object that cannot be read.
func FuzzResponse(f *testing.F) {
	f.Add(200,
		"", `<ListBucketResult><IsTruncated>false</IsTruncated><EncodingType>url</EncodingType><Contents><Key>prefix/a</Key>`+
			`<Size>1</Size><ETag>1</ETag></Contents><CommonPrefixes><Prefix>prefix/b/</Prefix></CommonPrefixes></ListBucketResult>`)
	f.Add(200, "",
		`<ListBucketResult><IsTruncated>true</IsTruncated><NextContinuationToken>t</NextContinuationToken><Contents/></ListBucketResult>`)
	f.Add(200, "",
		`{"kind": "storage#objects", "prefixes": ["prefix/b/"], "items": [null, {"name": "prefix/a", "size": "1", "generation": "7"}]}`)
	f.Add(206, "ETag: 7\nX-Goog-Generation: 7\nContent-Range: bytes 0-3/10\nLast-Modified: Mon, 01 Jan 2024 00:00:00 GMT",
		"0123")
	f.Add(301, "X-Amz-Bucket-Region: eu-west-1", "<Error><Code>PermanentRedirect</Code></Error>")
	f.Add(416, "Content-Range: bytes */0", "")
	var respond atomic.Pointer[http.HandlerFunc]
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		(*respond.Load())(w, r)
	}))
	defer server.Close()
	useEndpoint(f, server)
	drivers := []origin.Driver{openDriver(f, "s3"), openDriver(f, "gs")}

	f.Fuzz(func(t *testing.T, status int, header, body string) {
		respond.Store(new(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			for line := range strings.Lines(header) {
				name, value, _ := strings.Cut(line, ":")
				w.Header().Set(name, strings.TrimSpace(value))
			}
			w.WriteHeader(min(max(status, 200), 599))
			fmt.Fprint(w, body)
		})))
		check := func(obj origin.Object, err error) {
			if err == nil {
				require.NoError(t, checkObject(obj))
			} else if !errors.Is(err, origin.ErrNotFound) && !errors.Is(err, origin.ErrChanged) {
				require.True(t, origin.IsFault(err), "%v", err)
			}
		}
		for _, d := range drivers {
			check(d.Stat(t.Context(), "key"))
			obj, r, err := d.Read(t.Context(), origin.Range{Key: "key", Length: 4})
			check(obj, err)
			if err == nil {
				n, err := io.Copy(io.Discard, r)
				check(obj, err)
				require.LessOrEqual(t, n, int64(4))
				_ = r.Close()
			}
			page, err := d.List(t.Context(), origin.Query{Shallow: true})
			check(origin.Object{}, err)
			for _, obj := range page.Objects {
				check(obj, nil)
			}
			if err == nil && page.Next != nil {
				_, err = page.Next(t.Context())
				require.Error(t, err, "the token repeats")
			}
		}
	})
}

// A listing by directory finds the same invalid names as a flat one, in which markers do not count.
func TestInvalidDirectories(t *testing.T) {
	s := startS3(t, "a//", "b//", "b//file")
	o := open(t, s.BucketURL("bucket"), "")
	for _, shallow := range []bool{false, true} {
		var skipped []string
		for _, prefix := range []string{"a/", "b/"} {
			for obj, err := range o.Scan(t.Context(), prefix, shallow) {
				require.NoError(t, err)
				require.Error(t, obj.Err)
				valid, name := origin.SplitSkipped(obj.Key)
				skipped = append(skipped, valid, name)
			}
		}
		require.Equal(t, []string{"b/", "b//"}, skipped)
	}
}
