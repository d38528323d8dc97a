package main

import (
	"bytes"
	"container/list"
	"encoding/binary"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sort"
	"strconv"
)

// A dataset is a deterministic set of incompressible samples, which any process can verify. Each
// sample consists of its index followed by bytes from a shared pool of random data.
type dataset struct {
	Name             string
	Files            int // sample i has the contents of sample i % Files
	MinSize, MaxSize int
	Seed             uint64

	pool []byte
}

const (
	sampleHeader = 8
	poolOffsets  = 64 << 10
)

func (d *dataset) init() *dataset {
	d.pool = makeValue(d.MaxSize+poolOffsets, d.Seed)
	return d
}

// appendKey appends the key of sample i. Every group of d.Files consecutive samples has its own
// directory.
func (d *dataset) appendKey(b []byte, i int) []byte {
	b = strconv.AppendInt(append(append(b, d.Name...), '/'), int64(i/d.Files), 10)
	return append(strconv.AppendInt(append(b, '/'), int64(i%d.Files), 10), ".jpg"...)
}

func (d *dataset) key(i int) string { return string(d.appendKey(nil, i)) }

func (d *dataset) body(i int) []byte {
	x := (d.Seed + uint64(i%d.Files)) * 0x9e3779b97f4a7c15 // Fibonacci hashing
	return d.pool[x%poolOffsets:][:d.MinSize+int(x>>33)%(d.MaxSize-d.MinSize+1)-sampleHeader]
}

func (d *dataset) size(i int) int { return sampleHeader + len(d.body(i)) }

func (d *dataset) totalSize(samples []int) (total int) {
	for _, i := range samples {
		total += d.size(i)
	}
	return total
}

func (d *dataset) verify(i int, data []byte) error {
	if len(data) < sampleHeader || binary.LittleEndian.Uint64(data) != uint64(i%d.Files) ||
		!bytes.Equal(data[sampleHeader:], d.body(i)) {
		return fmt.Errorf("%s has the wrong contents", d.key(i))
	}
	return nil
}

func (d *dataset) appendSample(b []byte, i int) []byte {
	return append(binary.LittleEndian.AppendUint64(b, uint64(i)), d.body(i)...)
}

// each calls put for every file. data is valid only during the call.
func (d *dataset) each(put func(key string, data []byte) error) (err error) {
	var data []byte
	for i := 0; i < d.Files && err == nil; i++ {
		data = d.appendSample(data[:0], i)
		err = put(d.key(i), data)
	}
	return err
}

// write creates the files under root unless they exist.
func (d *dataset) write(root string) error {
	dir := filepath.Join(root, d.Name, "0")
	if _, err := os.Stat(dir); err == nil {
		return nil
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	return d.each(func(key string, data []byte) error { return os.WriteFile(filepath.Join(root, key), data, 0o600) })
}

// zipfTrace returns sample numbers below n from a Zipf distribution with exponent 0.99. It cannot
// use rand.Zipf, which requires an exponent above 1.
func zipfTrace(rng *rand.Rand, n, length int) []int {
	cdf, sum := make([]float64, n), 0.0
	for rank := range cdf {
		sum += math.Pow(float64(rank+1), -0.99)
		cdf[rank] = sum
	}
	byRank := rng.Perm(n)
	trace := make([]int, length)
	for i := range trace {
		trace[i] = byRank[sort.SearchFloat64s(cdf, rng.Float64()*sum)]
	}
	return trace
}

// lruHitPercent returns the hit rate of an ideal LRU cache on the trace. capacity is the cache size
// in bytes, and skip is the number of initial accesses that are not counted.
func lruHitPercent(d *dataset, trace []int, skip, capacity int) float64 {
	order := list.New()
	cached := map[int]*list.Element{}
	hits := 0
	for n, i := range trace {
		if e := cached[i]; e != nil {
			order.MoveToFront(e)
			if n >= skip {
				hits++
			}
			continue
		}
		cached[i] = order.PushFront(i)
		for capacity -= d.size(i); capacity < 0; {
			victim := order.Remove(order.Back()).(int)
			delete(cached, victim)
			capacity += d.size(victim)
		}
	}
	return 100 * float64(hits) / float64(len(trace)-skip)
}
