package cloud

import (
	"bytes"
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/hubtest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

var weights = randomBytes(64 * hubtest.LargeSize)

// startHub makes a fake the default endpoint. Its branch main has a small and a large file.
func startHub(t *testing.T, repository string) *hubtest.Hub {
	isolate(t)
	h := hubtest.Start(repository)
	t.Cleanup(h.Close)
	t.Setenv("HF_ENDPOINT", h.URL+"/")
	h.Commit("main", map[string][]byte{"config": []byte(content), "weights": weights})
	return h
}

func readWhole(ctx context.Context, o *origin.Origin, key string) (string, error) {
	_, data, err := o.ReadFirst(ctx, key, len(weights), allocate)
	return string(data), err
}

func requireContent(t *testing.T, o *origin.Origin, key, want string) {
	t.Helper()
	got, err := readWhole(t.Context(), o, key)
	require.NoError(t, err)
	require.True(t, want == got, "%s has %.20q", key, got)
}

func TestHubConformance(t *testing.T) {
	h := startHub(t, "datasets/org/name")
	private := hubtest.Start("datasets/org/name")
	defer private.Close()
	h.SetOptions(hubtest.Options{Token: secret, Private: true})
	t.Setenv("HF_TOKEN", secret)
	const url = "hf://datasets/org/name"
	conform(t, subject{
		url: url,
		put: func(key string, data []byte, _ layout.Attributes) error {
			h.Commit("main", map[string][]byte{key: append([]byte{}, data...)})
			return nil
		},
		remove: func(key string) error {
			h.Commit("main", map[string][]byte{key: nil})
			return nil
		},
		expire: func(string) error {
			h.Squash()
			return nil
		},
		readOnly:       true,
		versioned:      true,
		commits:        true,
		missingURL:     "hf://datasets/org/none",
		deniedURL:      url + "?endpoint=" + private.URL,
		unreachableURL: url + "?endpoint=http://127.0.0.1:1",
	})
	require.Zero(t, h.TakeStats().LeakedTokens)
}

func TestHubSpellings(t *testing.T) {
	for _, repository := range []string{"org/name", "datasets/org/name"} {
		h := startHub(t, repository)
		commit := h.Commit("main", map[string][]byte{"a b/key": []byte("commit")})
		for _, branch := range []string{"main", "v1.0", "feature/x", "refs/convert/parquet", "refs/pr/12"} {
			h.Commit(branch, map[string][]byte{"a b/key": []byte(branch)})
		}
		for revision, want := range map[string]string{
			"":                          "main",
			"@v1.0":                     "v1.0",
			"@" + commit:                "commit",
			"@feature%2Fx":              "feature/x",
			"@refs/convert/parquet":     "refs/convert/parquet",
			"@refs%2Fconvert%2Fparquet": "refs/convert/parquet",
			"@refs/pr/12":               "refs/pr/12",
		} {
			root := repository + revision
			requireContent(t, open(t, "hf://"+root+"/", ""), "a b/key", want)
			requireContent(t, open(t, "hf://"+root+"/a b", ""), "key", want)
			requireContent(t, open(t, "hf://"+root, "a b"), "key", want)
			o := open(t, "hf://", root+"/a b")
			requireContent(t, o, "key", want)
			require.NoError(t, o.Check(t.Context()))
		}
	}
	startHub(t, "org/name")
	requireContent(t, open(t, "hf://models/org", "name"), "config", content)

	store, err := NewStore("hf://", Messages{})
	require.NoError(t, err)
	invalid := []string{"", "gpt2", "datasets/squad", "buckets/a/b", "a/b@", "a/b@..", "a/b@%2e%2e", "a/b?c"}
	for _, path := range invalid {
		_, err := store.Open(path)
		require.Error(t, err, path)
	}
}

func TestHubErrors(t *testing.T) {
	for _, test := range []struct {
		name    string
		url     string
		token   string
		options hubtest.Options
		class   error
		text    string
	}{
		{
			name:    "missing",
			url:     "org/none",
			options: hubtest.Options{},
			class:   origin.ErrMisconfigured,
			text:    "does not exist",
		},
		{
			name:    "logged in",
			url:     "org/none",
			token:   secret,
			options: hubtest.Options{Token: secret},
			class:   origin.ErrMisconfigured,
			text:    "spelling",
		},
		{
			name:    "private",
			url:     "org/name",
			options: hubtest.Options{Private: true},
			class:   origin.ErrMisconfigured,
			text:    "HF_TOKEN",
		},
		{
			name:    "gated",
			url:     "org/name",
			options: hubtest.Options{Gated: true},
			class:   origin.ErrDenied,
			text:    "request access",
		},
		{
			name:    "wrong token",
			url:     "org/name",
			token:   secret,
			options: hubtest.Options{},
			class:   origin.ErrDenied,
			text:    "may have expired; create a lasting token",
		},
		{
			name:    "allowance",
			url:     "org/name",
			options: hubtest.Options{AllowanceUsed: true},
			class:   origin.ErrDenied,
			text:    "allowance",
		},
		{
			name:    "revision",
			url:     "org/name@none",
			options: hubtest.Options{},
			class:   origin.ErrMisconfigured,
			text:    "no such branch",
		},
	} {
		t.Run(test.name, func(t *testing.T) {
			h := startHub(t, "org/name")
			h.Commit("main", map[string][]byte{"README.md": []byte("anyone may read this")})
			h.SetOptions(test.options)
			t.Setenv("HF_TOKEN", test.token)
			o := open(t, "hf://"+test.url, "")
			_, readErr := readWhole(t.Context(), o, "config")
			for _, err := range []error{o.Check(t.Context()), readErr} {
				require.ErrorIs(t, err, test.class)
				require.ErrorContains(t, err, test.text)
				require.NotContains(t, err.Error(), secret)
			}
		})
	}
}

func TestHubToken(t *testing.T) {
	for variable, file := range map[string]string{
		"HOME":           ".cache/huggingface/token",
		"XDG_CACHE_HOME": "huggingface/token",
		"HF_HOME":        "token",
		"HF_TOKEN_PATH":  "",
	} {
		t.Run(variable, func(t *testing.T) {
			h := startHub(t, "org/name")
			h.SetOptions(hubtest.Options{Token: secret, Gated: true})
			t.Setenv("HF_TOKEN_PATH", "")
			t.Setenv("XDG_CACHE_HOME", "")
			root := filepath.Join(t.TempDir(), "root")
			t.Setenv(variable, root)
			file = filepath.Join(root, file)
			require.NoError(t, os.MkdirAll(filepath.Dir(file), 0o700))
			require.NoError(t, os.WriteFile(file, []byte(secret+"\n"), 0o600))

			o := open(t, "hf://org/name", "")
			requireContent(t, o, "config", content)
			requireContent(t, o, "weights", string(weights))
			stats := h.TakeStats()
			require.Equal(t, 1, stats.Requests[hubtest.Download])
			require.Zero(t, stats.LeakedTokens)
			require.ErrorIs(t, open(t, "hf://org/name?anonymous=true", "").Check(t.Context()), origin.ErrDenied)
		})
	}
}

func TestHubRedirectTargets(t *testing.T) {
	isolate(t)
	mirror := Access{Settings: Settings{Endpoint: "https://mirror.example/hub"}}
	h, err := newHub(map[string][]string{"cdn": {"files.example"}}, mirror)
	require.NoError(t, err)
	type outcome int
	const (
		refused outcome = iota
		withoutToken
		withToken
	)
	for location, want := range map[string]outcome{
		"/hub/api/resolve-cache/x":          withToken,
		"https://mirror.example:8443/x":     withoutToken,
		"https://cdn.mirror.example/x":      withoutToken,
		"https://cas-bridge.xethub.hf.co/x": withoutToken,
		"https://huggingface.co/x":          withoutToken,
		"https://files.example/x":           withoutToken,
		"http://mirror.example/x":           refused,
		"http://cdn-lfs.hf.co/x":            refused,
		"https://nothf.co/x":                refused,
		"https://hf.co.example/x":           refused,
		"https://hf.co@other.example/x":     refused,
		"//other.example/x":                 refused,
		"file:///etc/passwd":                refused,
	} {
		to, err := h.redirectTarget(h.endpoint, &http.Response{Header: http.Header{"Location": {location}}})
		require.Equal(t, want == refused, err != nil, location)
		require.Equal(t, want == withToken, err == nil && h.owns(to), location)
	}
}

func TestHubRedirects(t *testing.T) {
	h := startHub(t, "org/name")
	untrusted := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		t.Error("followed a redirect to another host")
	}))
	defer untrusted.Close()
	h.SetOptions(hubtest.Options{DownloadURL: strings.Replace(untrusted.URL, "127.0.0.1", "localhost", 1)})
	_, err := readWhole(t.Context(), open(t, "hf://org/name", ""), "weights")
	require.ErrorIs(t, err, origin.ErrMisconfigured)
	require.ErrorContains(t, err, "cdn=HOST")

	h.SetOptions(hubtest.Options{Intercept: func(_ string, w http.ResponseWriter, r *http.Request) bool {
		moved := strings.Contains(r.URL.Path, "/old/") || strings.Contains(r.URL.Path, "/loop/")
		if moved {
			http.Redirect(w, r, strings.Replace(r.RequestURI, "/old/", "/org/", 1), http.StatusTemporaryRedirect)
		}
		return moved
	}})
	renamed := open(t, "hf://old/name", "")
	require.NoError(t, renamed.Check(t.Context()))
	requireContent(t, renamed, "weights", string(weights))
	_, err = driverAt(t, "hf://loop/name").Stat(t.Context(), "config")
	require.ErrorContains(t, err, "redirects do not end")
}

func TestHubIsAskedOncePerFile(t *testing.T) {
	h := startHub(t, "org/name")
	obj, err := open(t, "hf://org/name", "").Stat(t.Context(), "weights")
	require.NoError(t, err)
	o := open(t, "hf://org/name", "") // as on another node
	readInParts := func(limit int) hubtest.Stats {
		h.TakeStats()
		got := make([]byte, len(weights))
		var group errgroup.Group
		group.SetLimit(limit)
		for offset := 0; offset < len(got); offset += hubtest.LargeSize {
			part := got[offset:][:hubtest.LargeSize]
			group.Go(func() error { return o.ReadAt(t.Context(), obj, part, int64(offset)) })
		}
		require.NoError(t, group.Wait())
		require.True(t, bytes.Equal(weights, got))
		return h.TakeStats()
	}
	require.Equal(t, map[string]int{hubtest.Resolve: 1, hubtest.Download: 64}, readInParts(16).Requests)
	h.ExpireDownloads()
	require.Equal(t, map[string]int{hubtest.Resolve: 1, hubtest.Download: 65}, readInParts(1).Requests)

	small, err := open(t, "hf://org/name", "").Stat(t.Context(), "config")
	require.NoError(t, err)
	h.TakeStats()
	require.NoError(t, o.ReadAt(t.Context(), small, make([]byte, small.Size), 0))
	require.Equal(t, map[string]int{hubtest.Resolve: 3}, h.TakeStats().Requests, "only the HEAD is redirected")
}

func TestHubVersions(t *testing.T) {
	ctx := t.Context()
	h := startHub(t, "org/name")
	o := open(t, "hf://org/name", "")
	stat := func(key string) origin.Object {
		obj, err := o.Stat(ctx, key)
		require.NoError(t, err)
		return obj
	}
	readElsewhere := func(obj origin.Object) error {
		return open(t, "hf://org/name", "").ReadAt(ctx, obj, make([]byte, obj.Size), 0)
	}
	unchanged := stat("weights")
	replaced := stat("config")
	commit := h.Commit("main", map[string][]byte{"config": []byte("abcdefghij")})
	require.Equal(t, layout.ContentVersion(unchanged.Version), layout.ContentVersion(stat("weights").Version))
	require.True(t, stat("config").ModTime.After(replaced.ModTime), "programs notice changes by the time")

	forged := replaced
	forged.Version = layout.JoinVersion(layout.ContentVersion(replaced.Version), commit)
	require.ErrorIs(t, readElsewhere(forged), origin.ErrChanged, "or a client could poison the cache")

	h.Squash()
	require.NoError(t, readElsewhere(unchanged))
	require.ErrorIs(t, readElsewhere(replaced), origin.ErrChanged)
}

func TestHubURLOfACommitGivesAccessToNoOther(t *testing.T) {
	ctx := t.Context()
	h := startHub(t, "org/name")
	commit := h.Commit("main", nil)
	h.Commit("main", map[string][]byte{"config": []byte("later")})
	later, err := open(t, "hf://org/name", "").Stat(ctx, "config")
	require.NoError(t, err)

	o := open(t, "hf://org/name@"+commit, "")
	require.ErrorIs(t, o.ReadAt(ctx, later, make([]byte, later.Size), 0), origin.ErrChanged)
	_, later.VersionID = layout.SplitVersion(later.Version)
	_, err = o.StatVersion(ctx, later)
	require.ErrorIs(t, err, origin.ErrChanged)
	requireContent(t, o, "config", content)
}

func TestHubRejectsWrongDownloads(t *testing.T) {
	h := startHub(t, "org/name")
	for _, status := range []int{http.StatusOK, http.StatusNotFound} {
		h.SetOptions(hubtest.Options{Intercept: func(_ string, w http.ResponseWriter, r *http.Request) bool {
			isDownload := r.Header.Get("Range") != ""
			if isDownload {
				http.Error(w, "a proxy's page", status)
			}
			return isDownload
		}})
		for _, key := range []string{"config", "weights"} {
			_, _, err := driverAt(t, "hf://org/name").Read(t.Context(), origin.Range{Key: key, Length: 100})
			require.True(t, origin.IsFault(err), "%d %s: %v", status, key, err)
		}
	}
}

// Each of these would otherwise pass for a complete listing.
func TestHubListingLosesNoFiles(t *testing.T) {
	h := startHub(t, "org/name")
	list := func(answer func(http.ResponseWriter)) (origin.Page, error) {
		h.SetOptions(hubtest.Options{Intercept: func(_ string, w http.ResponseWriter, r *http.Request) bool {
			isListing := strings.Contains(r.URL.Path, "/tree/")
			if isListing {
				answer(w)
			}
			return isListing
		}})
		return driverAt(t, "hf://org/name").List(t.Context(), origin.Query{Prefix: "dir/"})
	}
	linkTo := func(link string) func(http.ResponseWriter) {
		return func(w http.ResponseWriter) {
			w.Header().Set("Link", link)
			fmt.Fprint(w, "[]")
		}
	}
	_, err := list(func(w http.ResponseWriter) { http.Error(w, "a proxy's page", http.StatusNotFound) })
	require.ErrorContains(t, err, "not from the service")
	_, err = list(linkTo(`</page/2>; rel="next"`))
	require.ErrorContains(t, err, "invalid link")
	page, err := list(linkTo(`<?cursor=0>; rel="prev", <?cursor=2>; type="application/json"; rel=next`))
	require.NoError(t, err)
	require.NotNil(t, page.Next)
}

func TestHubBehindRedirectingMirror(t *testing.T) {
	h := startHub(t, "org/name")
	mirror := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		http.Redirect(w, r, h.URL+r.RequestURI, http.StatusPermanentRedirect)
	}))
	defer mirror.Close()
	o := open(t, "hf://org/name?endpoint="+mirror.URL, "")
	requireContent(t, o, "config", content)
	requireContent(t, o, "weights", string(weights))
	_, err := o.Stat(t.Context(), "absent")
	require.ErrorIs(t, err, origin.ErrNotFound)
}

func TestHubLeavesDeadDownloadServer(t *testing.T) {
	h := startHub(t, "org/name")
	d := driverAt(t, "hf://org/name")
	probe := origin.Range{Key: "weights", Length: 1}
	h.SetOptions(hubtest.Options{DownloadURL: "http://127.0.0.1:1"})
	_, _, err := d.Read(t.Context(), probe)
	require.ErrorIs(t, err, origin.ErrUnavailable)
	h.SetOptions(hubtest.Options{})
	_, body, err := d.Read(t.Context(), probe)
	require.NoError(t, err)
	require.NoError(t, body.Close())
}

func TestHubListsOneCommit(t *testing.T) {
	h := startHub(t, "org/name")
	var generation atomic.Int64
	h.SetOptions(hubtest.Options{PageSize: 7, Intercept: func(string, http.ResponseWriter, *http.Request) bool {
		files := map[string][]byte{}
		data := fmt.Append(nil, generation.Add(1))
		for i := range 20 {
			files[fmt.Sprintf("d%d/%d", i%2, i)] = data
		}
		h.Commit("main", files)
		return false
	}})
	o := open(t, "hf://org/name", "")
	commits := map[string]int{}
	count := func(obj origin.Object, err error) bool {
		require.NoError(t, err)
		_, commit := layout.SplitVersion(obj.Version)
		commits[commit]++
		return true
	}
	o.List(t.Context(), "d", "")(count)
	require.Len(t, commits, 1)
	snapshot := origin.WithSnapshot(t.Context())
	o.Scan(snapshot, "d0/", false)(count)
	o.Scan(snapshot, "d1/", false)(count)
	require.Len(t, commits, 2)
	for _, files := range commits {
		require.Equal(t, 20, files)
	}
}

// Only a shallow listing shows that the Hub puts directories first.
func TestHubIsKnownToBeUnsorted(t *testing.T) {
	h := startHub(t, "org/name")
	h.SetOptions(hubtest.Options{PageSize: 20})
	keys := []string{"data/z/z"}
	for i := range 60 {
		keys = append(keys, fmt.Sprint("data/a/", i), fmt.Sprint("data/b", i))
	}
	for _, key := range keys {
		h.Commit("main", map[string][]byte{key: []byte(key)})
	}
	o := open(t, "hf://org/name", "")
	checkListings(t, o, keys, "data/a/", "")
	checkListings(t, o, keys, "data/", "", "data/b3")
}

func TestHubRateLimits(t *testing.T) {
	for name, refuse := range map[string]func(http.ResponseWriter){
		"RateLimit": func(w http.ResponseWriter) { hubtest.Refuse(w, hubtest.API, 300) },
		"Retry-After": func(w http.ResponseWriter) {
			w.Header().Set("Retry-After", "300")
			w.WriteHeader(http.StatusTooManyRequests)
		},
	} {
		t.Run(name, func(t *testing.T) {
			h := startHub(t, "org/name")
			d := driverAt(t, "hf://org/name")
			obj, err := d.Stat(t.Context(), "weights")
			require.NoError(t, err)
			h.SetOptions(hubtest.Options{Intercept: func(kind string, w http.ResponseWriter, _ *http.Request) bool {
				if kind == hubtest.API {
					refuse(w)
				}
				return kind == hubtest.API
			}})
			h.TakeStats()
			for range 3 {
				_, err := d.List(t.Context(), origin.Query{})
				require.ErrorIs(t, err, origin.ErrRateLimited)
			}
			require.Equal(t, 1, h.TakeStats().Requests[hubtest.API], "none is sent until the limit is reset")
			_, body, err := d.Read(t.Context(), origin.Range{Key: "weights", Version: obj.Version, Length: 1})
			require.NoError(t, err, "downloads have their own limit")
			require.NoError(t, body.Close())
		})
	}
}

func TestHubRateLimitIsWaitedOut(t *testing.T) {
	testutil.Slow(t)
	for _, limited := range []string{hubtest.API, hubtest.Resolve, hubtest.Download} {
		h := startHub(t, "org/name")
		var refused atomic.Bool
		h.SetOptions(hubtest.Options{Intercept: func(kind string, w http.ResponseWriter, _ *http.Request) bool {
			refuse := kind == limited && !refused.Swap(true)
			if refuse {
				hubtest.Refuse(w, kind, 1)
			}
			return refuse
		}})
		ctx := origin.WithRetryPolicy(t.Context(), func(time.Duration, error) bool { return true })
		got, err := readWhole(ctx, open(t, "hf://org/name", ""), "weights")
		require.NoError(t, err)
		require.True(t, got == string(weights) && refused.Load(), limited)
	}
}

func TestOnlyHubHasSnapshots(t *testing.T) {
	require.True(t, open(t, "hf://org/name", "").HasSnapshots())
	require.False(t, open(t, "s3://bucket?anonymous=true&region=test", "").HasSnapshots())
}
