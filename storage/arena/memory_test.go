//go:build !race

// These tests are single-threaded and would take minutes under the race detector.

package arena

import (
	"encoding/binary"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestRegisteredBytesPerObject bounds the memory overhead of a million 100-byte values with 20-byte
// keys. The puts are spread over simulated time, because retired tables use memory until the reuse
// delay ends.
func TestRegisteredBytesPerObject(t *testing.T) {
	const objects, payload = 1_000_000, 120
	testutil.Slow(t)
	fill := func(
		name string, rate int, most float64, open func(r *fixture) (put func(s *Shard, it Item) bool, done func()),
	) {
		r := newFixture(t, Config{Shards: 8})
		put, done := open(r)
		key := make([]byte, 20)
		value := make([]byte, 100)
		for i := range objects {
			binary.LittleEndian.PutUint64(key, uint64(i))
			if !put(r.shard(string(key)), Item{Key: key, Value: value, Version: uint64(i + 1)}) {
				t.Fatalf("put %d is not resident: %+v", i, r.a.Stats())
			}
			if i%1000 == 0 {
				r.clock.Advance(time.Second * 1000 / time.Duration(rate))
				r.a.Tick()
			}
		}
		done()
		st := r.a.Stats()
		ratio := float64(st.RegisteredBytes) / objects / payload
		t.Logf("%s at %d/s: registered %.2f times the payload; bytes per object: total %.1f, block %.1f, "+
			"index %.1f, used or retired %.1f; %d table growths",
			name, rate, ratio, ratio*payload, float64(st.ObjectBytes)/objects, float64(st.IndexBytes)/objects,
			float64(st.UsedBytes)/objects, st.TableGrowths)
		require.EqualValues(t, objects, st.Objects)
		require.LessOrEqual(t, ratio, most)
	}
	puts := func(*fixture) (func(s *Shard, it Item) bool, func()) {
		return func(s *Shard, it Item) bool { _, ok := s.Put(it); return ok }, func() {}
	}
	loads := func(r *fixture) (func(s *Shard, it Item) bool, func()) {
		all := make([]*Load, len(r.shards))
		for i, s := range r.shards {
			all[i] = s.StartLoad()
		}
		return func(s *Shard, it Item) bool { return all[s.id-1].Put(it) }, func() {
			for _, l := range all {
				l.Commit()
			}
		}
	}
	fill("puts", 20_000, 1.6, puts)
	fill("load", 1_000_000, 1.6, loads)
}

// A nearly empty shard needs only one page of index.
func TestSmallShardsCostLittle(t *testing.T) {
	const shards = 128
	r := newFixture(t, Config{Shards: shards, Slots: shards})
	for i := range 2000 {
		r.put(string(rune('a'+i%26))+string(rune(i)), "some value", uint64(i+1))
	}
	st := r.a.Stats()
	require.LessOrEqual(t, st.IndexBytes, uint64(shards*pageSize))
	require.LessOrEqual(t, st.RegisteredBytes, uint64(2<<20))
}
