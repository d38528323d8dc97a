package cloud

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/storage/origin"
)

// These tests use fake S3 and GCS servers. To test against a real S3 server, run "make test-s3".

const (
	secret  = "hunter2"
	content = "0123456789"
)

var object = origin.Object{Key: "key", Size: int64(len(content)), Version: "7"}

func isolate(t *testing.T) {
	for _, v := range os.Environ() {
		if name, _, _ := strings.Cut(v, "="); strings.HasPrefix(name, "AWS_") {
			t.Setenv(name, "")
		}
	}
	t.Setenv("AWS_CONFIG_FILE", os.DevNull)
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", os.DevNull)
	t.Setenv("AWS_EC2_METADATA_DISABLED", "true")
}

// forEachProvider runs the test function for S3 and for GCS, with a bucket whose requests go to the
// given handler.
func forEachProvider(t *testing.T, name string, handler http.HandlerFunc, test func(*testing.T, *bucket)) {
	for _, scheme := range []string{"s3", "gs"} {
		t.Run(name+"/"+scheme, func(t *testing.T) {
			server := httptest.NewServer(handler)
			defer server.Close()
			isolate(t)
			t.Setenv("AWS_ACCESS_KEY_ID", secret)
			t.Setenv("AWS_SECRET_ACCESS_KEY", secret)
			t.Setenv("AWS_ENDPOINT_URL", server.URL)
			t.Setenv("STORAGE_EMULATOR_HOST", server.Listener.Addr().String())
			d, err := openDriver(t.Context(), scheme+"://bucket/prefix")
			require.NoError(t, err)
			defer d.Close()
			test(t, d.(*bucket))
		})
	}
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
			assert.Equal(t, "/bucket/prefix/key", r.URL.Path)
			assert.Equal(t, "bytes=2-5", r.Header.Get("Range"))
			assert.Contains(t, r.Header.Get("If-Match")+r.Header.Get("X-Goog-If-Generation-Match"), "7")
			serve("7", "2345")(w, r)
		}, nil},
		"denied":            {reject(403, "AccessDenied"), origin.ErrDenied},
		"deleted":           {reject(404, "NoSuchKey"), origin.ErrNotFound},
		"replaced":          {reject(412, "PreconditionFailed"), origin.ErrChanged},
		"throttled":         {reject(429, ""), origin.ErrUnavailable},
		"overloaded":        {reject(503, "SlowDown"), origin.ErrUnavailable},
		"redirected":        {reject(307, "TemporaryRedirect"), origin.ErrMisconfigured},
		"condition ignored": {serve("8", "2345"), origin.ErrChanged},
		"truncated":         {serve("7", "23"), origin.ErrUnavailable},
		"stalled header":    {func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }, origin.ErrUnavailable},
		"stalled body": {func(w http.ResponseWriter, r *http.Request) {
			serve("7", "23")(w, r)
			<-r.Context().Done()
		}, origin.ErrUnavailable},
	} {
		forEachProvider(t, name, func(w http.ResponseWriter, r *http.Request) {
			if r.Header.Get("Range") != "bytes=2-5" { // reject the GCS client's attempt to resume the download
				reject(503, "")(w, r)
			} else {
				c.handler(w, r)
			}
		}, func(t *testing.T, b *bucket) {
			if strings.HasPrefix(name, "stalled") {
				b.stallTimeout = 30 * time.Millisecond
			}
			p := make([]byte, 4)
			err := b.ReadAt(t.Context(), object, p, 2)
			require.ErrorIs(t, err, c.want)
			require.NotContains(t, fmt.Sprint(err), secret)
			require.True(t, err != nil || string(p) == "2345")
		})
	}
	forEachProvider(t, "range ignored", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("ETag", `"7"`)
		w.Header().Set("X-Goog-Generation", "7")
		fmt.Fprint(w, content)
	}, func(t *testing.T, b *bucket) {
		require.Error(t, b.ReadAt(t.Context(), object, make([]byte, 4), 2))
	})
}

func TestReadFirst(t *testing.T) {
	forEachProvider(t, "found", func(w http.ResponseWriter, r *http.Request) {
		assert.Equal(t, http.MethodGet, r.Method)
		w.Header().Set("ETag", `"7"`)
		w.Header().Set("X-Goog-Generation", "7")
		http.ServeContent(w, r, "", time.Unix(1, 0), strings.NewReader(content))
	}, func(t *testing.T, b *bucket) {
		for _, n := range []int{4, 100} {
			obj, data, err := b.ReadFirst(t.Context(), "key", n)
			require.NoError(t, err)
			require.Equal(t, object, origin.Object{Key: obj.Key, Size: obj.Size, Version: obj.Version})
			require.Equal(t, content[:min(n, len(content))], string(data))
		}
	})
	forEachProvider(t, "missing", reject(404, "NoSuchKey"), func(t *testing.T, b *bucket) {
		_, _, err := b.ReadFirst(t.Context(), "key", 4)
		require.ErrorIs(t, err, origin.ErrNotFound)
	})
}

func TestStatAndList(t *testing.T) {
	const gcsObject = `{"name": "prefix/key", "size": "10", "generation": "7"}`
	forEachProvider(t, "present", func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/bucket/prefix/key":
			w.Header().Set("ETag", `"7"`)
			w.Header().Set("Content-Length", "10")
		case "/bucket":
			fmt.Fprint(w, `<ListBucketResult><Contents><Key>prefix/key</Key><Size>10</Size><ETag>"7"</ETag>`+
				`<LastModified>2020-01-01T00:00:00Z</LastModified></Contents></ListBucketResult>`)
		case "/storage/v1/b/bucket/o/prefix/key":
			fmt.Fprint(w, gcsObject)
		case "/storage/v1/b/bucket/o":
			fmt.Fprintf(w, `{"items": [%s]}`, gcsObject)
		default:
			http.NotFound(w, r)
		}
	}, func(t *testing.T, b *bucket) {
		var got []origin.Object
		collect := func(obj origin.Object, err error) bool {
			obj.ModTime = time.Time{}
			got = append(got, obj)
			return assert.NoError(t, err)
		}
		collect(b.Stat(t.Context(), "key"))
		b.List(t.Context(), "", "")(collect)
		b.List(t.Context(), "", "key")(collect)
		require.Equal(t, []origin.Object{object, object}, got)
		_, err := b.Stat(t.Context(), "other")
		require.ErrorIs(t, err, origin.ErrNotFound)
	})
	forEachProvider(t, "no bucket", reject(404, "NoSuchBucket"), func(t *testing.T, b *bucket) {
		_, err := b.Stat(t.Context(), "key")
		require.ErrorIs(t, err, origin.ErrMisconfigured)
	})
}

// A misconfigured proxy can answer any request with status 200.
func TestListRejectsOtherResponses(t *testing.T) {
	for name, body := range map[string]string{"empty": "", "HTML": "<html><body>Login</body></html>"} {
		handler := func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte(body)) }
		forEachProvider(t, name, handler, func(t *testing.T, b *bucket) {
			var listErr error
			for _, err := range b.List(t.Context(), "", "") {
				listErr = err
			}
			require.ErrorIs(t, listErr, origin.ErrUnavailable)
		})
	}
}

func TestOpen(t *testing.T) {
	isolate(t)
	for _, u := range []string{
		"", "relative", "file://relative", "http://host/", "s3://", "s3://b/a/../c", "s3://id:hunter2@b", "s3://id:hunter2/x@b",
		"s3://b?secret=hunter2", "gs://b?key=hunter2", "s3://b?endpoint=http://id:hunter2@host", "s3://b?endpoint=host:9000",
	} {
		_, err := Open(t.Context(), "test", u)
		require.ErrorIs(t, err, origin.ErrMisconfigured, u)
		require.NotContains(t, err.Error(), secret)
	}
	server := httptest.NewServer(serve("7", "2345"))
	defer server.Close()
	for parameter, want := range map[string]error{"": origin.ErrDenied, "&anonymous=true": nil} {
		o, err := Open(t.Context(), "test", "s3://bucket?endpoint="+server.URL+parameter)
		require.NoError(t, err)
		require.ErrorIs(t, o.ReadAt(t.Context(), object, make([]byte, 4), 2), want)
		require.NoError(t, o.Close())
	}
}

func TestListRepeatsFailedPage(t *testing.T) {
	var requests atomic.Int64
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		const page = `<ListBucketResult><Name>bucket</Name>%s<Contents><Key>%s</Key><Size>1</Size><ETag>7</ETag>` +
			`<LastModified>2020-01-01T00:00:00Z</LastModified></Contents></ListBucketResult>`
		switch {
		case requests.Add(1) == 2:
			reject(503, "SlowDown")(w, r)
		case r.URL.Query().Get("continuation-token") == "":
			fmt.Fprintf(w, page, "<IsTruncated>true</IsTruncated><NextContinuationToken>t</NextContinuationToken>", "z")
		default:
			fmt.Fprintf(w, page, "", "a")
		}
	}))
	defer server.Close()
	isolate(t)
	o, err := Open(t.Context(), "test", "s3://bucket?anonymous=true&endpoint="+server.URL)
	require.NoError(t, err)
	defer o.Close()
	var keys []string
	for obj, err := range o.List(t.Context(), "", "") {
		require.NoError(t, err)
		keys = append(keys, obj.Key)
	}
	require.Equal(t, []string{"z", "a"}, keys)
}
