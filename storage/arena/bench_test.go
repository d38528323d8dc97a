package arena

import (
	"encoding/binary"
	"fmt"
	"testing"

	"github.com/kvd-io/kvd/internal/base/clock"
)

func BenchmarkPut(b *testing.B) {
	for _, size := range []int{100, 1 << 10, 64 << 10} {
		value := make([]byte, size)
		b.Run(fmt.Sprintf("new/%d", size), func(b *testing.B) {
			limit := uint64(1 << 30)
			r := newFixture(b, Config{LimitBytes: limit, Clock: clock.System})
			key := make([]byte, 20)
			b.SetBytes(int64(size))
			b.ReportAllocs()
			for i := range b.N {
				binary.LittleEndian.PutUint64(key, uint64(i))
				r.shards[0].Put(Item{Key: key, Value: value, Version: uint64(i)})
			}
		})
		b.Run(fmt.Sprintf("evicting/%d", size), func(b *testing.B) {
			r := newFixture(b, Config{LimitBytes: 32 << 20, Clock: clock.System})
			key := make([]byte, 20)
			b.SetBytes(int64(size))
			b.ReportAllocs()
			for i := range b.N {
				binary.LittleEndian.PutUint64(key, uint64(i))
				r.shards[0].Put(Item{Key: key, Value: value, Version: uint64(i)})
			}
		})
		b.Run(fmt.Sprintf("overwrite/%d", size), func(b *testing.B) {
			r := newFixture(b, Config{Clock: clock.System})
			key := make([]byte, 20)
			b.SetBytes(int64(size))
			b.ReportAllocs()
			for i := range b.N {
				binary.LittleEndian.PutUint64(key, uint64(i%1000))
				r.shards[0].Put(Item{Key: key, Value: value, Version: uint64(i)})
			}
		})
	}
}

// BenchmarkAdmitFull measures a read miss in a full arena, which must not depend on the number of
// regions.
func BenchmarkAdmitFull(b *testing.B) {
	const regionBytes = 32 << 10
	for _, regions := range []uint64{15, 7500} {
		b.Run(fmt.Sprintf("regions=%d", regions), func(b *testing.B) {
			r := newFixture(b, Config{
				LimitBytes:     regions * regionBytes,
				MinRegionBytes: regionBytes,
				MaxRegionBytes: regionBytes,
				Clock:          clock.System,
			})
			item := Item{Key: make([]byte, 8), Value: make([]byte, 20<<10)}
			admit := func() {
				item.Version++
				binary.LittleEndian.PutUint64(item.Key, item.Version)
				r.shards[0].Admit(item)
			}
			for range 2 * regions {
				admit()
			}
			for b.Loop() {
				admit()
			}
		})
	}
}
