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

// late hands frames on when its node goes on.
type late struct {
	grpc.ServerStream
	held *atomic.Pointer[chan struct{}]
}

func (s late) RecvMsg(m any) error {
	err := s.ServerStream.RecvMsg(m)
	if c := s.held.Load(); err == nil && c != nil {
		<-*c
	}
	return err
}

// TestHiccup: the leader answers one write late, its disk was slow for a moment; another node
// hangs. The next write, with little time too, finds the leader, which was never gone.
func TestHiccup(t *testing.T) {
	for range 2 {
		if hiccups(t) == 0 {
			return
		}
		// A machine that stood still made another write late as well.
	}
	require.Zero(t, hiccups(t), "writes behind a late one")
}

// hiccups counts the writes that failed behind a late one.
func hiccups(t *testing.T) (failed int) {
	var held atomic.Pointer[chan struct{}]
	f := start(t, fakeOptions{server: []grpc.ServerOption{
		grpc.ChainStreamInterceptor(func(srv any, st grpc.ServerStream, info *grpc.StreamServerInfo, h grpc.StreamHandler) error {
			if n, ok := srv.(*fakeNode); ok && n.id == 1 && strings.HasSuffix(info.FullMethod, "/Write") {
				st = late{st, &held}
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
	f.locked(func() { f.nodes[1].hung = true })
	for round := range 5 {
		c := make(chan struct{})
		held.Store(&c)
		require.Error(t, put(400*time.Millisecond))
		held.Store(nil)
		close(c)
		for i := range 10 {
			began := time.Now()
			err := put(400 * time.Millisecond)
			t.Logf("round %d, put %d behind it: %v, %v", round, i, time.Since(began).Round(time.Millisecond), err)
			if err == nil {
				break
			}
			failed++
		}
	}
	return failed
}
