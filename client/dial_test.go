package client

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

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

// A closed session is reopened. Cached locations survive unless the node has restarted.
func TestSessionReopened(t *testing.T) {
	f := start(t, fakeOptions{}, netOptions{}, nil)
	f.put(theKey, "1")
	f.want(t, theKey, "1")
	reopened := func(old *session) *session {
		var s *session
		eventually(t, "a new session", func() bool { s = f.c.sessionOf(1); return s != nil && s != old })
		return s
	}
	old := f.c.sessionOf(1)
	old.stream.stop()
	next := reopened(old)
	require.Equal(t, old.epoch, next.epoch)
	s := f.during(func() { f.want(t, theKey, "1") })
	require.EqualValues(t, 1, s.CacheHits)
	require.Zero(t, s.BucketReads)

	f.locked(func() {
		n := f.nodes[0]
		n.boot++
		rec := n.readRecord(1)
		rec.BootID = n.boot
		n.writeRecord(1, rec)
	})
	next.stream.stop()
	require.Greater(t, reopened(next).epoch, next.epoch)
	s = f.during(func() { f.want(t, theKey, "1") })
	require.Zero(t, s.CacheHits)
	require.Positive(t, s.BucketReads)
}

func TestClosedClient(t *testing.T) {
	f := start(t, fakeOptions{}, netOptions{}, nil)
	f.put(theKey, "1")
	require.NoError(t, f.c.Close())
	require.NoError(t, f.c.Close())
	_, err := f.c.Get(context.Background(), []byte(theKey))
	require.ErrorIs(t, err, ErrClosed)
	_, err = f.c.Put(context.Background(), []byte(theKey), nil)
	require.ErrorIs(t, err, ErrClosed)
	require.ErrorIs(t, f.c.GetMany(context.Background(), [][]byte{[]byte(theKey)})[0].Err, ErrClosed)
}

// A get with a finished context fails even if it could be served from shared memory.
func TestEndedContext(t *testing.T) {
	f := start(t, fakeOptions{}, netOptions{sync: true}, nil)
	f.put(theKey, "1")
	f.want(t, theKey, "1") // caches the location
	canceled, cancel := context.WithCancel(context.Background())
	cancel()
	expired, cancel := context.WithDeadline(context.Background(), time.Unix(1, 0))
	defer cancel()
	for ctx, wants := range map[context.Context][]error{
		canceled: {context.Canceled}, expired: {context.DeadlineExceeded, ErrUnavailable},
	} {
		for _, consistency := range []Consistency{Linearizable, Session, Stale} {
			_, got := f.c.Get(ctx, []byte(theKey), WithConsistency(consistency))
			_, into := f.c.GetInto(ctx, []byte(theKey), make([]byte, 10), WithConsistency(consistency))
			errs := []error{got, into}
			for _, r := range f.c.GetMany(ctx, [][]byte{[]byte(theKey), []byte(theKey)}, WithConsistency(consistency)) {
				require.Nil(t, r.Value.Data)
				errs = append(errs, r.Err)
			}
			for _, err := range errs {
				for _, want := range wants {
					require.ErrorIs(t, err, want, fmt.Sprint(consistency))
				}
			}
		}
	}
}
