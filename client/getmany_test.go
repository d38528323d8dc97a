package client

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/test/testutil"
	"github.com/kvd-io/kvd/storage/layout"
)

// When a shard has lost its quorum, GetMany must not wait a full CallTimeout for each key.
func TestGetManyWithoutQuorum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := start(t, fakeOptions{}, netOptions{}, func(c *Config) { c.CallTimeout = 300 * time.Millisecond })
		keys := make([][]byte, 200)
		for i, k := range f.keysInShard(1, len(keys)) {
			keys[i] = []byte(k)
		}
		f.nodes[0].kill()
		f.nodes[1].kill()
		testutil.Eventually(t, "the sessions end", func() bool { return len(f.c.liveSessions()) == 1 })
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
	synctest.Test(t, func(t *testing.T) {
		for _, opt := range []netOptions{{sync: true}, {}, {query: true}} {
			f := start(t, fakeOptions{shards: 8}, opt, nil)
			var keys [][]byte
			for i := range 300 {
				k := fmt.Sprint("key ", i)
				keys = append(keys, []byte(k))
				if i%10 != 0 {
					f.put(k, "value of "+k)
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
			// The bound allows for two rounds on three nodes plus keys in overflow buckets.
			require.Less(t, s.RecordReads, uint64(60))
		}
	})
}

// GetMany needs one confirmation per shard.
func TestGetManySharesConfirmations(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := start(t, fakeOptions{shards: 8}, netOptions{sync: true}, nil)
		var keys [][]byte
		for i := range 100 {
			k := fmt.Sprint("key ", i)
			f.put(k, k)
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
	synctest.Test(t, func(t *testing.T) {
		f := start(t, fakeOptions{}, netOptions{}, nil)
		f.put("good", "1")
		f.put("torn", "2")
		f.put("moved", "3")
		for _, k := range []string{"good", "torn", "moved"} {
			f.want(t, k, map[string]string{"good": "1", "torn": "2", "moved": "3"}[k])
		}
		f.locked(func() { f.objectAt(1, "torn")[layout.HeaderSize+1] ^= 1 })
		f.put("moved", "4")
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
	f := start(t, fakeOptions{shards: 4}, netOptions{sync: true}, edit)
	values := []string{"one", "", "three", "larger than the region"}
	var keys [][]byte
	for i, v := range values {
		f.put(fmt.Sprint(i), v)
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
