package core

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/rdma/simnic"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// realTransports returns constructors for each transport's server and client providers.
func realTransports(
	t testing.TB,
) map[string]func(t testing.TB) (func(n *clienttest.Node) []rdma.Provider, rdma.Provider) {
	return map[string]func(t testing.TB) (func(n *clienttest.Node) []rdma.Provider, rdma.Provider){
		"shm": func(t testing.TB) (func(n *clienttest.Node) []rdma.Provider, rdma.Provider) {
			dir := t.TempDir()
			return func(n *clienttest.Node) []rdma.Provider {
				return []rdma.Provider{&shm.Provider{SocketPath: filepath.Join(dir, fmt.Sprint(n.ID))}}
			}, &shm.Provider{}
		},
		"tcp": func(testing.TB) (func(n *clienttest.Node) []rdma.Provider, rdma.Provider) {
			return func(*clienttest.Node) []rdma.Provider { return []rdma.Provider{tcp.Provider{}} }, tcp.Provider{}
		},
		"simnic": func(t testing.TB) (func(n *clienttest.Node) []rdma.Provider, rdma.Provider) {
			fabric, err := simnic.New(simnic.Config{
				Seed:      testutil.Seed(t),
				Delay:     simnic.Range{Max: 20 * time.Microsecond},
				Return:    simnic.Range{Max: 20 * time.Microsecond},
				TearOneIn: 2,
				Pause:     simnic.Range{Max: 20 * time.Microsecond},
				LoseOneIn: 2000,
			})
			require.NoError(t, err)
			t.Cleanup(fabric.Close)
			return func(n *clienttest.Node) []rdma.Provider {
				return []rdma.Provider{fabric.Host(fmt.Sprint("node", n.ID))}
			}, fabric.Host("client")
		},
	}
}

func startReal(t testing.TB, name string, shards int) *fixture {
	targets, reader := realTransports(t)[name](t)
	f := &fixture{Cluster: clienttest.NewCluster(t, clienttest.Options{Nodes: 3, Shards: shards, Targets: targets})}
	f.c = f.dial(t, reader, nil)
	f.ready(t)
	return f
}

// Under concurrent writes and leader changes, every get reflects the writes acknowledged before it
// started.
func TestRealTransports(t *testing.T) {
	for name := range realTransports(t) {
		t.Run(name, func(t *testing.T) {
			f := startReal(t, name, 4)
			ctx := ctxFor(t, time.Minute)
			const keys = 8
			var acked [keys]atomic.Uint64
			stop := make(chan struct{})
			var readers, writers sync.WaitGroup
			for r := range 4 {
				readers.Go(func() {
					for i := r; ; i++ {
						select {
						case <-stop:
							return
						default:
						}
						runtime.Gosched() // shm reads never block and would starve the writers
						k := i % keys
						before := acked[k].Load()
						v, err := f.c.Get(ctx, fmt.Appendf(nil, "key %d", k))
						if err == kvd.ErrNotFound && before == 0 {
							continue
						}
						var n uint64
						if _, scanErr := fmt.Sscanf(string(v.Data), "%d ", &n); err != nil || scanErr != nil || n < before {
							t.Errorf("key %d: %.20q, %v: want at least %d", k, v.Data, err, before)
							return
						}
					}
				})
			}
			pad := make([]byte, 700)
			writesPerTerm := uint64(50)
			if testutil.Brief() {
				writesPerTerm = 15
			}
			for k := range keys {
				writers.Go(func() {
					for n := uint64(1); n <= 3*writesPerTerm; n++ {
						value := append(fmt.Appendf(nil, "%d ", n), pad[:n*4]...)
						if _, err := f.c.Put(ctx, fmt.Appendf(nil, "key %d", k), value); err != nil {
							t.Errorf("put: %v", err)
							return
						}
						acked[k].Store(n)
						if k == 0 && n%writesPerTerm == 0 {
							f.Locked(func() {
								s := uint32(n/writesPerTerm)%4 + 1
								f.Elect(s, f.Leader[s]%3+1, f.Term[s]+1)
							})
						}
					}
				})
			}
			writers.Wait()
			close(stop)
			readers.Wait()
			s := f.c.Stats()
			t.Logf("%s: gets %v, READs %d, retries %v, fallbacks %v", name, s.Gets, s.TotalReads(), s.Retries, s.Fallbacks)
			require.NotZero(t, gets(s, kvd.Linearizable, name))
		})
	}
}

func BenchmarkGet(b *testing.B) {
	for _, name := range []string{"shm", "tcp"} {
		for _, consistency := range []kvd.Consistency{kvd.Linearizable, kvd.Stale} {
			for _, callers := range []int{1, 16, 64} {
				b.Run(fmt.Sprintf("%s/%v/%d", name, consistency, callers), func(b *testing.B) {
					benchmarkGet(b, name, consistency, callers)
				})
			}
		}
	}
}

func benchmarkGet(b *testing.B, name string, consistency kvd.Consistency, callers int) {
	f := startReal(b, name, 8)
	ctx := context.Background()
	var keys [][]byte
	for i := range 1000 {
		keys = append(keys, fmt.Appendf(nil, "key %d", i))
		_, err := f.c.Put(ctx, keys[i], make([]byte, 1024))
		require.NoError(b, err)
	}
	for _, k := range keys {
		_, err := f.c.Get(ctx, k, WithConsistency(consistency))
		require.NoError(b, err)
	}
	b.ReportAllocs()
	before := f.c.Stats()
	b.ResetTimer()
	var wg sync.WaitGroup
	for w := range callers {
		wg.Go(func() {
			dst := make([]byte, 1024)
			for i := range b.N / callers {
				if _, err := f.c.GetInto(ctx, keys[(w*31+i)%len(keys)], dst, WithConsistency(consistency)); err != nil {
					b.Error(err)
					return
				}
			}
		})
	}
	wg.Wait()
	b.StopTimer()
	s := f.c.Stats().Sub(before)
	b.ReportMetric(float64(s.TotalReads())/float64(max(s.TotalGets(), 1)), "READs/get")
}

// Returned values are intact and stay unchanged despite torn READs, lost connections, canceled gets
// and concurrent writes.
func TestGetIntoUnderFaults(t *testing.T) {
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
		dst := make([]byte, 2000)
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
				v, err := f.c.GetInto(short, fmt.Appendf(nil, "key %d", k), dst)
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
	require.NotZero(t, f.c.Stats().TotalGets())
}
