package client

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestWarmAndColdCounts(t *testing.T) {
	for _, sync := range []bool{true, false} {
		f := start(t, fakeOptions{}, netOptions{sync: sync}, nil)
		f.put("a", "1")
		s := f.during(func() { f.want(t, "a", "1") })
		require.EqualValues(t, 1, s.BucketReads)
		require.EqualValues(t, 1, s.ObjectReads)
		require.EqualValues(t, 2, s.RecordReads, "leader and one more voter")
		s = f.during(func() { f.want(t, "a", "1") })
		require.EqualValues(t, 0, s.BucketReads)
		require.EqualValues(t, 1, s.ObjectReads)
		require.EqualValues(t, 2, s.RecordReads)
		require.EqualValues(t, 1, s.Confirmations)
		require.EqualValues(t, 1, s.CacheHits)
		require.EqualValues(t, 1, s.gets(Linearizable, "fake"))
		require.Empty(t, s.Fallbacks)
		require.Empty(t, s.Retries)
		s = f.during(func() { f.wantAbsent(t, "missing") })
		require.EqualValues(t, 1, s.BucketReads)
		require.EqualValues(t, 0, s.ObjectReads)
		require.Empty(t, s.Fallbacks)
	}
}

// When a server-side lookup returns an unknown region, the client loads it and uses the cached
// location.
func TestQueryFindsNewRegion(t *testing.T) {
	f := &fixture{fakeCluster: newFakeCluster(t, fakeOptions{nodes: 3, shards: 1})}
	for _, n := range f.nodes {
		n.hidden = true
	}
	f.net = &fakeNet{c: f.fakeCluster, name: "fake", query: true}
	f.c = f.dial(t, f.net, nil)
	f.ready(t)
	f.put(theKey, "1")
	f.want(t, theKey, "1")
	eventually(t, "a location cache hit", func() bool {
		return f.during(func() { f.want(t, theKey, "1") }).CacheHits == 1
	})
	s := f.during(func() { f.want(t, theKey, "1") })
	require.Zero(t, s.Queries)
	require.EqualValues(t, 1, s.ObjectReads)
}

// GetInto does not allocate when the location is cached.
func TestGetIntoNoAllocations(t *testing.T) {
	f := start(t, fakeOptions{}, netOptions{sync: true}, nil)
	f.put(theKey, "some value")
	f.net.mu.Lock()
	f.net.trace = make([]fakeRead, 4096) // a full trace keeps the fake transport from allocating
	f.net.mu.Unlock()
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	dst := make([]byte, 64)
	key := []byte(theKey)
	for _, opts := range [][]ReadOption{nil, {WithConsistency(Session)}, {WithConsistency(Stale)}} {
		n := testing.AllocsPerRun(1000, func() {
			v, err := f.c.GetInto(ctx, key, dst, opts...)
			if err != nil || &v.Data[0] != &dst[0] || string(v.Data) != "some value" {
				t.Fatalf("%q %v", v.Data, err)
			}
		})
		if !raceEnabled {
			require.Zero(t, n)
		}
	}
}
