package core

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func listen(t *testing.T, serve func(net.Conn)) string {
	l, err := clienttest.Network.Listen("tcp", "127.0.0.1:0")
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
	raw := func(serve func(net.Conn)) func(*testing.T) string {
		return func(t *testing.T) string { return listen(t, serve) }
	}
	reply := func(text string) func(*testing.T) string {
		return raw(func(c net.Conn) { _, _ = io.WriteString(c, text) })
	}
	node := func(version uint32) func(*testing.T) string {
		return func(t *testing.T) string {
			return clienttest.NewCluster(t, clienttest.Options{Nodes: 1, Shards: 1, Layout: version}).Nodes[0].Addr
		}
	}
	hangUp := raw(func(c net.Conn) {
		time.Sleep(time.Millisecond) // let the client send its HTTP/2 preface
		_ = c.Close()
	})
	const timeout = 5 * time.Second
	for _, c := range []struct {
		name   string
		server func(*testing.T) string
		cfg    Config
		err    error
		took   time.Duration
	}{
		{name: "connection refused", cfg: Config{Config: kvd.Config{
			Endpoints: []string{"127.0.0.1:1"},
		}}, err: kvd.ErrUnavailable, took: 0},
		{name: "no response", server: raw(func(net.Conn) {}), err: kvd.ErrUnavailable, took: timeout},
		{name: "connection closed", server: hangUp, err: kvd.ErrUnavailable, took: timeout},
		{name: "SSH server", server: reply("SSH-2.0-OpenSSH_9.9\r\n"), err: kvd.ErrIncompatible, took: 0},
		{name: "HTTP server", server: reply("HTTP/1.1 404 Not Found\r\n\r\n"), err: kvd.ErrIncompatible, took: 0},
		{name: "no endpoint", err: kvd.ErrInvalid, took: 0},
		{name: "bad endpoint", cfg: Config{Config: kvd.Config{
			Endpoints: []string{"nonsense"},
		}}, err: kvd.ErrInvalid, took: 0},
		{name: "unknown namespace", server: node(0), cfg: Config{Config: kvd.Config{
			Namespace: "nope",
		}}, err: kvd.ErrUnknownNamespace, took: 0},
		{name: "wrong cluster", server: node(0), cfg: Config{Config: kvd.Config{
			ClusterID: "other",
		}}, err: kvd.ErrWrongCluster, took: 0},
		{name: "unsupported memory layout", server: node(layout.Version + 1), err: kvd.ErrIncompatible, took: 0},
		{name: "unknown transport", server: node(0), cfg: Config{Config: kvd.Config{
			Transport: "pigeon",
		}}, err: kvd.ErrInvalid, took: 0},
	} {
		runVirtual(t, c.name, func(t *testing.T) {
			if c.server != nil {
				c.cfg.Endpoints = []string{c.server(t)}
			}
			c.cfg.Dialer, c.cfg.DialTimeout = clienttest.Network.Dial, timeout
			began := time.Now()
			client, err := Dial(t.Context(), c.cfg)
			require.Nil(t, client)
			require.ErrorIs(t, err, c.err)
			require.NotContains(t, err.Error(), "\n")
			require.Equal(t, c.took, time.Since(began).Truncate(time.Second))
		})
	}
}

// Dial skips dead endpoints and discovers all nodes from a single live one.
func TestDialTriesEndpointsInTurn(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := &fixture{Cluster: clienttest.NewCluster(t, clienttest.Options{Nodes: 3, Shards: 3})}
		f.net = &clienttest.Net{Cluster: f.Cluster, Transport: "fake"}
		f.c = f.dial(t, f.net, func(c *Config) { c.Endpoints = []string{"127.0.0.1:1", f.Nodes[2].Addr} })
		f.ready(t)
		f.Put("a", "1")
		f.want(t, "a", "1")
		require.Len(t, f.c.Stats().Peers, 3)
		for _, p := range f.c.Stats().Peers {
			require.Equal(t, "fake", p.Transport)
			require.True(t, p.Connected)
		}
	})
}

// hookedNet runs a hook when the first connection is prepared.
type hookedNet struct {
	*clienttest.Net
	once   sync.Once
	before func()
}

func (h *hookedNet) NewInitiator(rdma.InitiatorConfig) (rdma.Initiator, error) { return h, nil }
func (h *hookedNet) Prepare(ctx context.Context) (rdma.Dial, error) {
	h.once.Do(h.before)
	return h.Net.Prepare(ctx)
}

// A membership update that arrives during Dial must not leak the first session.
func TestMembershipUpdateDuringDial(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		var active atomic.Int64
		c := clienttest.NewCluster(t, clienttest.Options{Nodes: 1, Shards: 1, Server: []grpc.ServerOption{
			grpc.ChainStreamInterceptor(func(
				srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, h grpc.StreamHandler,
			) error {
				if strings.HasSuffix(info.FullMethod, "OpenSession") {
					active.Add(1)
					defer active.Add(-1)
				}
				return h(srv, ss)
			}),
		}})
		f := &fixture{Cluster: c}
		f.net = &clienttest.Net{Cluster: c, Transport: "fake"}
		hooked := &hookedNet{Net: f.net, before: func() {
			c.Mu.Lock()
			c.Version = 7
			c.Mu.Unlock()
			c.Nodes[0].Push(&kvdv1.Topology{Members: c.Nodes[0].MemberList(), MembersVersion: 7})
			require.Never(t, func() bool { return active.Load() > 1 }, 50*time.Millisecond, time.Millisecond,
				"the client opened a second session")
		}}
		f.c = f.dial(t, hooked, nil)
		f.ready(t)
		require.Never(t, func() bool {
			return active.Load() != 1
		}, 300*time.Millisecond, 10*time.Millisecond, "the client must hold exactly one session")
	})
}

// Dial tries the second endpoint while the first is hanging.
func TestDialSkipsHungEndpoint(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		cluster := clienttest.NewCluster(t, clienttest.Options{Nodes: 1, Shards: 1})
		silent := listen(t, func(net.Conn) {})
		c, err := Dial(context.Background(), Config{Config: kvd.Config{
			Endpoints:      []string{silent, cluster.Nodes[0].Addr},
			ConnectTimeout: time.Hour,
			DialTimeout:    time.Hour,
			ClusterID:      cluster.ClusterID(),
			Dialer:         clienttest.Network.Dial,
		}})
		require.NoError(t, err)
		require.Equal(t, []uint64{1}, c.known())
		require.NoError(t, c.Close())
	})
}

func TestDialEndpointsOfTwoClusters(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		mine := clienttest.NewCluster(t, clienttest.Options{Nodes: 3, Shards: 1})
		other := clienttest.NewCluster(t, clienttest.Options{Nodes: 1, Shards: 1, ID: "other"})
		a, b, x, dead := mine.Nodes[0].Addr, mine.Nodes[1].Addr, other.Nodes[0].Addr, "127.0.0.1:1"
		dial := func(id string, endpoints ...string) error {
			c, err := Dial(t.Context(), Config{Config: kvd.Config{
				Endpoints: endpoints,
				ClusterID: id,
				Dialer:    clienttest.Network.Dial,
			}})
			if err != nil {
				return err
			}
			require.Equal(t, "fake", layersOf(c).Cluster.ID())
			return c.Close()
		}
		for _, endpoints := range [][]string{{x, a, b}, {a, b, x}, {a, dead, x, b}} {
			err := dial("", endpoints...)
			require.ErrorIs(t, err, kvd.ErrWrongCluster)
			require.ErrorContains(t, err, "fake at "+a+", "+b)
			require.ErrorContains(t, err, "other at "+x)
			require.NoError(t, dial("fake", endpoints...))
		}
		require.NoError(t, dial("", a, b, dead))
	})
}

// Dial does not wait for slow endpoints, but logs any that later report another cluster.
func TestDialLogsLateClusterMismatch(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := &fixture{Cluster: clienttest.NewCluster(t, clienttest.Options{Nodes: 1, Shards: 1})}
		other := clienttest.NewCluster(t, clienttest.Options{Nodes: 1, Shards: 1, ID: "other"})
		other.Held = make(chan struct{})
		var log clienttest.LogBuffer
		began := time.Now()
		f.dial(t, &clienttest.Net{Cluster: f.Cluster, Transport: "fake"}, func(c *Config) {
			c.Endpoints = append(c.Endpoints, other.Nodes[0].Addr, listen(t, func(net.Conn) {}))
			c.Logger = slog.New(slog.NewTextHandler(&log, nil))
		})
		require.Less(t, time.Since(began), time.Second)
		require.Zero(t, log.Count("level=ERROR"))
		close(other.Held)
		synctest.Wait()
		require.Equal(t, 1, log.Count("level=ERROR"))
		require.Equal(t, 1, log.Count("address="+other.Nodes[0].Addr))
	})
}

// Dial keeps trying until DialTimeout while the nodes are paused or shedding load.
func TestDialRetries(t *testing.T) {
	for name, fault := range map[string]func(resume time.Time) error{
		"paused":     func(resume time.Time) error { time.Sleep(time.Until(resume)); return nil },
		"overloaded": func(time.Time) error { return status.Error(codes.ResourceExhausted, "overloaded") },
	} {
		runVirtual(t, name, func(t *testing.T) {
			resume := time.Now().Add(3 * time.Second)
			cluster := clienttest.NewCluster(t, clienttest.Options{
				Nodes:  3,
				Shards: 1,
				Server: clienttest.Intercept(func(context.Context) error {
					if time.Now().Before(resume) {
						return fault(resume)
					}
					return nil
				}),
			})
			errs := make([]error, 30)
			var wg sync.WaitGroup
			for i := range errs {
				wg.Go(func() {
					c, err := Dial(t.Context(), Config{Config: kvd.Config{
						Endpoints: cluster.Endpoints()[:1+i%3],
						Dialer:    clienttest.Network.Dial,
					}})
					if errs[i] = err; err == nil {
						errs[i] = c.Close()
					}
				})
			}
			wg.Wait()
			require.NoError(t, errors.Join(errs...))
		})
	}
}
