package tcp

import (
	"context"
	"io"
	"math/rand/v2"
	"net"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// stall keeps requests from being sent, so that batches stay outstanding.
func stall(c *conn) (release func()) {
	for !becomeFlusher(&c.send) {
		runtime.Gosched()
	}
	return c.send.flush
}

func becomeFlusher(s *sender) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	free := !s.mu.flushing
	s.mu.flushing = true
	return free
}

// Callers of Wait take turns reading the socket. The one that is reading honors its context and
// timeout, and the next one continues from the same position.
func TestReaderTimeout(t *testing.T) { inBothModes(t, testReaderTimeout) }

func testReaderTimeout(t *testing.T, p Provider) {
	for name, wait := range map[string]func(*rdma.Batch) bool{
		"limit": func(b *rdma.Batch) bool { return b.Wait(context.Background(), 5*time.Millisecond) },
		"deadline": func(b *rdma.Batch) bool {
			ctx, cancel := context.WithTimeout(context.Background(), 5*time.Millisecond)
			defer cancel()
			return b.Wait(ctx, 0)
		},
		"canceled": func(b *rdma.Batch) bool {
			ctx, cancel := context.WithCancel(context.Background())
			defer time.AfterFunc(5*time.Millisecond, cancel).Stop()
			return b.Wait(ctx, 0)
		},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRig(t, p, 4096)
			release := stall(r.conn)
			first := newBatch(rdma.Read{Region: 1, Dst: make([]byte, 64)})
			second := newBatch(rdma.Read{Region: 1, Offset: 64, Dst: make([]byte, 64)})
			r.conn.Post(first)
			r.conn.Post(second)
			require.False(t, wait(first))
			require.False(t, first.Completed())
			release()
			require.NoError(t, await(t, second))
			require.NoError(t, await(t, first))
			require.Equal(t, r.memory.Bytes()[:64], first.Reads[0].Dst)
			require.Equal(t, r.memory.Bytes()[64:128], second.Reads[0].Dst)
		})
	}
}

// A timerCounter counts the read deadlines for which the runtime has to set a timer.
type timerCounter struct {
	net.Conn
	timers atomic.Int64
}

func (c *timerCounter) SetReadDeadline(t time.Time) error {
	if t.After(processStart) {
		c.timers.Add(1)
	}
	return c.Conn.SetReadDeadline(t)
}

// A timer wakes another thread, so a caller whose responses arrive within its limit sets none.
func TestReaderSetsNoTimer(t *testing.T) {
	r := newUnconnected(t, Provider{}, 4096)
	sock, _ := r.connectSocket()
	raw, err := sock.SyscallConn()
	require.NoError(t, err)
	counter := &timerCounter{Conn: sock}
	c := newConn(&dial{in: r.in}, counter, sock, raw, r.memory.Size())
	defer c.Close()
	require.NoError(t, c.AddRegion(1, r.memory.Size(), r.attr))

	for range 100 {
		b := newBatch(rdma.Read{Region: 1, Dst: make([]byte, 64)})
		c.Post(b)
		require.NoError(t, await(t, b))
	}
	require.Zero(t, counter.timers.Load())
}

// No data is lost if the reader times out in the middle of a response.
func TestReaderTimeoutMidResponse(t *testing.T) { inBothModes(t, testReaderTimeoutMidResponse) }

func testReaderTimeoutMidResponse(t *testing.T, p Provider) {
	r := newUnconnected(t, p, 1<<20)
	resume := make(chan struct{})
	half := make(chan struct{}, 1)
	via := newProxy(t, r.target.ln.Addr().String(), nil, func(at int, piece []byte) bool {
		if at > 300_000 {
			select {
			case half <- struct{}{}:
			default:
			}
			<-resume
		}
		return true
	})
	c, err := r.connectVia(via.ln.Addr().String())
	require.NoError(t, err)
	b := newBatch(rdma.Read{Region: 1, Dst: make([]byte, 1<<20)})
	c.Post(b)
	require.False(t, b.Wait(context.Background(), 30*time.Millisecond))
	<-half
	require.False(t, b.Completed())
	close(resume)
	require.NoError(t, await(t, b))
	require.Equal(t, r.memory.Bytes(), b.Reads[0].Dst)
	require.NoError(t, c.Close())
}

// Every batch receives the right data while a random mix of waits and timeouts keeps changing which
// goroutine reads the socket.
func TestRoleUnderPressure(t *testing.T) { inBothModes(t, testRoleUnderPressure) }

func testRoleUnderPressure(t *testing.T, p Provider) {
	r := newRig(t, p, 1<<20)
	seed := testutil.Seed(t)
	var wg sync.WaitGroup
	for caller := range 16 {
		wg.Go(func() {
			rnd := rand.New(rand.NewPCG(seed, uint64(caller)))
			batches := make([]*rdma.Batch, 3)
			for i := range batches {
				batches[i] = &rdma.Batch{Reads: make([]rdma.Read, 1)}
			}
			for range scaled(150) {
				for _, b := range batches {
					b.Reset()
					n := 1 + rnd.IntN(40_000)
					b.Reads[0] = rdma.Read{Region: 1, Offset: uint64(rnd.IntN(1<<20 - n)), Dst: make([]byte, n)}
					r.conn.Post(b)
				}
				for _, i := range rnd.Perm(len(batches)) {
					b := batches[i]
					switch rnd.IntN(4) {
					case 0:
						b.Wait(context.Background(), time.Duration(1+rnd.IntN(200))*time.Microsecond)
					case 1:
						ctx, cancel := context.WithTimeout(context.Background(), time.Duration(rnd.IntN(100))*time.Microsecond)
						b.Wait(ctx, time.Millisecond)
						cancel()
					case 2:
						for !b.Completed() {
							<-b.Ready()
						}
					case 3:
						done := make(chan struct{})
						go func() {
							defer close(done)
							b.Wait(context.Background(), waitTimeout)
						}()
						b.Wait(context.Background(), time.Duration(rnd.IntN(50))*time.Microsecond)
						<-done
					}
					if !b.Wait(context.Background(), waitTimeout) || b.Err() != nil {
						t.Errorf("READ: complete %v, %v", b.Completed(), b.Err())
						return
					}
					read := b.Reads[0]
					if string(read.Dst) != string(r.memory.Bytes()[read.Offset:][:len(read.Dst)]) {
						t.Errorf("wrong data for %d bytes at offset %d", len(read.Dst), read.Offset)
						return
					}
				}
			}
		})
	}
	wg.Wait()
	require.Zero(t, r.conn.outstanding.Load())
}

// An idle connection notices that the target ended it.
func TestIdleConnectionEnds(t *testing.T) { inBothModes(t, testIdleConnectionEnds) }

func testIdleConnectionEnds(t *testing.T, p Provider) {
	r := newRig(t, p, 4096)
	other, otherEP := r.connect()
	require.NoError(t, r.ep.Close())
	select {
	case <-r.conn.Done():
	case <-time.After(waitTimeout):
		t.Fatal("the connection did not end")
	}
	require.ErrorIs(t, r.conn.Err(), rdma.ErrRevoked)
	b := newBatch(rdma.Read{Region: 1, Dst: make([]byte, 8)})
	r.conn.Post(b)
	require.ErrorIs(t, b.Err(), rdma.ErrRevoked)

	// Simulate a crash: close the target's socket without sending a kindBye frame first.
	ep := otherEP.(*endpoint)
	var socket io.Closer
	// The target answers the handshake before it hands the socket to the endpoint.
	testutil.Eventually(t, "the endpoint's socket", func() bool {
		ep.mu.Lock()
		defer ep.mu.Unlock()
		socket = ep.mu.nc
		return ep.mu.nc != nil
	})
	require.NoError(t, socket.Close())
	select {
	case <-other.Done():
	case <-time.After(waitTimeout):
		t.Fatal("the connection did not end")
	}
	require.ErrorIs(t, other.Err(), rdma.ErrConnLost)
}
