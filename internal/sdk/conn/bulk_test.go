package conn

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/test/framework/memnet"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A slowHolder takes much longer for a write than a connection may be silent.
type slowHolder struct {
	kvdv1.UnimplementedHolderServer
	writes atomic.Int32
}

func (h *slowHolder) Write(ctx context.Context, _ *kvdv1.WriteChunksRequest) (*kvdv1.WriteChunksResponse, error) {
	h.writes.Add(1)
	syncutil.Sleep(ctx, 10*time.Second)
	return &kvdv1.WriteChunksResponse{}, nil
}

// A stallingConn drops what is written to it once stalled is set.
type stallingConn struct {
	net.Conn
	stalled atomic.Bool
}

func (c *stallingConn) Write(p []byte) (int, error) {
	if c.stalled.Load() {
		return len(p), nil
	}
	return c.Conn.Write(p)
}

func TestBulkRequestsSurviveTheirConnection(t *testing.T) {
	const requests = 4
	for _, c := range []struct {
		name     string
		fault    func(*stallingConn)
		repeated int
	}{
		{name: "no fault", fault: func(*stallingConn) {}},
		{name: "reset", fault: func(c *stallingConn) { _ = c.Close() }, repeated: 1},
		{name: "stall", fault: func(c *stallingConn) { c.stalled.Store(true) }, repeated: 1},
	} {
		t.Run(c.name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				var holder slowHolder
				r, dialed := serveHolder(t, &holder)
				var running sync.WaitGroup
				for range requests {
					running.Go(func() {
						_, err := r.BulkHolder.Write(t.Context(), &kvdv1.WriteChunksRequest{})
						assert.NoError(t, err)
					})
				}
				time.Sleep(time.Millisecond)
				require.Len(t, dialed, requests)
				c.fault(<-dialed)
				running.Wait()
				require.EqualValues(t, requests+c.repeated, holder.writes.Load())
			})
		})
	}
}

type unreadyHolder struct {
	kvdv1.UnimplementedHolderServer
}

func (unreadyHolder) Write(context.Context, *kvdv1.WriteChunksRequest) (*kvdv1.WriteChunksResponse, error) {
	detail := &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_NOT_READY}
	refusal, err := status.New(codes.Unavailable, "not ready").WithDetails(detail)
	if err != nil {
		return nil, err
	}
	return nil, refusal.Err()
}

func TestConnectionSurvivesItsBulkRequests(t *testing.T) {
	for name, holder := range map[string]kvdv1.HolderServer{"refused": unreadyHolder{}, "canceled": &slowHolder{}} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				r, dialed := serveHolder(t, holder)
				for range 3 {
					ctx, cancel := context.WithCancel(t.Context())
					time.AfterFunc(time.Millisecond, cancel)
					_, err := r.BulkHolder.Write(ctx, &kvdv1.WriteChunksRequest{})
					require.Error(t, err)
				}
				require.Len(t, dialed, 1)
			})
		})
	}
}

// serveHolder returns a client of holder, and a channel with the connections that it has dialed.
func serveHolder(t *testing.T, holder kvdv1.HolderServer) (*Remote, chan *stallingConn) {
	var network memnet.Network
	l, err := network.Listen("tcp", network.FreeAddr())
	require.NoError(t, err)
	server := grpc.NewServer()
	kvdv1.RegisterHolderServer(server, holder)
	go func() { _ = server.Serve(l) }()
	t.Cleanup(server.Stop)

	dialed := make(chan *stallingConn, 100)
	dial := func(ctx context.Context, addr string) (net.Conn, error) {
		raw, err := network.Dial(ctx, addr)
		if err != nil {
			return nil, err
		}
		c := &stallingConn{Conn: raw}
		dialed <- c
		return c, nil
	}
	pool, err := NewPool(Config{ConnectTimeout: time.Second, Dialer: dial})
	require.NoError(t, err)
	t.Cleanup(pool.Close)
	r, err := pool.Get(l.Addr().String())
	require.NoError(t, err)
	return r, dialed
}
