package client

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
	"unsafe"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client/internal/clienttest"
	"github.com/kvd-io/kvd/internal/test/testutil"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

func (f *fixture) buffer(t testing.TB, n int) *Buffer {
	b, err := f.c.AllocBuffer(n)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, b.Free()) })
	return b
}

// wantIn reads key into the buffer and checks that the value starts at valueOffset.
func (b *Buffer) wantIn(t testing.TB, key, value string, opts ...ReadOption) {
	t.Helper()
	v, err := b.GetInto(ctxFor(t, time.Minute), []byte(key), opts...)
	require.NoError(t, err)
	require.True(t, string(v.Data) == value, "%d bytes, want %d: %.20q, %.20q", len(v.Data), len(value), v.Data, value)
	require.Equal(t, len(v.Data), cap(v.Data))
	if len(value) > 0 {
		require.Same(t, &b.mem[valueOffset], &v.Data[0])
	}
}

// Every read path places the value directly in the Buffer.
func TestBufferNoCopy(t *testing.T) {
	for name, net := range map[string]netOptions{
		"inline": {sync: true}, "async": {}, "query": {query: true},
	} {
		for _, immutable := range []bool{false, true} {
			runVirtual(t, fmt.Sprint(name, immutable), func(t *testing.T) {
				if !net.sync {
					net.run = clienttest.Delayed(t, 10*time.Microsecond)
				}
				f := start(t, clienttest.Options{Immutable: immutable}, net, nil)
				b := f.buffer(t, 1000)
				require.Equal(t, 1000, b.Cap())
				for i, consistency := range []Consistency{Linearizable, Session, Stale} {
					key := fmt.Sprint("a key ", i)
					value := strings.Repeat(key, 50)
					f.Put(key, value)
					for range 3 { // the first get is uncached
						f.net.Mu.Lock()
						f.net.Trace = nil
						f.net.Mu.Unlock()
						s := f.during(func() { b.wantIn(t, key, value, WithConsistency(consistency)) })
						require.EqualValues(t, 1, s.BufferDirect)
						require.Zero(t, s.BufferCopied)
						if s.Queries > 0 {
							continue
						}
						require.EqualValues(t, 1, s.ObjectReads)
						f.net.Mu.Lock()
						found := false
						for _, r := range f.net.Trace {
							value := unsafe.Add(unsafe.Pointer(r.Dst), layout.HeaderSize+len(key))
							found = found || value == unsafe.Pointer(&b.mem[valueOffset])
						}
						f.net.Mu.Unlock()
						require.True(t, found, "no READ targeted the buffer")
					}
				}
				_, err := b.GetInto(context.Background(), []byte("missing"))
				require.ErrorIs(t, err, ErrNotFound)
				_, err = b.GetInto(context.Background(), nil)
				require.ErrorIs(t, err, ErrInvalid)
				b.wantIn(t, "a key 0", strings.Repeat("a key 0", 50)) // usable again after errors
			})
		}
	}
}

func TestBufferNoAllocations(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{sync: true}, nil)
		f.Put(theKey, "some value")
		f.net.Mu.Lock()
		f.net.Trace = make([]clienttest.Read, 4096)
		f.net.Mu.Unlock()
		ctx, cancel := context.WithCancel(context.Background())
		defer cancel()
		b := f.buffer(t, 64)
		key := []byte(theKey)
		for _, opts := range [][]ReadOption{nil, {WithConsistency(Session)}, {WithConsistency(Stale)}} {
			n := testing.AllocsPerRun(1000, func() {
				v, err := b.GetInto(ctx, key, opts...)
				if err != nil || &v.Data[0] != &b.mem[valueOffset] || string(v.Data) != "some value" {
					t.Fatalf("%q %v", v.Data, err)
				}
			})
			if !testutil.Race {
				require.Zero(t, n)
			}
		}
	})
}

// Values at each size class boundary fit in a Buffer of exactly their size, but not in one that is
// a byte smaller.
func TestBufferSizes(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{sync: true}, nil)
		last := 0
		for c := layout.Class(1); layout.ClassSize(c) <= 128<<10; c++ {
			for _, size := range []int{layout.ClassSize(c) - 1, layout.ClassSize(c), layout.ClassSize(c) + 1} {
				key := fmt.Sprint("k", size)
				n := size - layout.HeaderSize - len(key)
				if n < 1 || n == last {
					continue
				}
				last = n
				for _, node := range f.Nodes { // rewind each node's allocator; earlier keys were deleted
					f.Locked(func() { node.Next = min(node.Next, clienttest.FakeRegionBytes/2) })
				}
				value := strings.Repeat("x", n-1) + "y"
				f.Put(key, value)
				b, err := f.c.AllocBuffer(n)
				require.NoError(t, err)
				s := f.during(func() {
					b.wantIn(t, key, value)
					b.wantIn(t, key, value)
				})
				require.EqualValues(t, 2, s.BufferDirect, "%d bytes: %+v", size, s)
				require.NoError(t, b.Free())
				if n > 1 {
					b, err = f.c.AllocBuffer(n - 1)
					require.NoError(t, err)
					_, err = b.GetInto(context.Background(), []byte(key))
					var small *TooSmallError
					require.ErrorAs(t, err, &small)
					require.ErrorIs(t, err, ErrTooSmall)
					require.Equal(t, TooSmallError{Size: n, Cap: n - 1}, *small)
					require.NoError(t, b.Free())
				}
				f.Del(key)
			}
		}
		b := f.buffer(t, 10)
		f.Put("long", strings.Repeat("x", 100_000))
		_, err := b.GetInto(context.Background(), []byte("long"))
		require.ErrorIs(t, err, ErrTooSmall)
		f.Put("empty", "")
		v, err := b.GetInto(context.Background(), []byte("empty"))
		require.NoError(t, err)
		require.Empty(t, v.Data)
		require.NotNil(t, v.Data)

		key := strings.Repeat("k", layout.MaxKeySize)
		f.Put(key, "0123456789")
		b.wantIn(t, key, "0123456789")

		for _, n := range []int{-1, 0, layout.MaxObjectSize, layout.MaxObjectSize - layout.HeaderSize} {
			_, err := f.c.AllocBuffer(n)
			require.ErrorIs(t, err, ErrInvalid)
		}
		largest := f.buffer(t, layout.MaxObjectSize-layout.HeaderSize-1)
		largest.wantIn(t, key, "0123456789")
		require.NotNil(t, largest.object(1, layout.MaxObjectSize))
	})
}

// A gRPC read copies the value into the Buffer once.
func TestBufferOverGRPC(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{}, func(c *Config) { c.Transport = TransportGRPC })
		f.Put(theKey, "0123456789")
		b := f.buffer(t, 10)
		s := f.during(func() { b.wantIn(t, theKey, "0123456789") })
		require.EqualValues(t, 1, s.BufferCopied)
		small := f.buffer(t, 9)
		_, err := small.GetInto(context.Background(), []byte(theKey))
		require.ErrorIs(t, err, ErrTooSmall)
	})
}

func TestBufferRealTransports(t *testing.T) {
	for name := range realTransports(t) {
		t.Run(name, func(t *testing.T) {
			f := startReal(t, name, 1)
			b := f.buffer(t, 100_000)
			for _, n := range []int{0, 1, 7, 100, 1000, 10_000, 100_000} {
				value := strings.Repeat("x", n)
				f.Put(theKey, value)
				v, err := b.GetInto(ctxFor(t, 20*time.Second), []byte(theKey))
				require.NoError(t, err)
				require.Equal(t, value, string(v.Data))
			}
			if name != "simnic" { // simnic drops connections at random
				s := f.c.Stats()
				require.LessOrEqual(t, s.BufferCopied, uint64(1), "only the get that precedes the index may copy")
			}
			testutil.Eventually(t, "a zero-copy get", func() bool {
				_, err := b.GetInto(ctxFor(t, 20*time.Second), []byte(theKey))
				require.NoError(t, err)
				return f.c.Stats().BufferDirect > 0
			})
		})
	}
}

// A busy Buffer rejects other gets and Free, and its memory stays mapped until any abandoned READ
// completes.
func TestBufferExclusiveUse(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		h := &holder{}
		f := start(t, clienttest.Options{}, netOptions{run: h.run}, func(c *Config) { c.StallTimeout = time.Hour })
		f.Put(theKey, "old")
		b, err := f.c.AllocBuffer(100)
		require.NoError(t, err)
		b.wantIn(t, theKey, "old")

		h.set(1, false)
		ctx, cancel := context.WithCancel(context.Background())
		defer cancel()
		given := make(chan error, 1)
		go func() {
			_, err := b.GetInto(ctx, []byte(theKey))
			given <- err
		}()
		testutil.Eventually(t, "the READ to be posted", func() bool { return h.count() == 1 })
		_, err = b.GetInto(context.Background(), []byte(theKey))
		require.ErrorIs(t, err, ErrInvalid)
		require.ErrorIs(t, b.Free(), ErrInvalid)
		for _, r := range f.c.GetManyInto(context.Background(), [][]byte{[]byte(theKey)}, []*Buffer{b}) {
			require.ErrorIs(t, r.Err, ErrInvalid)
		}
		cancel()
		require.ErrorIs(t, <-given, context.Canceled)

		// The abandoned READ is still in flight, so the next get must use other memory.
		s := f.during(func() {
			v, err := b.GetInto(ctxFor(t, time.Minute), []byte(theKey))
			require.NoError(t, err)
			require.Equal(t, "old", string(v.Data))
			require.False(t, b.contains(v.Data))
		})
		require.EqualValues(t, 1, s.BufferCopied)
		require.Equal(t, bufferLent, b.state.Load())

		var freed atomic.Bool
		unmap := b.unmap
		b.unmap = func() error { freed.Store(true); return unmap() }
		require.NoError(t, b.Free())
		require.False(t, freed.Load(), "unmapped while a READ was in flight")
		_, err = b.GetInto(context.Background(), []byte(theKey))
		require.ErrorIs(t, err, ErrInvalid)
		h.release()
		testutil.Eventually(t, "the buffer to be unmapped", freed.Load)
		require.NoError(t, b.Free())
	})
}

// A Buffer that an abandoned READ may still write to becomes usable again when that READ completes.
func TestBufferReclaimed(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		h := &holder{}
		f := start(t, clienttest.Options{}, netOptions{run: h.run}, func(c *Config) { c.StallTimeout = time.Hour })
		f.Put(theKey, "value")
		b := f.buffer(t, 100)
		for range 3 {
			b.wantIn(t, theKey, "value")
			h.set(1, false)
			ctx, cancel := context.WithTimeout(context.Background(), 30*time.Millisecond)
			_, err := b.GetInto(ctx, []byte(theKey))
			cancel()
			require.ErrorIs(t, err, context.DeadlineExceeded)
			h.release()
			testutil.Eventually(t, "the buffer to become idle", func() bool { return b.state.Load() == bufferIdle })
		}
	})
}

func TestGetManyInto(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		for _, net := range []netOptions{{sync: true}, {run: clienttest.Delayed(t, 10*time.Microsecond)}} {
			f := start(t, clienttest.Options{Shards: 4}, net, nil)
			var keys [][]byte
			var bufs []*Buffer
			for i := range 50 {
				keys = append(keys, fmt.Appendf(nil, "key %d", i))
				f.Put(string(keys[i]), fmt.Sprint("value ", i))
				bufs = append(bufs, f.buffer(t, 100))
			}
			keys = append(keys, []byte("missing"), keys[0], keys[1], keys[2])
			bufs = append(bufs, f.buffer(t, 1), nil, bufs[0], f.buffer(t, 3))
			for range 2 { // first uncached, then cached
				s := f.during(func() {
					results := f.c.GetManyInto(ctxFor(t, time.Minute), keys, bufs)
					for i := range 50 {
						require.NoError(t, results[i].Err)
						require.Equal(t, fmt.Sprint("value ", i), string(results[i].Value.Data))
						require.Same(t, &bufs[i].mem[valueOffset], &results[i].Value.Data[0])
					}
					require.ErrorIs(t, results[50].Err, ErrNotFound)
					require.Equal(t, "value 0", string(results[51].Value.Data))
					require.ErrorIs(t, results[52].Err, ErrInvalid)
					require.ErrorIs(t, results[53].Err, ErrTooSmall)
				})
				require.EqualValues(t, 50, s.BufferDirect)
				require.Zero(t, s.BufferCopied)
			}
			for _, r := range f.c.GetManyInto(context.Background(), keys, bufs[:1]) {
				require.ErrorIs(t, r.Err, ErrInvalid)
			}
			require.Empty(t, f.c.GetManyInto(context.Background(), nil, nil))
		}
	})
}

// Returned values are intact and stay unchanged despite torn READs, lost connections, canceled gets
// and concurrent writes.
func TestBufferUnderFaults(t *testing.T) {
	seed := testutil.Seed(t)
	f := startReal(t, "simnic", 2)
	ctx := ctxFor(t, 60*time.Second)
	const keys = 4
	value := func(k, n int) []byte { return bytes.Repeat([]byte{byte(n), byte(k)}, 20+n%700) }
	for k := range keys {
		_, err := f.c.Put(ctx, fmt.Appendf(nil, "key %d", k), value(k, 1))
		require.NoError(t, err)
	}
	stop := make(chan struct{})
	var readers, writers sync.WaitGroup
	for r := range 4 {
		b := f.buffer(t, 2000)
		readers.Go(func() {
			rnd := rand.New(rand.NewPCG(seed, uint64(r)))
			for !t.Failed() {
				select {
				case <-stop:
					return
				default:
				}
				k := rnd.IntN(keys)
				short, cancel := context.WithTimeout(ctx, time.Duration(50+rnd.IntN(2000))*time.Microsecond)
				v, err := b.GetInto(short, fmt.Appendf(nil, "key %d", k))
				cancel()
				if err != nil {
					if !errors.Is(err, context.DeadlineExceeded) {
						t.Errorf("%v", err)
					}
					continue
				}
				first := bytes.Clone(v.Data)
				if len(first) == 0 || !bytes.Equal(first, bytes.Repeat(first[:2], len(first)/2)) || first[1] != byte(k) {
					t.Errorf("key %d: %d bytes that were never written: %.20x", k, len(first), first)
				}
				if rnd.IntN(8) == 0 { // give an abandoned READ time to arrive
					<-time.After(200 * time.Microsecond)
				}
				if !bytes.Equal(first, v.Data) {
					t.Errorf("the value changed after the get")
				}
			}
		})
	}
	for k := range keys {
		writers.Go(func() {
			for n := range 300 {
				if _, err := f.c.Put(ctx, fmt.Appendf(nil, "key %d", k), value(k, n)); err != nil {
					t.Errorf("put: %v", err)
					return
				}
			}
		})
	}
	writers.Wait()
	close(stop)
	readers.Wait()
	s := f.c.Stats()
	t.Logf("%d values without a copy, %d with one; retries %v, fallbacks %v", s.BufferDirect, s.BufferCopied, s.Retries, s.Fallbacks)
	require.NotZero(t, s.BufferDirect)
}

// sinkNet is a transport that requires registered destination memory.
type sinkNet struct {
	*clienttest.Net
	sinks   int
	refusal error
}

type fakeSink struct {
	n *sinkNet
	b []byte
}

func (n *sinkNet) NewInitiator(rdma.InitiatorConfig) (rdma.Initiator, error) { return n, nil }
func (n *sinkNet) AllocSink(size int) (rdma.Sink, error) {
	return n.RegisterSink(make([]byte, (size+os.Getpagesize()-1)/os.Getpagesize()*os.Getpagesize()))
}
func (n *sinkNet) RegisterSink(mem []byte) (rdma.Sink, error) {
	if n.refusal != nil {
		return nil, n.refusal
	}
	n.sinks++
	return &fakeSink{n, mem}, nil
}
func (s *fakeSink) Bytes() []byte { return s.b }
func (s *fakeSink) Free() error   { s.n.sinks--; return nil }

// AllocBuffer obtains memory from the transport if the transport requires registration.
func TestBufferIsRegistered(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := &fixture{Cluster: clienttest.NewCluster(t, clienttest.Options{Nodes: 3, Shards: 1})}
		plain, sinks := &clienttest.Net{Cluster: f.Cluster, Transport: "other"}, &sinkNet{Net: &clienttest.Net{Cluster: f.Cluster, Transport: "fake"}}
		f.c = f.dial(t, plain, func(c *Config) { c.Providers = []rdma.Provider{plain, sinks} })
		f.ready(t)
		f.Put(theKey, "value")
		b, err := f.c.AllocBuffer(100)
		require.NoError(t, err)
		require.Equal(t, "fake", b.Registered())
		require.Equal(t, 1, sinks.sinks)
		b.wantIn(t, theKey, "value")
		require.NoError(t, b.Free())
		require.NoError(t, b.Free())
		require.Zero(t, sinks.sinks)

		deregister, err := f.c.RegisterMemory(make([]byte, 100))
		require.NoError(t, err)
		require.Equal(t, 1, sinks.sinks)
		require.NoError(t, deregister())
		require.Zero(t, sinks.sinks)

		sinks.refusal = fmt.Errorf("%w: have 64 KiB, need 16 MiB: raise LimitMEMLOCK", rdma.ErrExhausted)
		_, err = f.c.AllocBuffer(100)
		require.ErrorIs(t, err, ErrExhausted)
		require.Contains(t, err.Error(), "LimitMEMLOCK")

		other := f.dial(t, plain, func(c *Config) {
			c.Providers, c.Transport = []rdma.Provider{plain, sinks}, "other"
		})
		b, err = other.AllocBuffer(100)
		require.NoError(t, err, "a disabled transport must not allocate")
		require.Empty(t, b.Registered())
		require.NoError(t, b.Free())
		require.NoError(t, other.Close())
		_, err = other.AllocBuffer(100)
		require.ErrorIs(t, err, ErrClosed)
	})
}
