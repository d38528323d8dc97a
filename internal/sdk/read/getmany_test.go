package read

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/internal/test/testutil"
	"github.com/kvd-io/kvd/storage/layout"
)

// When a shard has lost its quorum, GetMany must not wait a full CallTimeout for each key.
func TestGetManyWithoutQuorum(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{}, func(c *config) { c.CallTimeout = 300 * time.Millisecond })
		keys := make([][]byte, 200)
		for i, k := range f.KeysInShard(1, len(keys)) {
			keys[i] = []byte(k)
		}
		f.Nodes[0].Kill()
		f.Nodes[1].Kill()
		testutil.Eventually(t, "the sessions end", func() bool { return len(f.c.cluster.Members.Sessions()) == 1 })
		began := time.Now()
		_, err := f.read(context.Background(), keys[0])
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		one := time.Since(began)
		began = time.Now()
		results := f.readMany(context.Background(), keys)
		require.ErrorIs(t, results[0].Err, kvd.ErrUnavailable)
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
				for i, r := range f.readMany(ctxFor(t, time.Minute), keys) {
					if i%10 == 0 {
						require.ErrorIs(t, r.Err, kvd.ErrNotFound)
						continue
					}
					require.NoError(t, r.Err, "%s", keys[i])
					require.Equal(t, "value of "+string(keys[i]), string(r.Data))
				}
			}
			check()
			s := f.during(check)
			require.EqualValues(t, 300, s.totalGets())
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
			for _, r := range f.readMany(context.Background(), keys) {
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
		f.Locked(func() { f.ObjectAt(1, "torn")[layout.HeaderSize+1] ^= 1 })
		f.Put("moved", "4")
		r := f.readMany(context.Background(),
			[][]byte{[]byte("good"), []byte("torn"), nil, []byte("moved"), []byte("missing")})
		require.Equal(t, "1", string(r[0].Data))
		require.Equal(t, "2", string(r[1].Data))
		require.ErrorIs(t, r[2].Err, kvd.ErrInvalid)
		require.Equal(t, "4", string(r[3].Data))
		require.ErrorIs(t, r[4].Err, kvd.ErrNotFound)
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
				return f.readMany(t.Context(), [][]byte{[]byte(key)}, consistency)[0].Err
			}
			require.Zero(t, f.during(func() { require.NoError(t, get("old")) }).Confirmations)
			if immutable {
				require.NoError(t, get("new"), "a miss must be checked with the leader")
			} else {
				require.ErrorIs(t, get("new"), kvd.ErrNotFound)
			}
		})
	}
}
