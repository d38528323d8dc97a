package tcp

import (
	"context"
	"errors"
	"io"
	mrand "math/rand/v2"
	"net"
	"runtime"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// proxy forwards traffic between a client and a target and can corrupt it.
type proxy struct {
	ln net.Listener
	wg sync.WaitGroup
}

// newProxy forwards one connection to the target address. It calls one callback per direction with
// each piece of the stream and that piece's offset. A callback may modify the piece, or return
// false to close the connection.
func newProxy(tb testing.TB, target string, up, down func(at int, piece []byte) bool) *proxy {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(tb, err)
	p := &proxy{ln: ln}
	p.wg.Go(func() {
		client, err := ln.Accept()
		if err != nil {
			return
		}
		server, err := net.Dial("tcp", target)
		if err != nil {
			_ = client.Close()
			return
		}
		pump := func(dst, src net.Conn, corrupt func(int, []byte) bool) {
			defer dst.Close()
			defer src.Close()
			buf := make([]byte, 4096)
			for at := 0; ; {
				n, err := src.Read(buf)
				if n > 0 && corrupt != nil && !corrupt(at, buf[:n]) {
					return
				}
				at += n
				if _, werr := dst.Write(buf[:n]); err != nil || werr != nil {
					return
				}
			}
		}
		p.wg.Go(func() { pump(server, client, up) })
		pump(client, server, down)
	})
	tb.Cleanup(func() {
		_ = ln.Close()
		p.wg.Wait()
	})
	return p
}

// connectVia dials through the proxy.
func (r *rig) connectVia(addr string) (rdma.Conn, error) {
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	d, err := r.in.Prepare(ctx)
	require.NoError(r.tb, err)
	encoded, _, err := r.domain.Accept(ctx, rdma.Peer{Name: "via proxy"}, d.Offer())
	require.NoError(r.tb, err)
	a, err := decodeAnswer(encoded)
	require.NoError(r.tb, err)
	a.addrs = []string{addr}
	c, err := d.Connect(ctx, a.encode())
	if err == nil {
		require.NoError(r.tb, c.AddRegion(1, r.memory.Size(), r.attr))
	}
	return c, err
}

// corruptor corrupts one random byte in one direction, or closes the connection at that byte.
func corruptor(rnd *mrand.Rand) (up, down func(from int, piece []byte) bool) {
	at := rnd.IntN(20000)
	cut := rnd.IntN(2) == 0
	upwards := rnd.IntN(2) == 0
	noise := byte(1 + rnd.IntN(255))
	corrupt := func(from int, piece []byte) bool {
		if at < from || at >= from+len(piece) {
			return true
		}
		piece[at-from] ^= noise
		return !cut
	}
	if upwards {
		return corrupt, nil
	}
	return nil, corrupt
}

// A corrupted or truncated stream must not cause a hang, a panic or a READ of the wrong length.
// Higher layers detect corrupted payloads.
func TestCorruptStream(t *testing.T) {
	r := newUnconnected(t, Provider{HandshakeTimeout: time.Second}, 1<<20)
	seed := testutil.Seed(t)
	rnd := mrand.New(mrand.NewPCG(seed, 0))
	failed := 0
	for range 60 {
		up, down := corruptor(rnd)
		p := newProxy(t, r.target.ln.Addr().String(), up, down)
		c, err := r.connectVia(p.ln.Addr().String())
		if err != nil {
			failed++
			continue
		}
		for range 30 {
			lengths := []int{8, 64, 1 + rnd.IntN(3000)}
			b := newBatch()
			for _, n := range lengths {
				b.Reads = append(b.Reads, rdma.Read{Region: 1, Offset: uint64(rnd.IntN(1 << 19)), Dst: make([]byte, n)})
			}
			c.Post(b)
			if err := await(t, b); err != nil {
				require.ErrorIs(t, err, rdma.ErrConnLost)
				failed++
				break
			}
			for i, read := range b.Reads {
				require.Equal(t, lengths[i], read.N)
			}
		}
		require.NoError(t, c.Close())
		_ = p.ln.Close()
	}
	require.Positive(t, failed, "the proxy never caused a failure")
}

// Both sides reject an invalid handshake instead of hanging.
func TestInvalidHandshake(t *testing.T) {
	version3 := encodeHello(token{})
	version3[8] = protocolVersion + 1
	for name, send := range map[string][]byte{
		"http":            []byte("GET / HTTP/1.1\r\nHost: x\r\n\r\n................................"),
		"noise":           {0xff, 0xfe, 0xfd},
		"nothing":         {},
		"half":            encodeHello(token{})[:20],
		"next version":    version3,
		"no token":        encodeHello(token{1, 2, 3}),
		"welcome message": welcome{}.encode(),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := Provider{HandshakeTimeout: waitTimeout}
			if len(send) < helloSize { // the target waits for a partial hello until it times out
				p.HandshakeTimeout = 100 * time.Millisecond
			}
			r := newUnconnected(t, p, 4096)
			nc, err := net.Dial("tcp", r.target.ln.Addr().String())
			require.NoError(t, err)
			defer nc.Close()
			_, err = nc.Write(send)
			require.NoError(t, err)
			require.NoError(t, nc.SetDeadline(time.Now().Add(waitTimeout)))
			got, err := io.ReadAll(nc)
			if err != nil { // the target resets the connection if it closes with unread data
				require.False(t, isTimeout(err), "the target neither answered nor hung up")
			}
			switch name {
			case "next version":
				_, err := decodeWelcome(got)
				require.ErrorIs(t, err, rdma.ErrHandshake)
				require.ErrorContains(t, err, "version")
			case "no token":
				_, err := decodeWelcome(got)
				require.ErrorIs(t, err, rdma.ErrRevoked)
			default:
				require.Empty(t, got)
			}
			require.Zero(t, r.target.Stats().Accepted)
		})
		t.Run("dialed "+name, func(t *testing.T) {
			t.Parallel()
			r := newUnconnected(t, Provider{}, 4096)
			in, err := Provider{}.NewInitiator(rdma.InitiatorConfig{ConnectTimeout: 300 * time.Millisecond})
			require.NoError(t, err)
			r.in = in.(*initiator)
			ln, err := net.Listen("tcp", "127.0.0.1:0")
			require.NoError(t, err)
			var wg sync.WaitGroup
			wg.Go(func() {
				if nc, err := ln.Accept(); err == nil {
					_, _ = nc.Write(send)
					_, _ = io.Copy(io.Discard, nc)
					_ = nc.Close()
				}
			})
			_, err = r.connectVia(ln.Addr().String())
			require.ErrorIs(t, err, rdma.ErrHandshake)
			_ = ln.Close()
			wg.Wait()
			require.NoError(t, in.Close())
		})
	}
}

// Memory may be unmapped as soon as Deregister returns. A copy still in progress would crash the
// test.
func TestDeregisterThenFree(t *testing.T) { inBothModes(t, testDeregisterThenFree) }

func testDeregisterThenFree(t *testing.T, p Provider) {
	r := newRig(t, p, 4096)
	for id := rdma.RegionID(2); int(id) < scaled(40); id++ {
		m, err := rdma.AllocMemory("kvd-tcp-short-lived", 4<<20, rdma.MemoryOptions{})
		require.NoError(t, err)
		attr, err := r.domain.Register(id, m)
		require.NoError(t, err)
		require.NoError(t, r.conn.AddRegion(id, m.Size(), attr))
		var wg sync.WaitGroup
		started := make(chan struct{}, 4)
		for range 4 {
			wg.Go(func() {
				b := newBatch(rdma.Read{Region: id, Dst: make([]byte, 1<<20)})
				for {
					r.conn.Post(b)
					err := await(t, b)
					select {
					case started <- struct{}{}:
					default:
					}
					if err != nil {
						require.ErrorIs(t, err, rdma.ErrAccess)
						return
					}
					b.Reset()
				}
			})
		}
		<-started
		require.NoError(t, r.domain.Deregister(id))
		require.NoError(t, m.Free())
		wg.Wait()
	}
	b := newBatch(rdma.Read{Region: 1, Dst: make([]byte, 64)})
	r.conn.Post(b)
	require.NoError(t, await(t, b), "the connection must survive a rejected READ")
}

// A client that does not read its responses uses bounded server memory and blocks neither other
// clients nor its own calls to Post.
func TestSlowClient(t *testing.T) { inBothModes(t, testSlowClient) }

func testSlowClient(t *testing.T, p Provider) {
	r := newRig(t, p, 1<<20)
	slow, slowEP := r.connect()
	slow.send.mu.window.limit = maxWindow // enough to fill the socket
	release := holdRole(slow)
	batches := make([]*rdma.Batch, 200)
	for i := range batches {
		batches[i] = newBatch(rdma.Read{Region: 1, Dst: make([]byte, 1<<20)})
		slow.Post(batches[i])
	}
	// Wait until the target blocks on the full socket.
	sent := r.target.Stats().Bytes
	testutil.Eventually(t, "the target stops sending responses", func() bool {
		before := sent
		<-time.After(20 * time.Millisecond)
		sent = r.target.Stats().Bytes
		return sent == before && sent > 0
	})
	require.Less(t, sent, uint64(len(batches))<<20)
	b := newBatch(rdma.Read{Region: 1, Dst: make([]byte, 64)})
	r.conn.Post(b)
	require.NoError(t, await(t, b))

	require.NoError(t, slowEP.Close(), "a stuck client can be revoked")
	select {
	case <-slowEP.Done():
	case <-time.After(waitTimeout):
		t.Fatal("the endpoint of a client that stopped reading did not close")
	}
	release()
	for _, b := range batches {
		if err := await(t, b); err != nil {
			require.True(t, errors.Is(err, rdma.ErrConnLost) || errors.Is(err, rdma.ErrRevoked), "%v", err)
		}
	}
}

// holdRole takes the exclusive right to read the connection's socket, and reads nothing until the
// returned function is called.
func holdRole(c *conn) (release func()) {
	for !c.takeIfIdle() {
		runtime.Gosched()
	}
	return c.releaseRole
}

// Post never blocks on the network, and batches complete without a waiter.
func TestPostWithoutWait(t *testing.T) { inBothModes(t, testPostWithoutWait) }

func testPostWithoutWait(t *testing.T, p Provider) {
	r := newRig(t, p, 1<<20)
	var batches []*rdma.Batch
	for range scaled(100) {
		b := newBatch()
		for i := range 2000 { // more than one frame
			b.Reads = append(b.Reads, rdma.Read{Region: 1, Offset: uint64(i * 64), Dst: make([]byte, 512)})
		}
		r.conn.Post(b)
		batches = append(batches, b)
	}
	for _, b := range batches {
		testutil.Eventually(t, "completion", b.Completed)
		require.NoError(t, b.Err())
		for i, read := range b.Reads {
			require.Equal(t, r.memory.Bytes()[i*64:][:512], read.Dst)
		}
	}
	require.Zero(t, r.conn.outstanding.Load())
}

// Post does not block when the target is paused and the socket is full. The batches complete once
// the target resumes.
func TestPostToStoppedTarget(t *testing.T) {
	testutil.Slow(t)
	inBothModes(t, testPostToStoppedTarget)
}

func testPostToStoppedTarget(t *testing.T, p Provider) {
	r := newRig(t, p, 4096)
	r.domain.memory.Lock()
	var batches []*rdma.Batch
	posted := make(chan struct{})
	go func() {
		defer close(posted)
		chain := slices.Repeat([]rdma.Read{{Region: 1, Dst: make([]byte, 8)}}, 2000)
		for range 600 { // 32 KB per request
			b := newBatch(slices.Clone(chain)...)
			r.conn.Post(b)
			batches = append(batches, b)
		}
	}()
	stuck := false
	select {
	case <-posted:
		stuck = batches[0].Wait(context.Background(), 3*time.Millisecond)
	case <-time.After(waitTimeout):
		t.Error("Post blocked on the paused target")
	}
	r.domain.memory.Unlock()
	<-posted
	require.False(t, stuck, "a batch completed while the target was paused")
	for _, b := range batches {
		require.NoError(t, await(t, b))
	}
}

// Lookups can only access aligned ranges inside a region.
func TestQueryMemory(t *testing.T) {
	r := newUnconnected(t, Provider{}, 4096)
	s := newSession(&endpoint{d: r.domain}, nil)
	size := r.memory.Size()
	require.Len(t, s.mem(1, size-64, 64), 64)
	for _, bad := range []struct {
		name           string
		id             uint32
		offset, length uint64
	}{
		{name: "ends past the region", id: 1, offset: size - 56, length: 64},
		{name: "starts past the region", id: 1, offset: size + 8, length: 0},
		{name: "offset overflows", id: 1, offset: 1<<64 - 8, length: 64},
		{name: "length overflows", id: 1, offset: 8, length: 1<<64 - 8},
		{name: "unaligned", id: 1, offset: 4, length: 8},
		{name: "unknown region", id: 2, offset: 0, length: 8},
	} {
		require.Nil(t, s.mem(bad.id, bad.offset, bad.length), bad.name)
	}
}

func TestLimits(t *testing.T) {
	r := newRig(t, Provider{MaxReadBytes: 1000, MaxInFlight: 2, MaxConnections: 1}, 4096)
	post := func(n int) *rdma.Batch {
		b := newBatch(rdma.Read{Region: 1, Dst: make([]byte, n)})
		r.conn.Post(b)
		return b
	}
	require.ErrorIs(t, await(t, post(1001)), rdma.ErrExhausted)
	r.conn.maxReadBytes = 4096 // bypass the client's check to exercise the target's
	require.ErrorIs(t, await(t, post(1001)), rdma.ErrExhausted)
	require.NoError(t, await(t, post(1000)))

	release := stall(r.conn)
	first, second := post(8), post(8)
	require.ErrorIs(t, await(t, post(8)), rdma.ErrExhausted)
	release()
	require.NoError(t, await(t, first))
	require.NoError(t, await(t, second))

	_, _, err := r.domain.Accept(context.Background(), rdma.Peer{}, offer{}.encode())
	require.ErrorIs(t, err, rdma.ErrExhausted)
}

// The socket may sample a file's pages late, which only a batch without a fence permits.
func TestFenceOrdersLargeReads(t *testing.T) {
	const size = 64 << 10
	r := newRig(t, Provider{}, 4096)
	m, err := rdma.AllocMemory("kvd-tcp-fence", size, rdma.MemoryOptions{Shareable: runtime.GOOS == "linux"})
	require.NoError(t, err)
	attr, err := r.domain.Register(2, m)
	require.NoError(t, err)
	require.NoError(t, r.conn.AddRegion(2, size, attr))

	r.conn.send.mu.window.limit = maxWindow // both READs must be sent before any response is read
	release := holdRole(r.conn)
	b := newBatch(rdma.Read{Region: 2, Dst: make([]byte, size)}, rdma.Read{Region: 1, Dst: make([]byte, 8), Fence: true})
	before := r.target.Stats().Reads
	r.conn.Post(b)
	testutil.Eventually(t, "the target executes both READs", func() bool { return r.target.Stats().Reads == before+2 })
	for i := range m.Bytes() {
		m.Bytes()[i] = 1
	}
	release()
	require.NoError(t, await(t, b))
	require.Equal(t, make([]byte, size), b.Reads[0].Dst)
	require.NoError(t, r.domain.Deregister(2))
	require.NoError(t, m.Free())
}

// A query leaves in one write with the READ that follows it, and alone if it is waited for first.
func TestQuerySharesWrite(t *testing.T) {
	r := newRig(t, Provider{}, 4096)
	post := func() *rdma.Batch {
		b := newBatch(rdma.Read{Dst: make([]byte, 64)})
		r.conn.PostQuery(b, []byte("any answer will do"))
		return b
	}
	query := post()
	r.conn.send.mu.Lock()
	unsent := len(r.conn.send.mu.buf)
	r.conn.send.mu.Unlock()
	require.NotZero(t, unsent)

	read := newBatch(rdma.Read{Region: 1, Dst: make([]byte, 8)})
	r.conn.Post(read)
	require.NoError(t, await(t, read))
	require.True(t, query.Completed(), "the query precedes the READ")
	require.NoError(t, query.Err())

	require.NoError(t, await(t, post()))
}
