package client

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
)

// hangingStream blocks after receiving a frame while hangs is set.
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
	var hangs atomic.Bool
	f := start(t, fakeOptions{server: []grpc.ServerOption{
		grpc.ChainStreamInterceptor(func(srv any, st grpc.ServerStream, info *grpc.StreamServerInfo, h grpc.StreamHandler) error {
			if n, ok := srv.(*fakeNode); ok && n.id == 2 && strings.HasSuffix(info.FullMethod, "/Write") {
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
	f.locked(func() { f.elect(1, 2, 6) })
	require.NoError(t, put(10*time.Second)) // node 1 redirects to node 2
	f.want(t, theKey, "1")

	hangs.Store(true)
	f.partition(2)
	f.locked(func() { f.nodes[1].hung = true; f.elect(1, 3, 7) })
	f.want(t, theKey, "1") // finds node 3
	require.EqualValues(t, 3, f.routedLeader())
	before := f.c.Stats()
	f.pushRoute(3)
	f.awaitUpdates(t, before, 1)

	var err error
	for range 20 {
		if err = put(300 * time.Millisecond); err == nil {
			break
		}
	}
	require.NoError(t, err, "20 puts failed although the client has a route to the new leader")
}
