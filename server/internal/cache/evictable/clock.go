package evictable

import (
	"slices"
	"sort"
)

// maxRecentPuts is the number of versions that a clock remembers of each shard.
const maxRecentPuts = 1 << 12

// A moment is a point in a namespace's history.
type moment struct {
	puts   int64 // that the evictor had seen
	unixMs int64 // when the latest of them was written
}

func (m moment) before(other moment) bool { return m.puts < other.puts }

// A clock measures time in puts, so that a job that pauses or slows down keeps its values. The zero
// value is ready for use.
//
// The evictor learns of puts at once, but of reads only when their reports arrive. Suppose that a
// job reads all its values, and then puts a few others. If the reads counted from their arrival,
// the new values would be the least recently used. The clock therefore dates a read by its applied
// index.
type clock struct {
	now    moment
	recent map[uint32][]recentPut // by shard, in the order of their versions
}

type recentPut struct {
	version  uint64
	previous moment
}

// advance counts a put.
func (c *clock) advance(r record) {
	if c.recent == nil {
		c.recent = map[uint32][]recentPut{}
	}
	puts := c.recent[r.tag.Shard()]
	if len(puts) == maxRecentPuts {
		puts = slices.Delete(puts, 0, maxRecentPuts/2)
	}
	if len(puts) == 0 || puts[len(puts)-1].version < r.GetVersion() {
		puts = append(puts, recentPut{version: r.GetVersion(), previous: c.now})
	}
	c.recent[r.tag.Shard()] = puts
	c.now = moment{puts: c.now.puts + 1, unixMs: max(c.now.unixMs, r.GetWrittenUnixMs())}
}

// at returns the latest moment at which a shard can have had an applied index, or the present if
// the index is zero.
func (c *clock) at(shard uint32, appliedIndex uint64) moment {
	puts := c.recent[shard]
	next := sort.Search(len(puts), func(i int) bool { return puts[i].version > appliedIndex })
	if appliedIndex == 0 || next == len(puts) {
		return c.now
	}
	return puts[next].previous
}
