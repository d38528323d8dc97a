package read

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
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

// evict removes a key from its leader's memory, whether or not it exists.
func (f *fixture) evict(key string) {
	f.Locked(func() {
		h := layout.HashKey(f.Seed, []byte(key))
		shard := h.Shard(f.Shards)
		n := f.Nodes[f.Leader[shard]-1]
		table := n.Tables[shard].T
		number, slot, found := n.Find(shard, h, key)
		if !found {
			number = h.HomeBucket(table.Buckets)
		}
		b := n.Bucket(table, number)
		if found {
			n.SetState(b.Slots[slot].Place(), layout.StateEvicted)
			b.Slots[slot] = 0
		}
		b.Flags |= layout.BucketIncomplete
		n.WriteBucket(table, number, b)
	})
}

// Whatever keeps a batch from reading memory, its RPCs do not grow with the number of keys.
func TestGetManyBatchesRPCs(t *testing.T) {
	const nodes, shards, keyCount = 3, 6, 256
	exists := func(i int) bool { return i%10 != 0 }
	name := func(i int) string { return fmt.Sprint("key ", i) }
	evictThird := func(f *fixture) {
		for i := 0; i < keyCount; i += 3 {
			f.evict(name(i))
		}
	}
	moveLeaders := func(f *fixture) {
		f.Locked(func() {
			for s := uint32(1); s <= shards; s++ {
				f.Elect(s, f.Leader[s]%nodes+1, f.Term[s]+1)
			}
		})
	}
	for title, c := range map[string]struct {
		transport           string
		twoSided            bool
		change              func(*fixture)
		maxGets, maxBatches int
	}{
		"on disk":              {change: evictThird, maxBatches: nodes},
		"gRPC is configured":   {transport: session.TransportGRPC, maxBatches: nodes},
		"two-sided namespace":  {twoSided: true, maxBatches: nodes},
		"new leaders":          {change: moveLeaders},
		"new leaders and gRPC": {transport: session.TransportGRPC, change: moveLeaders, maxBatches: nodes + shards},
		"new leaders and on disk": {
			change:     func(f *fixture) { moveLeaders(f); evictThird(f) },
			maxGets:    shards,
			maxBatches: nodes,
		},
		"partial responses": {
			transport:  session.TransportGRPC,
			change:     func(f *fixture) { f.Locked(func() { f.BatchLimit = 16 }) },
			maxBatches: keyCount/16 + shards,
		},
	} {
		for _, net := range []netOptions{{sync: true}, {}, {query: true}} {
			runVirtual(t, title, func(t *testing.T) {
				f := &fixture{Cluster: clienttest.NewCluster(t, clienttest.Options{Shards: shards, TwoSided: c.twoSided})}
				f.net = &clienttest.Net{Cluster: f.Cluster, Transport: "fake", Sync: net.sync, Query: net.query}
				f.c = f.dial(t, f.net, func(cfg *config) { cfg.Transport = cmp.Or(c.transport, cfg.Transport) })
				var keys [][]byte
				for i := range keyCount {
					keys = append(keys, []byte(name(i)))
					if exists(i) {
						f.Put(name(i), "value of "+name(i))
					}
				}
				check := func() {
					results := make([]Result, keyCount)
					dst := make([]byte, 1<<20)
					f.c.GetMany(t.Context(), keys, results, NewPacker(dst), options(nil))
					for i, r := range results {
						if !exists(i) {
							require.ErrorIs(t, r.Err, kvd.ErrNotFound)
							continue
						}
						require.NoError(t, r.Err)
						require.Equal(t, "value of "+name(i), string(dst[r.Offset:][:len(r.Data)]))
					}
				}
				check()
				time.Sleep(time.Second) // lets the client open its sessions
				if c.change != nil {
					c.change(f)
				}
				f.Locked(func() { f.Gets, f.Batches = 0, 0 })
				require.EqualValues(t, keyCount, f.during(check).TotalGets())
				require.LessOrEqual(t, f.Gets, c.maxGets)
				require.LessOrEqual(t, f.Batches, c.maxBatches)
			})
		}
	}
}

// A shard without a leader fails only its own keys, although it shares a request with others.
func TestGetManyOverGRPCFailsPerShard(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{Shards: 6, TwoSided: true}, netOptions{}, nil)
		var keys [][]byte
		for s := uint32(1); s <= 6; s++ {
			key := f.KeysInShard(s, 1)[0]
			f.Put(key, key)
			keys = append(keys, []byte(key))
		}
		f.Change(f.Leader[1], 1, func(r *layout.Record) { r.ServedTerm = 0 })
		results := f.readMany(t.Context(), keys)
		require.True(t, isTimeout(results[0].Err), "%v", results[0].Err)
		for i := 1; i < len(keys); i++ {
			require.NoError(t, results[i].Err)
			require.Equal(t, keys[i], results[i].Data)
		}
	})
}

// A node stops at a corrupt value, but the keys after it are still read.
func TestGetManyOverGRPCFailsOnlyCorruptKeys(t *testing.T) {
	const onlyShard = 1
	isCorrupt := func(key string) bool { return strings.HasPrefix(key, "corrupt") }
	serve := func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		response, err := next(ctx, request)
		req, ok := request.(*kvdv1.GetManyRequest)
		if !ok || err != nil {
			return response, err
		}
		answer := response.(*kvdv1.GetManyResponse).Shards[onlyShard]
		first := slices.IndexFunc(req.Keys, func(k *kvdv1.GetManyRequest_Key) bool { return isCorrupt(string(k.Key)) })
		if first >= 0 && answer.Error == nil {
			answer.Values = answer.Values[:first]
			answer.Error = &kvdv1.ItemError{Detail: &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_CORRUPT}}
		}
		return response, nil
	}
	testutil.Bubble(t, func(t *testing.T) {
		server := []grpc.ServerOption{grpc.UnaryInterceptor(serve)}
		f := start(t, clienttest.Options{Shards: 1, TwoSided: true, Server: server}, netOptions{}, nil)
		var keys [][]byte
		for _, key := range []string{"corrupt 1", "a", "corrupt 2", "corrupt 3", "b", "c", "corrupt 4"} {
			f.Put(key, key)
			keys = append(keys, []byte(key))
		}
		for i, r := range f.readMany(t.Context(), keys) {
			if isCorrupt(string(keys[i])) {
				require.ErrorIs(t, r.Err, kvd.ErrCorrupt)
				continue
			}
			require.NoError(t, r.Err, "%s", keys[i])
			require.Equal(t, keys[i], r.Data)
		}
	})
}

// Unless keys are overwritten, a get over TCP uses the location that a batch has found. It costs one READ
// of the object and two of control records, and no lookup on the node.
func TestGetUsesLocationsOfGetMany(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{Shards: 8}, netOptions{query: true}, nil)
		keys := make([][]byte, 100)
		for i := range keys {
			keys[i] = fmt.Append(nil, "key ", i)
			f.Put(string(keys[i]), "value")
		}
		f.readMany(t.Context(), keys)
		s := f.during(func() {
			for _, key := range keys {
				f.want(t, string(key), "value")
			}
		})
		require.Zero(t, s.Queries)
		require.EqualValues(t, len(keys), s.ObjectReads)
		require.EqualValues(t, 2*len(keys), s.RecordReads)
	})
}
