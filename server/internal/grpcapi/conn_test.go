package grpcapi

import (
	"bytes"
	"context"
	"encoding/binary"
	"io"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/rawconn"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// stalledClient is an HTTP/2 client without credentials whose flow control window is zero, so the
// server cannot send it any response. Write errors are ignored; tests check whether the client was
// disconnected instead.
type stalledClient struct {
	*http2.Framer
	conn    net.Conn
	encoder *hpack.Encoder
	headers bytes.Buffer
	streams uint32
	closed  chan struct{}
}

func (f *fixture) newStalledClient(t *testing.T) *stalledClient {
	conn, err := f.dial(t.Context(), "")
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	c := &stalledClient{Framer: http2.NewFramer(conn, nil), conn: conn, closed: make(chan struct{})}
	c.encoder = hpack.NewEncoder(&c.headers)
	_, _ = io.WriteString(conn, http2.ClientPreface)
	_ = c.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize})
	go func() {
		defer close(c.closed)
		_, _ = io.Copy(io.Discard, conn)
	}()
	return c
}

// start begins a request that announces a body of the given size but never sends it. The request is
// therefore complete only if the size is zero.
func (c *stalledClient) start(method string, size uint32) (stream uint32) {
	c.headers.Reset()
	for _, h := range [][2]string{
		{":method", "POST"}, {":path", method}, {":authority", "x"}, {"content-type", "application/grpc"},
		{compat.HeaderKey, compat.Protocol.Encode()},
	} {
		_ = c.encoder.WriteField(hpack.HeaderField{Name: h[0], Value: h[1]})
	}
	stream = 2*c.streams + 1
	c.streams++
	_ = c.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: c.headers.Bytes(), EndHeaders: true})
	_ = c.WriteData(stream, size == 0, binary.BigEndian.AppendUint32([]byte{0}, size))
	synctest.Wait()
	return stream
}

func (c *stalledClient) disconnected() bool {
	synctest.Wait()
	select {
	case <-c.closed:
		return true
	default:
		return false
	}
}

// authenticateConn sends one request with valid credentials on the fixture's connection.
func (f *fixture) authenticateConn(t *testing.T) {
	ctx := metadata.AppendToOutgoingContext(t.Context(), auth.PeerProofKey, peerProof)
	err := f.call(ctx, kvdv1.Blobs_FindReleased_FullMethodName)
	require.Equal(t, kvdv1.ErrorDetail_REASON_NOT_READY, rpcerr.ReasonOf(err), "%v", err)
}

func TestUnauthenticatedFlood(t *testing.T) {
	const check = healthpb.Health_Check_FullMethodName
	for name, attack := range map[string]func(*testing.T, *fixture, *stalledClient){
		"idle connections": func(t *testing.T, f *fixture, _ *stalledClient) { f.newStalledClient(t) },
		"partial requests": func(_ *testing.T, _ *fixture, c *stalledClient) { c.start(check, 1) },
		"unread responses": func(_ *testing.T, _ *fixture, c *stalledClient) { c.start(check, 0) },
	} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				f := newFixture(t, auth.ModeTokens)
				f.authenticateConn(t)
				synctest.Wait() // a call can finish before the connection reports that it is ready
				state := f.conn.GetState()
				attacker := f.newStalledClient(t)
				require.False(t, attacker.disconnected())
				for range fixtureSlots {
					attack(t, f, attacker)
				}
				require.True(t, attacker.disconnected())
				require.Equal(t, state, f.conn.GetState(), "authenticated connections must not be evicted")
				require.False(t, f.newStalledClient(t).disconnected(), "new connections must be accepted")
				require.Zero(t, f.cfg.Limiter.InUse())
			})
		})
	}
}

func TestUnauthenticatedDataLimit(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t, auth.ModeTokens)
		c := f.newStalledClient(t)
		stream := c.start(healthpb.Health_Check_FullMethodName, peer.MaxMessageBytes)
		for range 2 {
			_ = c.WriteData(stream, false, make([]byte, unauthenticatedBurstBytes/2))
		}
		time.Sleep(rejectionGrace)
		require.True(t, c.disconnected())
		require.Zero(t, f.unauthenticated.Len())

		health := healthpb.NewHealthClient(f.conn)
		_, err := health.Check(t.Context(), &healthpb.HealthCheckRequest{
			Service: strings.Repeat("x", maxUnauthenticatedBytes),
		})
		require.Equal(t, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT, rpcerr.ReasonOf(err))
		for range 1000 { // periodic health checks can share a connection indefinitely
			_, err := health.Check(t.Context(), &healthpb.HealthCheckRequest{})
			require.NoError(t, err)
			time.Sleep(100 * time.Millisecond)
		}

		// A client without a token learns why its large request failed.
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		_, err = kvdv1.NewKVClient(f.conn).Put(ctx, &kvdv1.PutRequest{Value: make([]byte, 1<<20)})
		require.Equal(t, kvdv1.ErrorDetail_REASON_UNAUTHENTICATED, rpcerr.ReasonOf(err), "%v", err)
	})
}

func TestQueuedResponsesAreCharged(t *testing.T) {
	for name, finish := range map[string]func(c *stalledClient, stream uint32){
		"read":         func(c *stalledClient, stream uint32) { _ = c.WriteWindowUpdate(stream, 1<<20) },
		"canceled":     func(c *stalledClient, stream uint32) { _ = c.WriteRSTStream(stream, http2.ErrCodeCancel) },
		"disconnected": func(c *stalledClient, _ uint32) { _ = c.conn.Close() },
		"stalled": func(c *stalledClient, _ uint32) {
			for range stallTimeout / time.Second {
				_ = c.WritePing(true, [8]byte{}) // satisfies gRPC's keepalive
				time.Sleep(time.Second)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				const method = kvdv1.Cluster_Status_FullMethodName
				f := newFixture(t, auth.ModeOff)
				f.cfg.Limiter.SetLimits(admission.Cost{Requests: 100, Bytes: 1})
				c := f.newStalledClient(t)
				stream := c.start(method, 0)
				require.Equal(t, kvdv1.ErrorDetail_REASON_EXHAUSTED, rpcerr.ReasonOf(f.call(t.Context(), method)))
				finish(c, stream)
				synctest.Wait()
				require.Zero(t, f.cfg.Limiter.InUse())
				require.NoError(t, f.call(t.Context(), method))
			})
		})
	}
}

// Ordinary system calls would make small requests slower; see package rawconn.
func TestHandshakeWrapsSocket(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer l.Close()
	socket, err := net.Dial("tcp", l.Addr().String())
	require.NoError(t, err)

	f := newFixture(t, auth.ModeTokens)
	creds := connCredentials{TransportCredentials: insecure.NewCredentials(), srv: f.Server}
	c, _, err := creds.ServerHandshake(socket)
	require.NoError(t, err)
	defer c.Close()
	require.IsType(t, rawconn.Wrap(socket), c.LocalAddr().(connAddr).conn.in.source)
}
