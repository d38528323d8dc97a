package core

import (
	"context"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/keepalive"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// hangingStream blocks after receiving a frame while its hangs flag is set.
type hangingStream struct {
	grpc.ServerStream
	hangs *atomic.Bool
}

func (s hangingStream) RecvMsg(m any) error {
	err := s.ServerStream.RecvMsg(m)
	if err == nil && s.hangs.Load() {
		<-s.Context().Done()
		return s.Context().Err()
	}
	return err
}

// Writes with short deadlines must follow a newer route rather than a hint that names a hung former
// leader.
func TestStaleLeaderHint(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		var hangs atomic.Bool
		f := start(t, clienttest.Options{Server: []grpc.ServerOption{
			grpc.ChainStreamInterceptor(func(
				srv any, st grpc.ServerStream, info *grpc.StreamServerInfo, h grpc.StreamHandler,
			) error {
				if n, ok := srv.(*clienttest.Node); ok && n.ID == 2 && strings.HasSuffix(info.FullMethod, "/Write") {
					st = hangingStream{st, &hangs}
				}
				return h(srv, st)
			}),
		}}, netOptions{}, nil)
		put := func(d time.Duration) error {
			ctx, cancel := context.WithTimeout(context.Background(), d)
			defer cancel()
			_, err := f.c.Put(ctx, []byte(theKey), []byte("1"))
			return err
		}
		require.NoError(t, put(10*time.Second))
		f.Locked(func() { f.Elect(1, 2, 6) })
		require.NoError(t, put(10*time.Second)) // node 1 redirects to node 2
		f.want(t, theKey, "1")

		hangs.Store(true)
		f.Partition(2)
		f.Locked(func() { f.Nodes[1].Hung = true; f.Elect(1, 3, 7) })
		f.want(t, theKey, "1") // discovers that node 3 is the new leader
		require.EqualValues(t, 3, f.routedLeader())
		before := f.c.Stats()
		f.PushRoute(3)
		f.awaitUpdates(t, before, 1)

		var err error
		for range 20 {
			if err = put(300 * time.Millisecond); err == nil {
				break
			}
		}
		require.NoError(t, err, "20 puts failed although the client has a route to the new leader")
	})
}

// One slow write must not divert later writes from a healthy leader to a hung node.
func TestSlowWriteKeepsLeader(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{}, nil)
		var delay atomic.Int64
		f.onPutDo(func(*clienttest.Node, *kvdv1.PutRequest) (*kvdv1.WriteResponse, error) {
			f.Mu.Unlock()
			defer f.Mu.Lock()
			time.Sleep(time.Duration(delay.Swap(0)))
			return nil, nil
		})
		put := func() error {
			_, err := f.c.Put(ctxFor(t, 400*time.Millisecond), []byte(theKey), []byte("1"))
			return err
		}
		require.NoError(t, put())
		f.Locked(func() { f.Nodes[1].Hung = true })
		for range 5 {
			delay.Store(int64(500 * time.Millisecond))
			require.ErrorIs(t, put(), kvd.ErrOutcomeUnknown)
			require.NoError(t, put())
		}
	})
}

// filteredConn passes each write to filter, which may delay it or return false to drop it.
type filteredConn struct {
	net.Conn
	filter func(p []byte) bool
}

func (c filteredConn) Write(p []byte) (int, error) {
	if !c.filter(p) {
		return len(p), nil
	}
	return c.Conn.Write(p)
}

// A value that takes longer than ConnectTimeout to send gets through after a few attempts.
func TestLargeWriteOverSlowLink(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		const bytesPerSecond, size = 1 << 20, 1<<20 - 100
		var sent atomic.Int64
		f := start(t, clienttest.Options{Nodes: 1}, netOptions{}, func(cfg *Config) {
			cfg.ConnectTimeout = 200 * time.Millisecond
			cfg.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
				c, err := clienttest.Network.Dial(ctx, addr)
				return filteredConn{c, func(p []byte) bool {
					sent.Add(int64(len(p)))
					syncutil.Sleep(t.Context(), time.Duration(len(p))*time.Second/bytesPerSecond)
					return true
				}}, err
			}
		})
		_, err := f.c.Put(ctxFor(t, time.Minute), []byte("key"), make([]byte, size))
		require.NoError(t, err)
		require.Less(t, sent.Load(), int64(10*size))
	})
}

// Probes detect a connection that silently drops all data, as after a host loses power.
func TestBlackholedConnection(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		// Use the same keepalive policy as the kvd server.
		policy := keepalive.EnforcementPolicy{MinTime: 5 * time.Second, PermitWithoutStream: true}
		options := clienttest.Options{Server: []grpc.ServerOption{grpc.KeepaliveEnforcementPolicy(policy)}}
		var reboots atomic.Int64
		f := start(t, options, netOptions{}, func(cfg *Config) {
			cfg.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
				boot := reboots.Load()
				c, err := clienttest.Network.Dial(ctx, addr)
				return filteredConn{c, func([]byte) bool { return reboots.Load() == boot }}, err
			}
		})
		_, err := f.c.Put(t.Context(), []byte(theKey), []byte("before"))
		require.NoError(t, err)
		reboots.Add(1)
		_, err = f.c.Put(ctxFor(t, 30*time.Second), []byte(theKey), []byte("after"))
		require.NoError(t, err)
	})
}

// If another cluster takes over the leader's address, calls continue with the next leader.
func TestLeaderAddressReused(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{}, nil)
		f.Nodes[0].Kill()
		l, err := clienttest.Network.Listen("tcp", f.Nodes[0].Addr)
		require.NoError(t, err)
		foreign := grpc.NewServer(grpc.UnknownServiceHandler(func(any, grpc.ServerStream) error {
			return clienttest.FailWith(codes.FailedPrecondition, &kvdv1.ErrorDetail{
				Reason: kvdv1.ErrorDetail_REASON_WRONG_CLUSTER,
			})
		}))
		go func() { _ = foreign.Serve(l) }()
		defer foreign.Stop()
		time.AfterFunc(time.Second, func() { f.Locked(func() { f.Elect(1, 2, 6) }) })
		_, err = f.c.Put(t.Context(), []byte(theKey), []byte("1"))
		require.NoError(t, err)
	})
}
