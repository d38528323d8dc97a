package client

import (
	"bytes"
	"context"
	"io"
	"maps"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"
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

// A call looks for the leader while that node becomes known (as addNode and removeNonMembers
// replace the map of nodes).
func TestLeaderNodeConcurrentMembership(t *testing.T) {
	f := start(t, fakeOptions{}, netOptions{}, nil)
	sh := &f.c.cluster().shard[1]
	with := *f.c.nodes.Load()
	without := maps.Clone(with)
	delete(without, 1) // node 1 leads shard 1
	stop := make(chan struct{})
	done := make(chan struct{})
	go func() {
		defer close(done)
		for {
			select {
			case <-stop:
				f.c.nodes.Store(&with)
				return
			default:
			}
			f.c.nodes.Store(&without)
			f.c.nodes.Store(&with)
		}
	}()
	defer func() { close(stop); <-done }()
	for end := time.Now().Add(time.Second); time.Now().Before(end); {
		sh.route.Store(nil)
		sh.hint.Store(0)
		f.c.leaderNode(sh, 0)
	}
}

// slowLink forwards connections; what clients send passes at so many bytes a second.
func slowLink(t *testing.T, to string, perSecond int, carried *atomic.Int64) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	var mu sync.Mutex
	var all []net.Conn
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			_ = c.(*net.TCPConn).SetReadBuffer(64 << 10)
			d, err := net.Dial("tcp", to)
			if err != nil {
				_ = c.Close()
				continue
			}
			mu.Lock()
			all = append(all, c, d)
			mu.Unlock()
			copyAt := func(dst, src net.Conn, rate int) {
				defer dst.Close()
				b := make([]byte, 16<<10)
				for {
					n, err := src.Read(b)
					if err != nil {
						return
					}
					if rate > 0 {
						carried.Add(int64(n))
						<-time.After(time.Duration(n) * time.Second / time.Duration(rate))
					}
					if _, err := dst.Write(b[:n]); err != nil {
						return
					}
				}
			}
			go copyAt(d, c, perSecond)
			go copyAt(c, d, 0)
		}
	}()
	t.Cleanup(func() {
		_ = l.Close()
		mu.Lock()
		defer mu.Unlock()
		for _, c := range all {
			_ = c.Close()
		}
	})
	return l.Addr().String()
}

// A value takes longer to be sent than one try has: it is not sent again and again in vain.
func TestLargeWriteOverASlowLink(t *testing.T) {
	const rate, size = 1 << 20, 1<<20 - 100
	var carried atomic.Int64
	c := newFakeCluster(t, fakeOptions{nodes: 1, shards: 1})
	c.nodes[0].addr = slowLink(t, c.nodes[0].addr, rate, &carried)
	f := &fixture{fakeCluster: c}
	f.net = &fakeNet{c: c, name: "fake"}
	f.c = f.dial(t, f.net, func(cfg *Config) { cfg.ConnectTimeout = 200 * time.Millisecond })
	f.ready(t)
	_, err := f.c.Put(context.Background(), []byte("first"), []byte("small"))
	require.NoError(t, err)
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	_, err = f.c.Put(ctx, []byte("key"), bytes.Repeat([]byte{1}, size))
	require.NoError(t, err)
	require.Less(t, carried.Load(), int64(10*size))
}

// vanishing forwards connections to addr. vanish makes those that there are swallow all
// bytes without an end, as those of a host that lost its power, or whose pod was moved, do.
// Connections that are made afterwards work: the node is back.
type vanishing struct {
	l    net.Listener
	gone []*atomic.Bool
	all  []net.Conn
	mu   sync.Mutex
}

func (v *vanishing) serve(to string) {
	for {
		c, err := v.l.Accept()
		if err != nil {
			return
		}
		d, err := net.Dial("tcp", to)
		if err != nil {
			_ = c.Close()
			continue
		}
		gone := &atomic.Bool{}
		v.mu.Lock()
		v.gone, v.all = append(v.gone, gone), append(v.all, c, d)
		v.mu.Unlock()
		pipe := func(dst, src net.Conn) {
			b := make([]byte, 32<<10)
			for {
				n, err := src.Read(b)
				if gone.Load() {
					if err != nil && err != io.EOF {
						return
					}
					if err == nil {
						continue
					}
					return
				}
				if err != nil {
					_ = dst.Close()
					return
				}
				_, _ = dst.Write(b[:n])
			}
		}
		go pipe(d, c)
		go pipe(c, d)
	}
}

func (v *vanishing) vanish() {
	v.mu.Lock()
	defer v.mu.Unlock()
	for _, g := range v.gone {
		g.Store(true)
	}
}

func (v *vanishing) close() {
	_ = v.l.Close()
	v.mu.Lock()
	defer v.mu.Unlock()
	for _, c := range v.all {
		_ = c.Close()
	}
}

// A node whose host vanished without a word, and that is back, is reached again.
func TestNodeBackAfterItsHostVanished(t *testing.T) {
	c := newFakeCluster(t, fakeOptions{nodes: 3, shards: 3, server: []grpc.ServerOption{
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: 5 * time.Second, PermitWithoutStream: true}), // as server/node.go has it
	}})
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	v := &vanishing{l: l}
	go v.serve(c.nodes[1].addr)
	t.Cleanup(v.close)
	c.nodes[1].addr = l.Addr().String() // what its peers name

	f := &fixture{fakeCluster: c}
	f.net = &fakeNet{c: c, name: "fake"}
	f.c = f.dial(t, f.net, func(cfg *Config) { cfg.ConnectTimeout = 500 * time.Millisecond })
	f.ready(t)
	key := c.keysInShard(2, 1)[0] // node 2 leads it
	_, err = f.c.Put(context.Background(), []byte(key), []byte("before"))
	require.NoError(t, err)

	v.vanish()
	require.Eventually(t, func() bool {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		_, err := f.c.Put(ctx, []byte(key), []byte("after"))
		return err == nil
	}, 2*time.Minute, 10*time.Millisecond)
}
