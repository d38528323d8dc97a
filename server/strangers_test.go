package server

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/admission"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/peer"
	"github.com/kvd-io/kvd/storage/layout"
)

// Unauthenticated health watchers do not consume the capacity of clients.
func TestHealthWatchersHaveSeparateLimit(t *testing.T) {
	c := startCluster(t, 1, 1)
	c.leaderOf(1)
	n := c.nodes[0]
	n.limiter.SetLimits(admission.Cost{Requests: 64, Bytes: 1 << 20, Streams: 8})
	for range 8 {
		w, err := healthpb.NewHealthClient(c.conns[0]).Watch(t.Context(), &healthpb.HealthCheckRequest{})
		require.NoError(t, err)
		_, err = w.Recv()
		require.NoError(t, err)
	}
	s, err := kvdv1.NewAccessClient(c.conns[0]).OpenSession(t.Context(), &kvdv1.OpenSessionRequest{Namespace: meta.DefaultNamespace, LayoutVersion: layout.Version})
	require.NoError(t, err)
	_, err = s.Recv()
	require.NoError(t, err)
}

// sendPartialRequests sends the beginning of a large request on many streams, without a token.
func sendPartialRequests(t *testing.T, addr, method string, streams, part int) {
	conn, err := net.Dial("tcp", addr)
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	_, err = io.WriteString(conn, http2.ClientPreface)
	require.NoError(t, err)
	fr := http2.NewFramer(conn, conn)
	var mu sync.Mutex
	require.NoError(t, fr.WriteSettings())
	pinged := make(chan struct{})
	go func() {
		for {
			f, err := fr.ReadFrame()
			if err != nil {
				return
			}
			mu.Lock()
			switch f := f.(type) {
			case *http2.SettingsFrame:
				if !f.IsAck() {
					_ = fr.WriteSettingsAck()
				}
			case *http2.PingFrame:
				if f.IsAck() {
					close(pinged)
				} else {
					_ = fr.WritePing(true, f.Data)
				}
			}
			mu.Unlock()
		}
	}()
	var block bytes.Buffer
	enc := hpack.NewEncoder(&block)
	chunk := make([]byte, 16<<10)
	for i := range streams {
		block.Reset()
		for _, h := range [][2]string{{":method", "POST"}, {":scheme", "http"}, {":path", method}, {":authority", "x"}, {"content-type", "application/grpc"}, {"te", "trailers"}} {
			require.NoError(t, enc.WriteField(hpack.HeaderField{Name: h[0], Value: h[1]}))
		}
		id := uint32(2*i + 1)
		mu.Lock()
		require.NoError(t, fr.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: block.Bytes(), EndHeaders: true}))
		mu.Unlock()
		head := binary.BigEndian.AppendUint32([]byte{0}, peer.MaxMessageBytes-1)
		for sent := 0; sent < part; sent += len(chunk) {
			copy(chunk, head)
			head = nil
			mu.Lock()
			err := fr.WriteData(id, false, chunk)
			mu.Unlock()
			require.NoError(t, err)
		}
	}
	mu.Lock()
	require.NoError(t, fr.WritePing(false, [8]byte{}))
	mu.Unlock()
	<-pinged // the server has processed all earlier frames
}

// heapMiB returns the size of the live heap.
func heapMiB() uint64 {
	runtime.GC()
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return m.HeapAlloc >> 20
}

// A rejected request retains no memory, however distant its deadline.
func TestRejectedRequestsRetainNoMemory(t *testing.T) {
	c := startCluster(t, 1, 1, func(cfg *Config) { cfg.Auth.Mode = AuthTokens })
	ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
	defer cancel()
	var calls errgroup.Group
	before := heapMiB()
	for range 16 {
		calls.Go(func() error {
			for range 2000 {
				if _, err := c.kv(0).Get(ctx, &kvdv1.GetRequest{NamespaceId: 1, Key: []byte("key")}); status.Code(err) != codes.Unauthenticated {
					return fmt.Errorf("expected Unauthenticated, got %w", err)
				}
			}
			return nil
		})
	}
	require.NoError(t, calls.Wait())
	eventually(t, "the memory to be freed (a leak would be 9 MiB)", func() bool { return heapMiB() <= before+4 })
}

// gRPC buffers a partial request before interceptors run. Unauthenticated clients must not be able
// to exhaust memory that way.
func TestUnauthenticatedRequestsAreNotBuffered(t *testing.T) {
	c := startCluster(t, 1, 1, func(cfg *Config) { cfg.Auth.Mode = AuthTokens })
	before := heapMiB()
	sendPartialRequests(t, c.nodes[0].Address(), kvdv1.KV_Put_FullMethodName, 24, 8<<20)
	require.Less(t, heapMiB(), before+64, "MiB")
	w, err := healthpb.NewHealthClient(c.conns[0]).Watch(t.Context(), &healthpb.HealthCheckRequest{Service: strings.Repeat("x", 4<<10)})
	require.NoError(t, err)
	_, err = w.Recv()
	requireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
	// Health checks need no token, so partial ones are dropped after a timeout.
	sendPartialRequests(t, c.nodes[0].Address(), healthpb.Health_Check_FullMethodName, 24, 8<<20)
	eventually(t, "the partial requests to be freed", func() bool { return heapMiB() < before+64 })
}
