package cloud

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/direct"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// These tests cover services, roles and configurations that differ from the defaults of AWS.

// startBehind returns the URL of a bucket that gets only the requests for which filter returns true.
func startBehind(t *testing.T, filter func(http.ResponseWriter, *http.Request) bool) (url string, _ *s3test.Memory) {
	_, server, bucket := startSignedS3(t, s3test.Faults{})
	front := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if filter(w, r) {
			server.ServeHTTP(w, r)
		}
	}))
	t.Cleanup(front.Close)
	return "s3://bucket?endpoint=" + front.URL, bucket
}

// refusing returns a filter that gives some requests to another handler.
func refusing(refuses func(*http.Request) bool, answer http.HandlerFunc) func(http.ResponseWriter, *http.Request) bool {
	return func(w http.ResponseWriter, r *http.Request) bool {
		refused := refuses(r)
		if refused {
			answer(w, r)
		}
		return !refused
	}
}

func keysIn(bucket *s3test.Memory) (keys []string) {
	for obj := range bucket.List("") {
		keys = append(keys, obj.Key)
	}
	return keys
}

func useAWSConfig(t *testing.T, text string) {
	path := filepath.Join(t.TempDir(), "config")
	require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
	t.Setenv("AWS_CONFIG_FILE", path)
}

func TestServiceThatNeedsBareETags(t *testing.T) {
	quotes := func(r *http.Request) bool {
		return r.Method != http.MethodGet && strings.Contains(r.Header.Get("If-Match"), `"`)
	}
	url, _ := startBehind(t, refusing(quotes, reject(412, "PreconditionFailed")))
	testConditions(t, newFixture(t, subject{url: url}, "conditions"))

	o := openWritable(t, url)
	w := origin.Write{Key: "latest", RequireCondition: true}
	for _, w.ID = range []string{"1", "2", "3"} {
		obj, err := o.Put(t.Context(), w, []byte(w.ID))
		require.NoError(t, err)
		w.Replaces = obj.Version
	}
	require.NoError(t, o.Delete(t.Context(), w))
}

func TestServiceThatRefusesConditions(t *testing.T) {
	isConditional := func(r *http.Request) bool {
		return r.Method != http.MethodGet && r.Header.Get("If-Match")+r.Header.Get("If-None-Match") != ""
	}
	for code, status := range map[string]int{"PreconditionFailed": 412, "InvalidArgument": 400, "NotImplemented": 501} {
		t.Run(code, func(t *testing.T) {
			ctx := t.Context()
			url, bucket := startBehind(t, refusing(isConditional, reject(status, code)))
			o := openWritable(t, url)
			required := func(w origin.Write) origin.Write {
				w.RequireCondition = true
				return w
			}
			dropped := 0
			w := origin.Write{Key: "latest", ConditionDropped: func() { dropped++ }}
			for _, w.ID = range []string{"1", "2", "3"} {
				_, err := o.Put(ctx, required(w), nil)
				require.ErrorIs(t, err, origin.ErrNotAtomic)
				obj, err := o.Put(ctx, w, []byte(w.ID))
				require.NoError(t, err)
				require.Equal(t, w.ID, string(readAll(t, o, w.Key)))
				w.Replaces = obj.Version
			}
			require.ErrorIs(t, o.Delete(ctx, required(w)), origin.ErrNotAtomic)
			require.NoError(t, o.Delete(ctx, w))
			require.Empty(t, keysIn(bucket))
			require.Equal(t, 4, dropped)
		})
	}
}

func TestRoleThatMayNotDelete(t *testing.T) {
	var readOnly atomic.Bool
	denies := func(r *http.Request) bool {
		return r.Method == http.MethodDelete || (r.Method == http.MethodPut && readOnly.Load())
	}
	url, bucket := startBehind(t, refusing(denies, reject(403, "AccessDenied")))
	d := openDirect(t, url, time.Minute)
	o := openWritableAt(t, url, "")
	for i := range 3 {
		require.NoError(t, d.CheckWritable(t.Context()))
		require.NoError(t, o.CheckWritable(t.Context()))
		require.NoError(t, putDirect(t.Context(), d, origin.Write{Key: "key"}, fmt.Append(nil, i)))
	}
	require.Equal(t, []string{origin.MarkDir + "/probe", "key"}, keysIn(bucket))
	_, err := d.Delete(t.Context(), origin.Write{Key: "key"})
	require.ErrorIs(t, err, origin.ErrDenied)

	readOnly.Store(true)
	require.ErrorIs(t, d.CheckWritable(t.Context()), origin.ErrDenied)
	require.ErrorIs(t, o.CheckWritable(t.Context()), origin.ErrDenied)
}

func TestRoleThatMayNotRead(t *testing.T) {
	for name, mayDelete := range map[string]bool{"put": false, "put and delete": true} {
		t.Run(name, func(t *testing.T) {
			var restricted atomic.Bool
			denies := func(r *http.Request) bool {
				reads := r.Method == http.MethodGet || r.Method == http.MethodHead
				return restricted.Load() && (reads || (r.Method == http.MethodDelete && !mayDelete))
			}
			url, _ := startBehind(t, refusing(denies, reject(403, "AccessDenied")))
			for _, size := range []int64{1, 2, 2*origin.PartSize(0) + 1} {
				restricted.Store(true)
				d := openDirect(t, url, time.Minute)
				require.NoError(t, d.CheckWritable(t.Context()))
				require.NoError(t, putDirect(t.Context(), d, origin.Write{Key: "key"}, make([]byte, size)))
				conditional := origin.Write{Key: "key", Approve: func(origin.Object, string) error { return nil }}
				require.ErrorIs(t, putDirect(t.Context(), d, conditional, nil), origin.ErrDenied)

				restricted.Store(false)
				obj, err := d.Stat(t.Context(), "key")
				require.NoError(t, err)
				require.Equal(t, size, obj.Size)
			}
		})
	}
}

func TestAddressingStyle(t *testing.T) {
	const config = `
[default]
s3 =
  max_concurrent_requests = 20
  addressing_style = virtual
region = eu-west-1

# A comment
[profile plain]
region = eu-west-1

[profile path]
s3 =
	addressing_style=path
`
	const virtual, path = "bucket.store.example/key", "store.example/bucket/key"
	for _, c := range []struct{ profile, parameters, want string }{
		{want: virtual},
		{profile: "plain", want: path},
		{profile: "path", want: path},
		{profile: "path", parameters: "&profile=default", want: virtual},
		{profile: "path", parameters: "&use_path_style=false", want: virtual},
		{parameters: "&use_path_style=true", want: path},
	} {
		proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			assert.Equal(t, c.want, r.Host+r.URL.Path, "%+v", c)
			serve("7", "2345")(w, r)
		}))
		t.Cleanup(proxy.Close)
		useAWSConfig(t, config)
		t.Setenv("AWS_PROFILE", c.profile)
		t.Setenv("HTTP_PROXY", proxy.URL)
		o := open(t, "s3://bucket?anonymous=true&endpoint=http://store.example"+c.parameters, "")
		require.NoError(t, o.ReadAt(t.Context(), object, make([]byte, 4), 2))
		_, err := o.Stat(t.Context(), object.Key)
		require.NoError(t, err)
	}
}

// The fake bucket verifies that an upload, its parts and its completion agree on checksums.
func TestChecksumConfiguration(t *testing.T) {
	for name, c := range map[string]struct {
		variable, config string
		want             int64
	}{
		"default":  {want: 3},
		"variable": {variable: "when_required"},
		"profile":  {config: "[default]\nrequest_checksum_calculation = when_required\n"},
	} {
		t.Run(name, func(t *testing.T) {
			ctx := t.Context()
			var checksummed atomic.Int64
			url, _ := startBehind(t, func(_ http.ResponseWriter, r *http.Request) bool {
				if strings.Contains(fmt.Sprint(r.Header), "-Checksum-") {
					checksummed.Add(1)
				}
				return true
			})
			otherNode := openWritable(t, url) // has the default configuration
			useAWSConfig(t, c.config)
			t.Setenv("AWS_REQUEST_CHECKSUM_CALCULATION", c.variable)
			o := openWritable(t, url)
			_, err := o.Put(ctx, origin.Write{Key: "small", ID: "1"}, []byte(content))
			require.NoError(t, err)
			w := origin.Write{Key: "large", ID: "2"}
			upload, err := o.CreateUpload(ctx, w)
			require.NoError(t, err)
			part, err := otherNode.PutPart(ctx, upload, origin.Part{Number: 1}, []byte(content))
			require.NoError(t, err)
			_, err = o.Complete(ctx, w, upload, []origin.Part{part})
			require.NoError(t, err)
			require.Equal(t, c.want, checksummed.Load())
		})
	}
}

func TestRedirectsToAnotherRegion(t *testing.T) {
	const region = "eu-west-1"
	for name, redirect := range map[string]http.HandlerFunc{
		"temporary": func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set(regionHeader, region)
			reject(307, "TemporaryRedirect")(w, r)
		},
		"in the body": func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(http.StatusBadRequest)
			fmt.Fprintf(w, "<Error><Code>AuthorizationHeaderMalformed</Code><Region>%s</Region></Error>", region)
		},
		"only for the bucket": func(w http.ResponseWriter, r *http.Request) {
			if r.Method == http.MethodHead && r.URL.Path == "/bucket" {
				w.Header().Set(regionHeader, region)
			}
			reject(301, "PermanentRedirect")(w, r)
		},
	} {
		t.Run(name, func(t *testing.T) {
			misdirected := func(r *http.Request) bool { return !strings.Contains(r.Header.Get("Authorization"), region) }
			url, _ := startBehind(t, refusing(misdirected, redirect))
			_, err := openWritable(t, url).Put(t.Context(), origin.Write{Key: "key", ID: "1"}, []byte(content))
			require.NoError(t, err)
			require.Equal(t, content, string(readAll(t, openWritable(t, url), "key")))
			require.NoError(t, openWritable(t, url).Check(t.Context()))
		})
	}
}

func TestServiceThatIgnoresConditions(t *testing.T) {
	for _, ignored := range []string{http.MethodPut, http.MethodPost, http.MethodDelete} {
		t.Run(ignored, func(t *testing.T) {
			ctx := t.Context()
			url, bucket := startBehind(t, func(_ http.ResponseWriter, r *http.Request) bool {
				if r.Method == ignored {
					r.Header.Del("If-Match")
					r.Header.Del("If-None-Match")
				}
				return true
			})
			d := openDirect(t, url, time.Minute)
			required := func(key string) origin.Write { return origin.Write{Key: key, RequireCondition: true} }
			bucket.Put("old", make([]byte, 2<<20))
			old, err := d.Stat(ctx, "old")
			require.NoError(t, err)
			errs := map[string]error{}
			_, errs[http.MethodPut] = d.Copy(ctx, required("small"), old)
			errs[http.MethodPost] = putDirect(ctx, d, required("large"), threeParts())
			for method, err := range errs {
				if method == ignored {
					require.ErrorIs(t, err, origin.ErrNotAtomic)
				} else {
					require.NoError(t, err)
				}
			}
			want := map[string][]string{
				http.MethodPut: {"large", "old"}, http.MethodPost: {"old", "small"}, http.MethodDelete: {"large", "old", "small"},
			}
			require.Equal(t, want[ignored], keysIn(bucket))
			require.Empty(t, bucket.Uploads())

			o := openWritableAt(t, url, "")
			warned := false
			w := origin.Write{Key: "log", ID: "1", AtMostOnce: true, ConditionDropped: func() { warned = true }}
			upload, err := o.CreateUpload(ctx, w)
			require.NoError(t, err)
			part, err := o.PutPart(ctx, upload, origin.Part{Number: 1}, []byte(content))
			require.NoError(t, err)
			_, err = o.Complete(ctx, w, upload, []origin.Part{part})
			require.NoError(t, err)
			require.Equal(t, ignored == http.MethodPost, warned)

			warned = false
			w.Key = old.Key
			w.Replaces = old.Version
			w.RequireCondition = true
			require.NoError(t, o.Delete(ctx, w))
			require.Equal(t, ignored == http.MethodDelete, warned)
		})
	}
}

func TestServiceThatLacksOneCondition(t *testing.T) {
	for name, refusal := range map[string]http.HandlerFunc{
		"ignored":         nil,
		"never holds":     reject(412, "PreconditionFailed"),
		"invalid":         reject(400, "InvalidArgument"),
		"not implemented": reject(501, "NotImplemented"),
	} {
		for _, lacking := range []string{"If-Match", "If-None-Match"} {
			t.Run(lacking+" "+name, func(t *testing.T) {
				ctx := t.Context()
				url, bucket := startBehind(t, func(w http.ResponseWriter, r *http.Request) bool {
					if r.Method == http.MethodGet || r.Header.Get(lacking) == "" {
						return true
					}
					r.Header.Del(lacking)
					if refusal != nil {
						refusal(w, r)
					}
					return refusal == nil
				})
				bucket.Put("old", nil)
				d := openDirect(t, url, time.Minute)
				for header, w := range map[string]origin.Write{
					"If-None-Match": {Key: "new", RequireCondition: true, ProbablyNew: true},
					"If-Match":      {Key: "old", RequireCondition: true},
				} {
					if err := putDirect(ctx, d, w, []byte(content)); header == lacking {
						require.ErrorIs(t, err, origin.ErrNotAtomic)
					} else {
						require.NoError(t, err)
					}
				}
				err := d.CheckLeases(ctx, "lock")
				if err == nil {
					err = d.PutLease(ctx, direct.NewLease(origin.LeaseKey("lock"), ""))
				}
				require.ErrorIs(t, err, origin.ErrNotAtomic)
			})
		}
	}
}

func TestInvalidConditionIsRemembered(t *testing.T) {
	var conditional atomic.Int64
	isConditional := func(r *http.Request) bool { return r.Header.Get("If-None-Match") != "" }
	url, _ := startBehind(t, refusing(isConditional, func(w http.ResponseWriter, r *http.Request) {
		conditional.Add(1)
		reject(400, "InvalidArgument")(w, r)
	}))
	o := openWritable(t, url)
	for _, key := range []string{"a", "b", "c"} {
		_, err := o.Put(t.Context(), origin.Write{Key: key, ID: "id"}, nil)
		require.NoError(t, err)
	}
	require.EqualValues(t, 2, conditional.Load())
}

func TestInvalidWriteKeepsItsCause(t *testing.T) {
	isWrite := func(r *http.Request) bool { return r.Method == http.MethodPut || r.Method == http.MethodDelete }
	url, bucket := startBehind(t, refusing(isWrite, func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodDelete {
			reject(403, "AccessDenied")(w, r)
		} else {
			reject(400, "InvalidRequest")(w, r)
		}
	}))
	bucket.Put(origin.MarkDir+"/probe", []byte(content))
	o := openWritableAt(t, url, "")
	const remedy = "request_checksum_calculation"
	require.ErrorContains(t, o.CheckWritable(t.Context()), remedy)
	require.ErrorContains(t, o.CheckCreate(t.Context()), remedy)
	_, err := o.Put(t.Context(), origin.Write{Key: "key", ID: "id", RequireCondition: true}, nil)
	require.ErrorContains(t, err, remedy)
}
