package client

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

func listen(t *testing.T, serve func(net.Conn)) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	done := make(chan struct{})
	go func() {
		defer close(done)
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			serve(c)
			t.Cleanup(func() { _ = c.Close() })
		}
	}()
	t.Cleanup(func() {
		_ = l.Close()
		<-done
	})
	return l.Addr().String()
}

func TestDialFailures(t *testing.T) {
	cluster := newFakeCluster(t, fakeOptions{nodes: 1, shards: 1})
	newer := newFakeCluster(t, fakeOptions{nodes: 1, shards: 1, layout: layout.Version + 1})
	closed := listen(t, func(net.Conn) {})
	if l, err := net.Listen("tcp", "127.0.0.1:0"); err == nil {
		closed = l.Addr().String()
		_ = l.Close()
	}
	web := httptest.NewServer(http.NotFoundHandler())
	defer web.Close()
	for _, c := range []struct {
		name string
		cfg  Config
		err  error
		text string
	}{
		{"connection refused", Config{Endpoints: []string{closed}}, ErrUnavailable, "connection refused"},
		{"not gRPC", Config{Endpoints: []string{listen(t, func(c net.Conn) { _, _ = c.Write([]byte("SSH-2.0-OpenSSH_9.9\r\n")) })}}, ErrIncompatible, "does not speak gRPC"},
		{"no response", Config{Endpoints: []string{listen(t, func(net.Conn) {})}}, ErrUnavailable, "did not respond"},
		{"connection closed", Config{Endpoints: []string{listen(t, func(c net.Conn) { _ = c.Close() })}}, ErrUnavailable, "closed the connection"},
		{"plain HTTP", Config{Endpoints: []string{web.Listener.Addr().String()}}, ErrIncompatible, "does not speak gRPC"},
		{"no endpoint", Config{}, ErrInvalid, "endpoints"},
		{"bad endpoint", Config{Endpoints: []string{"nonsense"}}, ErrInvalid, "host:port"},
		{"unknown namespace", Config{Endpoints: []string{cluster.nodes[0].addr}, Namespace: "nope"}, ErrUnknownNamespace, ""},
		{"wrong cluster", Config{Endpoints: []string{cluster.nodes[0].addr}, ClusterID: "other"}, ErrWrongCluster, ""},
		{"unsupported memory layout", Config{Endpoints: []string{newer.nodes[0].addr}}, ErrIncompatible, fmt.Sprintf("this client reads layout %d", layout.Version)},
		{"unknown transport", Config{Endpoints: []string{cluster.nodes[0].addr}, Transport: "pigeon"}, ErrInvalid, "pigeon"},
	} {
		t.Run(c.name, func(t *testing.T) {
			c.cfg.ConnectTimeout, c.cfg.DialTimeout = time.Second, 2*time.Second
			began := time.Now()
			client, err := Dial(context.Background(), c.cfg)
			require.Nil(t, client)
			require.Error(t, err)
			if c.err != nil {
				require.ErrorIs(t, err, c.err)
			}
			require.Contains(t, err.Error(), c.text)
			require.NotContains(t, err.Error(), "\n")
			require.Less(t, time.Since(began), 3*time.Second)
		})
	}
}

// Dial skips dead endpoints and discovers all nodes from a single live one.
func TestDialTriesEndpointsInTurn(t *testing.T) {
	f := &fixture{fakeCluster: newFakeCluster(t, fakeOptions{nodes: 3, shards: 3})}
	f.net = &fakeNet{c: f.fakeCluster, name: "fake"}
	f.c = f.dial(t, f.net, func(c *Config) { c.Endpoints = []string{"127.0.0.1:1", f.nodes[2].addr} })
	f.ready(t)
	f.put("a", "1")
	f.want(t, "a", "1")
	require.Len(t, f.c.Stats().Peers, 3)
	for _, p := range f.c.Stats().Peers {
		require.Equal(t, "fake", p.Transport)
		require.True(t, p.Connected)
	}
}

// hookedNet calls before when the first connection is prepared.
type hookedNet struct {
	*fakeNet
	once   sync.Once
	before func()
}

func (h *hookedNet) NewInitiator(rdma.InitiatorConfig) (rdma.Initiator, error) { return h, nil }
func (h *hookedNet) Prepare(ctx context.Context) (rdma.Dial, error) {
	h.once.Do(h.before)
	return h.fakeNet.Prepare(ctx)
}

// A membership update that arrives during Dial must not leak the first session.
func TestMembershipUpdateDuringDial(t *testing.T) {
	var active atomic.Int64
	c := newFakeCluster(t, fakeOptions{nodes: 1, shards: 1, server: []grpc.ServerOption{
		grpc.ChainStreamInterceptor(func(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, h grpc.StreamHandler) error {
			if strings.HasSuffix(info.FullMethod, "OpenSession") {
				active.Add(1)
				defer active.Add(-1)
			}
			return h(srv, ss)
		}),
	}})
	f := &fixture{fakeCluster: c}
	f.net = &fakeNet{c: c, name: "fake"}
	hooked := &hookedNet{fakeNet: f.net, before: func() {
		c.mu.Lock()
		c.version = 7
		c.mu.Unlock()
		c.nodes[0].push(&kvdv1.Topology{Members: c.nodes[0].members(), MembersVersion: 7})
		require.Never(t, func() bool { return active.Load() > 1 }, 50*time.Millisecond, time.Millisecond, "the client opened a second session")
	}}
	f.c = f.dial(t, hooked, nil)
	f.ready(t)
	require.Never(t, func() bool { return active.Load() != 1 }, 300*time.Millisecond, 10*time.Millisecond, "the client must hold exactly one session")
}

// Dial tries the second endpoint while the first is hanging.
func TestDialSkipsHungEndpoint(t *testing.T) {
	cluster := newFakeCluster(t, fakeOptions{nodes: 1, shards: 1})
	silent := listen(t, func(net.Conn) {})
	f := &fixture{fakeCluster: cluster}
	c, err := Dial(context.Background(), Config{
		Endpoints: []string{silent, cluster.nodes[0].addr}, ConnectTimeout: time.Hour, DialTimeout: time.Hour, ClusterID: cluster.name(),
	})
	require.NoError(t, err)
	f.c = c
	require.Equal(t, []uint64{1}, c.known())
	require.NoError(t, c.Close())
}
