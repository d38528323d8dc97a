//go:build e2e && servers

package e2e

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/seaweed"
)

const (
	imagesURL = "s3://" + seaweed.Bucket + "/root"
	lockedURL = "s3://" + seaweed.Bucket + "/locked" // the nodes have a wrong secret for it
)

const wrongSecret = "wrong-secret-key"

// s3Fixture is a cluster that reaches SeaweedFS through a proxy, which counts response bytes and
// can inject faults. The namespace "images" caches imagesURL. The other stores are unusable.
type s3Fixture struct {
	*cluster
	s3     *seaweed.Server
	fault  atomic.Pointer[func(*http.Response)]
	served atomic.Int64 // object bytes that the proxy has served
}

func newS3Fixture(t *testing.T) *s3Fixture {
	s3, err := seaweed.Start(t.Context(), tempDir(t))
	require.NoError(t, err)
	t.Cleanup(s3.Stop)
	f := &s3Fixture{s3: s3}
	proxy := s3.Proxy(func(resp *http.Response) error {
		if resp.StatusCode == http.StatusPartialContent {
			f.served.Add(resp.ContentLength)
		}
		if fault := f.fault.Load(); fault != nil {
			(*fault)(resp)
		}
		return nil
	})
	t.Cleanup(proxy.Close)

	const profile = "[%s]\naws_access_key_id=" + seaweed.AccessKey + "\naws_secret_access_key=%s\n"
	credentials := filepath.Join(tempDir(t), "credentials")
	require.NoError(t,
		os.WriteFile(credentials, fmt.Appendf(nil, profile+profile, "right", seaweed.SecretKey, "wrong", wrongSecret), 0o600))
	cfg := devcluster.Config{Env: []string{"AWS_SHARED_CREDENTIALS_FILE=" + credentials}}
	for url, profile := range map[string]string{imagesURL: "right", lockedURL: "wrong", "s3://none": "right"} {
		cfg.Args = append(cfg.Args, fmt.Sprintf("--store=%s?profile=%s&endpoint=%s", url, profile, proxy.URL))
	}
	f.cluster = newCluster(t, cfg)
	f.upload(t, "first", 1) // an origin must not be empty
	f.mustRun(t, "namespace", "create", "images", "--origin", imagesURL)
	return f
}

func (f *s3Fixture) mustRun(t *testing.T, args ...string) {
	r := f.kvctl(t, args...)
	require.Zero(t, r.code, r.text())
}

func (f *s3Fixture) open(t *testing.T, namespace string) *core.Client {
	return f.dial(t, func(c *core.Config) { c.Namespace = namespace })
}

func (f *s3Fixture) upload(t *testing.T, key string, size int) []byte {
	data := make([]byte, size)
	rand.Read(data)
	require.NoError(t, f.s3.Put(t.Context(), (&url.URL{Path: "root/" + key}).EscapedPath(), data))
	return data
}

func wantObject(t *testing.T, c *core.Client, key string, want []byte) {
	v, err := c.Get(t.Context(), []byte(key))
	if assert.NoError(t, err, key) {
		assert.True(t, bytes.Equal(want, v.Data), "%s has the wrong contents", key)
	}
}

func TestS3(t *testing.T) {
	f := newS3Fixture(t)
	t.Run("concurrent misses", f.testConcurrentMisses)
	t.Run("replaced during a read", f.testReplaced)
	t.Run("bad requests", f.testBadRequests)
	t.Run("faults", f.testFaults)
	t.Run("full disk tier", f.testFullDiskTier)
	t.Run("restarts", f.testRestarts) // stops the S3 server
	for _, n := range f.Nodes() {
		require.NotRegexp(t, seaweed.SecretKey+"|"+wrongSecret, f.logOf(t, n.ID))
	}
}

func (f *s3Fixture) testConcurrentMisses(t *testing.T) {
	data, before := f.upload(t, "shared", 3*layout.ChunkSize+1), f.served.Load()
	var clients []*core.Client
	for _, transport := range slices.Repeat([]string{"shm", "tcp", "grpc"}, 3) {
		clients = append(clients, f.dial(t, func(c *core.Config) { c.Namespace, c.Transport = "images", transport }))
	}
	var wg sync.WaitGroup
	for _, c := range clients {
		wg.Go(func() { wantObject(t, c, "shared", data) })
	}
	wg.Wait()
	require.EqualValues(t, len(data), f.served.Load()-before)
}

func (f *s3Fixture) testReplaced(t *testing.T) {
	c, old, before := f.open(t, "images"), f.upload(t, "replaced", 3*layout.ChunkSize), f.served.Load()
	r, err := c.Open(t.Context(), []byte("replaced"))
	require.NoError(t, err)
	defer r.Close()
	p := make([]byte, 100)
	_, err = r.ReadAt(p, layout.ChunkSize+7)
	require.NoError(t, err)
	require.Equal(t, old[layout.ChunkSize+7:][:len(p)], p)
	require.EqualValues(t, 2*layout.ChunkSize, f.served.Load()-before,
		"Open fetches the first chunk, and a range read only its own")

	current := f.upload(t, "replaced", len(old))
	_, err = r.ReadAt(p, 2*layout.ChunkSize)
	require.ErrorIs(t, err, kvd.ErrChanged)
	wantObject(t, c, "replaced", current)

	next := f.upload(t, "replaced", 10)
	wantObject(t, c, "replaced", current)
	wantObject(t, f.open(t, "images"), "replaced", next)
}

func (f *s3Fixture) testBadRequests(t *testing.T) {
	require.NoError(t, f.s3.Put(t.Context(), "outside", []byte("private")))
	c := f.open(t, "images")
	for key, want := range map[string]error{
		"missing": kvd.ErrNotFound, "%2e%2e/outside": kvd.ErrNotFound, "../outside": kvd.ErrInvalid,
		"/outside": kvd.ErrInvalid,
	} {
		_, err := c.Get(t.Context(), []byte(key))
		require.ErrorIs(t, err, want, key)
	}
	added := f.upload(t, "missing", 10)
	wantObject(t, c, "missing", added)

	for url, want := range map[string]string{lockedURL: "access denied", "s3://none": "misconfigured"} {
		r := f.kvctl(t, "namespace", "create", url)
		require.NotZero(t, r.code)
		require.Contains(t, r.text(), url)
		require.Contains(t, r.text(), want)
		require.NotRegexp(t, seaweed.AccessKey+"|"+seaweed.SecretKey+"|"+wrongSecret, r.text())
	}
}

// s3Error replaces a response with an error that echoes a credential, as Amazon S3 errors can.
func s3Error(status int, code string) func(*http.Response) {
	return func(resp *http.Response) {
		_ = resp.Body.Close()
		resp.StatusCode, resp.ContentLength, resp.Header = status, -1, http.Header{"Location": {resp.Request.URL.String()}}
		resp.Body = io.NopCloser(strings.NewReader("<Error><Code>" + code + "</Code><Message>" +
			seaweed.AccessKey + "</Message></Error>"))
	}
}

// halfBody delivers half of a response and then ends it or, if stall is set, hangs.
func halfBody(stall bool) func(*http.Response) {
	return func(resp *http.Response) {
		body := resp.Body
		r, w := io.Pipe()
		resp.Body = r
		go func() {
			if n, _ := io.CopyN(w, body, resp.ContentLength/2); n > 0 && stall {
				<-resp.Request.Context().Done()
			}
			_ = w.CloseWithError(body.Close())
		}()
	}
}

func (f *s3Fixture) testFaults(t *testing.T) {
	const all = math.MaxInt64
	for name, tc := range map[string]struct {
		fault     func(*http.Response)
		responses int64 // how many responses to damage
		want      error
	}{
		"expired":           {fault: s3Error(400, "ExpiredToken"), responses: all, want: kvd.ErrOriginUnavailable},
		"denied":            {fault: s3Error(403, "AccessDenied"), responses: all, want: kvd.ErrOriginDenied},
		"redirected":        {fault: s3Error(301, "PermanentRedirect"), responses: all, want: kvd.ErrOrigin},
		"briefly throttled": {fault: s3Error(503, "SlowDown"), responses: 3, want: nil},
		"throttled":         {fault: s3Error(503, "SlowDown"), responses: all, want: kvd.ErrOriginUnavailable},
		"truncated once":    {fault: halfBody(false), responses: 1, want: nil},
		"truncated":         {fault: halfBody(false), responses: all, want: kvd.ErrOriginUnavailable},
		"stalled once":      {fault: halfBody(true), responses: 1, want: nil},
	} {
		t.Run(name, func(t *testing.T) {
			c, data := f.open(t, "images"), f.upload(t, name, 100<<10)
			var seen atomic.Int64
			f.fault.Store(new(func(resp *http.Response) {
				if seen.Add(1) <= tc.responses {
					tc.fault(resp)
				}
			}))
			// A read waits out an outage until its deadline. This one allows for a stalled attempt.
			timeout := 20 * time.Second
			if errors.Is(tc.want, kvd.ErrOriginDenied) {
				timeout = 2 * time.Minute // each node first waits for the denials to pass
			}
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			defer cancel()
			_, err := c.Get(ctx, []byte(name))
			f.fault.Store(nil)
			require.ErrorIs(t, err, tc.want)
			require.NotContains(t, fmt.Sprint(err), seaweed.AccessKey)
			require.True(t, err != nil || seen.Load() > tc.responses, "the request was not retried")
			wantObject(t, c, name, data) // neither the failure nor a partial object was cached
		})
	}
}

func (f *s3Fixture) testFullDiskTier(t *testing.T) {
	data := f.upload(t, "tight/big", 8<<20)
	f.mustRun(t, "namespace", "set", "images", "--storage-quota", "1MiB")
	defer f.mustRun(t, "namespace", "set", "images", "--storage-quota", "0")
	wantObject(t, f.open(t, "images"), "tight/big", data)
}

func (f *s3Fixture) testRestarts(t *testing.T) {
	objects := map[string][]byte{}
	for i, key := range []string{"train/empty", "train/ü +&%20?#.jpg", "train/z/large"} {
		objects[key] = f.upload(t, key, i*layout.ChunkSize)
	}
	for i := range 1010 { // more than one page of a listing
		key := fmt.Sprintf("train/%04d", i)
		objects[key] = f.upload(t, key, 100)
	}
	f.mustRun(t, "-n", "images", "warm", "train/")
	warmed, err := f.open(t, "images").Listing(t.Context(), []byte("train/"))
	require.NoError(t, err)
	restartAndRead := func() {
		f.restartAll(t)
		c, err := f.open(t, "images").At(t.Context(), warmed.Revision(), core.ForPrefix([]byte("train/")))
		require.NoError(t, err)
		var listed [][]byte
		for item, err := range c.List(t.Context(), []byte("train/"), core.KeysOnly()) {
			require.NoError(t, err)
			listed = append(listed, item.Key)
		}
		var read []string
		for i, r := range c.GetMany(t.Context(), core.Items(listed...), nil) {
			key := listed[i]
			require.NoError(t, r.Err)
			require.True(t, bytes.Equal(objects[string(key)], r.Value.Data), "%s has the wrong contents", key)
			read = append(read, string(key))
		}
		require.Equal(t, slices.Sorted(maps.Keys(objects)), read)
	}

	require.NoError(t, f.Kill())
	segments, err := filepath.Glob(filepath.Join(f.Node(1).DataDir, "cache", "*.data"))
	require.NoError(t, err)
	for _, name := range segments {
		b, err := os.ReadFile(name)
		require.NoError(t, err)
		rand.Read(b)
		require.NoError(t, os.WriteFile(name, b, 0o600))
	}
	before := f.served.Load()
	restartAndRead()
	require.Greater(t, f.served.Load(), before, "corrupt chunks are fetched again")

	f.s3.Stop()
	require.NoError(t, f.Kill())
	restartAndRead()
}
