package cloud

import (
	"bytes"
	"context"
	"fmt"
	"hash/crc32"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A writeHookConn replaces the Write method of a connection.
type writeHookConn struct {
	net.Conn
	write func([]byte) (int, error)
}

func (c writeHookConn) Write(p []byte) (int, error) { return c.write(p) }

func TestBodyIsSentInBatches(t *testing.T) {
	data := make([]byte, 16*maxBatchBytes+1)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	echoChecksum := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		w.Header().Set("Checksum", fmt.Sprint(crc32.ChecksumIEEE(body)))
	})
	for _, server := range []*httptest.Server{httptest.NewServer(echoChecksum), httptest.NewTLSServer(echoChecksum)} {
		t.Cleanup(server.Close)
		var writes atomic.Int64
		transport, _ := server.Client().Transport.(*http.Transport)
		dial := dialerOf(transport)
		transport.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
			conn, err := dial(ctx, network, address)
			count := func(p []byte) (int, error) {
				writes.Add(1)
				return conn.Write(p)
			}
			return writeHookConn{conn, count}, err
		}
		client := newHTTPClient(transport)
		for _, size := range []int{maxBatchBytes, 1, len(data), 0, len(data) - 1} {
			req, err := http.NewRequestWithContext(t.Context(), http.MethodPut, server.URL, bytes.NewReader(data[:size]))
			require.NoError(t, err)
			resp, err := client.Do(req)
			require.NoError(t, err)
			require.NoError(t, resp.Body.Close())
			require.Equal(t, fmt.Sprint(crc32.ChecksumIEEE(data[:size])), resp.Header.Get("Checksum"))
			require.Less(t, writes.Swap(0), int64(len(data)/minBatchBytes/2), server.URL)
		}
	}
}

func TestBatchesShrinkOnASlowLink(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		var sizes []int
		write := func(p []byte) (int, error) {
			sizes = append(sizes, len(p)/minBatchBytes)
			if len(sizes) >= 3 {
				time.Sleep(slowBatch)
			}
			return len(p), nil
		}
		conn := &batchingConn{Conn: writeHookConn{write: write}, limit: minBatchBytes}
		conn.more.Store(true)
		for range 9 {
			_, err := conn.Write(make([]byte, minBatchBytes))
			require.NoError(t, err)
		}
		require.Equal(t, []int{1, 2, 4, 1, 1}, sizes)
	})
}
