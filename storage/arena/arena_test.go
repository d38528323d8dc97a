package arena

import (
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const testSeed = 0x5eed

// fixture is an arena with one namespace and all its shards.
type fixture struct {
	t      testing.TB
	a      *Arena
	n      *Namespace
	clock  *clock.Manual
	shards []*Shard // indexed by shard-1
	recs   []*Record

	// The reading lock is held during each read. As with a NIC, removing a region waits for the
	// current read and fails later ones.
	reading sync.RWMutex
}

func newFixture(t testing.TB, cfg Config) *fixture {
	t.Helper()
	r := &fixture{t: t, clock: clock.NewManual(time.Unix(1_700_000_000, 0))}
	cfg.HashSeed = testSeed
	cfg.BootID = 77
	cfg.Name = "test-"
	if cfg.Clock == nil {
		cfg.Clock = r.clock
	}
	if cfg.Shards == 0 {
		cfg.Shards = 1
	}
	gone := cfg.OnRegionRemoved
	cfg.OnRegionRemoved = func(namespace uint32, id rdma.RegionID) {
		r.reading.Lock()
		defer r.reading.Unlock()
		if gone != nil {
			gone(namespace, id)
		}
	}
	a, err := New(cfg)
	require.NoError(t, err)
	r.a, r.n = a, a.OpenNamespace(1)
	for i := range cfg.Shards {
		rec, err := a.NewRecord(uint64(i+1), 9, 3)
		require.NoError(t, err)
		r.recs = append(r.recs, rec)
		r.shards = append(r.shards, r.n.OpenShard(i+1, rec))
	}
	t.Cleanup(func() {
		require.NoError(t, a.Check())
		require.NoError(t, a.Close())
	})
	return r
}

func (r *fixture) wait(seconds int) {
	for range seconds {
		r.clock.Advance(time.Second)
		r.a.Tick()
	}
}

func (r *fixture) hash(key string) layout.KeyHash { return layout.HashKey(testSeed, []byte(key)) }

func (r *fixture) shard(key string) *Shard {
	return r.shards[r.hash(key).Shard(uint32(len(r.shards)))-1]
}

func (r *fixture) put(key, value string, version uint64) bool {
	_, ok := r.shard(key).Put(Item{Key: []byte(key), Value: []byte(value), Version: version})
	return ok
}

// get returns the key's resident value.
func (r *fixture) get(key string) (value string, version uint64, ok bool) {
	loc, ok := r.shard(key).Lookup([]byte(key))
	if !ok {
		return "", 0, false
	}
	raw := r.n.Regions()[regionID(loc.Place.Region)].Bytes()[loc.Place.Offset:][:loc.Length]
	o, verdict := layout.DecodeObject(raw, testSeed, loc.Place)
	require.Equal(r.t, layout.Valid, verdict)
	require.Equal(r.t, layout.StateLive, o.State)
	require.Equal(r.t, key, string(o.Key))
	require.Equal(r.t, loc.Version, o.Version)
	return string(o.Value), o.Version, true
}

func TestPutLookupDelete(t *testing.T) {
	r := newFixture(t, Config{Shards: 8})
	for i := range 20000 {
		require.True(t, r.put(fmt.Sprintf("key-%d", i), fmt.Sprintf("value-%d", i), uint64(i+1)))
	}
	require.NoError(t, r.a.Check())
	for i := range 20000 {
		v, version, ok := r.get(fmt.Sprintf("key-%d", i))
		require.True(t, ok)
		require.Equal(t, fmt.Sprintf("value-%d", i), v)
		require.Equal(t, uint64(i+1), version)
	}
	for i := range 20000 {
		key := fmt.Sprintf("key-%d", i)
		if i%2 == 0 {
			r.shard(key).Delete([]byte(key), layout.StateDeleted)
		} else {
			require.True(t, r.put(key, "again", uint64(i+50000)))
		}
	}
	for i := range 20000 {
		v, _, ok := r.get(fmt.Sprintf("key-%d", i))
		require.Equal(t, i%2 == 1, ok)
		if ok {
			require.Equal(t, "again", v)
		}
	}
	require.EqualValues(t, 10000, r.a.Stats().Objects)
}

// An item that a header cannot represent is left to the engine instead of being truncated.
func TestItemOutOfRange(t *testing.T) {
	r := newFixture(t, Config{})
	require.True(t, r.put("key", "old", 1))
	r.shards[0].Put(Item{Key: []byte("key"), Version: 2, ModTime: layout.MaxModTime + 1})
	_, _, resident := r.get("key")
	require.False(t, resident)
}
