package client

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client/internal/clienttest"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/internal/test/testutil"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

// When a shard has lost its quorum, GetMany must not wait a full CallTimeout for each key.
func TestGetManyWithoutQuorum(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{}, func(c *Config) { c.CallTimeout = 300 * time.Millisecond })
		keys := make([][]byte, 200)
		for i, k := range f.KeysInShard(1, len(keys)) {
			keys[i] = []byte(k)
		}
		f.Nodes[0].Kill()
		f.Nodes[1].Kill()
		testutil.Eventually(t, "the sessions end", func() bool { return len(f.c.cluster.Sessions()) == 1 })
		began := time.Now()
		_, err := f.c.Get(context.Background(), keys[0])
		require.ErrorIs(t, err, ErrUnavailable)
		one := time.Since(began)
		began = time.Now()
		results := f.c.GetMany(context.Background(), keys)
		require.ErrorIs(t, results[0].Err, ErrUnavailable)
		require.Less(t, time.Since(began), 10*one, "the keys timed out sequentially")
	})
}

func TestGetMany(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		for _, opt := range []netOptions{{sync: true}, {}, {query: true}} {
			f := start(t, clienttest.Options{Shards: 8}, opt, nil)
			var keys [][]byte
			for i := range 300 {
				k := fmt.Sprint("key ", i)
				keys = append(keys, []byte(k))
				if i%10 != 0 {
					f.Put(k, "value of "+k)
				}
			}
			check := func() {
				t.Helper()
				for i, r := range f.c.GetMany(ctxFor(t, time.Minute), keys) {
					if i%10 == 0 {
						require.ErrorIs(t, r.Err, ErrNotFound)
						continue
					}
					require.NoError(t, r.Err, "%s", keys[i])
					require.Equal(t, "value of "+string(keys[i]), string(r.Value.Data))
				}
			}
			check()
			s := f.during(check)
			require.EqualValues(t, 300, s.TotalGets())
			require.Empty(t, s.Fallbacks)
			// The bound allows for two batches on each of three nodes, plus keys in overflow
			// buckets.
			require.Less(t, s.RecordReads, uint64(60))
		}
	})
}

// GetMany needs one quorum check per shard.
func TestGetManySharesConfirmations(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{Shards: 8}, netOptions{sync: true}, nil)
		var keys [][]byte
		for i := range 100 {
			k := fmt.Sprint("key ", i)
			f.Put(k, k)
			f.want(t, k, k)
			keys = append(keys, []byte(k))
		}
		s := f.during(func() {
			for _, r := range f.c.GetMany(context.Background(), keys) {
				require.NoError(t, r.Err)
			}
		})
		require.EqualValues(t, 8, s.Confirmations)
		require.EqualValues(t, 3, s.RecordReads)
		require.EqualValues(t, 100, s.ObjectReads)
	})
}

// Keys that a batch cannot resolve are read individually.
func TestGetManyMixed(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{}, nil)
		f.Put("good", "1")
		f.Put("torn", "2")
		f.Put("moved", "3")
		for _, k := range []string{"good", "torn", "moved"} {
			f.want(t, k, map[string]string{"good": "1", "torn": "2", "moved": "3"}[k])
		}
		f.Locked(func() { f.objectAt(1, "torn")[layout.HeaderSize+1] ^= 1 })
		f.Put("moved", "4")
		r := f.c.GetMany(context.Background(), [][]byte{[]byte("good"), []byte("torn"), nil, []byte("moved"), []byte("missing")})
		require.Equal(t, "1", string(r[0].Value.Data))
		require.Equal(t, "2", string(r[1].Value.Data))
		require.ErrorIs(t, r[2].Err, ErrInvalid)
		require.Equal(t, "4", string(r[3].Value.Data))
		require.ErrorIs(t, r[4].Err, ErrNotFound)
	})
}

func TestGetManyPacked(t *testing.T) {
	runVirtual(t, "one-sided", func(t *testing.T) { testGetManyPacked(t, nil) })
	runVirtual(t, "gRPC", func(t *testing.T) { testGetManyPacked(t, func(c *Config) { c.Transport = TransportGRPC }) })
}

func testGetManyPacked(t *testing.T, edit func(*Config)) {
	f := start(t, clienttest.Options{Shards: 4}, netOptions{sync: true}, edit)
	values := []string{"one", "", "three", "larger than the region"}
	var keys [][]byte
	for i, v := range values {
		f.Put(fmt.Sprint(i), v)
		keys = append(keys, fmt.Append(nil, i))
	}
	region := make([]byte, len("one"+"three"), 100)
	results := f.c.GetManyPacked(t.Context(), append(keys, []byte("absent")), region)
	for i, r := range results[:3] {
		require.NoError(t, r.Err)
		require.Equal(t, values[i], string(region[r.Offset:][:len(r.Value.Data)]))
	}
	require.ErrorIs(t, results[3].Err, ErrTooSmall)
	require.ErrorIs(t, results[4].Err, ErrNotFound)
}

// Large values are read straight into the caller's buffer, which need not be larger than their
// total size.
func TestGetManyPackedDirect(t *testing.T) {
	for name, net := range map[string]netOptions{"synchronous": {sync: true}, "asynchronous": {}} {
		runVirtual(t, name, func(t *testing.T) {
			f := start(t, clienttest.Options{}, net, nil)
			keys, values := [][]byte{[]byte("a"), []byte("b"), []byte("c")}, make([]string, 3)
			put := func(i, size int) {
				values[i] = strings.Repeat(string(keys[i]), size)
				f.Put(string(keys[i]), values[i])
			}
			check := func() {
				region := make([]byte, len(strings.Join(values, "")))
				for i, r := range f.c.GetManyPacked(t.Context(), keys, region) {
					require.NoError(t, r.Err)
					require.True(t, values[i] == string(region[r.Offset:][:len(r.Value.Data)]))
				}
			}
			put(0, session.MinDirectRead+1)
			put(1, 5)
			put(2, 3*session.MinDirectRead)
			check()
			require.EqualValues(t, 3, f.during(check).ObjectReads)
			put(2, 2*session.MinDirectRead) // the size in the location cache is now wrong
			require.Empty(t, f.during(check).Fallbacks)
			require.ErrorIs(t, f.c.GetManyPacked(t.Context(), keys, make([]byte, 5))[2].Err, ErrTooSmall)
			f.Locked(func() { f.objectAt(1, "a")[session.MinDirectRead/2] ^= 1 })
			require.NotEmpty(t, f.during(check).Fallbacks)
		})
	}
}

// GetManyPacked wastes no space in the destination if a value changes size between the index lookup
// and the READ.
func TestGetManyPackedResized(t *testing.T) {
	for _, change := range []int{-1, 1} {
		runVirtual(t, fmt.Sprint(change), func(t *testing.T) {
			values := []string{strings.Repeat("a", session.MinDirectRead+change), strings.Repeat("b", session.MinDirectRead)}
			var f *fixture
			resize := sync.OnceFunc(func() {
				f.Locked(func() { f.objectAt(1, "a")[session.MinDirectRead/2] ^= 1 }) // simulate reuse of the old value's memory
				f.Put("a", values[0])
			})
			f = start(t, clienttest.Options{}, netOptions{run: func(_ *clienttest.Node, b *rdma.Batch, exec func() error, done func(error)) {
				if readBytes(b.Reads) >= session.MinDirectRead {
					resize()
				}
				done(exec())
			}}, nil)
			f.Put("a", strings.Repeat("x", session.MinDirectRead))
			f.Put("b", values[1])
			f.wantAbsent(t, "c") // makes the client cache the shard's route
			region := make([]byte, 2*session.MinDirectRead+change)
			for i, r := range f.c.GetManyPacked(t.Context(), [][]byte{[]byte("a"), []byte("b")}, region) {
				require.NoError(t, r.Err)
				require.True(t, values[i] == string(r.Value.Data))
				require.Same(t, &region[r.Offset], &r.Value.Data[0])
			}
		})
	}
}

// GetManyPacked must not return while a READ can still write to the caller's memory.
func TestGetManyPackedStalled(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		var stalled atomic.Pointer[rdma.Batch]
		f := start(t, clienttest.Options{}, netOptions{run: func(_ *clienttest.Node, b *rdma.Batch, exec func() error, done func(error)) {
			if readBytes(b.Reads) < 2*session.MinDirectRead || !stalled.CompareAndSwap(nil, b) {
				go done(exec())
			}
		}}, nil)
		f.Put(theKey, strings.Repeat("x", session.MinDirectRead))
		f.want(t, theKey, strings.Repeat("x", session.MinDirectRead))
		f.Locked(func() {
			for _, n := range f.Nodes {
				n.Hung = true // GetManyPacked must return on time even if reconnecting hangs
			}
		})
		began := time.Now()
		results := f.c.GetManyPacked(ctxFor(t, time.Second), [][]byte{[]byte(theKey), []byte(theKey)}, make([]byte, 2*session.MinDirectRead))
		require.ErrorIs(t, results[0].Err, context.DeadlineExceeded)
		require.True(t, stalled.Load().Completed())
		require.LessOrEqual(t, time.Since(began), time.Second+session.AttemptTimeout)
	})
}

func TestGetManyPrefersNearestReplica(t *testing.T) {
	for consistency, immutable := range map[Consistency]bool{Stale: false, Linearizable: true} {
		runVirtual(t, consistency.String(), func(t *testing.T) {
			f := start(t, clienttest.Options{Immutable: immutable}, netOptions{sync: true}, nil)
			f.Put("old", "1")
			f.Partition(2)
			f.Put("new", "2")
			f.prefer(2)
			get := func(key string) error {
				return f.c.GetMany(t.Context(), [][]byte{[]byte(key)}, WithConsistency(consistency))[0].Err
			}
			require.Zero(t, f.during(func() { require.NoError(t, get("old")) }).Confirmations)
			if immutable {
				require.NoError(t, get("new"), "a miss must be checked with the leader")
			} else {
				require.ErrorIs(t, get("new"), ErrNotFound)
			}
		})
	}
}
