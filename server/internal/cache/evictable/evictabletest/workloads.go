// Package evictabletest has the workloads that the eviction policy must serve. They run on a simulation in
// package policy, and on a cluster in package evictable.
package evictabletest

import (
	"container/list"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
)

const (
	// Room is the number of values of MeanSize that a namespace usually holds in these tests.
	Room     = 1000
	MeanSize = 32 << 10
)

// The values of a dataset take these sizes in turn.
var (
	EqualSizes = []int64{MeanSize}
	MixedSizes = []int64{1 << 10, 3 << 10, 8 << 10, 20 << 10, 128 << 10}
)

// A Key identifies a value of a dataset, and has its size.
type Key struct {
	Dataset string
	Index   int
	Size    int64
}

func (k Key) Bytes() []byte { return fmt.Appendf(nil, "%s/%d", k.Dataset, k.Index) }

// A Cache is a namespace that evicts.
type Cache interface {
	Get(keys []Key) (missing []Key)
	Put(keys []Key)
}

// A Job uses a Cache that holds Room values of MeanSize, in batches of Batch keys.
type Job struct {
	T     *testing.T
	Cache Cache
	Rand  *rand.Rand
	Room  int
	Batch int
	Sizes []int64
}

// Keys returns the keys that have the given indexes in a dataset.
func (j *Job) Keys(dataset string, indexes []int) []Key {
	keys := make([]Key, len(indexes))
	for i, index := range indexes {
		keys[i] = Key{Dataset: dataset, Index: index, Size: j.Sizes[index%len(j.Sizes)]}
	}
	return keys
}

// getOrPut gets the keys, puts those that miss, and returns the share of hits.
func (j *Job) getOrPut(keys []Key) float64 {
	hits := len(keys)
	for batch := range slices.Chunk(keys, j.Batch) {
		missing := j.Cache.Get(batch)
		hits -= len(missing)
		if len(missing) > 0 {
			j.Cache.Put(missing)
		}
	}
	return float64(hits) / float64(len(keys))
}

// Epochs passes over a dataset in a new random order each time, and returns each epoch's share of
// hits.
func (j *Job) Epochs(dataset string, keys, epochs int) (hits []float64) {
	for range epochs {
		hits = append(hits, j.getOrPut(j.Keys(dataset, j.Rand.Perm(keys))))
	}
	return hits
}

// ReadBehindWriter gets each key once, after lag further puts, and returns the share of hits.
func (j *Job) ReadBehindWriter(dataset string, lag, gets int) float64 {
	keys := j.Keys(dataset, j.Rand.Perm(lag+gets))
	for batch := range slices.Chunk(keys[:lag], j.Batch) {
		j.Cache.Put(batch)
	}
	hits := gets
	for start := 0; start < gets; start += j.Batch {
		end := min(start+j.Batch, gets)
		j.Cache.Put(keys[start+lag : end+lag])
		hits -= len(j.Cache.Get(keys[start:end]))
	}
	return float64(hits) / float64(gets)
}

// Require logs shares of hits, and fails the test if one is too low.
func (j *Job) Require(least float64, hits ...float64) {
	j.T.Helper()
	j.T.Logf("hits: %.3f, required: %.3f", hits, least)
	assert.GreaterOrEqual(j.T, slices.Min(hits), least)
}

// zipf returns indexes below n, where the probability of i is proportional to (i+1)^-exponent.
func zipf(rng *rand.Rand, exponent float64, n, count int) []int {
	cumulative := make([]float64, n)
	total := 0.0
	for i := range n {
		total += math.Pow(float64(i+1), -exponent)
		cumulative[i] = total
	}
	indexes := make([]int, count)
	for i := range indexes {
		indexes[i], _ = slices.BinarySearch(cumulative, rng.Float64()*total)
	}
	return indexes
}

// An exactLRU is the Cache with which others are compared.
type exactLRU struct {
	order    list.List // of Key, least recently used first
	elements map[Key]*list.Element
	room     int64
}

func (c *exactLRU) Get(keys []Key) (missing []Key) {
	for _, key := range keys {
		if e := c.elements[key]; e != nil {
			c.order.MoveToBack(e)
		} else {
			missing = append(missing, key)
		}
	}
	return missing
}

func (c *exactLRU) Put(keys []Key) {
	for _, key := range keys {
		c.remove(key)
		c.elements[key] = c.order.PushBack(key)
		c.room -= key.Size
		for c.room < 0 {
			c.remove(c.order.Front().Value.(Key))
		}
	}
}

func (c *exactLRU) remove(key Key) {
	if e := c.elements[key]; e != nil {
		c.order.Remove(e)
		delete(c.elements, key)
		c.room += key.Size
	}
}

// A Workload runs a job, and checks its hits.
type Workload struct {
	Name string
	Run  func(*Job)
	// NeedsLastUses is true if the result depends on knowing when each single value was last used.
	NeedsLastUses bool
}

var Workloads = []Workload{
	{Name: "new dataset that fits", Run: func(j *Job) {
		j.Epochs("a", j.Room*9/10, 2)
		j.Require(0.96, j.Epochs("b", j.Room*9/10, 3)[2])
	}},
	{Name: "reader behind a writer", Run: func(j *Job) {
		j.Epochs("a", j.Room, 2)
		j.Require(0.95, j.ReadBehindWriter("b", j.Room/10, 3*j.Room))
	}},
	{Name: "twice the room", Run: func(j *Job) {
		j.Require(0.42, j.Epochs("a", 2*j.Room, 6)[2:]...)
	}},
	{Name: "twice the room, then a dataset that fits", Run: func(j *Job) {
		j.Epochs("a", 2*j.Room, 4)
		j.Require(0.9, j.Epochs("b", j.Room*9/10, 4)[3])
	}},
	{Name: "twice the room, then another such dataset", Run: func(j *Job) {
		j.Epochs("a", 2*j.Room, 4)
		j.Require(0.4, j.Epochs("b", 2*j.Room, 5)[4])
	}},
	{Name: "Zipf", NeedsLastUses: true, Run: func(j *Job) {
		keys := j.Keys("a", zipf(j.Rand, 0.9, 10*j.Room, 20*j.Room))
		warmUp, measured := keys[:len(keys)/2], keys[len(keys)/2:]
		lru := *j
		lru.Cache = &exactLRU{elements: map[Key]*list.Element{}, room: int64(j.Room) * MeanSize}
		lru.getOrPut(warmUp)
		j.getOrPut(warmUp)
		j.Require(lru.getOrPut(measured)-0.02, j.getOrPut(measured))
	}},
}
