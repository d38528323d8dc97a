package evictable

import (
	"hash/maphash"
	"iter"
	"sync/atomic"
)

const (
	// With these, a full filter has one false positive in 1,700.
	bloomBitsPerItem = 16
	bloomProbes      = 8
	// minBloomItems leaves room for the chunks that are put while a small cache is reconciled.
	minBloomItems = 1 << 15
)

// A bloomFilter is a set of numbers that may seem to contain others too (Bloom, "Space/Time Trade-offs in Hash
// Coding with Allowable Errors", 1970). Each filter has its own seed, so the next one errs on different numbers. It
// is safe for concurrent use.
type bloomFilter struct {
	seed  maphash.Seed
	words []atomic.Uint64
}

func newBloomFilter(items int) *bloomFilter {
	words := max(items, minBloomItems) * bloomBitsPerItem / 64
	return &bloomFilter{seed: maphash.MakeSeed(), words: make([]atomic.Uint64, words)}
}

func (f *bloomFilter) add(item uint64) {
	for word, bit := range f.bits(item) {
		word.Or(bit)
	}
}

func (f *bloomFilter) mayContain(item uint64) bool {
	for word, bit := range f.bits(item) {
		if word.Load()&bit == 0 {
			return false
		}
	}
	return true
}

// bits yields the words and masks of an item's bits.
func (f *bloomFilter) bits(item uint64) iter.Seq2[*atomic.Uint64, uint64] {
	return func(yield func(*atomic.Uint64, uint64) bool) {
		hash := item
		for range bloomProbes {
			hash = maphash.Comparable(f.seed, hash)
			if !yield(&f.words[hash/64%uint64(len(f.words))], 1<<(hash%64)) {
				return
			}
		}
	}
}
