package client

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A client reading over gRPC notices when leadership moves to a node that allows one-sided reads.
func TestOneSidedReadsResume(t *testing.T) {
	f := &fixture{fakeCluster: newFakeCluster(t, fakeOptions{nodes: 3, shards: 1})}
	f.nodes[2].grpcOnly = true
	f.net = &fakeNet{c: f.fakeCluster, name: "fake"}
	f.c = f.dial(t, f.net, nil)
	f.ready(t)
	f.put(theKey, "1")
	f.want(t, theKey, "1")
	f.locked(func() { f.elect(1, 3, 6) })
	for range 3 {
		s := f.during(func() { f.want(t, theKey, "1") })
		require.EqualValues(t, 1, s.gets(Linearizable, "grpc"))
		f.locked(func() {
			require.Equal(t, "no_transport", f.fallback, "the request must carry the fallback reason")
			require.Contains(t, s.Fallbacks, f.fallback)
		})
	}
	f.locked(func() { f.elect(1, 2, 7) })
	eventually(t, "one-sided reads from the new leader", func() bool {
		return f.during(func() { f.want(t, theKey, "1") }).gets(Linearizable, "fake") == 1
	})
	require.LessOrEqual(t, f.c.Stats().Peers[2].Sessions, uint64(1), "the session must not be reopened")
}

// When the leader of several shards hangs, only the first call waits for it.
func TestHungLeaderOverGRPC(t *testing.T) {
	const limit = time.Second
	f := start(t, fakeOptions{shards: 8}, netOptions{}, func(c *Config) { c.Transport, c.ConnectTimeout = TransportGRPC, limit })
	f.locked(func() {
		for s := uint32(1); s <= f.shards; s++ {
			f.elect(s, 1, 6)
		}
	})
	key := func(s uint32) string { return f.keysInShard(s, 1)[0] }
	for s := uint32(1); s <= f.shards; s++ {
		f.put(key(s), "1")
		f.want(t, key(s), "1")
	}
	f.partition(1)
	f.locked(func() {
		f.nodes[0].hung = true
		for s := uint32(1); s <= f.shards; s++ {
			f.elect(s, 2, 7)
		}
	})
	f.want(t, key(1), "1")
	began := time.Now()
	for s := uint32(2); s <= f.shards; s++ {
		f.want(t, key(s), "1")
	}
	require.Less(t, time.Since(began), limit)

	// The node recovers and regains leadership.
	f.locked(func() {
		f.nodes[0].hung, f.nodes[0].partitioned = false, false
		for s := uint32(1); s <= f.shards; s++ {
			f.elect(s, 1, 8)
		}
	})
	for s := uint32(1); s <= f.shards; s++ {
		f.want(t, key(s), "1")
	}
}
