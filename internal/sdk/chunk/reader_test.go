package chunk

import (
	"bytes"
	"context"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/zeebo/xxh3"
	"go.uber.org/goleak"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/tcpinfo"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const (
	block     = layout.BlockSize
	chunkSize = 4*block - 1000
)

func randomBytes(seed byte, n int) []byte {
	b := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{seed}).Read(b)
	return b
}

// fixture is a fake cluster that stores one value of three chunks. Node 1 leads its only shard.
type fixture struct {
	*clienttest.Cluster
	t        *testing.T
	net      *clienttest.Net
	reader   *Reader
	manifest layout.Manifest
	value    []byte
}

func withFixture(t *testing.T, name string, test func(*testing.T, *fixture)) {
	t.Run(name, func(t *testing.T) {
		testutil.Bubble(t, func(t *testing.T) { test(t, newFixture(t)) })
	})
}

func newFixture(t *testing.T) *fixture {
	f := &fixture{Cluster: clienttest.NewCluster(t, clienttest.Options{}), t: t, value: randomBytes(1, 2*chunkSize+20000)}
	f.manifest = layout.Manifest{ID: layout.ValueID{1}, Size: int64(len(f.value)), ChunkSize: chunkSize}
	for i := range f.manifest.Chunks() {
		f.Put(f.key(i), string(f.value[i*chunkSize:][:f.manifest.ChunkLen(i)]))
	}
	f.net = &clienttest.Net{Cluster: f.Cluster, Transport: "fake"}
	cluster, err := session.Dial(context.Background(), session.Config{
		Config:       f.ConnConfig(),
		Namespace:    "default",
		Transport:    session.TransportAuto,
		Providers:    []rdma.Provider{f.net},
		DialTimeout:  time.Minute,
		CallTimeout:  5 * time.Second,
		StallTimeout: 3 * time.Second,
		RetryMin:     time.Millisecond,
		RetryMax:     200 * time.Millisecond,
		Jitter:       func(uint64) float64 { return 0.5 },
		Clock:        clock.System,
	})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, cluster.Close()) })
	cluster.Members.ConnectAll(t.Context())
	require.Len(t, cluster.Members.Sessions(), len(f.Nodes))
	f.reader = NewReader(cluster)
	return f
}

func (f *fixture) key(index int64) string { return string(layout.ChunkKey(f.manifest.ID, index)) }

// object returns the address and memory of a chunk's object on the leader.
func (f *fixture) object(index int64) (layout.Place, []byte) {
	n, key := f.Nodes[0], f.key(index)
	number, slot, ok := n.Find(1, layout.HashKey(f.Seed, []byte(key)), key)
	require.True(f.t, ok)
	entry := n.Bucket(n.Tables[1].T, number).Slots[slot]
	return entry.Place(), n.Region[entry.Place().Offset:][:layout.ClassSize(entry.Class())]
}

// A finishedRead is a request with its result.
type finishedRead struct {
	Range
	Result
}

// read reads a range and checks that it gets the right bytes or an error.
func (f *fixture) read(off, n int) finishedRead {
	guarded := make([]byte, n+2)
	ranges := []Range{{Manifest: &f.manifest, Offset: int64(off), Dst: guarded[1 : n+1]}}
	results := f.reader.Read(f.t.Context(), ranges)
	if results[0].Err == nil {
		require.True(f.t, bytes.Equal(f.value[off:][:n], ranges[0].Dst), "wrong data in %d bytes at %d", n, off)
	}
	require.Zero(f.t, guarded[0]|guarded[n+1])
	return finishedRead{ranges[0], results[0]}
}

// transferred returns the bytes that READs have fetched since the last call.
func (f *fixture) transferred() (n int) {
	f.net.Mu.Lock()
	defer f.net.Mu.Unlock()
	for _, r := range f.net.Trace {
		n += r.Length
	}
	f.net.Trace = nil
	return n
}

func TestReadFetchesOnlyOverlappedBlocks(t *testing.T) {
	withFixture(t, "edges", func(t *testing.T, f *fixture) {
		var edges []int
		for _, at := range []int{1, block, block + 20000, 3 * block, chunkSize, 2 * chunkSize, len(f.value) - 1} {
			edges = append(edges, at-1, at, at+1)
		}
		for i, off := range edges {
			for _, end := range edges[i:] {
				before := f.stats().ChunkBytes
				rg := f.read(off, end-off)
				require.NoError(t, rg.Err)
				require.Equal(t, end > off, rg.source.resident())
				blocks := 0
				for s := range f.manifest.Spans(int64(off), int64(end-off)) {
					from, to := layout.BlockRange(s.ChunkLen, s.Offset, s.Length)
					blocks += to - from
				}
				moved := f.transferred()
				require.InDelta(t, blocks, moved, 1000)
				require.EqualValues(t, moved, f.stats().ChunkBytes-before)
			}
		}
	})
}

func TestReadWithChecksumFetchesOnlyItsBytes(t *testing.T) {
	const n = 4000
	read := func(f *fixture, off int) finishedRead {
		want := f.value[off:][:n]
		ranges := []Range{{Manifest: &f.manifest, Offset: int64(off), Dst: make([]byte, n), Checksum: xxh3.Hash(want)}}
		results := f.reader.Read(f.t.Context(), ranges)
		require.NoError(f.t, results[0].Err)
		require.Equal(f.t, want, ranges[0].Dst)
		return finishedRead{ranges[0], results[0]}
	}
	withFixture(t, "across blocks", func(t *testing.T, f *fixture) {
		require.True(t, read(f, block-100).source.resident())
		require.InDelta(t, n, f.transferred(), 500)
	})
	withFixture(t, "across chunks", func(t *testing.T, f *fixture) {
		require.True(t, read(f, chunkSize-100).source.resident())
	})
	withFixture(t, "overwritten", func(t *testing.T, f *fixture) {
		_, memory := f.object(0)
		f.net.Run = func(_ *clienttest.Node, _ *rdma.Batch, exec func() error, done func(error)) {
			memory[n/2] ^= 1
			err := exec()
			memory[n/2] ^= 1
			done(err)
		}
		require.False(t, read(f, 0).source.resident())
	})
}

func TestReadGoesStraightIntoDestination(t *testing.T) {
	withFixture(t, "inner blocks", func(t *testing.T, f *fixture) {
		dst := f.read(block-5, chunkSize+block).Dst
		direct := map[*byte]int{}
		for _, r := range f.net.Trace {
			direct[r.Dst] = r.Length
		}
		require.Equal(t, chunkSize-block, direct[&dst[5]])
		require.Equal(t, block, direct[&dst[5+chunkSize-block]])
	})
}

// Each case changes the chunk's memory after the lookup, for the duration of the READs that follow.
func TestReadRejectsWrongBlocks(t *testing.T) {
	headSize := layout.ObjectSize(len(layout.ChunkKey(layout.ValueID{}, 0)), 0)
	other := randomBytes(2, chunkSize)
	encode := func(f *fixture, key string, value []byte) {
		at, mem := f.object(0)
		layout.EncodeObject(mem, f.Seed, at, layout.Object{Version: 99, Key: []byte(key), Value: value})
		layout.StoreState(mem, layout.StateLive)
	}
	for name, change := range map[string]func(f *fixture, mem []byte){
		"torn":      func(_ *fixture, mem []byte) { mem[headSize+2*block-1] ^= 1 },
		"misplaced": func(_ *fixture, mem []byte) { copy(mem[headSize+block:], mem[headSize:][:block]) },
		"stale":     func(_ *fixture, mem []byte) { layout.StoreState(mem, layout.StateDeleted) },
		"reused":    func(f *fixture, _ []byte) { encode(f, f.key(7), other) },
		"reused after the header was read": func(f *fixture, mem []byte) {
			head := bytes.Clone(mem[:headSize])
			encode(f, f.key(7), other)
			copy(mem, head)
		},
		"imitated blocks and checksums": func(_ *fixture, mem []byte) {
			copy(mem[headSize:], other)
			layout.PutBlockSums(mem[headSize+chunkSize:], other)
		},
		"imitated object after a pause": func(f *fixture, _ []byte) {
			encode(f, f.key(0), other)
			time.Sleep(session.AddressTTL)
		},
	} {
		for size, n := range map[string]int{"small": 100, "direct": 2 * block} {
			withFixture(t, name+"/"+size, func(t *testing.T, f *fixture) {
				_, mem := f.object(0)
				intact := bytes.Clone(mem)
				changed := false
				f.net.Run = func(_ *clienttest.Node, b *rdma.Batch, exec func() error, done func(error)) {
					if len(b.Reads[0].Dst) == headSize {
						change(f, mem)
						changed = true
					}
					err := exec()
					copy(mem, intact)
					done(err)
				}
				rg := f.read(block, n)
				require.True(t, changed)
				require.NoError(t, rg.Err)
				require.False(t, rg.source.resident())
			})
		}
	}
}

func TestReadFollowsMovedIndex(t *testing.T) {
	withFixture(t, "new table", func(t *testing.T, f *fixture) {
		require.True(t, f.read(0, 10).source.resident())
		// The old table and object stay intact, but the node no longer vouches for them.
		at, mem := f.object(0)
		layout.EncodeObject(mem, f.Seed, at, layout.Object{Key: []byte(f.key(0)), Value: randomBytes(2, chunkSize)})
		layout.StoreState(mem, layout.StateLive)
		f.Change(1, 1, func(r *layout.Record) { r.LayoutGen++ })
		f.Mu.Lock()
		f.Nodes[0].MakeTable(1)
		f.Mu.Unlock()
		f.Put(f.key(0), string(f.value[:chunkSize]))
		require.True(t, f.read(0, 10).source.resident())
	})
}

func TestReadFailures(t *testing.T) {
	withFixture(t, "leader is down", func(t *testing.T, f *fixture) {
		f.Nodes[0].Kill()
		require.NoError(t, f.read(5, 2*chunkSize).Err)
		require.EqualValues(t, 3, f.stats().Chunks.Disk)
	})
	withFixture(t, "READs hang", func(t *testing.T, f *fixture) {
		f.net.Run = func(*clienttest.Node, *rdma.Batch, func() error, func(error)) {}
		began := time.Now()
		require.NoError(t, f.read(0, chunkSize).Err)
		require.Less(t, time.Since(began), time.Second)
	})
	withFixture(t, "replicas are busy", func(t *testing.T, f *fixture) {
		f.net.Run = func(*clienttest.Node, *rdma.Batch, func() error, func(error)) {}
		f.Locked(func() {
			for _, n := range f.Nodes {
				n.Busy = true
			}
		})
		time.AfterFunc(time.Minute, func() { f.Locked(func() { f.Nodes[2].Busy = false }) })
		leaderFreed := time.AfterFunc(2*time.Minute, func() { f.Locked(func() { f.Nodes[0].Busy = false }) })
		require.NoError(t, f.read(0, 10).Err, "backpressure does not count against CallTimeout")
		require.True(t, leaderFreed.Stop(), "the read must not wait for the leader")
	})
	withFixture(t, "all nodes are down", func(t *testing.T, f *fixture) {
		for _, n := range f.Nodes {
			n.Kill()
		}
		f.manifest.ChunkSize = 100
		began := time.Now()
		require.ErrorIs(t, f.read(0, 100*100).Err, kvd.ErrUnavailable)
		require.Less(t, time.Since(began), 6*time.Second, "the chunks must not time out one after another")
	})
	withFixture(t, "missing chunk", func(t *testing.T, f *fixture) {
		f.Del(f.key(1))
		ranges := []Range{
			{Manifest: &f.manifest, Offset: chunkSize - 1, Dst: make([]byte, 2)},
			{Manifest: &f.manifest, Offset: 2 * chunkSize, Dst: make([]byte, 2)},
		}
		results := f.reader.Read(t.Context(), ranges)
		require.ErrorIs(t, results[0].Err, kvd.ErrChanged)
		require.NoError(t, results[1].Err)
	})
	withFixture(t, "wrong length", func(t *testing.T, f *fixture) {
		f.Put(f.key(0), string(f.value[:chunkSize+1]))
		require.ErrorIs(t, f.read(0, 10).Err, kvd.ErrCorrupt)
	})
}

// movingLink is a connection over which data keeps arriving.
type movingLink struct{}

func (movingLink) LinkInfo() tcpinfo.Info { return tcpinfo.Info{Active: time.Now()} }

// A transfer may outlast every timeout, and the validity of its address.
func TestSlowTransferIsNotRepeated(t *testing.T) {
	withFixture(t, "congested", func(t *testing.T, f *fixture) {
		const bytesPerSecond = 20 << 10
		f.net.Run = func(_ *clienttest.Node, b *rdma.Batch, exec func() error, done func(error)) {
			b.SetLink(movingLink{})
			took := time.Duration(clienttest.ReadBytes(b.Reads)) * time.Second / bytesPerSecond
			time.AfterFunc(took, func() { done(exec()) })
		}
		size := len(f.value) - 10
		rg := f.read(5, size)
		require.NoError(t, rg.Err)
		require.True(t, rg.source.resident())
		require.InEpsilon(t, size, f.transferred(), 0.01)
		require.Zero(t, f.stats().ChunkRPCBytes)
	})
}

func (f *fixture) stats() (s kvd.Stats) {
	f.reader.AddStats(&s)
	return s
}
