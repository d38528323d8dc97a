package cloud

import (
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
)

func TestConnPool(t *testing.T) {
	for name, start := range map[string]func(*httptest.Server){
		"http":  (*httptest.Server).Start,
		"https": (*httptest.Server).StartTLS,
	} {
		t.Run(name, func(t *testing.T) { testConnPool(t, start) })
	}
}

func testConnPool(t *testing.T, start func(*httptest.Server)) {
	var opened, dropped atomic.Int64
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/hints":
			w.WriteHeader(http.StatusEarlyHints)
		case "/chunked":
			w.(http.Flusher).Flush()
		case "/close":
			w.Header().Set("Connection", "close")
		case "/truncated":
			w.Header().Set("Content-Length", "100")
		case "/header":
			w.Header().Set("X-Padding", strings.Repeat("x", maxHeaderBytes))
		case "/drop":
			dropped.Add(1)
			panic(http.ErrAbortHandler)
		case "/hang":
			w.(http.Flusher).Flush()
			<-r.Context().Done()
			panic(http.ErrAbortHandler) // returning would complete the response, which a client may still receive
		}
		_, _ = io.WriteString(w, r.URL.Path)
	}))
	server.Config.ConnState = func(_ net.Conn, state http.ConnState) {
		if state == http.StateNew {
			opened.Add(1)
		}
	}
	start(server)
	defer server.Close()
	client := newHTTPClient(server.Client().Transport.(*http.Transport).Clone())
	defer client.close()
	open := func(ctx context.Context, path string) (*http.Response, error) {
		req, err := http.NewRequestWithContext(ctx, http.MethodGet, server.URL+path, nil)
		require.NoError(t, err)
		req.Header.Set("Range", "bytes=0-")
		return client.Do(req)
	}
	get := func(path string) error {
		resp, err := open(t.Context(), path)
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		data, err := io.ReadAll(resp.Body)
		require.Equal(t, path, string(data))
		return err
	}

	for _, path := range []string{"/a", "/hints", "/chunked", "/close"} {
		require.NoError(t, get(path))
	}
	require.EqualValues(t, 1, opened.Load())
	require.ErrorIs(t, get("/truncated"), io.ErrUnexpectedEOF)
	require.Error(t, get("/header"))

	resp, err := open(t.Context(), "/unread")
	require.NoError(t, err)
	require.NoError(t, resp.Body.Close())
	require.NoError(t, get("/b"), "an unread body must not reach the next request")
	server.CloseClientConnections()
	require.NoError(t, get("/c"), "a connection that was closed while idle is replaced")

	ctx, cancel := context.WithCancel(t.Context())
	resp, err = open(ctx, "/hang")
	require.NoError(t, err)
	cancel()
	_, err = io.ReadAll(resp.Body)
	require.Error(t, err)
	require.NoError(t, resp.Body.Close())

	var bodies []io.ReadCloser
	for range 5 {
		resp, err := open(t.Context(), "/d") //nolint:bodyclose // discard closes it
		require.NoError(t, err)
		bodies = append(bodies, resp.Body)
	}
	for _, b := range bodies {
		discard(b)
	}
	require.Error(t, get("/drop"))
	require.EqualValues(t, 2, dropped.Load(), "a request is repeated only once")

	require.NoError(t, get("/e"))
	client.conns.expire()
	require.NotEmpty(t, client.conns.idle)
	client.conns.expire()
	require.Empty(t, client.conns.idle)
}

func TestConnPoolVerifiesCertificates(t *testing.T) {
	server := httptest.NewTLSServer(http.NotFoundHandler())
	defer server.Close()
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, server.URL, nil)
	require.NoError(t, err)
	_, err = (&connPool{transport: &http.Transport{}}).RoundTrip(req) //nolint:bodyclose // it fails
	require.ErrorContains(t, err, "certificate")
}

func TestRangesUseTheProxy(t *testing.T) {
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusTeapot)
	}))
	defer proxy.Close()
	address, err := url.Parse(proxy.URL)
	require.NoError(t, err)
	client := newHTTPClient(&http.Transport{Proxy: http.ProxyURL(address)})
	defer client.close()
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://store.invalid/a", nil)
	require.NoError(t, err)
	req.Header.Set("Range", "bytes=0-")
	resp, err := client.Do(req)
	require.NoError(t, err)
	defer resp.Body.Close()
	require.Equal(t, http.StatusTeapot, resp.StatusCode)
}

func TestIdleConnectionsMakeRoom(t *testing.T) {
	const limit, origins = 4, 20
	var opened, closed atomic.Int64
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("ETag", `"1"`)
		http.ServeContent(w, r, "", time.Unix(1e9, 0), strings.NewReader("data"))
	}))
	server.Config.ConnState = func(_ net.Conn, state http.ConnState) {
		if state == http.StateNew {
			opened.Add(1)
		}
		if state == http.StateClosed {
			closed.Add(1)
		}
	}
	server.Start()
	defer server.Close()
	connections := origin.NewConnections(limit)
	for range origins {
		o := open(t, "s3://bucket?anonymous=true&region=us-east-1&endpoint="+server.URL, "")
		o.LimitConnections(connections)
		obj, err := o.Stat(t.Context(), "key")
		require.NoError(t, err)
		require.NoError(t, o.ReadAt(t.Context(), obj, make([]byte, obj.Size), 0))
	}
	require.GreaterOrEqual(t, opened.Load(), int64(origins))
	withinLimit := func() bool { return opened.Load()-closed.Load() <= limit }
	require.Eventually(t, withinLimit, idleTime/2, time.Millisecond)
}

func TestShortageIsNotBlamedOnTheNetwork(t *testing.T) {
	err := transportError(&url.Error{Err: &net.OpError{Op: "dial", Err: syscall.EMFILE}})
	require.ErrorIs(t, err, origin.ErrUnavailable)
	require.ErrorContains(t, err, "ulimit -n")
	require.NotContains(t, err.Error(), "network")
}
