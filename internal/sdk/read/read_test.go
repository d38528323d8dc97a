package read

import (
	"context"
	"encoding/binary"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestWarmAndColdCounts(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		for _, sync := range []bool{true, false} {
			f := start(t, clienttest.Options{}, netOptions{sync: sync}, nil)
			f.Put("a", "1")
			s := f.during(func() { f.want(t, "a", "1") })
			require.EqualValues(t, 1, s.BucketReads)
			require.EqualValues(t, 1, s.ObjectReads)
			require.EqualValues(t, 2, s.RecordReads, "leader and one more voter")
			s = f.during(func() { f.want(t, "a", "1") })
			require.EqualValues(t, 0, s.BucketReads)
			require.EqualValues(t, 1, s.ObjectReads)
			require.EqualValues(t, 2, s.RecordReads)
			require.EqualValues(t, 1, s.Confirmations)
			require.EqualValues(t, 1, s.LocationHits)
			require.EqualValues(t, 1, s.gets(Linearizable, "fake"))
			require.Empty(t, s.Fallbacks)
			require.Empty(t, s.Retries)
			s = f.during(func() { f.wantAbsent(t, "missing") })
			require.EqualValues(t, 1, s.BucketReads)
			require.EqualValues(t, 0, s.ObjectReads)
			require.Empty(t, s.Fallbacks)
		}
	})
}

// When a server-side lookup finds an object in a memory region that the client does not know, the
// client fetches the region's descriptor, so that later gets can use the cached location.
func TestQueryFindsNewRegion(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := &fixture{Cluster: clienttest.NewCluster(t, clienttest.Options{Nodes: 3, Shards: 1})}
		for _, n := range f.Nodes {
			n.Hidden = true
		}
		f.net = &clienttest.Net{Cluster: f.Cluster, Transport: "fake", Query: true}
		f.c = f.dial(t, f.net, nil)
		f.ready(t)
		f.Put(theKey, "1")
		f.want(t, theKey, "1")
		testutil.Eventually(t, "a location cache hit", func() bool {
			return f.during(func() { f.want(t, theKey, "1") }).LocationHits == 1
		})
		s := f.during(func() { f.want(t, theKey, "1") })
		require.Zero(t, s.Queries)
		require.EqualValues(t, 1, s.ObjectReads)
	})
}

// While other clients overwrite a key, its gets ask by key and so need no second round trip. They
// return to its location once that stays current.
func TestOverwrittenKeysAreReadByKey(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{query: true}, nil)
		overwrite := func(value string) {
			f.Put(theKey, value)
			f.want(t, theKey, value)
		}
		overwrite("first")
		overwrite("second")
		const gets = 3 * getsByKey
		s := f.during(func() {
			for i := range gets {
				overwrite(strconv.Itoa(i))
			}
		})
		require.EqualValues(t, gets, s.Queries)
		require.EqualValues(t, gets, s.Confirmations)
		require.Empty(t, s.Retries)

		s = f.during(func() {
			for range gets {
				f.want(t, theKey, strconv.Itoa(gets-1))
			}
		})
		require.EqualValues(t, getsByKey, s.Queries)
		require.EqualValues(t, gets-getsByKey, s.ObjectReads)
	})
}

// scenario is a change to the cluster that a client with a warm cache must handle.
type scenario struct {
	name  string
	nodes int
	// prepare runs before the first read.
	prepare func(f *fixture)
	// change runs after the client has read the key once.
	change func(f *fixture)
	value  string // expected value
	err    error  // expected error
	retry  reason // expected retry reason, or reasonNone for no retries
	grpc   reason // expected fallback reason, or reasonNone for a one-sided read
}

func scenarios() []scenario {
	return []scenario{
		{name: "no change", value: "old"},
		{
			name:   "overwritten",
			change: func(f *fixture) { f.Put(theKey, "new") },
			value:  "new", retry: reasonMoved,
		},
		{
			name:   "deleted",
			change: func(f *fixture) { f.Del(theKey) },
			err:    kvd.ErrNotFound, retry: reasonMoved,
		},
		{
			name: "leader changed",
			change: func(f *fixture) {
				f.Locked(func() { f.Elect(1, 2, 6) })
				f.Put(theKey, "new")
			},
			value: "new", retry: reasonTerm,
		},
		{
			name: "partitioned former leader",
			change: func(f *fixture) {
				f.Partition(1)
				f.Locked(func() { f.Elect(1, 2, 6) })
				f.Put(theKey, "new")
			},
			value: "new", retry: reasonTerm,
		},
		{
			name: "leader reelected in a later term",
			change: func(f *fixture) {
				f.Locked(func() {
					f.Elect(1, 2, 6)
					f.Elect(1, 1, 7)
				})
			},
			value: "old", retry: reasonTerm, // the object may predate the new term
		},
		{
			name: "one voter has a higher term",
			change: func(f *fixture) {
				f.Change(2, 1, func(r *layout.Record) { r.Term = 9 })
			},
			value: "old",
		},
		{
			name: "leader has a higher term",
			change: func(f *fixture) {
				f.Change(1, 1, func(r *layout.Record) { r.Term = 6 })
				f.Locked(func() { f.Elect(1, 3, 7) })
				f.Put(theKey, "new")
			},
			value: "new", retry: reasonTerm,
		},
		{
			name: "retired voter cannot confirm",
			change: func(f *fixture) {
				f.Change(2, 1, func(r *layout.Record) { r.Term = layout.RetiredTerm })
				f.Partition(1)
				f.Locked(func() { f.Elect(1, 3, 8) })
				f.Put(theKey, "new")
			},
			value: "new", retry: reasonTerm,
		},
		{
			name: "wrong boot ID in leader record",
			change: func(f *fixture) {
				f.Change(1, 1, func(r *layout.Record) { r.BootID = 77 })
				f.Locked(func() { f.Elect(1, 2, 6) })
				f.Put(theKey, "new")
			},
			value: "new", retry: reasonIdentity,
		},
		{
			name: "wrong replica ID in voter record",
			change: func(f *fixture) {
				f.Change(2, 1, func(r *layout.Record) { r.Replica = 3 })
			},
			value: "old", // the third voter completes the quorum
		},
		{
			name: "wrong shard in both voter records",
			change: func(f *fixture) {
				f.Change(2, 1, func(r *layout.Record) { r.Shard = 3 })
				f.Change(3, 1, func(r *layout.Record) { r.Shard = 3 })
			},
			value: "old", retry: reasonVoters, grpc: reasonVoters,
		},
		{
			name: "layout changed with old value still in place",
			change: func(f *fixture) {
				f.Locked(func() {
					n := f.Nodes[0]
					rec := n.ReadRecord(1)
					rec.LayoutGen++
					n.WriteRecord(1, rec)
					n.MakeTable(1)
				})
				f.Put(theKey, "new")
			},
			value: "new", retry: reasonLayout,
		},
		{
			name: "the configuration changed",
			change: func(f *fixture) {
				for id := uint64(1); id <= 3; id++ {
					f.Change(id, 1, func(r *layout.Record) { r.ConfigID = 12 })
				}
			},
			value: "old", retry: reasonConfig,
		},
		{
			name: "torn object",
			change: func(f *fixture) {
				f.Locked(func() { f.ObjectAt(1, theKey)[layout.HeaderSize+2] ^= 1 })
			},
			value: "old", retry: reasonTorn, grpc: reasonTorn,
		},
		{
			name: "pending object",
			change: func(f *fixture) {
				f.Locked(func() { f.ObjectAt(1, theKey)[0] = byte(layout.StatePending) })
			},
			value: "old", retry: reasonPending, grpc: reasonPending,
		},
		{
			name: "valid object copied to another address",
			change: func(f *fixture) {
				f.Locked(func() {
					n := f.Nodes[0]
					h := layout.HashKey(f.Seed, []byte(theKey))
					number, i, _ := n.Find(1, h, theKey)
					t := n.Tables[1].T
					b := n.Bucket(t, number)
					old := b.Slots[i]
					at := n.Alloc(256)
					copy(n.Region[at.Offset:][:256], n.Region[old.Place().Offset:])
					n.SetState(old.Place(), layout.StateMoved)
					b.Slots[i] = layout.MakeSlot(old.Fingerprint(), old.Class(), at)
					n.WriteBucket(t, number, b)
				})
			},
			value: "old", retry: reasonTorn, grpc: reasonTorn,
		},
		{
			name: "different version at cached location",
			change: func(f *fixture) {
				f.Locked(func() {
					// The old location holds a valid, live object that the index does not point to.
					n := f.Nodes[0]
					place := n.PlaceOf(1, theKey)
					v, _ := f.PutLocked(theKey, []byte("new"), 0)
					layout.EncodeObject(n.Region[place.Offset:], f.Seed, place, layout.Object{
						Version: v.Version + 7, Key: []byte(theKey), Value: []byte("lie"),
					})
					n.SetState(place, layout.StateLive)
				})
			},
			value: "new", retry: reasonMoved,
		},
		{
			name: "evicted",
			change: func(f *fixture) {
				f.Locked(func() {
					n := f.Nodes[0]
					h := layout.HashKey(f.Seed, []byte(theKey))
					number, i, _ := n.Find(1, h, theKey)
					t := n.Tables[1].T
					b := n.Bucket(t, number)
					n.SetState(b.Slots[i].Place(), layout.StateEvicted)
					b.Slots[i] = 0
					b.Flags |= layout.BucketIncomplete
					n.WriteBucket(t, number, b)
				})
			},
			value: "old", retry: reasonMoved, grpc: reasonIncomplete,
		},
		{
			name: "absent key in a torn bucket",
			change: func(f *fixture) {
				f.Del(theKey)
				f.Locked(func() {
					n := f.Nodes[0]
					t := n.Tables[1].T
					number := layout.HashKey(f.Seed, []byte(theKey)).HomeBucket(t.Buckets)
					n.Region[t.Offset(number)] ^= 1
				})
			},
			err: kvd.ErrNotFound, retry: reasonTornBucket, grpc: reasonTornBucket,
		},
		{
			name: "expired",
			change: func(f *fixture) {
				f.Locked(func() { f.PutLocked(theKey, []byte("gone"), time.Now().Add(-time.Minute).UnixMilli()) })
			},
			err: kvd.ErrNotFound, retry: reasonMoved,
		},
		{
			name: "voters disconnected",
			change: func(f *fixture) {
				f.Nodes[1].Kill()
				f.Nodes[2].Kill()
				testutil.Eventually(f.T, "the voters' sessions to end", func() bool {
					return len(f.c.cluster.Members.Sessions()) == 1
				})
			},
			value: "old", retry: reasonVoters, grpc: reasonVoters,
		},
		{
			name:  "joint: outgoing voters have a higher term",
			nodes: 5,
			prepare: func(f *fixture) {
				f.Locked(func() { f.Outgoing = []uint64{1, 4, 5} })
			},
			change: func(f *fixture) {
				f.Change(4, 1, func(r *layout.Record) { r.Term = 6 })
				f.Change(5, 1, func(r *layout.Record) { r.Term = 6 })
			},
			value: "old", retry: reasonTerm, grpc: reasonTerm,
		},
		{
			name:  "joint: both halves confirm",
			nodes: 5,
			prepare: func(f *fixture) {
				f.Locked(func() { f.Outgoing = []uint64{1, 4, 5} })
			},
			value: "old",
		},
		{
			name:  "a learner does not count",
			nodes: 4, // node 4 is a learner
			change: func(f *fixture) {
				f.Change(2, 1, func(r *layout.Record) { r.Term = 6 })
				f.Change(3, 1, func(r *layout.Record) { r.Term = 6 })
			},
			value: "old", retry: reasonTerm, grpc: reasonTerm,
		},
		{
			name:  "non-voting leader does not count itself",
			nodes: 4,
			prepare: func(f *fixture) {
				f.Locked(func() { f.Voters = []uint64{2, 3, 4} })
			},
			change: func(f *fixture) {
				f.Change(2, 1, func(r *layout.Record) { r.Term = 6 })
				f.Change(3, 1, func(r *layout.Record) { r.Term = 6 })
			},
			value: "old", retry: reasonTerm, grpc: reasonTerm,
		},
	}
}

// Each scenario runs on connections with synchronous READs, asynchronous READs and server-side
// lookups.
func TestReadValidation(t *testing.T) {
	for _, net := range []struct {
		name string
		opt  netOptions
	}{{"sync", netOptions{sync: true}}, {"async", netOptions{}}, {"query", netOptions{query: true}}} {
		for _, c := range scenarios() {
			setUp := func(t *testing.T) *fixture {
				f := start(t, clienttest.Options{Nodes: c.nodes}, net.opt, nil)
				if c.prepare != nil {
					c.prepare(f)
					for _, s := range f.c.cluster.Members.Sessions() {
						require.NoError(t, s.FetchRoutes(context.Background(), nil))
					}
				}
				f.Put(theKey, "old")
				f.want(t, theKey, "old")
				if c.change != nil {
					c.change(f)
				}
				return f
			}
			runVirtual(t, net.name+"/"+c.name+"/batched", func(t *testing.T) {
				f := setUp(t)
				stats := f.during(func() {
					r := f.readMany(ctxFor(t, time.Minute), [][]byte{[]byte(theKey)})[0]
					require.ErrorIs(t, r.Err, c.err)
					require.Equal(t, c.value, string(r.Data))
				})
				require.Equal(t, c.grpc != reasonNone, len(stats.Fallbacks) > 0)
			})
			runVirtual(t, net.name+"/"+c.name, func(t *testing.T) {
				f := setUp(t)
				stats := f.during(func() {
					got, err := f.get(t, theKey)
					if c.err != nil {
						require.ErrorIs(t, err, c.err)
						return
					}
					require.NoError(t, err)
					require.Equal(t, c.value, got)
				})
				if c.retry == reasonNone {
					require.Empty(t, stats.Retries)
				} else if net.name != "query" || c.grpc == reasonNone {
					require.NotZero(t, stats.Retries[c.retry.String()], "%v", stats.Retries)
				}
				if c.grpc == reasonNone {
					require.Empty(t, stats.Fallbacks)
				} else {
					require.EqualValues(t, 1, stats.gets(Linearizable, "grpc"), "%v", stats.Fallbacks)
				}
			})
		}
	}
}

// Without a leader, linearizable reads must fail even though the former leader's memory is
// readable.
func TestNoLeader(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{sync: true}, func(c *config) {
			c.CallTimeout = 300 * time.Millisecond
		})
		f.Put(theKey, "old")
		f.want(t, theKey, "old")
		for name, change := range map[string]func(){
			"stepped down within its term": func() { f.Change(1, 1, func(r *layout.Record) { r.ServedTerm = 0 }) },
			"all nodes in a later term":    func() { f.Locked(func() { f.Elect(1, 0, 6) }) },
		} {
			change()
			_, err := f.read(context.Background(), []byte(theKey))
			require.True(t, isTimeout(err), "%s: %v", name, err)
			require.True(t, isTimeout(f.readMany(context.Background(), [][]byte{[]byte(theKey)})[0].Err), name)
			f.Locked(func() { f.Elect(1, 1, f.Term[1]+1) })
			f.want(t, theKey, "old")
		}
	})
}

// The leader's control record must be read after the object, in the same batch of READs. For a
// missing key, it must be read after all index buckets.
func TestRecordReadAfterObject(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{}, nil)
		f.Put(theKey, "1")
		f.net.Mu.Lock()
		f.net.Trace = nil
		f.net.Mu.Unlock()
		f.want(t, theKey, "1")
		f.want(t, theKey, "1")
		f.wantAbsent(t, "missing")
		require.NoError(t, f.readMany(t.Context(), [][]byte{[]byte(theKey)})[0].Err)
		f.net.Mu.Lock()
		defer f.net.Mu.Unlock()
		var region []int // data READs on the leader not yet followed by a control record READ
		objects := 0
		for i, r := range f.net.Trace {
			if r.Node != 1 {
				continue
			}
			if r.Region != rdma.ControlRegion {
				region = append(region, i)
				continue
			}
			for _, j := range region {
				if o := f.net.Trace[j]; o.Length != layout.BucketSize {
					objects++
					require.Equal(t, r.Batch, o.Batch, "the object and record must be in one batch")
					require.True(t, r.Fence, "the record must be fenced")
				}
			}
			region = nil
		}
		require.Equal(t, 3, objects)
		require.Empty(t, region, "data READs not followed by a record READ")
	})
}

// Lookups follow overflow buckets, and report a key as absent only after reading the whole bucket
// chain.
func TestBucketChain(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{sync: true}, nil)
		home := func(k string) uint32 { return layout.HashKey(f.Seed, []byte(k)).HomeBucket(clienttest.Buckets) }
		var keys []string
		for _, k := range f.KeysInShard(1, 1000) {
			if home(k) == home("key-0") && len(keys) < 18 {
				keys = append(keys, k)
				f.Put(k, k)
			}
		}
		require.Len(t, keys, 18)
		for _, k := range keys {
			f.want(t, k, k)
		}
		f.Del(keys[17])
		s := f.during(func() { f.wantAbsent(t, keys[17]) })
		require.EqualValues(t, 3, s.BucketReads, "the whole chain")
		require.Empty(t, s.Fallbacks)
		f.Locked(func() {
			n := f.Nodes[0]
			tb := n.Tables[1].T
			b := n.Bucket(tb, tb.Buckets+1)
			b.Flags |= layout.BucketIncomplete
			n.WriteBucket(tb, tb.Buckets+1, b)
		})
		s = f.during(func() { f.wantAbsent(t, keys[17]) })
		require.EqualValues(t, 1, s.Fallbacks["incomplete_bucket"], "any incomplete bucket must force a fallback")
	})
}

// A get must not report a key as absent because its fingerprint matches another key's index slot.
func TestFingerprintCollision(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{sync: true}, nil)
		other := f.collidingKey(theKey)
		f.Put(other, "x")
		f.Put(theKey, "1")
		f.Locked(func() {
			n := f.Nodes[0]
			tb := n.Tables[1].T
			h := layout.HashKey(f.Seed, []byte(theKey))
			number := h.HomeBucket(tb.Buckets)
			b := n.Bucket(tb, number)
			at := n.PlaceOf(1, other)
			b.Slots[6] = b.Slots[0]
			b.Slots[0] = layout.MakeSlot(h.Fingerprint(), layout.ClassFor(64), at)
			n.WriteBucket(tb, number, b)
		})
		f.want(t, theKey, "1")
		f.Del(theKey)
		s := f.during(func() { f.wantAbsent(t, theKey) })
		require.EqualValues(t, 1, s.Fallbacks["incomplete_bucket"])
	})
}

// A key must not appear absent if its block is reused between the bucket READ and the object READ.
func TestBlockReusedDuringLookup(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		for _, consistency := range []Consistency{Linearizable, Stale} {
			for _, sameFingerprint := range []bool{false, true} {
				var f *fixture
				reused := false
				run := func(n *clienttest.Node, b *rdma.Batch, exec func() error, done func(error)) {
					bucket := b.Reads[0].Region != rdma.ControlRegion && len(b.Reads[0].Dst) == layout.BucketSize && len(b.Reads) == 1
					done(exec())
					if !bucket || reused || f == nil {
						return
					}
					reused = true
					f.Locked(func() {
						other := "another key"
						if sameFingerprint {
							other = f.collidingKey(theKey)
						}
						for _, m := range f.Nodes {
							place := m.PlaceOf(1, theKey)
							reuseBlock(m, place, other)
						}
					})
				}
				g := start(t, clienttest.Options{}, netOptions{run: run}, nil)
				g.Put(theKey, "1")
				f = g
				got, err := g.get(t, theKey, consistency)
				require.True(t, reused)
				require.NoError(t, err)
				require.Equal(t, "2", got)
				require.Empty(t, f.c.Stats().Fallbacks)
			}
		}
	})
}

// reuseBlock sets theKey to "2" and overwrites its old object with another key's.
func reuseBlock(n *clienttest.Node, place layout.Place, other string) {
	n.Publish(1, theKey, clienttest.Value{Value: []byte("2"), Version: 90})
	n.Cluster.Data[theKey] = clienttest.Value{Value: []byte("2"), Version: 90}
	layout.EncodeObject(n.Region[place.Offset:], n.Cluster.Seed, place,
		layout.Object{Version: 91, Key: []byte(other), Value: []byte("x")})
	n.SetState(place, layout.StateLive)
}

// collidingKey returns a different key with the same fingerprint.
func (f *fixture) collidingKey(key string) string {
	want := layout.HashKey(f.Seed, []byte(key)).Fingerprint()
	for i := 0; ; i++ {
		if k := strconv.Itoa(i); layout.HashKey(f.Seed, []byte(k)).Fingerprint() == want {
			return k
		}
	}
}

// If a node's memory is corrupt, the client rejects what it reads and falls back to gRPC.
func TestCorruptMemory(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{sync: true}, nil)
		f.Put(theKey, "1")
		f.Locked(func() {
			n := f.Nodes[0]
			for i := 0; i+8 <= len(n.Region); i += 8 {
				binary.LittleEndian.PutUint64(n.Region[i:], uint64(i)*0x9e3779b97f4a7c15)
			}
		})
		f.want(t, theKey, "1")
		require.NotZero(t, f.c.Stats().gets(Linearizable, "grpc"))
	})
}
