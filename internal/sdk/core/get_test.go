package core

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// GetInto does not allocate when the location is cached.
func TestGetIntoNoAllocations(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{sync: true}, nil)
		f.Put(theKey, "some value")
		f.net.Mu.Lock()
		f.net.Trace = make([]clienttest.Read, 4096) // the fake transport stops logging READs at this size
		f.net.Mu.Unlock()
		ctx, cancel := context.WithCancel(context.Background())
		defer cancel()
		dst := make([]byte, 64)
		key := []byte(theKey)
		for _, opts := range [][]ReadOption{nil, {WithConsistency(kvd.Stale)}} {
			n := testing.AllocsPerRun(1000, func() {
				v, err := f.c.GetInto(ctx, key, dst, opts...)
				if err != nil || &v.Data[0] != &dst[0] || string(v.Data) != "some value" {
					t.Fatalf("%q %v", v.Data, err)
				}
			})
			if !testutil.Race {
				require.Zero(t, n)
			}
		}
	})
}

func TestGetManyIntoBuffer(t *testing.T) {
	runVirtual(t, "one-sided", func(t *testing.T) { testGetManyIntoBuffer(t, nil) })
	runVirtual(t, "gRPC", func(t *testing.T) {
		testGetManyIntoBuffer(t, func(c *Config) { c.Transport = kvd.TransportGRPC })
	})
}

func testGetManyIntoBuffer(t *testing.T, edit func(*Config)) {
	f := start(t, clienttest.Options{Shards: 4}, netOptions{sync: true}, edit)
	values := []string{"one", "", "three", "larger than the dst"}
	var keys [][]byte
	for i, v := range values {
		f.Put(fmt.Sprint(i), v)
		keys = append(keys, fmt.Append(nil, i))
	}
	dst := make([]byte, len("one"+"three"), 100)
	results := f.c.GetMany(t.Context(), Items(append(keys, []byte("absent"))...), dst)
	for i, r := range results[:3] {
		require.NoError(t, r.Err)
		require.Equal(t, values[i], string(dst[r.Offset:][:len(r.Value.Data)]))
	}
	require.ErrorIs(t, results[3].Err, kvd.ErrTooSmall)
	require.ErrorIs(t, results[4].Err, kvd.ErrNotFound)
}

// Large values are read straight into the caller's buffer, which need not be larger than their
// total size.
func TestGetManyIntoBufferDirect(t *testing.T) {
	for name, net := range map[string]netOptions{"synchronous": {sync: true}, "asynchronous": {}} {
		runVirtual(t, name, func(t *testing.T) {
			f := start(t, clienttest.Options{}, net, nil)
			keys, values := [][]byte{[]byte("a"), []byte("b"), []byte("c")}, make([]string, 3)
			put := func(i, size int) {
				values[i] = strings.Repeat(string(keys[i]), size)
				f.Put(string(keys[i]), values[i])
			}
			check := func() {
				dst := make([]byte, len(strings.Join(values, "")))
				for i, r := range f.c.GetMany(t.Context(), Items(keys...), dst) {
					require.NoError(t, r.Err)
					require.True(t, values[i] == string(dst[r.Offset:][:len(r.Value.Data)]))
				}
			}
			put(0, session.MinDirectRead+1)
			put(1, 5)
			put(2, 3*session.MinDirectRead)
			check()
			require.EqualValues(t, 3, f.during(check).ObjectReads)
			put(2, 2*session.MinDirectRead) // the size in the location cache is now wrong
			require.Empty(t, f.during(check).Fallbacks)
			require.ErrorIs(t, f.c.GetMany(t.Context(), Items(keys...), make([]byte, 5))[2].Err, kvd.ErrTooSmall)
			f.Locked(func() { f.ObjectAt(1, "a")[session.MinDirectRead/2] ^= 1 })
			require.NotEmpty(t, f.during(check).Fallbacks)
		})
	}
}

// GetMany wastes no space in the destination if a value changes size between the index lookup
// and the READ.
func TestGetManyIntoBufferResized(t *testing.T) {
	for _, change := range []int{-1, 1} {
		runVirtual(t, fmt.Sprint(change), func(t *testing.T) {
			values := []string{strings.Repeat("a", session.MinDirectRead+change), strings.Repeat("b", session.MinDirectRead)}
			var f *fixture
			resize := sync.OnceFunc(func() {
				f.Locked(func() { f.ObjectAt(1, "a")[session.MinDirectRead/2] ^= 1 }) // simulate reuse of the old value's memory
				f.Put("a", values[0])
			})
			f = start(t, clienttest.Options{},
				netOptions{run: func(_ *clienttest.Node, b *rdma.Batch, exec func() error, done func(error)) {
					if clienttest.ReadBytes(b.Reads) >= session.MinDirectRead {
						resize()
					}
					done(exec())
				}}, nil)
			f.Put("a", strings.Repeat("x", session.MinDirectRead))
			f.Put("b", values[1])
			f.wantAbsent(t, "c") // makes the client cache the shard's route
			dst := make([]byte, 2*session.MinDirectRead+change)
			for i, r := range f.c.GetMany(t.Context(), Items([]byte("a"), []byte("b")), dst) {
				require.NoError(t, r.Err)
				require.True(t, values[i] == string(r.Value.Data))
				require.Same(t, &dst[r.Offset], &r.Value.Data[0])
			}
		})
	}
}

// GetMany must not return while a READ can still write to the caller's memory.
func TestGetManyIntoBufferStalled(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		var stalled atomic.Pointer[rdma.Batch]
		f := start(t, clienttest.Options{},
			netOptions{run: func(_ *clienttest.Node, b *rdma.Batch, exec func() error, done func(error)) {
				if clienttest.ReadBytes(b.Reads) < 2*session.MinDirectRead || !stalled.CompareAndSwap(nil, b) {
					go done(exec())
				}
			}}, nil)
		f.Put(theKey, strings.Repeat("x", session.MinDirectRead))
		f.want(t, theKey, strings.Repeat("x", session.MinDirectRead))
		f.Locked(func() {
			for _, n := range f.Nodes {
				n.Hung = true // GetMany must return on time even if reconnecting hangs
			}
		})
		began := time.Now()
		results := f.c.GetMany(ctxFor(t, time.Second), Items([]byte(theKey), []byte(theKey)),
			make([]byte, 2*session.MinDirectRead))
		require.ErrorIs(t, results[0].Err, context.DeadlineExceeded)
		require.True(t, stalled.Load().Completed())
		require.LessOrEqual(t, time.Since(began), time.Second+session.AttemptTimeout)
	})
}
